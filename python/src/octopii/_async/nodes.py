"""Requests that fail over between nodes. All retries are here."""

import functools
import json
import os
import random
import time
import uuid
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from concurrent import futures
from dataclasses import replace
from enum import Enum, auto
from fractions import Fraction
from typing import Any, NoReturn, TypeVar
from urllib.parse import urlencode

import httpx

from .._addresses import Node
from .._errors import ConditionFailed, Error, NotFound, OutcomeUnknown, Unavailable, error_of
from .._threads import in_thread
from . import runtime
from .connections import AsyncConnections, Lane

T = TypeVar("T")

MALFORMED = (ValueError, LookupError, TypeError, RecursionError)
"""Errors of reading a response that is cut off, or that is not from Octopii."""

MAX_TIMEOUT = 240.0
"""Longest time for retries, in seconds. The cluster keeps an idempotency key for 300."""

_MAX_PATH = 60_000
"""Longest path with its query, in bytes. The head of a request has at most 64 KiB."""

_LARGE_BODY = 1 << 18
"""Size from which decoding a response would hold up an event loop, in bytes."""

_CHECK_PERIOD = 0.05
"""Time after which a waiting request notices that it should end or move, in seconds."""

TURN_CHECK_PERIOD = 0.5
"""The same for a task that waits behind others of its process. There can be thousands."""

_SILENCE = 1.0
"""Length of an outage from which a cancelled request counts against its node, in seconds."""

_REVISION = "Octopii-Revision"
"""Header with the highest revision so far. The cluster from before a restore refuses it."""

_NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)
_REFUSED_FOR_NOW = ("unavailable", "resource_exhausted", "timeout", "invalid_range")
"""Codes that another node need not share. A range is invalid where a copy has been cut short."""

_Attempts = dict[str, runtime.Job[httpx.Response]]
"""Attempts that are given up, by their node. A wait for a lock keeps its place through them."""


class Repeat(Enum):
    """What happens to a request that may have taken effect."""

    FREELY = auto()
    """It is repeated, because a second execution does no harm."""
    WITH_KEY = auto()
    """It is repeated with the same idempotency key."""
    NEVER = auto()
    """It fails with `OutcomeUnknown`."""


class AsyncNodes:
    """The nodes of a cluster. Requests go to one node until it fails."""

    def __init__(
        self, urls: Sequence[str], connections: AsyncConnections, timeout: float, *, resolves: bool
    ) -> None:
        self._urls, self._resolves = urls, resolves
        self.connections = connections
        self._current = Node(0, urls[0])
        self._votes = dict.fromkeys(urls, Fraction(1))
        self._lookups: dict[tuple[int, Node], futures.Future[Node]] = {}
        self._revision = 0
        self._counted = 0.0
        """The time up to which `outage` is counted."""
        self.served = 0.0
        """The time of the last answer of a working node."""
        self.outage = 0.0
        """Seconds for which requests have failed since then."""
        self.timeout = timeout
        self.lock_leases: set[int] = set()
        """The leases with which this client holds locks, or waits for them."""

    async def ask(
        self, method: str, path: str, repeat: Repeat, read: Callable[[Any], T], **options: Any
    ) -> T:
        """Like `request`, but `read` gets the JSON of the response."""

        def read_json(response: httpx.Response) -> T:
            if is_stream(response):
                raise ValueError("expected JSON, but got a stream")
            return read(response.json())

        return await self.request(method, path, repeat, read_json, **options)

    async def request(
        self,
        method: str,
        path: str,
        repeat: Repeat,
        read: Callable[[httpx.Response], T],
        *,
        lane: Lane = Lane.DATA,
        timeout: float | None = None,
        **options: Any,
    ) -> T:
        """Waits for a turn in `lane`, and then calls `_request`.

        The wait counts against `timeout` only while the cluster serves no other request.
        """
        limit = self.timeout if timeout is None else timeout
        start, check = time.monotonic(), options.get("check")

        def time_left() -> float:
            return max(start, self.served) + limit - time.monotonic()

        def patience() -> float:
            if check:
                check()
            if (left := time_left()) <= 0:
                raise Unavailable(
                    f"the request waits behind others of this client, and none was answered within "
                    f"{limit:.3g} s: check the cluster, or increase `timeout`"
                )
            return min(left, TURN_CHECK_PERIOD) if check else left

        attempts: _Attempts = {}
        try:
            async with self.connections.turn(lane, patience):
                left = max(time_left(), min(limit, _CHECK_PERIOD))
                return await self._request(
                    method, path, repeat, read, limit, left, attempts, **options
                )
        finally:
            for attempt in attempts.values():
                attempt.abandon(httpx.Response.aclose)

    async def _request(
        self,
        method: str,
        path: str,
        repeat: Repeat,
        read: Callable[[httpx.Response], T],
        limit: float,
        timeout: float,
        attempts: _Attempts,
        *,
        query: Mapping[str, bytes | int | None] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | Callable[[], bytes] = b"",
        wait: float = 0,
        needs_start: bool = False,
        shares: int = 3,
        check: Callable[[], None] | None = None,
    ) -> T:
        """Returns what `read` makes of a successful response. It must close a stream of events.

        `timeout` is the rest of the caller's `limit`, which the error names.

        `wait` is the time for which a healthy node may hold the request, in seconds. With
        `needs_start`, it does not extend the search for such a node. A function as `body` runs for
        each attempt. A stalled node gets only one of the `shares` of `timeout`, to leave time for
        the others.

        With `check`, the request ends as soon as that raises an exception. It also moves on when
        another request has failed at its node, because it cannot tell a frozen node from a wait.
        """
        start = time.monotonic()
        latest_start = start + timeout
        end, pause = latest_start + wait, 0.02
        share = timeout / shares
        longest = wait + (timeout if repeat is Repeat.NEVER else share)
        if given := {name: value for name, value in (query or {}).items() if value is not None}:
            path += "?" + urlencode(given)
        if len(path) > _MAX_PATH:
            raise ValueError("the key or prefix is too long for a URL: use a transaction")
        headers = dict(headers or {})
        if repeat is Repeat.WITH_KEY:
            headers["Idempotency-Key"] = uuid.uuid4().hex
        may_have_run = False
        failures: dict[str, Error | httpx.RequestError] = {}
        while (left := end - time.monotonic()) > 0:
            node = self._current
            content = body() if callable(body) else body
            try:
                http = self.connections.pool()
                node = await self._resolved(node, min(left, share), check)
                left = max(end - time.monotonic(), _CHECK_PERIOD)
                limits = httpx.Timeout(min(left, longest), connect=min(left, share))
                headers[_REVISION] = str(self._revision)
                request = http.build_request(
                    method,
                    f"{node.url}/v1/{path}",
                    content=content,
                    headers=headers,
                    timeout=limits,
                )
                node.aim(request)
                send = functools.partial(self._send, http, request)
                if check:
                    return await _read(await self._send_checked(send, node, attempts, check), read)
                return await _read(await send(), read)
            except httpx.RequestError as error:
                may_have_run |= not isinstance(error, _NOT_SENT)
                failures[node.name] = error
            except Error as error:
                failures[node.name] = error
                if error.code == "outcome_unknown" or (
                    error.code == "internal" and repeat is Repeat.WITH_KEY
                ):
                    may_have_run = True
                elif error.code not in (*_REFUSED_FOR_NOW, "unauthenticated"):
                    _fail(error, may_have_run and repeat is Repeat.WITH_KEY)
            except BaseException:
                # A program that cancels each request after its own timeout must fail over too.
                self._count_outage(start + wait)
                if self.outage > _SILENCE:
                    self._leave(node)
                raise
            self._count_outage(start + wait)
            if refusal := self._refusal_of_token(failures):
                _fail(refusal, may_have_run and repeat is not Repeat.FREELY)
            self._leave(node)
            if may_have_run and repeat is Repeat.NEVER:
                break
            if needs_start and not may_have_run and time.monotonic() >= latest_start:
                break
            await runtime.sleep(
                min(random.uniform(pause / 2, pause), max(end - time.monotonic(), 0))
            )
            pause = min(2 * pause, 0.5)
        reasons = "; ".join(f"{url}: {str(why) or repr(why)}" for url, why in failures.items())
        if may_have_run and repeat is not Repeat.FREELY:
            raise OutcomeUnknown(
                "the request may have taken effect: check whether it did before you retry "
                f"({reasons})"
            )
        raise Unavailable(f"no node could serve the request within {limit:.3g} s ({reasons})")

    def leave(self, response: httpx.Response) -> None:
        """Moves on to the next node, after a stream from the current one has failed."""
        node = self._current
        node.aim(request := httpx.Request("GET", node.url))
        if response.url.netloc == request.url.netloc:
            self._leave(node)

    def _count_outage(self, due: float) -> None:
        """Adds the time since a failed request was `due`, unless another request has done so."""
        now = time.monotonic()
        if due < now:
            self.outage += now - max(due, self._counted, self.served)
            self._counted = now

    def _leave(self, node: Node) -> None:
        """Moves on to the next address. A name is resolved again each time its turn comes."""
        # A late failure must not move the requests that have found a good node.
        if self._current == node:
            rest, after = node.addresses[1:], (node.position + 1) % len(self._urls)
            self._current = (
                replace(node, addresses=rest) if rest else Node(after, self._urls[after])
            )

    async def _resolved(self, node: Node, limit: float, check: Callable[[], None] | None) -> Node:
        if node.addresses or not self._resolves:
            return node
        found = await self._look_up(node, limit, check) if node.has_host_name else node.resolved()
        for address in found.addresses:
            self._votes[replace(node, addresses=(address,)).name] = Fraction(
                1, len(found.addresses)
            )
        if self._current == node:
            self._current = found
        return found

    async def _look_up(self, node: Node, limit: float, check: Callable[[], None] | None) -> Node:
        """Resolves a name in a thread, because `getaddrinfo` has no timeout.

        A lookup that is given up serves the next attempt, so each name has only one at a time. As
        soon as it has its answer, the wait for another name ends.
        """
        # A fork does not copy the thread.
        key = (os.getpid(), node)
        if (lookup := self._lookups.get(key)) is None:
            try:
                lookup = self._lookups[key] = in_thread(node.resolved)
            except RuntimeError:
                # Python starts no thread while it exits.
                return node.resolved()
        end = time.monotonic() + limit
        while not await runtime.wait_for_thread(lookup, _CHECK_PERIOD):
            self.connections.check_open()
            if check:
                check()
            is_other_ready = any(
                pid == key[0] and other is not lookup and other.done()
                for (pid, _), other in self._lookups.copy().items()
            )
            if is_other_ready or time.monotonic() >= end:
                raise httpx.ConnectTimeout("the name server did not answer in time")
        self._lookups.pop(key, None)
        return lookup.result()

    def _refusal_of_token(self, failures: Mapping[str, Exception]) -> Error | None:
        """Returns the refusal if most nodes agree on it, or if no other node answers.

        A node that has lost its data and formed a cluster of its own knows no token. The token
        thus ties the client to its cluster, as long as it does not give up at such a node.
        """
        answers = [failure for failure in failures.values() if isinstance(failure, Error)]
        refusals = [answer for answer in answers if answer.code == "unauthenticated"]
        # The addresses of a name share one vote, because they can all lead to the same node.
        votes = {name: self._votes[name] for name in failures}
        against = sum(votes[name] for name, why in failures.items() if why in refusals)
        count = len(set(self._urls))
        is_final = 2 * against > count or (sum(votes.values()) >= count and refusals == answers)
        return refusals[0] if refusals and is_final else None

    async def _send_checked(
        self,
        send: runtime.Work[httpx.Response],
        node: Node,
        attempts: _Attempts,
        check: Callable[[], None],
    ) -> httpx.Response:
        """Sends in the background, so that the wait can end. A node gets one attempt at a time."""
        check()
        name = node.name
        if name in attempts and attempts[name].is_done:
            attempts.pop(name).abandon(httpx.Response.aclose)
        if name not in attempts:
            attempts[name] = runtime.Job(send)

        while not await attempts[name].wait(_CHECK_PERIOD):
            self.connections.check_open()
            check()
            if self._current.name != name:
                raise httpx.ReadError("stopped waiting for this node after another request failed")
        return attempts.pop(name).result()

    async def _send(self, http: httpx.AsyncClient, request: httpx.Request) -> httpx.Response:
        try:
            response = await http.send(request, stream=True)
        except (OSError, UnicodeError, RuntimeError) as cause:
            # httpx passes these on: from a transport, for an invalid host name, and after `close`.
            raise httpx.TransportError(repr(cause)) from cause
        if (revision := response.headers.get(_REVISION, "")).isdecimal():
            self._revision = max(self._revision, int(revision))
        if not response.is_server_error:
            self.served, self.outage = time.monotonic(), 0
        if response.is_success and is_stream(response):
            self.connections.keep(response)
            return response
        try:
            body = await (
                _read_and_hang_up(response) if response.is_server_error else response.aread()
            )
        finally:
            await response.aclose()
        if response.is_success:
            return response
        try:
            error = error_of(json.loads(body))
        except MALFORMED:
            # A proxy can fail after it has passed the request on.
            code = "outcome_unknown" if response.is_server_error else "failed"
            message = (
                f"the response with status {response.status_code} is not from Octopii: "
                "check the URL"
            )
            error = error_of({"code": code, "message": message})
        raise error


async def _read(response: httpx.Response, read: Callable[[httpx.Response], T]) -> T:
    try:
        if response.num_bytes_downloaded > _LARGE_BODY:
            return await runtime.offload(functools.partial(read, response))
        return read(response)
    except MALFORMED as error:
        await response.aclose()
        message = f"the response is truncated, or is not from Octopii: {error!r}"
        raise httpx.DecodingError(message) from error


async def _read_and_hang_up(response: httpx.Response) -> bytes:
    """Reads the body of a node that cannot serve, such as one without a quorum.

    Behind a balancer, only a new connection leads to another node. httpx keeps a connection if it
    has seen the end of the response, so the reading stops just before.
    """
    length = response.headers.get("content-length", "")
    is_known = length.isdecimal() and "content-encoding" not in response.headers
    body = b""
    async for chunk in response.aiter_bytes():
        body += chunk
        if is_known and len(body) >= int(length):
            break
    return body


def _fail(refusal: Error, may_have_run: bool) -> NoReturn:
    # Only the store's own answers show that an earlier attempt has had no effect.
    if may_have_run and not isinstance(refusal, NotFound | ConditionFailed):
        message = f"the first attempt to write may have succeeded, but the retry failed: {refusal}"
        raise OutcomeUnknown(message) from refusal
    raise refusal


def is_stream(response: httpx.Response) -> bool:
    kind: str = response.headers.get("content-type", "")
    return kind.startswith("text/event-stream")


async def events(response: httpx.Response) -> AsyncGenerator[tuple[str, Any], None]:
    """Yields the name and data of each complete event. A comment has an empty name."""
    # `iter_lines` would also split at characters that JSON does not escape, such as U+2028.
    # `httpx-sse` hides comments, which show that the node is alive.
    name, data, line = "", None, bytearray()
    async for chunk in response.aiter_bytes():
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            line += end
            if line.startswith(b"event: "):
                name = line[7:].decode()
            elif line.startswith(b"id: ") and not name:
                data = {"revision": line[4:].decode()}
            elif line.startswith(b"data: "):
                data = json.loads(line[6:])
            elif not line:
                yield name, data
                name, data = "", None
            line.clear()
        line += rest
