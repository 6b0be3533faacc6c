"""Leases that a thread renews."""

import json
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from ._errors import Error, LeaseLost, NotFound, Unavailable
from ._nodes import Nodes, Repeat
from ._values import entry_of, milliseconds, segment

LOG = logging.getLogger("octopii")

LAST_ATTEMPT = 2.0
"""Time for the removal of a lease if the caller should not wait for the cluster, in seconds."""


def _now() -> float:
    # The cluster's time also passes while this machine is suspended.
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Lease:
    """A lease that lives as long as its `with` block."""

    def __init__(
        self,
        nodes: Nodes,
        ttl: float,
        longest_pause: float = math.inf,
        check: Callable[[], None] | None = None,
    ) -> None:
        self._nodes, self._ttl, self._pause = nodes, ttl, min(ttl / 3, longest_pause)
        self._process = os.getpid()
        self._failure: Exception | None = None
        self._ending = threading.Event()
        self._lock: tuple[str, int] | None = None
        """The key and the token of a lock. This process gives the lease up with the lock."""
        self._renewed = _now()
        body = json.dumps({"ttl_ms": milliseconds(ttl)}).encode()
        self.id = nodes.ask(
            "POST", "leases", Repeat.WITH_KEY, lambda new: int(new["id"]), body=body, check=check
        )
        """The id, for `put(key, value, lease=id)`."""
        # A failover during the grant can use up the time that the first renewal needs.
        if _now() - self._renewed > ttl / 3:
            try:
                self._renew(nodes.timeout, check)
            except NotFound as error:
                raise LeaseLost(f"lease {self.id} expired before use: increase `ttl`") from error
        threading.Thread(target=self._keep, name="octopii-lease", daemon=True).start()

    def check(self) -> None:
        """Raises `LeaseLost` if the lease is gone, or may have expired. Sends no request."""
        self._check_process()
        if self._ending.is_set():
            raise LeaseLost(f"lease {self.id} was revoked when its `with` block exited")
        if self._failure is None and _now() >= self._renewed + self._ttl:
            self._failure = TimeoutError(f"no renewal has succeeded for {self._ttl:g} s")
        if self._failure is not None:
            raise LeaseLost(f"lease {self.id} is lost: {self._failure}") from self._failure

    def _check_process(self) -> None:
        if self._process != os.getpid():
            raise LeaseLost(
                f"lease {self.id} belongs to the parent process after a fork: "
                "create a new lease in the child process"
            )

    def _keep(self) -> None:
        try:
            while not self._ending.wait(max(self._renewed + self._pause - _now(), 0)):
                self.check()
                with suppress(Unavailable):  # `check` notices when the time is over.
                    self._renew(self._patience())
                    self._check_lock()
        except Exception as error:  # `check` raises it in the thread of the caller.
            self._failure = self._failure or error

    def _patience(self) -> float:
        return min(self._renewed + self._ttl - _now(), self._nodes.timeout)

    def _renew(self, timeout: float, check: Callable[[], None] | None = None) -> None:
        sent, path = _now(), f"leases/{self.id}/renew"
        self._nodes.ask("POST", path, Repeat.FREELY, _id_of, timeout=timeout, check=check)
        self._renewed = sent

    def _check_lock(self) -> None:
        """Raises `LeaseLost` if the key of the lock has changed. A renewal does not show that."""
        if self._lock is None:
            return
        key, token = self._lock
        with suppress(NotFound):
            path, timeout = f"kv/{segment(key)}", self._patience()
            entry = self._nodes.ask("GET", path, Repeat.FREELY, entry_of, timeout=timeout)
            if entry.modified == token:
                return
        raise LeaseLost(f"the lock's key {key} was removed or overwritten")

    def _end(self, timeout: float | None = None, check: Callable[[], None] | None = None) -> None:
        """Removes the lease. A failure is only logged: it says nothing about the block's work."""
        if self._process != os.getpid():
            return
        self._ending.set()
        # After its time to live, the lease needs no removal.
        path, timeout = f"leases/{self.id}", timeout or max(self._patience(), LAST_ATTEMPT)
        try:
            self._nodes.ask("DELETE", path, Repeat.FREELY, _id_of, timeout=timeout, check=check)
        except Error as error:
            LOG.warning(
                "cannot revoke lease %d, so its keys and locks remain for up to %g s: %s",
                self.id,
                self._ttl,
                error,
            )


def lease_id(lease: int | None) -> int | None:
    if isinstance(lease, Lease):
        raise ValueError("`lease` must be the id of a lease: pass `lease.id`")
    return lease


def _id_of(lease: dict[str, str]) -> str:
    return lease["id"]


@contextmanager
def leased(nodes: Nodes, ttl: float) -> Iterator[Lease]:
    lease = Lease(nodes, ttl)
    try:
        yield lease
        lease.check()
    finally:
        lease._end()
