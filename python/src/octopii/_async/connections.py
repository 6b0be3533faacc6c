"""The connections of one process."""

import os
import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from enum import Enum, auto
from typing import NoReturn

import httpx

from .._errors import Error
from . import runtime


class Lane(Enum):
    """Requests take turns only within their lane, so that no flood delays a renewal."""

    DATA = auto()
    CALLS = auto()
    GRANTS = auto()
    LEASES = auto()
    WAITS = auto()
    """Watches and waits for locks have no limit, because one can depend on another."""


_TURNS = {Lane.DATA: 64, Lane.CALLS: 128, Lane.GRANTS: 64, Lane.LEASES: 128}
"""Requests that tasks send at a time. Each needs a connection, and a node has 512 by default."""

_WAITERS = 16
"""Tasks in the cluster's queue of one lock. Each needs a connection, and renews a lease."""


class _Session:
    """What only one process and event loop can use."""

    def __init__(self, http: httpx.AsyncClient) -> None:
        self.http = http
        self.process, self.loop = os.getpid(), runtime.current_loop()
        self.streams: weakref.WeakSet[httpx.Response] = weakref.WeakSet()
        self.turns = {lane: runtime.Turns(count) for lane, count in _TURNS.items()}
        self.waiters: weakref.WeakValueDictionary[str, runtime.Turns] = (
            weakref.WeakValueDictionary()
        )

    @property
    def is_ours(self) -> bool:
        return self.process == os.getpid() and self.loop is runtime.current_loop()


class AsyncConnections:
    """A pool of connections. After a fork, or in another event loop, there is a new pool.

    A connection of two processes would give each of them the responses for the other.
    """

    def __init__(self, create: Callable[[], httpx.AsyncClient], *, can_fork: bool) -> None:
        self._create, self._can_fork = create, can_fork
        # The first pool imports most of httpx, which should not delay a request.
        self._first_pool = create()
        self._session: _Session | None = None
        self._is_closed = False

    def pool(self) -> httpx.AsyncClient:
        """Returns the pool of this process."""
        return self._current().http

    def turn(self, lane: Lane, patience: Callable[[], float]) -> AbstractAsyncContextManager[None]:
        """Waits until a request of this lane may begin."""
        return nullcontext() if lane is Lane.WAITS else self._current().turns[lane].take(patience)

    def turn_at_lock(
        self, name: str, patience: Callable[[], float]
    ) -> AbstractAsyncContextManager[None]:
        """Waits until one more task may wait for this lock in the cluster."""
        return self._current().waiters.setdefault(name, runtime.Turns(_WAITERS)).take(patience)

    def check_open(self) -> None:
        if self._is_closed:
            raise Error("the client is closed: create a new one", "cancelled")

    def keep(self, stream: httpx.Response) -> None:
        """Lets the end of the client interrupt the reader of a stream."""
        if session := self._session:
            session.streams.add(stream)

    async def aclose(self) -> None:
        self._is_closed = True
        if self._session is None:
            await self._first_pool.aclose()
        elif self._session.is_ours:
            for stream in self._session.streams.copy():
                await runtime.interrupt(stream)
            await self._session.http.aclose()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Client cannot be pickled: create one in the other process")

    def _current(self) -> _Session:
        self.check_open()
        session = self._session
        if session is None:
            session = self._session = _Session(self._first_pool)
        elif not session.is_ours:
            if session.process != os.getpid() and not self._can_fork:
                message = (
                    "the parent process has used this `transport`: create a new transport and "
                    "Client after the fork"
                )
                raise Error(message, "forked")
            session = self._session = _Session(self._create())
        return session
