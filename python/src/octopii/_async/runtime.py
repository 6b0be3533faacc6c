"""How `AsyncClient` waits. `_blocking.runtime` has the same names for threads."""

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent import futures
from contextlib import asynccontextmanager, suppress
from typing import Any, Generic, TypeVar

import httpx

from .._errors import Unavailable

T = TypeVar("T")

Work = Callable[[], Coroutine[Any, Any, T]]
Event = asyncio.Event
sleep = asyncio.sleep
current_loop = asyncio.get_running_loop

_TASKS: set[asyncio.Task[Any]] = set()
"""The event loop alone would not keep a task alive."""


class Job(Generic[T]):
    """Work in the background. Its error is seen only through `result`."""

    def __init__(self, work: Work[T]) -> None:
        self._task = asyncio.create_task(work())
        _TASKS.add(self._task)
        self._task.add_done_callback(_forget)

    @property
    def is_done(self) -> bool:
        return self._task.done()

    async def wait(self, seconds: float | None) -> bool:
        """Returns whether the work has ended."""
        await asyncio.wait([self._task], timeout=seconds)
        return self.is_done

    def result(self) -> T:
        return self._task.result()

    def abandon(self, close: Callable[[T], Coroutine[Any, Any, None]] | None = None) -> None:
        """Stops the work. If it has a result nevertheless, `close` gets that."""

        def discard(task: asyncio.Task[T]) -> None:
            if close and not task.cancelled() and task.exception() is None:
                Job(functools.partial(close, task.result()))

        self._task.cancel()
        self._task.add_done_callback(discard)


def _forget(task: asyncio.Task[Any]) -> None:
    _TASKS.discard(task)
    if not task.cancelled():
        task.exception()


class Alarm:
    """Cancels a block at a time that can change. The cancellation ends with the block."""

    def __init__(self) -> None:
        self._scope = asyncio.timeout(None)
        self._is_armed = False

    @property
    def has_fired(self) -> bool:
        return self._scope.expired()

    @asynccontextmanager
    async def armed(self) -> AsyncIterator[None]:
        try:
            async with self._scope:
                self._is_armed = True
                yield
        except TimeoutError:
            if not self.has_fired:
                raise
        finally:
            self._is_armed = False

    def set(self, seconds: float) -> None:
        if self._is_armed and not self.has_fired:
            self._scope.reschedule(current_loop().time() + seconds)


class Turns:
    """Limits the requests in progress, because a program can start any number of tasks."""

    def __init__(self, count: int) -> None:
        self._free = asyncio.Semaphore(count)

    @asynccontextmanager
    async def take(self, seconds: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(seconds if self._free.locked() else None):
                await self._free.acquire()
        except TimeoutError:
            raise Unavailable(
                f"the request has waited {seconds:.3g} s behind others of this client: check the "
                "cluster, start fewer requests at once, or increase `timeout`"
            ) from None
        try:
            yield
        finally:
            self._free.release()


async def wait(event: Event, seconds: float) -> bool:
    """Returns whether the event is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()


async def wait_for_thread(thread: futures.Future[Any], seconds: float) -> bool:
    """Returns whether the thread has ended."""
    loop, has_ended = current_loop(), Event()

    def wake(_: object) -> None:
        # The thread can outlive the loop.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(has_ended.set)

    thread.add_done_callback(wake)
    return await wait(has_ended, seconds)


async def complete(work: Work[T]) -> T:
    """Runs work of a limited duration to its end. A cancellation takes effect afterwards."""
    job, cancellation = Job(work), None
    while not job.is_done:
        try:
            await job.wait(None)
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation:
        raise cancellation
    return job.result()


async def offload(work: Callable[[], T]) -> T:
    """Runs work that blocks. Not even a cancelled caller goes on before its end."""
    return await complete(functools.partial(asyncio.to_thread, work))


async def interrupt(stream: httpx.Response) -> None:
    """Closes a response, which wakes a task that reads it."""
    await stream.aclose()


def eagerly(block: T) -> T:
    """Without `await`, nothing can begin."""
    return block
