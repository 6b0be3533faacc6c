# python/unasync generates this file from _async/releases.py. Do not edit it.
"""Releases, and verified copies of their versions."""

import functools
import hashlib
import itertools
import os
from collections.abc import Sequence

import httpx

from .._errors import Error
from .._staging import Staging
from .._values import segment
from .._versions import Release, VersionEntry, manifest_of, release_of
from . import runtime
from .nodes import Nodes, Repeat, is_stream

_PIECE = 8 << 20
"""Bytes of a file in one request. This bounds the memory, and what a failed node costs."""

_BATCH = 1 << 20
"""Bytes of several files in one request."""

_BATCH_FILES = 4096

_ATTEMPTS = 3
"""Number of downloads of a file that has the wrong digest."""


class Releases:
    """The releases that the token can read."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    def list(self) -> list[Release]:
        """Lists the releases, without their followers."""
        return self._nodes.ask(
            "GET", "releases", Repeat.FREELY, lambda found: [*map(release_of, found["releases"])]
        )

    def status(self, name: str) -> Release:
        """Describes a release, with its versions and followers."""
        return self._nodes.ask("GET", f"releases/{segment(name)}", Repeat.FREELY, release_of)

    def get(
        self, name: str, destination: str | os.PathLike[str], *, version: int | None = None
    ) -> int:
        """Copies a version, by default the current one, to a new directory. Returns its number.

        The directory appears verified and durable, or not at all. A local failure raises
        `OSError`, and a file that stays damaged an `Error` with the code `data_loss`. The client's
        `timeout` applies to each request, so you need not raise it for a large version.
        """
        release = f"releases/{segment(name)}"
        listing = f"{release}/{'current' if version is None else int(version)}"
        staging = runtime.offload(functools.partial(Staging, destination))
        number, entries = self._nodes.ask("GET", listing, Repeat.FREELY, manifest_of)
        try:
            runtime.offload(functools.partial(staging.prepare, entries))
            # The number, unlike `current`, means the same files after a switch.
            self._download_all(f"{release}/{number}", entries, staging)
            runtime.offload(functools.partial(staging.publish, entries))
        finally:
            runtime.offload(staging.remove)
        return number

    def _download_all(
        self, version: str, entries: Sequence[VersionEntry], staging: Staging
    ) -> None:
        files = sorted((it for it in entries if it.kind == "file"), key=lambda it: it.path)
        done = 0
        while done < len(files):
            batch = _first_batch(files[done : done + _BATCH_FILES])
            contents = self._download_batch(version, batch) if len(batch) > 1 else [b""]
            store = functools.partial(staging.store, files[done : done + len(contents)], contents)
            for missing in runtime.offload(store):
                self._download(version, missing, staging)
            done += len(contents)

    def _download_batch(self, version: str, batch: Sequence[VersionEntry]) -> Sequence[bytes]:
        """Returns the contents of the first files. The node chooses how many."""
        url = f"{version}/{segment(batch[0].path)}"
        headers = {"Octopii-Following-Files": str(len(batch) - 1)}
        read = functools.partial(_split, batch)
        return self._nodes.request("GET", url, Repeat.FREELY, read, headers=headers)

    def _download(self, version: str, entry: VersionEntry, staging: Staging) -> None:
        url = f"{version}/{segment(entry.path)}"
        for _ in range(_ATTEMPTS):
            digest, piece = hashlib.sha256(), None
            for start in range(0, entry.size, _PIECE):
                size = min(_PIECE, entry.size - start)
                read = functools.partial(_checked_piece, size)
                span = {"Range": f"bytes={start}-{start + size - 1}"}
                piece = self._nodes.request("GET", url, Repeat.FREELY, read, headers=span)
                runtime.offload(functools.partial(digest.update, piece.content))
                runtime.offload(functools.partial(staging.write, entry, start, piece.content))
            if digest.hexdigest() == entry.sha256:
                return
            if piece:
                self._nodes.leave(piece)
        message = (
            f"the downloaded file {os.fsdecode(entry.path)!r} has the wrong SHA-256: "
            "run `octopii release verify` to check the copies in the cluster"
        )
        raise Error(message, "data_loss")


def _body_of(response: httpx.Response) -> bytes:
    if is_stream(response):
        raise ValueError("expected a file, but got a stream")
    return response.content


def _checked_piece(size: int, response: httpx.Response) -> httpx.Response:
    if len(_body_of(response)) != size:
        raise ValueError(f"got {len(response.content)} bytes instead of the requested {size}")
    return response


def _first_batch(files: Sequence[VersionEntry]) -> Sequence[VersionEntry]:
    """Returns the first files that fit into one request."""
    ends = itertools.accumulate(entry.size for entry in files)
    return files[: sum(1 for _ in itertools.takewhile(lambda end: end <= _BATCH, ends))]


def _split(batch: Sequence[VersionEntry], response: httpx.Response) -> list[bytes]:
    body = _body_of(response)
    ends = [end for end in itertools.accumulate(it.size for it in batch) if end <= len(body)]
    if not ends or ends[-1] != len(body):
        raise ValueError(f"got {len(body)} bytes, which is not the size of the requested files")
    return [body[start:end] for start, end in itertools.pairwise([0, *ends])]
