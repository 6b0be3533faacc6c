"""Keys and values, and their forms in JSON and URLs."""

import math
from base64 import b64decode, b64encode
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

Data = str | bytes
"""A key or value. A string stands for its UTF-8 bytes."""


@dataclass(frozen=True)
class Entry:
    """A key with its value, and the revisions of its creation and last change."""

    key: bytes
    value: bytes
    created: int
    modified: int
    lease: int | None


def entry_of(entry: dict[str, Any]) -> Entry:
    key, value = decode(entry["key"]), decode(entry["value"])
    lease = None if entry["lease"] is None else int(entry["lease"])
    return Entry(key, value, int(entry["created"]), int(entry["modified"]), lease)


def to_bytes(data: Data) -> bytes:
    try:
        # `bytes(5)` would be five zeroes.
        return data.encode() if isinstance(data, str) else bytes(memoryview(data))
    except TypeError:
        raise TypeError(f"a key or value must be str or bytes, not {type(data).__name__}") from None


def encode(data: Data) -> dict[str, str]:
    return {"base64": b64encode(to_bytes(data)).decode()}


def decode(data: str | dict[str, str]) -> bytes:
    return data.encode() if isinstance(data, str) else b64decode(data["base64"])


def milliseconds(seconds: float) -> int:
    if not math.isfinite(seconds):
        raise ValueError(f"a duration must be a finite number of seconds, not {seconds}")
    return math.ceil(seconds * 1000)


def segment(name: Data) -> str:
    """Returns a name as one segment of a path. httpx would remove a plain `.` or `..`."""
    if not (raw := to_bytes(name)):
        raise ValueError("a key or name cannot be empty")
    return quote(raw, safe="").replace(".", "%2E")
