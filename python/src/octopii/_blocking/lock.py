# python/unasync generates this file from _async/lock.py. Do not edit it.
"""Locks."""

import json
import math
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from .._errors import Error, LeaseLost, LockHeld, NotFound, OutcomeUnknown, Unavailable
from .._values import Data, encode, segment, to_bytes
from . import runtime
from .connections import Lane
from .lease import LOG, Lease
from .nodes import TURN_CHECK_PERIOD, Nodes, Repeat
from .transaction import Transaction

_LONGEST_WAIT = 3600.0
"""Longest wait that a node accepts for one request, in seconds."""


class Lock:
    """A lock that this process holds, as long as its lease lives and its key is unchanged."""

    def __init__(self, nodes: Nodes, lease: Lease, key: str, token: int) -> None:
        self._nodes = nodes
        self.lease = lease
        self.key = key
        self.token = token
        """The fencing token. It grows with every holder."""

    def check(self) -> None:
        """Raises `LeaseLost` if another process may hold the lock. Sends no request."""
        self.lease.check()

    def transaction(self) -> Transaction:
        """Returns a transaction that succeeds only while this holder has the lock."""
        self.lease._check_process()
        return Transaction(self._nodes).when_revision(self.key, self.token)


def key_of(name: str) -> bytes:
    if not name:
        raise ValueError("a key or name cannot be empty")
    return b"locks/" + to_bytes(name)


@contextmanager
def locked(
    nodes: Nodes, name: str, value: Data, ttl: float, wait: float | None, cancel: runtime.Event
) -> Iterator[Lock]:
    lock = _Waiter(nodes, name, value, wait, cancel).acquire(ttl)
    lease = lock.lease
    lease._lock = lock.key, lock.token
    try:
        with lease._guard():
            yield lock
        try:
            # The key can have changed since the last renewal.
            lease._check_lock(**lease._limits_for_leaving())
        except LeaseLost:
            raise
        except Error as error:
            LOG.warning(
                "cannot confirm that the lock %s was held for the whole `with` block: %s",
                lock.key,
                error,
            )
    finally:
        lease._end()


class _Waiter:
    def __init__(
        self, nodes: Nodes, name: str, value: Data, wait: float | None, cancel: runtime.Event
    ) -> None:
        if wait is not None and math.isnan(wait):
            raise ValueError("wait must be a number of seconds, or None")
        self._nodes, self._name, self._cancel = nodes, name, cancel
        self._path = f"locks/{segment(name)}"
        # Nodes of 0.1.6 refuse the field.
        self._value = {"value": encode(value)} if to_bytes(value) else {}
        self._start = time.monotonic()
        self._end = self._start + (math.inf if wait is None else wait)
        # Without a time limit, a wrong address must not look like a lock that is taken.
        self._is_patient = wait is not None

    def acquire(self, ttl: float) -> Lock:
        turn = self._nodes.connections.turn_at_lock(self._name, self._patience)
        with ExitStack() as stack:
            # Only the cluster knows then whether the lock is taken. This attempt joins no queue.
            with suppress(TimeoutError):
                stack.enter_context(turn)
            return self._acquire(ttl)

    def _patience(self) -> float:
        self._check()
        is_working = self._nodes.served > self._start
        if not _left(self._end):
            if is_working and not self._nodes.outage and self._end > self._start:
                raise LockHeld(f"other tasks wait for the lock {self._name!r}: increase `wait`")
            raise TimeoutError

        self._is_patient |= is_working
        is_down = self._nodes.outage > 0 and not _left(self._start + self._nodes.timeout)
        if is_down and not self._is_patient:
            raise Unavailable(
                f"cannot take the lock {self._name!r}: no node has answered within "
                f"{self._nodes.timeout:.3g} s"
            )
        return min(_left(self._end), TURN_CHECK_PERIOD)

    def _acquire(self, ttl: float) -> Lock:
        """Waits through outages. A lease that ends in one is replaced."""
        while True:
            try:
                lease = Lease._grant(self._nodes, ttl, is_for_lock=True, check=self._check)
                return self._wait_with(lease)
            except (Unavailable, OutcomeUnknown, LeaseLost) as error:
                self._check()
                if not (self._is_patient and _left(self._end)):
                    raise Unavailable(f"cannot take the lock {self._name!r}: {error}") from error
                LOG.warning("still waiting for the lock %r after an error: %s", self._name, error)
                runtime.wait(self._cancel, 0.2)

    def _wait_with(self, lease: Lease) -> Lock:
        """Ends the lease unless it gets the lock, so that no delayed request can take it later."""
        self._is_patient = True
        try:
            while True:
                try:
                    lock = self._ask(lease, min(self._end, time.monotonic() + _LONGEST_WAIT))
                except LockHeld:
                    if _left(self._end):
                        continue
                    message = f"another lease holds the lock {self._name!r}: increase `wait`"
                    raise LockHeld(message) from None
                except NotFound as error:
                    message = f"lease {lease.id} has expired or was revoked: {error}"
                    raise LeaseLost(message) from error
                lease.check()
                return lock
        except BaseException:
            lease._end()
            raise

    def _ask(self, lease: Lease, until: float) -> Lock:
        # After a failover, the next node must answer within the time of the same request.
        def body() -> bytes:
            wait_ms = round(_left(until) * 1000)
            return json.dumps({"lease": str(lease.id), "wait_ms": wait_ms, **self._value}).encode()

        def check() -> None:
            self._check()
            lease.check()

        def read(held: dict[str, str]) -> Lock:
            return Lock(self._nodes, lease, held["key"], int(held["token"]))

        wait = _left(until)
        return self._nodes.ask(
            "POST",
            self._path,
            Repeat.FREELY,
            read,
            lane=Lane.WAITS,
            body=body,
            wait=wait,
            check=check,
        )

    def _check(self) -> None:
        if self._cancel.is_set():
            raise Error(f"the wait for the lock {self._name!r} was cancelled", "cancelled")


def _left(until: float) -> float:
    return max(until - time.monotonic(), 0)
