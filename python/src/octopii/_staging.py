"""The directory in which a version of a release waits until it is complete. All of it blocks."""

import errno
import functools
import hashlib
import os
import shutil
import tempfile
from collections.abc import Sequence
from concurrent import futures
from pathlib import Path

from ._paths import refuse_tilde
from ._threads import in_thread
from ._versions import VersionEntry

_SYNCS_AT_ONCE = 16
"""Concurrent syncs share the commits of the file system's journal."""


class Staging:
    def __init__(self, destination: str | os.PathLike[str]) -> None:
        """Checks the destination, and creates nothing."""
        refuse_tilde(destination)
        self._final = Path(destination).absolute()
        if os.path.lexists(self._final):
            raise FileExistsError(errno.EEXIST, "the destination already exists", str(self._final))
        self._private: str | None = None

    def prepare(self, entries: Sequence[VersionEntry]) -> None:
        """Creates the directories and links."""
        # Only the owner can enter this directory, so nobody can swap one in it for a link.
        self._private = tempfile.mkdtemp(".new", ".octopii-get-", self._final.parent)
        for entry in entries:
            if entry.kind == "directory":
                self._path(entry).mkdir()
                self._path(entry).chmod(entry.mode)
            elif entry.kind == "link":
                self._path(entry).symlink_to(os.fsdecode(entry.target))

    def store(self, files: Sequence[VersionEntry], contents: Sequence[bytes]) -> list[VersionEntry]:
        """Creates files. Returns those that stay empty, because the content has another digest."""
        missing = []
        for entry, content in zip(files, contents, strict=True):
            with self._path(entry).open("xb") as file:
                if hashlib.sha256(content).hexdigest() == entry.sha256:
                    file.write(content)
                else:
                    missing.append(entry)
        return missing

    def write(self, entry: VersionEntry, start: int, piece: bytes) -> None:
        with self._path(entry).open("r+b") as file:
            file.seek(start)
            file.write(piece)

    def publish(self, entries: Sequence[VersionEntry]) -> None:
        """Makes the copy durable, and gives it its name."""
        self._sync_all([entry for entry in entries if entry.kind != "link"])
        self._path(entries[0]).rename(self._final)
        _sync(self._final.parent)

    def remove(self) -> None:
        if self._private is not None:
            shutil.rmtree(self._private)

    def _path(self, entry: VersionEntry) -> Path:
        assert self._private is not None
        return Path(self._private, "files", os.fsdecode(entry.path))

    def _sync_all(self, entries: Sequence[VersionEntry]) -> None:
        """Gives the files their modes, and syncs files and directories."""

        def sync(share: Sequence[VersionEntry]) -> None:
            for entry in share:
                _sync(self._path(entry), entry.mode)

        threads = []
        try:
            for first in range(min(len(entries), _SYNCS_AT_ONCE)):
                work = functools.partial(sync, entries[first::_SYNCS_AT_ONCE])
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
