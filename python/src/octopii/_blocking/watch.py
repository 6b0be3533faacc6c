# python/unasync generates this file from _async/watch.py. Do not edit it.
"""Watches that resume at another node."""

import functools
import os
import time
from collections.abc import Generator
from typing import Any, Self

import httpx

from .._answers import Change, change_of
from .._errors import Error, Unavailable, error_of
from . import runtime
from .connections import Lane
from .nodes import MALFORMED, Nodes, Repeat, events, is_stream

_COMMENT_PERIOD = 5.0
"""Time after which a node sends a comment instead of a change, in seconds."""


class Watch:
    """An endless iterator of changes: in order, without gaps or repetitions.

    After `Unavailable`, you can keep reading. After `Compacted`, you cannot. After a fork, parent
    and child each continue from the same position. Cancelling a task that reads it loses no change.
    Outside a `with` block, the connection then stays open for 5 s.
    """

    def __init__(self, nodes: Nodes, keys: dict[str, bytes], start: int | None) -> None:
        self._nodes, self._keys, self._start = nodes, keys, start
        self._is_closed = False
        self._process = os.getpid()
        self._response: httpx.Response | None = None
        self._events: Generator[tuple[str, Any], None] | None = None
        self._read: runtime.Resumable[Change | None] = runtime.Resumable()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        change = self._read.run(functools.partial(self._receive, "change"))
        if change is None:
            raise StopIteration
        return change

    def close(self) -> None:
        """Stops the watch, even if another thread or task is iterating over it."""
        self._is_closed = True
        if (response := self._response) and self._process == os.getpid():
            runtime.interrupt(response)

    def __enter__(self) -> Self:
        # The event `ready` fixes the start, so the watch sees each write that follows.
        if self._response is None:
            self._receive("ready")
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _receive(self, wanted: str) -> Any:
        """Returns the data of the next event with this name, or `None` after `close`."""
        failing_since = None
        while not self._is_closed:
            try:
                name, data = self._next_event()
            except Error:
                if self._is_closed:
                    break
                raise
            if name == wanted:
                return data
            if name == "error" and self._response and not self._is_closed:
                self._response.close()
                self._events = None
                if data.code not in ("unavailable", "resource_exhausted", "outcome_unknown"):
                    raise data
                self._nodes.leave(self._response)
                failing_since = failing_since or time.monotonic()
                if time.monotonic() - failing_since > self._nodes.timeout:
                    raise Unavailable(f"the watch keeps being interrupted on every node: {data}")
                runtime.sleep(0.05)
            elif name != "ready":
                failing_since = None
        self.close()
        return None

    def _next_event(self) -> tuple[str, Any]:
        """Returns the name of an event with its `Change` or `Error`. Connects if necessary."""
        if self._events is None or self._process != os.getpid():
            self._response = self._nodes.request(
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
            name, data = next(self._events)
            if name == "error":
                return name, error_of(data)
            change = change_of(data) if name == "change" else None
            if name in ("ready", "change", "") and data:
                self._start = int(data["revision"]) + 1
            return name, change
        except (httpx.RequestError, httpx.StreamError, StopIteration, *MALFORMED) as error:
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
