"""Leases that a thread renews, and locks."""

import json
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ._errors import Error, LeaseLost, LockHeld, NotFound
from ._nodes import Nodes, Repeat
from ._transaction import Transaction
from ._values import segment

_LONGEST_WAIT = 60.0
"""Longest wait of one request for a lock, in seconds. It limits the harm of a frozen node."""


def _now() -> float:
    # The cluster's time also passes while this machine is suspended.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Lease:
    """A lease that lives as long as its `with` block."""

    def __init__(self, nodes: Nodes, ttl: float) -> None:
        self._nodes, self._ttl = nodes, ttl
        self._failure: Exception | None = None
        self._ending = threading.Event()
        self._expires = _now() + ttl
        body = json.dumps({"ttl_ms": math.ceil(ttl * 1000)}).encode()
        self.id = int(nodes.request("POST", "leases", Repeat.WITH_KEY, body=body).json()["id"])
        """The id, for `put(key, value, lease=id)`."""
        # A failover during the grant can use up the time that the first renewal needs.
        if self._expires - _now() < ttl * 2 / 3:
            self._renew(nodes.timeout)
        threading.Thread(target=self._keep, name="octopii-lease", daemon=True).start()

    def check(self) -> None:
        """Raises `LeaseLost` if the lease has ended, or may have. Sends no request."""
        if self._ending.is_set():
            raise LeaseLost(f"lease {self.id} has ended with its block")
        if self._failure is None and _now() >= self._expires:
            self._failure = TimeoutError(f"no renewal has succeeded for {self._ttl:g} s")
        if self._failure is not None:
            raise LeaseLost(f"lease {self.id} is lost: {self._failure}") from self._failure

    def _keep(self) -> None:
        try:
            while not self._ending.wait(max(self._expires - self._ttl * 2 / 3 - _now(), 0)):
                self.check()
                self._renew(min(self._expires - _now(), self._nodes.timeout), is_patient=True)
        except Exception as error:  # `check` raises it in the thread of the caller.
            self._failure = self._failure or error

    def _renew(self, timeout: float, *, is_patient: bool = False) -> None:
        sent = _now()
        try:
            self._nodes.request("POST", f"leases/{self.id}/renew", Repeat.FREELY, timeout=timeout)
        except Error as error:
            if not is_patient or error.code != "unavailable":
                raise
        else:
            self._expires = sent + self._ttl

    def _end(self) -> None:
        self._ending.set()
        self._nodes.request("DELETE", f"leases/{self.id}", Repeat.FREELY)


class Lock:
    """A lock that this process holds, as long as its lease lives."""

    def __init__(self, nodes: Nodes, lease: Lease, key: str, token: int) -> None:
        self._nodes = nodes
        self.lease = lease
        self.key = key
        self.token = token
        """The fencing token. It grows with every holder."""

    def check(self) -> None:
        """Raises `LeaseLost` if another process can hold the lock. Sends no request."""
        self.lease.check()

    def transaction(self) -> Transaction:
        """Returns a transaction that succeeds only while this holder has the lock."""
        return Transaction(self._nodes).when_revision(self.key, self.token)


@contextmanager
def leased(nodes: Nodes, ttl: float) -> Iterator[Lease]:
    lease = Lease(nodes, ttl)
    try:
        yield lease
        lease.check()
    except BaseException as error:
        try:
            lease._end()
        except Error as second:
            error.add_note(f"The lease ends by itself, because its removal has failed: {second}")
        raise
    lease._end()


@contextmanager
def locked(nodes: Nodes, name: str, ttl: float, wait: float | None) -> Iterator[Lock]:
    path, end = f"locks/{segment(name)}", time.monotonic() + (math.inf if wait is None else wait)

    def left(until: float) -> float:
        return max(until - time.monotonic(), 0)

    with leased(nodes, ttl) as lease:

        def ask(until: float) -> Any:
            # After a failover, the next node must answer within the time of the same request.
            def body() -> bytes:
                wait_ms = round(left(until) * 1000)
                return json.dumps({"lease": str(lease.id), "wait_ms": wait_ms}).encode()

            return nodes.request("POST", path, Repeat.FREELY, body=body, wait=left(until)).json()

        held = None
        while held is None:
            try:
                held = ask(min(end, time.monotonic() + _LONGEST_WAIT))
            except LockHeld:
                if not left(end):
                    raise LockHeld(f"another lease has the lock {name!r}: wait longer") from None
            except NotFound as error:
                raise LeaseLost(f"lease {lease.id} has ended during the wait: {error}") from error
            lease.check()
        yield Lock(nodes, lease, held["key"], int(held["token"]))
