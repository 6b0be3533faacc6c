"""Locks."""

import json
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from ._errors import Error, LeaseLost, LockHeld, NotFound, OutcomeUnknown, Unavailable
from ._lease import LAST_ATTEMPT, LOG, Lease
from ._nodes import Nodes, Repeat
from ._transaction import Transaction
from ._values import segment

_LONGEST_WAIT = 3600.0
"""Longest wait that a node accepts for one request, in seconds."""

_RENEWAL_PERIOD = 1.0
"""Seconds between the renewals for a lock. They show a silent node, and a lost key."""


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


@contextmanager
def locked(
    nodes: Nodes, name: str, ttl: float, wait: float | None, cancel: threading.Event
) -> Iterator[Lock]:
    lock = _Waiter(nodes, name, wait, cancel).acquire(ttl)
    lease, timeout = lock.lease, None
    lease._lock = lock.key, lock.token
    try:
        yield lock
        lease.check()
        try:
            # The key can have changed since the last renewal.
            lease._check_lock()
        except LeaseLost:
            raise
        except Error as error:
            LOG.warning(
                "cannot confirm that the lock %s was held for the whole `with` block: %s",
                lock.key,
                error,
            )
            timeout = LAST_ATTEMPT
    finally:
        lease._end(timeout)


class _Waiter:
    def __init__(self, nodes: Nodes, name: str, wait: float | None, cancel: threading.Event):
        if wait is not None and math.isnan(wait):
            raise ValueError("wait must be a number of seconds, or None")
        self._nodes, self._name, self._cancel = nodes, name, cancel
        self._path = f"locks/{segment(name)}"
        self._end = time.monotonic() + (math.inf if wait is None else wait)
        # Without a time limit, a wrong address must not look like a lock that is taken.
        self._is_patient = wait is not None

    def acquire(self, ttl: float) -> Lock:
        """Waits through outages. A lease that ends in one is replaced."""
        while True:
            try:
                return self._wait_with(Lease(self._nodes, ttl, _RENEWAL_PERIOD, self._check))
            except (Unavailable, OutcomeUnknown, LeaseLost) as error:
                self._check()
                if not (self._is_patient and _left(self._end)):
                    raise Unavailable(f"cannot take the lock {self._name!r}: {error}") from error
                LOG.warning("still waiting for the lock %r after an error: %s", self._name, error)
                self._cancel.wait(0.2)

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
            last = time.monotonic() + LAST_ATTEMPT
            lease._end(self._nodes.timeout, lambda: None if _left(last) else self._check())
            raise

    def _ask(self, lease: Lease, until: float) -> Lock:
        # After a failover, the next node must answer within the time of the same request.
        def body() -> bytes:
            wait_ms = round(_left(until) * 1000)
            return json.dumps({"lease": str(lease.id), "wait_ms": wait_ms}).encode()

        def check() -> None:
            self._check()
            lease.check()

        def read(held: dict[str, str]) -> Lock:
            return Lock(self._nodes, lease, held["key"], int(held["token"]))

        wait = _left(until)
        return self._nodes.ask(
            "POST", self._path, Repeat.FREELY, read, body=body, wait=wait, check=check
        )

    def _check(self) -> None:
        if self._cancel.is_set():
            raise Error(f"the wait for the lock {self._name!r} was cancelled", "cancelled")


def _left(until: float) -> float:
    return max(until - time.monotonic(), 0)
