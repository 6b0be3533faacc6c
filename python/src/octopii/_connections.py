"""The connections of one process."""

import contextlib
import os
import socket
import weakref
from collections.abc import Callable
from typing import NoReturn

import httpx

from ._errors import Error


class Connections:
    """A pool of connections. After a fork, the child gets a pool of its own.

    A connection of two processes would give each of them the responses for the other.
    """

    def __init__(self, create: Callable[[], httpx.Client], *, can_fork: bool) -> None:
        self._create, self._can_fork = create, can_fork
        self._http = create()
        self._user: int | None = None
        self._streams: weakref.WeakSet[httpx.Response] = weakref.WeakSet()
        self._is_closed = False

    def pool(self) -> httpx.Client:
        """Returns the pool of this process."""
        self.check_open()
        if self._is_inherited():
            if not self._can_fork:
                message = (
                    "the parent process has used this `transport`: create a new transport and "
                    "Client after the fork"
                )
                raise Error(message, "forked")
            self._http, self._streams = self._create(), weakref.WeakSet()
        self._user = os.getpid()
        return self._http

    def check_open(self) -> None:
        if self._is_closed:
            raise Error("the client is closed: create a new one", "cancelled")

    def keep(self, stream: httpx.Response) -> None:
        """Lets `close` interrupt the reader of a stream."""
        self._streams.add(stream)

    def close(self) -> None:
        self._is_closed = True
        if not self._is_inherited():
            for stream in self._streams.copy():
                interrupt(stream)
            self._http.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Client cannot be pickled: create one in the other process")

    def _is_inherited(self) -> bool:
        return self._user not in (None, os.getpid())


def interrupt(stream: httpx.Response) -> None:
    """Closes a response, and wakes a thread that reads it. Closing a socket wakes nobody."""
    network = stream.extensions.get("network_stream")
    # In both other cases, the connection can serve other requests.
    if network and not stream.is_closed and stream.http_version != "HTTP/2":
        connection = network.get_extra_info("socket")
        # The method of a TLS socket would take its state from the reader. It fails if the
        # connection has ended already.
        with contextlib.suppress(OSError):
            socket.socket.shutdown(connection, socket.SHUT_RDWR)
    stream.close()
