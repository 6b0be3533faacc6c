"""Transfers of files and directories, by the command `octopii`."""

import json
import os
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from ._errors import Error

StrPath = str | os.PathLike[str]

_CODES = {2: "invalid_argument", 3: "outcome_unknown", 4: "unavailable", 130: "interrupted"}
"""The `code` of an error, by the exit code of the command."""


@dataclass(frozen=True)
class Progress:
    """A file that has arrived. `files` and `bytes` are the sums for this peer so far."""

    peer: str
    path: str
    files: int
    bytes: int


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


class TransferError(Error):
    """The command has failed. `receipts` shows what each peer has received."""

    def __init__(self, message: str, code: str | None = None, receipts: Sequence[Receipt] = ()):
        super().__init__(message, code)
        self.receipts = list(receipts)


def send(
    paths: StrPath | Iterable[StrPath],
    peers: str | Iterable[str],
    *,
    progress: Callable[[Progress], object] | None = None,
    options: Sequence[str] = (),
    binary: StrPath | None = None,
) -> list[Receipt]:
    """Sends files and directories to peers, such as `web1:4700`, or over ssh, as to `web1:/srv`.

    They are verified and durable when this returns. `options` are those of `octopii send`.
    `binary` is the command; by default `$OCTOPII_BINARY`, or `octopii` on the path.
    """
    sources = [*map(_local, [paths] if isinstance(paths, str | os.PathLike) else paths)]
    targets = [*map(_remote, [peers] if isinstance(peers, str) else peers)]
    # Without a peer, the command would print a ticket and wait.
    if not sources or not targets:
        raise ValueError("send needs at least one path and one peer")
    return _run(binary, "send", options, [*sources, *targets], progress)


def get(
    source: str,
    destination: StrPath = "./",
    *,
    progress: Callable[[Progress], object] | None = None,
    options: Sequence[str] = (),
    binary: StrPath | None = None,
) -> Receipt:
    """Fetches a file or directory, such as `web1:4700:logs/today.log`, or `web1:/srv` over ssh.

    `destination` is the new name, or a directory if it ends with a slash. The rest is as in `send`.
    """
    return _run(binary, "get", options, [_remote(source), _local(destination)], progress)[-1]


def _local(path: StrPath) -> str:
    """Returns a form that the command cannot take for an address, a ticket or standard output."""
    if not os.fspath(path):
        raise ValueError("a path cannot be empty")
    return os.path.join(".", path)


def _remote(address: str) -> str:
    if ":" not in address.partition("/")[0]:
        raise ValueError(f"{address!r} needs a port, as in web1:4700, or a path, as in web1:/srv")
    return address


def _run(
    binary: StrPath | None,
    verb: str,
    options: Sequence[str],
    operands: Sequence[str],
    progress: Callable[[Progress], object] | None,
) -> list[Receipt]:
    program = os.fspath(binary or os.environ.get("OCTOPII_BINARY") or "octopii")
    verbose = ["--verbose"] if progress else []
    command = [program, verb, "--json", *verbose, *options, "--", *operands]
    # A file, unlike a second pipe, cannot fill up and block the command.
    with tempfile.TemporaryFile() as log:
        try:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
            )
        except OSError as error:
            message = f"cannot run {program}: {error.strerror}; install it, or set OCTOPII_BINARY"
            raise TransferError(message) from error
        with process:
            try:
                receipts = _collect(process.stdout or (), progress)
                process.wait()
            finally:
                _stop(process)
        if process.returncode == 0:
            return receipts
        log.seek(0)
        raise _failure(log.read().decode(errors="replace"), process.returncode, receipts)


def _collect(
    lines: Iterable[bytes], progress: Callable[[Progress], object] | None
) -> list[Receipt]:
    receipts = []
    files: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for line in lines:
        try:
            result = json.loads(line)
        except ValueError as cause:
            raise TransferError(f"octopii has printed {line!r}: check the options") from cause
        peer, size = result.get("peer", ""), result.get("bytes", 0)
        path = _name(result, "path") or _name(result, "name")
        is_entry = "would" in result and "dry_run" not in result
        if "event" not in result and not is_entry:
            digest = result.get("sha256") or result.get("manifest_sha256")
            skipped, error = bool(result.get("skipped")), result.get("error")
            if result.get("failed"):
                error = f"{result['failed']} entries have failed: see details['failures']"
            receipts.append(Receipt(peer, path, size, digest, skipped, error, result))
        # Other events have a digest too, such as the upload of the command to a host.
        is_stored = result["event"] == "stored" if "event" in result else result.get("sha256")
        if progress and is_stored:
            files[peer] += 1
            sizes[peer] += size
            progress(Progress(peer, path, files[peer], sizes[peer]))
    return receipts


def _name(result: dict[str, Any], key: str) -> str:
    """Returns a name as `os.listdir` does. The command escapes one that is not UTF-8."""
    exact = result.get(f"{key}_hex")
    return os.fsdecode(bytes.fromhex(exact)) if exact else result.get(key) or ""


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Ends a running command as Ctrl-C does, so that a later transfer can resume."""
    process.send_signal(signal.SIGINT)
    try:
        process.communicate(timeout=10)
    except subprocess.TimeoutExpired:
        process.kill()


def _failure(log: str, status: int, receipts: Sequence[Receipt]) -> TransferError:
    try:
        last = json.loads(log.splitlines()[-1])
        return TransferError(last["error"], _CODES.get(status), receipts)
    except (ValueError, LookupError, TypeError):
        return TransferError(f"octopii has ended with {status}: {log[-2000:]}", None, receipts)
