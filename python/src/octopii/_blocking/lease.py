# python/unasync generates this file from _async/lease.py. Do not edit it.
"""Leases that are renewed in the background."""

import functools
import json
import logging
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Self

from .._errors import Error, LeaseLost, NotFound, Unavailable
from .._values import entry_of, milliseconds, segment
from . import runtime
from .connections import Lane
from .nodes import Nodes, Repeat

LOG = logging.getLogger("octopii")

LEAVING = 3.0
"""Longest wait for an answer at the end of a block, in seconds. It outlasts an election."""

_SAFE_SHARE = 0.9
"""Share of the time to live after which a task is cancelled, so that it stops before the expiry."""


def _now() -> float:
    # The cluster's time also passes while this machine is suspended.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Lease:
    """A lease that lives as long as its `with` block."""

    def __init__(self, nodes: Nodes, id: int, ttl: float, granted: float) -> None:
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
    def _grant(
        cls,
        nodes: Nodes,
        ttl: float,
        longest_pause: float = math.inf,
        check: Callable[[], None] | None = None,
    ) -> Self:
        sent, body = _now(), json.dumps({"ttl_ms": milliseconds(ttl)}).encode()
        id = nodes.ask(
            "POST", "leases", Repeat.WITH_KEY, _id_of, lane=Lane.LEASES, body=body, check=check
        )
        lease = cls(nodes, id, ttl, sent)
        # A failover during the grant can use up the time that the first renewal needs.
        if _now() - sent > ttl / 3:
            try:
                lease._renew(nodes.timeout, check)
            except NotFound as error:
                raise LeaseLost(f"lease {id} expired before use: increase `ttl`") from error
        lease._keeper = runtime.Job(functools.partial(lease._keep, min(ttl / 3, longest_pause)))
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

    @contextmanager
    def _guard(self) -> Iterator[None]:
        """Raises `LeaseLost` unless the lease lasts for the whole block."""
        with self._alarm.armed():
            self._set_alarm()
            yield
        self.check()

    def _set_alarm(self) -> None:
        left = self._renewed + _SAFE_SHARE * self._ttl - _now()
        self._alarm.set(0 if self._failure else left)

    def _keep(self, pause: float) -> None:
        try:
            while not runtime.wait(self._ending, max(self._renewed + pause - _now(), 0)):
                self.check()
                with suppress(Unavailable):  # `check` notices when the time is over.
                    self._renew(self._patience())
                    self._check_lock(self._patience())
        except Exception as error:  # `check` raises it for the caller.
            self._failure = self._failure or error
            self._set_alarm()

    def _patience(self) -> float:
        return min(self._renewed + self._ttl - _now(), self._nodes.timeout)

    def _renew(self, timeout: float, check: Callable[[], None] | None = None) -> None:
        sent = _now()
        self._ask("POST", f"leases/{self.id}/renew", _id_of, timeout=timeout, check=check)
        self._renewed = sent
        self._set_alarm()

    def _check_lock(self, timeout: float) -> None:
        """Raises `LeaseLost` if the key of the lock has changed. A renewal does not show that."""
        if self._lock is None:
            return
        key, token = self._lock
        with suppress(NotFound):
            entry = self._ask("GET", f"kv/{segment(key)}", entry_of, timeout=timeout)
            if entry.modified == token:
                return
        raise LeaseLost(f"the lock's key {key} was removed or overwritten")

    def _end(self, timeout: float) -> None:
        """Removes the lease. A failure is only logged: it says nothing about the block's work."""
        if self._process != os.getpid():
            return
        self._ending.set()
        if self._keeper:
            self._keeper.abandon()

        try:
            runtime.complete(functools.partial(self._revoke, timeout))
        except Error as error:
            LOG.warning(
                "cannot revoke lease %d, so its keys and locks remain for up to %g s: %s",
                self.id,
                self._ttl,
                error,
            )
            # A short outage must not block a lock with a long time to live. Python starts no
            # thread while it exits.
            with suppress(RuntimeError):
                runtime.Job(functools.partial(self._revoke, self._nodes.timeout))

    def _revoke(self, timeout: float) -> None:
        self._ask("DELETE", f"leases/{self.id}", _id_of, timeout=timeout)

    def _ask(self, method: str, path: str, read: Callable[[Any], Any], **options: Any) -> Any:
        return self._nodes.ask(method, path, Repeat.FREELY, read, lane=Lane.LEASES, **options)


def lease_id(lease: int | None) -> int | None:
    if isinstance(lease, Lease):
        raise ValueError("`lease` must be the id of a lease: pass `lease.id`")
    return lease


def _id_of(lease: dict[str, str]) -> int:
    return int(lease["id"])


@contextmanager
def leased(nodes: Nodes, ttl: float) -> Iterator[Lease]:
    lease = Lease._grant(nodes, ttl)
    try:
        with lease._guard():
            yield lease
    finally:
        lease._end(LEAVING)
