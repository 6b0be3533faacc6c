"""Releases, and the file lists of their versions."""

import os
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ._values import decode


@dataclass(frozen=True)
class Rollout:
    """A switch of the followers in batches."""

    version: int
    state: str
    """`running`, `halted`, `undone`, `cancelled` or `done`."""
    batch: int
    """Number of followers that switch at a time."""
    reason: str | None
    """The follower and the failure that have halted the rollout or caused its rollback."""


@dataclass(frozen=True)
class Release:
    """A release, with the numbers of its current, previous and staged version."""

    name: str
    current: int | None
    previous: int | None
    staged: int | None
    details: dict[str, Any] = field(repr=False)
    """All fields of `octopii release status --json`, such as `versions` and `followers`."""

    @property
    def rollout(self) -> Rollout | None:
        """The latest rollout, until a switch without batches follows it."""
        found = self.details.get("rollout")
        if found is None:
            return None
        return Rollout(found["version"], found["state"], found["batch"], found["reason"])

    @property
    def publisher(self) -> str | None:
        """The name that the publisher of the current version has given itself."""
        return self._text_of_current("publisher")

    @property
    def note(self) -> str | None:
        """The note of the current version. `details` has those of the other versions."""
        return self._text_of_current("note")

    def _text_of_current(self, name: str) -> str | None:
        versions = self.details["versions"]
        return next((it.get(name) for it in versions if it["version"] == self.current), None)


class VersionEntry(NamedTuple):
    kind: str
    path: bytes
    mode: int = 0
    size: int = 0
    sha256: str = ""
    target: bytes = b""


def release_of(found: Any) -> Release:
    return Release(found["name"], found["current"], found["previous"], found["staged"], found)


def manifest_of(found: Any) -> tuple[int, list[VersionEntry]]:
    """Returns the version and its entries, beginning with the top directory."""
    entries = {b"": VersionEntry("directory", b"", 0o755)}
    for listed in found["entries"]:
        kind, path = listed["kind"], decode(listed["path"])
        parent, name = os.path.split(path)
        # A parent that is a link, or that the version lacks, could lead out of the copy.
        is_inside = parent in entries and entries[parent].kind == "directory"
        if not is_inside or name in (b"", b".", b"..") or b"\0" in name or path in entries:
            raise ValueError(f"the version's file list has an invalid path: {path!r}")
        if kind == "directory":
            entries[path] = VersionEntry(kind, path, listed["mode"] & 0o777 | 0o700)
        elif kind == "link":
            entries[path] = VersionEntry(kind, path, target=decode(listed["target"]))
        else:
            mode, size = listed["mode"] & 0o777, int(listed["size"])
            entries[path] = VersionEntry("file", path, mode, size, listed["sha256"])
    return int(found["version"]), [*entries.values()]
