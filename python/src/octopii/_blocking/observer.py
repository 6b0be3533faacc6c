# python/unasync generates this file from _async/observer.py. Do not edit it.
"""The current state of some keys, through outages and compactions."""

from collections.abc import Callable
from typing import Generic, Self, TypeVar

from .._answers import Change, Holder, listing_of
from .._errors import Compacted, Error, Unavailable
from . import runtime
from .lease import LOG
from .nodes import Nodes, Repeat
from .watch import Watch

T = TypeVar("T")

_PAUSE = 0.2
"""Seconds before the keys are read again."""


class _Keys:
    """The values of the keys, and the revisions of their last changes."""

    def __init__(self, values: dict[bytes, bytes], revisions: dict[bytes, int]) -> None:
        self.values, self.revisions = values, revisions

    def apply(self, change: Change) -> None:
        for event in change.events:
            if event.value is None:
                self.values.pop(event.key, None)
                self.revisions.pop(event.key, None)
            else:
                self.values[event.key] = event.value
                self.revisions[event.key] = change.revision


class Observer(Generic[T]):
    """An endless iterator of states: the current one at once, and then each that differs.

    It waits through outages, also at its start, and logs a warning after each `timeout`. It can
    skip the states in between. Cancelling a task that reads it loses no state. Outside a `with`
    block, the connection then stays open for 5 s.
    """

    def __init__(
        self, nodes: Nodes, prefix: bytes, state_of: Callable[[_Keys], T], *, is_exact: bool
    ) -> None:
        self._nodes, self._prefix, self._is_exact = nodes, prefix, is_exact
        self._state_of = state_of
        self._keys = _Keys({}, {})
        self._changes: Watch | None = None
        self._last: tuple[T] | None = None
        self._is_closed = False
        self._read: runtime.Resumable[T] = runtime.Resumable()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        return self._read.run(self._next_state)

    def close(self) -> None:
        """Stops the iteration, even if another thread or task is waiting in it."""
        self._is_closed = True
        if changes := self._changes:
            changes.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _next_state(self) -> T:
        while not self._is_closed:
            try:
                if not self._changes:
                    self._list()
                elif change := self._changes._receive("change"):
                    self._keys.apply(change)
            except Error as error:
                if self._is_closed:
                    break
                if not isinstance(error, Unavailable | Compacted):
                    raise
                LOG.warning("still waiting for the keys %r after an error: %s", self._prefix, error)
                self._changes = None
                runtime.sleep(_PAUSE)
                continue

            if (state := (self._state_of(self._keys),)) != self._last:
                self._last = state
                # The caller may change its copy.
                return self._state_of(self._keys)
        raise StopIteration

    def _list(self) -> None:
        # The first key of a prefix is the prefix itself, if that exists.
        query = {"prefix": self._prefix, "limit": 1 if self._is_exact else None}
        listing = self._nodes.ask(
            "GET", "kv", Repeat.FREELY, listing_of, query=query, check=self._check_open
        )
        values = {entry.key: entry.value for entry in listing}
        self._keys = _Keys(values, {entry.key: entry.modified for entry in listing})

        watched = {"key" if self._is_exact else "prefix": self._prefix}
        self._changes = Watch(self._nodes, watched, listing.revision + 1)

    def _check_open(self) -> None:
        if self._is_closed:
            raise Error("the observer is closed", "cancelled")


def observe_values(nodes: Nodes, prefix: bytes) -> Observer[dict[bytes, bytes]]:
    return Observer(nodes, prefix, lambda keys: dict(keys.values), is_exact=False)


def observe_holder(nodes: Nodes, key: bytes) -> Observer[Holder | None]:
    def holder_of(keys: _Keys) -> Holder | None:
        return Holder(keys.values[key], keys.revisions[key]) if key in keys.values else None

    return Observer(nodes, key, holder_of, is_exact=True)
