"""Leases that are renewed in the background."""

import json
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Self

from .._errors import Error, LeaseLost, NotFound, Unavailable
from .._values import entry_of, milliseconds, segment
from . import runtime
from .connections import Lane
from .nodes import AsyncNodes, Repeat

LOG = logging.getLogger("octopii")

_LEAVING = 4.0
"""Seconds of an outage for which the end of a block waits. They outlast an election."""

_LAST_ATTEMPT = 0.5
"""Seconds for each request at the end of a block, once an outage is longer than that."""

_LOCK_PERIOD = 1.0
"""Seconds between the checks of a lock. A renewal shows a silent node, and a read a lost key."""

_LOCK_RATE = 25
"""Most checks per second for all locks. More would delay the renewals that keep them alive."""

_SAFE_SHARE = 0.9
"""Share of the time to live after which a task is cancelled, so that it stops before the expiry."""


def _now() -> float:
    # The cluster's time also passes while this machine is suspended.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class AsyncLease:
    """A lease that lives as long as its `with` block. It is renewed three times per `ttl`."""

    def __init__(self, nodes: AsyncNodes, id: int, ttl: float, granted: float) -> None:
        self._nodes, self._ttl, self._renewed = nodes, ttl, granted
        self._process = os.getpid()
        self._failure: Exception | None = None
        self._ending = runtime.Event()
        self._keeper: runtime.Job[None] | None = None
        self._alarm = runtime.Alarm()
        self._lock: tuple[str, int] | None = None
        """The key and the token of a lock. This process gives the lease up with the lock."""
        self.id = id
        """The id, for `put(key, value, lease=id)`."""

    @classmethod
    async def _grant(
        cls,
        nodes: AsyncNodes,
        ttl: float,
        *,
        is_for_lock: bool = False,
        check: Callable[[], None] | None = None,
    ) -> Self:
        content, times = json.dumps({"ttl_ms": milliseconds(ttl)}).encode(), []

        def body() -> bytes:
            # The wait for a turn does not count against the lease.
            times.append(_now())
            return content

        id = await nodes.ask(
            "POST", "leases", Repeat.WITH_KEY, _id_of, lane=Lane.GRANTS, body=body, check=check
        )
        sent = times[0]
        lease = cls(nodes, id, ttl, sent)
        # A failover during the grant can use up the time that the first renewal needs.
        if _now() - sent > ttl / 3:
            try:
                await lease._renew(nodes.timeout, check)
            except NotFound as error:
                raise LeaseLost(f"lease {id} expired before use: increase `ttl`") from error
        if is_for_lock:
            nodes.lock_leases.add(id)
        lease._keeper = runtime.Job(lease._keep)
        return lease

    def check(self) -> None:
        """Raises `LeaseLost` if the lease is gone, or may have expired. Sends no request."""
        self._check_process()
        if self._ending.is_set():
            raise LeaseLost(f"lease {self.id} was revoked when its `with` block exited")
        if self._failure is None and (self._alarm.has_fired or _now() >= self._renewed + self._ttl):
            self._failure = TimeoutError(f"no renewal has succeeded within {self._ttl:g} s")
        if self._failure is not None:
            raise LeaseLost(f"lease {self.id} is lost: {self._failure}") from self._failure

    def _check_process(self) -> None:
        if self._process != os.getpid():
            raise LeaseLost(
                f"lease {self.id} belongs to the parent process after a fork: "
                "create a new lease in the child process"
            )

    @asynccontextmanager
    async def _guard(self) -> AsyncIterator[None]:
        """Raises `LeaseLost` unless the lease lasts for the whole block."""
        async with self._alarm.armed():
            self._set_alarm()
            yield
        self.check()

    def _set_alarm(self) -> None:
        left = self._renewed + _SAFE_SHARE * self._ttl - _now()
        self._alarm.set(0 if self._failure else left)

    async def _keep(self) -> None:
        checked = self._renewed
        try:
            while not await runtime.wait(self._ending, self._time_until_renewal()):
                self.check()
                with suppress(Unavailable):  # `check` notices when the time is over.
                    await self._renew(self._patience())
                    # A timer can fire slightly early.
                    if self._renewed - checked > 0.9 * self._lock_period():
                        checked = self._renewed
                        await self._check_lock(timeout=min(self._patience(), self._ttl / 3))
        except Exception as error:  # `check` raises it for the caller.
            self._failure = self._failure or error
            self._set_alarm()

    def _lock_period(self) -> float:
        locks = self._nodes.lock_leases
        return max(_LOCK_PERIOD, len(locks) / _LOCK_RATE) if self.id in locks else math.inf

    def _time_until_renewal(self) -> float:
        return max(self._renewed + min(self._ttl / 3, self._lock_period()) - _now(), 0)

    def _patience(self) -> float:
        return min(self._renewed + self._ttl - _now(), self._nodes.timeout)

    async def _renew(self, timeout: float, check: Callable[[], None] | None = None) -> None:
        sent = _now()
        await self._ask("POST", f"leases/{self.id}/renew", _id_of, timeout=timeout, check=check)
        self._renewed = sent
        self._set_alarm()

    async def _check_lock(self, **limits: float) -> None:
        """Raises `LeaseLost` if the key of the lock has changed. A renewal does not show that."""
        if self._lock is None:
            return
        key, token = self._lock
        with suppress(NotFound):
            entry = await self._ask("GET", f"kv/{segment(key)}", entry_of, **limits)
            if entry.modified == token:
                return
        raise LeaseLost(f"the lock's key {key} was removed or overwritten")

    def _limits_for_leaving(self) -> dict[str, float]:
        """The blocks of a program share their wait, so that nested ones do not add up."""
        return {"timeout": max(_LEAVING - self._nodes.outage, _LAST_ATTEMPT), "shares": 2}

    async def _end(self) -> None:
        """Removes the lease. A failure is only logged: it says nothing about the block's work."""
        if self._process != os.getpid():
            return
        self._ending.set()
        self._nodes.lock_leases.discard(self.id)
        if self._keeper:
            self._keeper.abandon()
        await runtime.complete(self._revoke)

    async def _revoke(self) -> None:
        try:
            await self._ask("DELETE", f"leases/{self.id}", _id_of, **self._limits_for_leaving())
        except Error as error:
            LOG.warning(
                "cannot revoke lease %d, so its keys and locks may remain for %g s: %s",
                self.id,
                self._ttl,
                error,
            )
            # Python starts no thread while it exits.
            with suppress(RuntimeError):
                runtime.Job(self._keep_revoking)

    async def _keep_revoking(self) -> None:
        """A new leader restarts the time to live, so a lock would stay taken after an outage."""
        end = _now() + self._ttl
        while _now() < end:
            with suppress(Unavailable):
                await self._ask("DELETE", f"leases/{self.id}", _id_of)
                return

    async def _ask(self, method: str, path: str, read: Callable[[Any], Any], **options: Any) -> Any:
        return await self._nodes.ask(method, path, Repeat.FREELY, read, lane=Lane.LEASES, **options)


def lease_id(lease: int | None) -> int | None:
    if isinstance(lease, AsyncLease):
        raise ValueError("`lease` must be the id of a lease: pass `lease.id`")
    return lease


def _id_of(lease: dict[str, str]) -> int:
    return int(lease["id"])


@asynccontextmanager
async def leased(nodes: AsyncNodes, ttl: float) -> AsyncIterator[AsyncLease]:
    lease = await AsyncLease._grant(nodes, ttl)
    try:
        async with lease._guard():
            yield lease
    finally:
        await lease._end()
