"""Releases, and verified copies of their versions."""

import errno
import functools
import hashlib
import itertools
import os
import tempfile
from collections.abc import Sequence
from concurrent import futures
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import httpx

from ._errors import Error
from ._nodes import Nodes, Repeat, in_thread
from ._paths import refuse_tilde
from ._values import decode, segment

_PIECE = 8 << 20
"""Bytes of a file in one request. This bounds the memory, and what a failed node costs."""

_BATCH = 1 << 20
"""Bytes of several files in one request."""

_BATCH_FILES = 4096

_SYNCS_AT_ONCE = 16
"""Concurrent syncs share the commits of the file system's journal."""

_ATTEMPTS = 3
"""Number of downloads of a file that has the wrong digest."""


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


class _Entry(NamedTuple):
    kind: str
    path: bytes
    mode: int = 0
    size: int = 0
    sha256: str = ""
    target: bytes = b""


class Releases:
    """The releases that the token can read."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    def list(self) -> list[Release]:
        """Lists the releases, without their followers."""
        return self._nodes.ask(
            "GET", "releases", Repeat.FREELY, lambda found: [*map(_release_of, found["releases"])]
        )

    def status(self, name: str) -> Release:
        """Describes a release, with its versions and followers."""
        return self._nodes.ask("GET", f"releases/{segment(name)}", Repeat.FREELY, _release_of)

    def get(
        self, name: str, destination: str | os.PathLike[str], *, version: int | None = None
    ) -> int:
        """Copies a version, by default the current one, to a new directory. Returns its number.

        The directory appears verified and durable, or not at all. A local failure raises
        `OSError`, and a file that stays damaged an `Error` with the code `data_loss`. The client's
        `timeout` applies to each request, so you need not raise it for a large version.
        """
        refuse_tilde(destination)
        final, release = Path(destination).absolute(), f"releases/{segment(name)}"
        if os.path.lexists(final):
            raise FileExistsError(errno.EEXIST, "the destination already exists", str(final))
        listing = f"{release}/{'current' if version is None else int(version)}"
        number, entries = self._nodes.ask("GET", listing, Repeat.FREELY, _manifest_of)
        # Only the owner can enter `private`, so nobody can swap a directory in it for a link.
        with tempfile.TemporaryDirectory(".new", ".octopii-get-", final.parent) as private:
            root = Path(private, "files")
            for entry in entries:
                path = root / os.fsdecode(entry.path)
                if entry.kind == "directory":
                    path.mkdir()
                    path.chmod(entry.mode)
                elif entry.kind == "link":
                    path.symlink_to(os.fsdecode(entry.target))
            # The number, unlike `current`, means the same files after a switch.
            self._download_all(f"{release}/{number}", entries, root)
            _sync_all(entries, root)
            root.rename(final)
        _sync(final.parent)
        return number

    def _download_all(self, version: str, entries: Sequence[_Entry], root: Path) -> None:
        files = sorted((it for it in entries if it.kind == "file"), key=lambda it: it.path)
        done = 0
        while done < len(files):
            batch = _first_batch(files[done : done + _BATCH_FILES])
            contents = self._download_batch(version, batch) if len(batch) > 1 else [b""]
            for entry, content in zip(files[done : done + len(contents)], contents, strict=True):
                with (root / os.fsdecode(entry.path)).open("xb") as file:
                    if hashlib.sha256(content).hexdigest() == entry.sha256:
                        file.write(content)
                    else:
                        self._download(version, entry, file)
            done += len(contents)

    def _download_batch(self, version: str, batch: Sequence[_Entry]) -> Sequence[bytes]:
        """Returns the contents of the first files. The node chooses how many."""
        url = f"{version}/{segment(batch[0].path)}"
        headers = {"Octopii-Following-Files": str(len(batch) - 1)}
        read = functools.partial(_split, batch)
        return self._nodes.request("GET", url, Repeat.FREELY, read, headers=headers)

    def _download(self, version: str, entry: _Entry, file: BinaryIO) -> None:
        url = f"{version}/{segment(entry.path)}"
        for _ in range(_ATTEMPTS):
            file.seek(0)
            digest, piece = hashlib.sha256(), None
            for start in range(0, entry.size, _PIECE):
                size = min(_PIECE, entry.size - start)
                read = functools.partial(_checked_piece, size)
                span = {"Range": f"bytes={start}-{start + size - 1}"}
                piece = self._nodes.request("GET", url, Repeat.FREELY, read, headers=span)
                digest.update(piece.content)
                file.write(piece.content)
            if digest.hexdigest() == entry.sha256:
                return
            if piece:
                self._nodes.leave(piece)
        message = (
            f"the downloaded file {os.fsdecode(entry.path)!r} has the wrong SHA-256: "
            "run `octopii release verify` to check the copies in the cluster"
        )
        raise Error(message, "data_loss")


def _release_of(found: Any) -> Release:
    return Release(found["name"], found["current"], found["previous"], found["staged"], found)


def _manifest_of(found: Any) -> tuple[int, list[_Entry]]:
    """Returns the version and its entries, beginning with the top directory."""
    entries = {b"": _Entry("directory", b"", 0o755)}
    for listed in found["entries"]:
        kind, path = listed["kind"], decode(listed["path"])
        parent, name = os.path.split(path)
        # A parent that is a link, or that the version lacks, could lead out of the copy.
        is_inside = parent in entries and entries[parent].kind == "directory"
        if not is_inside or name in (b"", b".", b"..") or b"\0" in name or path in entries:
            raise ValueError(f"the version's file list has an invalid path: {path!r}")
        if kind == "directory":
            entries[path] = _Entry(kind, path, listed["mode"] & 0o777 | 0o700)
        elif kind == "link":
            entries[path] = _Entry(kind, path, target=decode(listed["target"]))
        else:
            mode, size = listed["mode"] & 0o777, int(listed["size"])
            entries[path] = _Entry("file", path, mode, size, listed["sha256"])
    return int(found["version"]), [*entries.values()]


def _checked_piece(size: int, response: httpx.Response) -> httpx.Response:
    if len(response.read()) != size:
        raise ValueError(f"got {len(response.content)} bytes instead of the requested {size}")
    return response


def _first_batch(files: Sequence[_Entry]) -> Sequence[_Entry]:
    """Returns the first files that fit into one request."""
    ends = itertools.accumulate(entry.size for entry in files)
    return files[: sum(1 for _ in itertools.takewhile(lambda end: end <= _BATCH, ends))]


def _split(batch: Sequence[_Entry], response: httpx.Response) -> list[bytes]:
    body = response.read()
    ends = [end for end in itertools.accumulate(it.size for it in batch) if end <= len(body)]
    if not ends or ends[-1] != len(body):
        raise ValueError(f"got {len(body)} bytes, which is not the size of the requested files")
    return [body[start:end] for start, end in itertools.pairwise([0, *ends])]


def _sync_all(entries: Sequence[_Entry], root: Path) -> None:
    """Gives the files their modes, and makes files and directories durable."""
    waiting = [entry for entry in entries if entry.kind != "link"]

    def sync(share: Sequence[_Entry]) -> None:
        for entry in share:
            _sync(root / os.fsdecode(entry.path), entry.mode)

    threads = []
    try:
        for first in range(min(len(waiting), _SYNCS_AT_ONCE)):
            work = functools.partial(sync, waiting[first::_SYNCS_AT_ONCE])
            try:
                threads.append(in_thread(work))
            except RuntimeError:
                # Python starts no thread while it exits, or at a limit of the system.
                work()
    finally:
        # After an error, the directory is removed. No thread may still work in it then.
        futures.wait(threads)
    for thread in threads:
        thread.result()


def _sync(path: Path, mode: int | None = None) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if mode is not None:
            os.fchmod(descriptor, mode)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
