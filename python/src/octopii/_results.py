"""What `send` and `get` report, from the JSON objects of the command."""

import os
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ._command import log

_OMITTED = {"not a regular file", "vanished"}
"""The reasons of entries that a transfer omits without failing."""

_MAX_LOGGED = 20
"""Number of omitted entries that the log names for one directory and peer."""


@dataclass(frozen=True)
class Progress:
    """A file that has arrived. `files` and `bytes` are the sums for this peer so far."""

    peer: str
    path: str
    files: int
    bytes: int


@dataclass(frozen=True)
class ByteProgress:
    """The state of a running transfer of one file or directory to one peer, or from it."""

    peer: str
    path: str
    bytes: int
    """Bytes that are done, with unchanged files and what an earlier attempt has left."""
    total: int | None
    """Size of the source, if known. It grows while the sender lists a directory."""
    bytes_per_second: int
    details: dict[str, Any] = field(repr=False)
    """All fields that the command prints with `--progress-events`."""


@dataclass(frozen=True)
class Receipt:
    """Result of one file or directory at one peer."""

    peer: str
    path: str
    """The local path, or the name of a sent directory."""
    bytes: int
    """Size of the file, or of the changed files of a directory."""
    sha256: str | None
    """Digest of the file, or of the manifest of a directory."""
    skipped: bool
    """Whether the receiver has kept an existing file or directory instead."""
    error: str | None
    details: dict[str, Any] = field(repr=False)
    """All fields that the command prints with `--json`."""


class Results:
    """Collects the receipts of one command, and calls its callbacks."""

    def __init__(
        self,
        progress: Callable[[Progress], object] | None,
        byte_progress: Callable[[ByteProgress], object] | None,
    ) -> None:
        self.receipts: list[Receipt] = []
        self.is_confirmed = False
        """Whether the command has printed that everything has succeeded."""
        self._progress = progress
        self._byte_progress = byte_progress
        self._files: Counter[str] = Counter()
        self._sizes: Counter[str] = Counter()

    def options(self) -> list[str]:
        """Returns the options for the callbacks."""
        verbose = ["--verbose"] if self._progress else []
        events = ["--progress-events"] if self._byte_progress else []
        return [*verbose, *events]

    def add(self, result: dict[str, Any]) -> None:
        """Records an object, and passes it to its callback."""
        self.record(result)
        peer, path, size = result.get("peer", ""), _path(result), result.get("bytes", 0)
        if self._byte_progress and result.get("event") == "progress":
            total, rate = result["total"], result["bytes_per_second"]
            self._byte_progress(ByteProgress(peer, path, size, total, rate, result))

        # Other events have a digest too, such as the upload of the command to a host.
        is_stored = result["event"] == "stored" if "event" in result else result.get("sha256")
        if self._progress and is_stored:
            self._files[peer] += 1
            self._sizes[peer] += size
            self._progress(Progress(peer, path, self._files[peer], self._sizes[peer]))

    def record(self, result: dict[str, Any]) -> None:
        """Keeps the receipt in an object, and logs what the copy lacks."""
        _log_entries(result)
        self.is_confirmed |= result.get("event") == "succeeded"
        is_entry = "would" in result and "dry_run" not in result
        if "event" in result or is_entry:
            return

        peer, path, size = result.get("peer", ""), _path(result), result.get("bytes", 0)
        digest = result.get("sha256") or result.get("manifest_sha256")
        skipped, error = bool(result.get("skipped")), result.get("error")
        if result.get("failed"):
            error = f"{result['failed']} files or directories failed: see details['failures']"
        self.receipts.append(Receipt(peer, path, size, digest, skipped, error, result))


def _log_entries(result: dict[str, Any]) -> None:
    """Logs the warnings and the omitted entries of a directory, with escaped names."""
    peer, directory = result.get("peer"), _path(result)
    for entry in result.get("warnings", ()):
        log.warning("%s: %r: %s", peer, os.path.join(directory, _path(entry)), entry["message"])

    count = result.get("omitted", 0)
    omitted = [entry for entry in result.get("failures", ()) if entry["reason"] in _OMITTED]
    named = omitted[: min(count, _MAX_LOGGED)]
    for entry in named:
        path = os.path.join(directory, _path(entry))
        log.warning("%s: omitted %r: %s", peer, path, entry["message"])
    if count > len(named):
        log.warning("%s: omitted %d more entries of %r", peer, count - len(named), directory)


def _path(result: dict[str, Any]) -> str:
    return _name(result, "path") or _name(result, "name")


def _name(result: dict[str, Any], key: str) -> str:
    """Returns a name as `os.listdir` does. The command escapes one that is not UTF-8."""
    exact = result.get(f"{key}_hex")
    return os.fsdecode(bytes.fromhex(exact)) if exact else result.get(key) or ""
