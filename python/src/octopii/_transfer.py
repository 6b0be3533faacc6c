"""Transfers of files and directories, by the command `octopii`."""

import asyncio
import json
import os
import select
from collections.abc import Callable, Iterable, Iterator, Sequence

from ._command import Command, NotJson, Pause
from ._errors import Error
from ._paths import refuse_tilde
from ._results import ByteProgress, Progress, Receipt, Results

StrPath = str | os.PathLike[str]

_CODES = {2: "invalid_argument", 3: "outcome_unknown", 4: "unavailable", 130: "interrupted"}
"""The `code` of an error, by the exit code of the command."""


class TransferError(Error):
    """The command has failed. `receipts` shows what each peer has received."""

    def __init__(self, message: str, code: str | None = None, receipts: Sequence[Receipt] = ()):
        super().__init__(message, code)
        self.receipts = list(receipts)


class TransferTimeout(TransferError):
    """The `timeout` has passed, and the command was stopped. The same call resumes the transfer."""

    code = "timeout"


def send(
    paths: StrPath | Iterable[StrPath],
    peers: str | Iterable[str],
    *,
    from_host: str | None = None,
    progress: Callable[[Progress], object] | None = None,
    byte_progress: Callable[[ByteProgress], object] | None = None,
    timeout: float | None = None,
    options: Sequence[str] = (),
    binary: StrPath | None = None,
) -> list[Receipt]:
    """Sends files and directories to peers, such as `web1:4700`, or over ssh, as to `web1:/srv`.

    They are verified and durable when this returns. `progress` is called after each file, and
    `byte_progress` about twice a second for each peer. After `timeout` seconds, the command is
    stopped, which can take 10 s, and `TransferTimeout` is raised. The logger `octopii` gets
    warnings and omitted entries.

    With `from_host`, such as `deploy@gpu1`, the paths are on that ssh host, which sends them
    directly to the others. They can have wildcards, and begin with `~/`.

    `options` are those of `octopii send`, such as `--force` or `--insecure-links`. `binary` is the
    command; by default `$OCTOPII_BINARY`, or `octopii` on the path.
    """
    results = Results(progress, byte_progress)
    words = _send_words(binary, [*results.options(), *options], paths, peers, from_host)
    return _run(_Transfer(words, results, timeout))


def get(
    source: str,
    destination: StrPath = "./",
    *,
    progress: Callable[[Progress], object] | None = None,
    byte_progress: Callable[[ByteProgress], object] | None = None,
    timeout: float | None = None,
    options: Sequence[str] = (),
    binary: StrPath | None = None,
) -> Receipt:
    """Fetches a file or directory, such as `web1:4700:logs/today.log`, or `web1:/srv` over ssh.

    The copy goes into `destination` if that is a directory or ends with a slash. Otherwise, that is
    the path of the copy, which a later call replaces or updates. The rest is as in `send`.
    """
    results = Results(progress, byte_progress)
    words = _words(
        binary, "get", [*results.options(), *options], _get_operands(source, destination)
    )
    return _run(_Transfer(words, results, timeout))[-1]


async def send_async(
    paths: StrPath | Iterable[StrPath],
    peers: str | Iterable[str],
    *,
    from_host: str | None = None,
    progress: Callable[[Progress], object] | None = None,
    byte_progress: Callable[[ByteProgress], object] | None = None,
    timeout: float | None = None,
    options: Sequence[str] = (),
    binary: StrPath | None = None,
) -> list[Receipt]:
    """Like `send`, for asyncio. The callbacks are plain functions, and run in the event loop.

    Cancelling the task stops the command, and waits up to 10 s for it. A second cancel kills it.
    """
    results = Results(progress, byte_progress)
    words = _send_words(binary, [*results.options(), *options], paths, peers, from_host)
    return await _run_async(_Transfer(words, results, timeout))


async def get_async(
    source: str,
    destination: StrPath = "./",
    *,
    progress: Callable[[Progress], object] | None = None,
    byte_progress: Callable[[ByteProgress], object] | None = None,
    timeout: float | None = None,
    options: Sequence[str] = (),
    binary: StrPath | None = None,
) -> Receipt:
    """Like `get`, for asyncio. Callbacks and cancellation are as in `send_async`."""
    results = Results(progress, byte_progress)
    words = _words(
        binary, "get", [*results.options(), *options], _get_operands(source, destination)
    )
    return (await _run_async(_Transfer(words, results, timeout)))[-1]


def _send_words(
    binary: StrPath | None,
    options: Sequence[str],
    paths: StrPath | Iterable[StrPath],
    peers: str | Iterable[str],
    from_host: str | None,
) -> list[str]:
    protect = _local
    if from_host is not None:
        options = [f"--from={from_host}", *options]
        protect = _on_host

    sources = [*map(protect, [paths] if isinstance(paths, str | os.PathLike) else paths)]
    targets = [*map(_remote, [peers] if isinstance(peers, str) else peers)]
    # Without a peer, the command would print a ticket and wait.
    if not sources or not targets:
        raise ValueError("send needs at least one path and one peer")
    return _words(binary, "send", options, [*sources, *targets])


def _get_operands(source: str, destination: StrPath) -> list[str]:
    return [_remote(source), _local(destination)]


def _local(path: StrPath) -> str:
    """Returns a form that the command cannot take for an address, a ticket or standard output."""
    if not os.fspath(path):
        raise ValueError("a path cannot be empty")
    refuse_tilde(path)
    return os.path.join(".", path)


def _on_host(path: StrPath) -> str:
    """Like `_local`, but leaves the home directory of a host as it is."""
    text = os.fspath(path)
    return text if text.partition("/")[0] == "~" else _local(text)


def _remote(address: str) -> str:
    if ":" not in address.partition("/")[0]:
        raise ValueError(f"{address!r} needs a port, as in web1:4700, or a path, as in web1:/srv")
    return address


def _words(
    binary: StrPath | None, verb: str, options: Sequence[str], operands: Sequence[str]
) -> list[str]:
    program = os.fspath(binary or os.environ.get("OCTOPII_BINARY") or "octopii")
    return [program, verb, "--json", *options, "--", *operands]


class _Transfer:
    """One call, without its waits. `_run` and `_run_async` differ only in how they pause."""

    def __init__(self, words: Sequence[str], results: Results, timeout: float | None) -> None:
        if timeout is not None and not timeout > 0:
            raise ValueError("the timeout must be a positive number of seconds, or None")
        self._results = results
        self._timeout = timeout
        self._is_late = False
        try:
            self.command = Command(words)
        except OSError as error:
            message = f"cannot run {words[0]}: {error.strerror}; install it, or set OCTOPII_BINARY"
            raise TransferError(message) from error

    def follow(self) -> Iterator[Pause]:
        try:
            yield from self.command.follow(self._results.add, self._timeout)
        except NotJson as error:
            raise TransferError(str(error)) from error.__cause__
        # A command that has exited in time can still have unread output.
        self._is_late = self.command.status is None

    def stop(self) -> Iterator[Pause]:
        return self.command.stop(self._results.record)

    def receipts(self) -> list[Receipt]:
        receipts, status = self._results.receipts, self.command.status
        if self._is_late or status is None:
            message = (
                f"the transfer timed out after {self._timeout} s: run it again to resume. "
                "Some files may have arrived, or a host may have switched to the new release: "
                "check the `receipts` attribute of this exception"
            )
            raise TransferTimeout(message, receipts=receipts)
        if status != 0 or not self._results.is_confirmed:
            raise _failure(self.command.last_errors, status, receipts)
        return receipts


def _run(transfer: _Transfer) -> list[Receipt]:
    with transfer.command:
        try:
            for pause in transfer.follow():
                _wait(pause)
        finally:
            for pause in transfer.stop():
                _wait(pause)
        return transfer.receipts()


async def _run_async(transfer: _Transfer) -> list[Receipt]:
    with transfer.command:
        try:
            for pause in transfer.follow():
                await _wait_async(pause)
        finally:
            for pause in transfer.stop():
                await _wait_async(pause)
        return transfer.receipts()


def _wait(pause: Pause) -> None:
    poll = select.poll()
    if pause.readable is not None:
        poll.register(pause.readable, select.POLLIN)
    poll.poll(pause.seconds * 1000)


async def _wait_async(pause: Pause) -> None:
    if pause.readable is None:
        return await asyncio.sleep(pause.seconds)
    loop = asyncio.get_running_loop()
    over = asyncio.Event()
    timer = loop.call_later(pause.seconds, over.set)
    loop.add_reader(pause.readable, over.set)
    try:
        await over.wait()
    finally:
        loop.remove_reader(pause.readable)
        timer.cancel()


def _failure(log: str, status: int, receipts: Sequence[Receipt]) -> TransferError:
    try:
        last = json.loads(log.splitlines()[-1])
        return TransferError(last["error"], _CODES.get(last.get("code", status)), receipts)
    except (ValueError, LookupError, TypeError):
        if status == 0:
            message = (
                "octopii has ended without confirming the transfer: check that it is version 0.2.0 "
                f"or later, and run the transfer again. {log[-2000:]}"
            )
            return TransferError(message.rstrip(), "outcome_unknown", receipts)
        return TransferError(f"octopii has exited with {status}: {log[-2000:]}", None, receipts)
