"""Watches that resume at another node."""

import functools
import os
import time
from collections.abc import AsyncGenerator
from typing import Any, Self

import httpx

from .._answers import Change, change_of
from .._errors import Error, Unavailable, error_of
from . import runtime
from .connections import Lane
from .nodes import MALFORMED, AsyncNodes, Repeat, events, is_stream

_COMMENT_PERIOD = 5.0
"""Time after which a node sends a comment instead of a change, in seconds."""


class AsyncWatch:
    """An endless iterator of changes: in order, without gaps or repetitions.

    After `Unavailable`, you can keep reading. After `Compacted`, you cannot. After a fork, parent
    and child each continue from the same position. Cancelling a task that reads it loses no change.
    Outside a `with` block, the connection then stays open for 5 s.
    """

    def __init__(self, nodes: AsyncNodes, keys: dict[str, bytes], start: int | None) -> None:
        self._nodes, self._keys, self._start = nodes, keys, start
        self._is_closed = False
        self._process = os.getpid()
        self._response: httpx.Response | None = None
        self._events: AsyncGenerator[tuple[str, Any], None] | None = None
        self._read: runtime.Resumable[Change | None] = runtime.Resumable()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        change = await self._read.run(functools.partial(self._receive, "change"))
        if change is None:
            raise StopAsyncIteration
        return change

    async def aclose(self) -> None:
        """Stops the watch, even if another thread or task is iterating over it."""
        self._is_closed = True
        if (response := self._response) and self._process == os.getpid():
            await runtime.interrupt(response)

    async def __aenter__(self) -> Self:
        # The event `ready` fixes the start, so the watch sees each write that follows.
        if self._response is None:
            await self._receive("ready")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _receive(self, wanted: str) -> Any:
        """Returns the data of the next event with this name, or `None` after `close`."""
        failing_since = None
        while not self._is_closed:
            try:
                name, data = await self._next_event()
            except Error:
                if self._is_closed:
                    break
                raise
            if name == wanted:
                return data
            if name == "error" and self._response and not self._is_closed:
                await self._response.aclose()
                self._events = None
                if data.code not in ("unavailable", "resource_exhausted", "outcome_unknown"):
                    raise data
                self._nodes.leave(self._response)
                failing_since = failing_since or time.monotonic()
                if time.monotonic() - failing_since > self._nodes.timeout:
                    raise Unavailable(f"the watch keeps being interrupted on every node: {data}")
                await runtime.sleep(0.05)
            elif name != "ready":
                failing_since = None
        await self.aclose()
        return None

    async def _next_event(self) -> tuple[str, Any]:
        """Returns the name of an event with its `Change` or `Error`. Connects if necessary."""
        if self._events is None or self._process != os.getpid():
            self._response = await self._nodes.request(
                "GET",
                "watch",
                Repeat.FREELY,
                _stream_of,
                lane=Lane.WAITS,
                query={**self._keys, "from": self._start},
                wait=_COMMENT_PERIOD,
                check=self._check_open,
            )
            self._process, self._events = os.getpid(), events(self._response)
            self._check_open()
        try:
            name, data = await anext(self._events)
            if name == "error":
                return name, error_of(data)
            change = change_of(data) if name == "change" else None
            if name in ("ready", "change", "") and data:
                self._start = int(data["revision"]) + 1
            return name, change
        except (httpx.RequestError, httpx.StreamError, StopAsyncIteration, *MALFORMED) as error:
            return "error", Unavailable(repr(error))
        except BaseException:
            # A cancellation has ended the stream, but the node has not failed.
            self._events = None
            raise

    def _check_open(self) -> None:
        if self._is_closed:
            raise Error("the watch is closed", "cancelled")


def _stream_of(response: httpx.Response) -> httpx.Response:
    # The blank lines of a web page would count as signs of life.
    if not is_stream(response):
        raise ValueError("the response is not an event stream")
    return response
