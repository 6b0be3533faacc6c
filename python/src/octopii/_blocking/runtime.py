"""How `Client` waits. `_async.runtime` has the same names for asyncio."""

import socket
import threading
import time
from collections.abc import Callable
from concurrent import futures
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Generic, TypeVar

import httpx

from .._threads import in_thread

T = TypeVar("T")

Work = Callable[[], T]
Event = threading.Event
sleep = time.sleep


def current_loop() -> object:
    """All threads share the connections."""
    return None


class Job(Generic[T]):
    """Work in a thread. Its error is seen only through `result`."""

    def __init__(self, work: Work[T]) -> None:
        self._thread = in_thread(work)

    @property
    def is_done(self) -> bool:
        return self._thread.done()

    def wait(self, seconds: float) -> bool:
        """Returns whether the work has ended."""
        return wait_for_thread(self._thread, seconds)

    def result(self) -> T:
        return self._thread.result()

    def abandon(self, close: Callable[[T], None] | None = None) -> None:
        """Nothing can stop a thread. `close` gets its result."""

        def discard(thread: futures.Future[T]) -> None:
            if close and thread.exception() is None:
                close(thread.result())

        self._thread.add_done_callback(discard)


class Alarm:
    """Nothing can interrupt a thread, so this alarm never fires."""

    has_fired = False

    def armed(self) -> AbstractContextManager[None]:
        return nullcontext()

    def set(self, seconds: float) -> None:
        pass


class Turns:
    """The number of threads already limits the requests in progress."""

    def __init__(self, count: int) -> None:
        pass

    def take(self, patience: Callable[[], float]) -> AbstractContextManager[None]:
        return nullcontext()


class Resumable(Generic[T]):
    """Nothing cancels a thread, so no read has to be resumed."""

    def run(self, work: Work[T]) -> T:
        return work()


def wait(event: Event, seconds: float) -> bool:
    """Returns whether the event is set."""
    return event.wait(seconds)


def wait_for_thread(thread: futures.Future[Any], seconds: float) -> bool:
    """Returns whether the thread has ended."""
    return bool(futures.wait([thread], seconds).done)


def complete(work: Work[T]) -> T:
    return work()


def offload(work: Callable[[], T]) -> T:
    return work()


def interrupt(stream: httpx.Response) -> None:
    """Closes a response, and wakes a thread that reads it. Closing a socket wakes nobody."""
    network = stream.extensions.get("network_stream")
    # In both other cases, the connection can serve other requests.
    if network and not stream.is_closed and stream.http_version != "HTTP/2":
        connection = network.get_extra_info("socket")
        # The method of a TLS socket would take its state from the reader. It fails if the
        # connection has ended already.
        with suppress(OSError):
            socket.socket.shutdown(connection, socket.SHUT_RDWR)
    stream.close()


def eagerly(block: AbstractContextManager[T]) -> T:
    """Begins a block at once, so that it also works without `with`."""
    return block.__enter__()
