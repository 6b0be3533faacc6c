"""Requests that fail over between nodes."""

import json
import random
import time
import uuid
from collections.abc import Callable, Generator, Mapping, Sequence
from enum import Enum, auto
from typing import Any
from urllib.parse import urlencode

import httpx

from ._errors import ConditionFailed, Error, NotFound, OutcomeUnknown, Unavailable, error_of

MAX_TIMEOUT = 240.0
"""Longest time for retries, in seconds. The cluster keeps an idempotency key for 300."""

_MAX_PATH = 60_000
"""Longest path with its query, in bytes. The head of a request has at most 64 KiB."""

_NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)
_REFUSED_FOR_NOW = ("unavailable", "resource_exhausted", "timeout")


class Repeat(Enum):
    """What happens to a request that may have taken effect."""

    FREELY = auto()
    """It is repeated, because a second execution does no harm."""
    WITH_KEY = auto()
    """It is repeated with the same idempotency key."""
    NEVER = auto()
    """It fails with `OutcomeUnknown`."""


class Nodes:
    """The nodes of a cluster. Requests go to one node until it fails."""

    def __init__(self, urls: Sequence[str], http: httpx.Client, timeout: float) -> None:
        self._urls = urls
        self._http = http
        self._current = 0
        self.timeout = timeout

    def request(
        self,
        method: str,
        path: str,
        repeat: Repeat,
        *,
        query: Mapping[str, bytes | int | None] | None = None,
        body: bytes | Callable[[], bytes] = b"",
        timeout: float | None = None,
        wait: float = 0,
    ) -> httpx.Response:
        """Returns a successful response. The caller must close a stream of events.

        `wait` is the time for which a healthy node may hold the request, in seconds. A function
        as `body` runs for each attempt.
        """
        timeout = self.timeout if timeout is None else timeout
        end, pause = time.monotonic() + wait + timeout, 0.02
        # A stalled node must leave time for the others, if they can take over.
        share = wait + (timeout if repeat is Repeat.NEVER else timeout / 3)
        if given := {name: value for name, value in (query or {}).items() if value is not None}:
            path += "?" + urlencode(given)
        if len(path) > _MAX_PATH:
            raise ValueError("the key or prefix is too long for a URL: use a transaction")
        headers = {"Idempotency-Key": uuid.uuid4().hex} if repeat is Repeat.WITH_KEY else {}
        may_have_run = False
        failures: dict[str, str] = {}
        while (left := end - time.monotonic()) > 0:
            index = self._current
            url = self._urls[index]
            limits = httpx.Timeout(min(left, share), connect=min(left, timeout / 3))
            content = body() if callable(body) else body
            request = self._http.build_request(
                method, f"{url}/v1/{path}", content=content, headers=headers, timeout=limits
            )
            try:
                return self._send(request)
            except httpx.RequestError as error:
                may_have_run |= not isinstance(error, _NOT_SENT)
                failures[url] = str(error) or type(error).__name__
            except Error as error:
                if error.code == "outcome_unknown" or (
                    error.code == "internal" and repeat is Repeat.WITH_KEY
                ):
                    may_have_run = True
                elif error.code not in _REFUSED_FOR_NOW:
                    # Only the store's own answers show that an earlier attempt has had no effect.
                    is_final = isinstance(error, NotFound | ConditionFailed)
                    if may_have_run and repeat is Repeat.WITH_KEY and not is_final:
                        message = f"the write may have been made, and its retry has failed: {error}"
                        raise OutcomeUnknown(message) from error
                    raise
                failures[url] = str(error)
            self._current = (index + 1) % len(self._urls)
            if may_have_run and repeat is Repeat.NEVER:
                break
            time.sleep(min(random.uniform(pause / 2, pause), max(end - time.monotonic(), 0)))
            pause = min(2 * pause, 0.5)
        reasons = "; ".join(f"{url}: {reason}" for url, reason in failures.items())
        if may_have_run and repeat is not Repeat.FREELY:
            raise OutcomeUnknown(f"the request may have taken effect, so check first ({reasons})")
        raise Unavailable(f"no node has served the request in {timeout:.3g} s ({reasons})")

    def leave(self, response: httpx.Response) -> None:
        """Moves on to the next node, after a stream from the current one has failed."""
        index = self._current
        if response.url.netloc == httpx.URL(self._urls[index]).netloc:
            self._current = (index + 1) % len(self._urls)

    def _send(self, request: httpx.Request) -> httpx.Response:
        response = self._http.send(request, stream=True)
        if response.is_success and is_stream(response):
            return response
        try:
            response.read()
        finally:
            response.close()
        if response.is_success:
            return response
        try:
            error = error_of(response.json())
        except (ValueError, KeyError, TypeError):
            # A proxy can fail after it has passed the request on.
            code = "outcome_unknown" if response.is_server_error else "failed"
            message = f"the status {response.status_code} is no answer of Octopii: check the URL"
            error = error_of({"code": code, "message": message})
        raise error


def is_stream(response: httpx.Response) -> bool:
    kind: str = response.headers.get("content-type", "")
    return kind.startswith("text/event-stream")


def events(response: httpx.Response) -> Generator[tuple[str, Any], None, None]:
    """Yields the name and data of each complete event. A comment has an empty name."""
    # `iter_lines` would also split at characters that JSON does not escape, such as U+2028.
    name, data, line = "", None, bytearray()
    for chunk in response.iter_bytes():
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
