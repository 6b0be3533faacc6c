"""How `AsyncClient` waits. `_blocking.runtime` has the same names for threads."""

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent import futures
from contextlib import asynccontextmanager, suppress
from typing import Any, Generic, TypeVar

import httpx

T = TypeVar("T")

Work = Callable[[], Coroutine[Any, Any, T]]
Event = asyncio.Event
sleep = asyncio.sleep
current_loop = asyncio.get_running_loop

_RESUME_TIME = 5.0
"""Seconds for which a `Resumable` goes on without a caller."""

_TASKS: set[asyncio.Task[Any]] = set()
"""The event loop alone would not keep a task alive."""


class Job(Generic[T]):
    """Work in the background. Its error is seen only through `result`."""

    def __init__(self, work: Work[T]) -> None:
        self._task = _start(work)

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


def _start(work: Work[T]) -> asyncio.Task[T]:
    task = asyncio.create_task(work())
    _TASKS.add(task)
    task.add_done_callback(_forget)
    return task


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
    async def take(self, patience: Callable[[], float]) -> AsyncIterator[None]:
        """Waits in the order of arrival. `patience` returns the seconds until its next call, or
        raises an exception that ends the wait."""
        if self._free.locked():
            turn = Job(self._free.acquire)
            try:
                while not await turn.wait(patience()):
                    pass
            except BaseException:
                turn.abandon(self._give_back)
                raise
        else:
            await self._free.acquire()

        try:
            yield
        finally:
            self._free.release()

    async def _give_back(self, _: object) -> None:
        self._free.release()


class Resumable(Generic[T]):
    """A read that goes on for a while after its caller is cancelled. The next caller continues it.

    A program that polls with a short timeout would otherwise connect again for each poll.
    """

    def __init__(self) -> None:
        self._task: asyncio.Task[T] | None = None
        self._expiry: asyncio.TimerHandle | None = None

    async def run(self, work: Work[T]) -> T:
        while True:
            if self._expiry:
                self._expiry.cancel()
            task = self._task
            if task is None or not (task.done() or task.get_loop() is current_loop()):
                task = self._task = _start(work)

            try:
                if not task.done():
                    await asyncio.wait([task])
            except asyncio.CancelledError:
                self._expiry = current_loop().call_later(_RESUME_TIME, task.cancel)
                raise

            # Of several callers, only one gets the result.
            if self._task is task:
                self._task = None
                if not task.cancelled():
                    return task.result()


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
    # The import would slow down the start of every blocking program.
    import anyio

    job, cancellation = Job(work), None
    # A scope of anyio, as in Starlette, repeats its cancellation in each round of the event loop.
    with anyio.CancelScope(shield=True):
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
