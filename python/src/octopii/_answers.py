"""What the store and the application answer, and how it is read from JSON."""

from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import Any

from ._values import Entry, decode, entry_of


@dataclass(frozen=True)
class Listing:
    """Entries in the order of their keys, at one revision."""

    revision: int
    entries: list[Entry]
    more: bool
    """Whether `limit` has cut the list short."""

    def __iter__(self) -> Iterator[Entry]:
        return iter(self.entries)


@dataclass(frozen=True)
class Committed:
    """Result of a transaction."""

    revision: int
    succeeded: bool
    """Whether all conditions have held."""
    deleted: int
    entries: list[Entry | None]
    """The result of each `get` that has run."""

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True)
class Event:
    """The new value of a key, or `None` if the key was removed."""

    key: bytes
    value: bytes | None


@dataclass(frozen=True)
class Change:
    """All changes of the watched keys at one revision."""

    revision: int
    events: list[Event]


@dataclass(frozen=True)
class Holder:
    """The holder of a lock. It may have lost the lock by the time that you read this."""

    value: bytes
    """What the holder has passed to `lock`."""
    token: int
    """The holder's fencing token."""


@dataclass(frozen=True)
class Method:
    """A method of the application."""

    name: str
    signature: str
    types: list[str]
    doc: str
    idempotent: bool
    streams_requests: bool
    streams_responses: bool


def listing_of(found: Any) -> Listing:
    return Listing(int(found["revision"]), [*map(entry_of, found["entries"])], found["more"])


def committed_of(done: Any) -> Committed:
    entries = [entry_of(entry) if entry else None for entry in done["entries"]]
    return Committed(int(done["revision"]), done["succeeded"], done["deleted"], entries)


def change_of(change: Any) -> Change:
    changed = [
        Event(decode(event["key"]), None if event["value"] is None else decode(event["value"]))
        for event in change["events"]
    ]
    return Change(int(change["revision"]), changed)


def methods_of(found: Any) -> list[Method]:
    names = [field.name for field in fields(Method)]
    return [Method(*(method[name] for name in names)) for method in found["methods"]]
