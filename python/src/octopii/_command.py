"""A running command `octopii`. Nothing here waits, so blocking code and asyncio can share it."""

import json
import logging
import math
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Self

log = logging.getLogger("octopii")

STOP_SECONDS = 10.0
"""Time for the command to end after SIGTERM, before it is killed."""

_WARNING = "octopii: warning: "
_WARNING_SECONDS = 0.5
"""Longest time for which a warning stays unread."""

_EXIT_SECONDS = 0.005
"""Pause between two checks for the exit, after the end of the output."""

_READ_BYTES = 1 << 16
_TAIL_CHARACTERS = 1 << 16


@dataclass(frozen=True)
class Pause:
    """A wait of `seconds`, which ends early when the descriptor `readable` has data."""

    seconds: float
    readable: int | None


class NotJson(ValueError):
    """The command has printed a line that is no JSON."""


class Command:
    """Starts the command. Leaving the `with` block kills it, unless it has ended."""

    def __init__(self, words: Sequence[str]) -> None:
        # A file, unlike a second pipe, cannot fill up, and no child can keep its reader waiting.
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        try:
            self._process = subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                env={**os.environ, "OCTOPII_CONFIRM": "1"},
            )
        except BaseException:
            self._errors.close()
            raise
        assert self._process.stdout is not None
        self._output = self._process.stdout
        os.set_blocking(self._output.fileno(), False)
        self._output_rest = b""
        self._errors_rest = b""
        self._errors_offset = 0
        self.last_errors = ""
        """The end of standard error."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._errors, self._process:
            self._process.kill()

    @property
    def status(self) -> int | None:
        """The exit code, or `None` while the command runs.

        It is also 0 if the program ignores SIGCHLD, or has reaped the command itself.
        """
        return self._process.poll()

    @property
    def has_ended(self) -> bool:
        """Whether the command has exited, and all its output is read."""
        return self._output.closed and self.status is not None

    def follow(
        self, on_object: Callable[[dict[str, Any]], None], seconds: float | None
    ) -> Iterator[Pause]:
        """Passes on each printed object and logs each warning, until the end or for `seconds`."""
        deadline = time.monotonic() + (math.inf if seconds is None else seconds)
        while True:
            for line in self._read_output():
                on_object(_parse(line))
            # After the end, one more read has all warnings.
            has_ended = self.has_ended
            self._read_errors()

            left = deadline - time.monotonic()
            if has_ended or left <= 0:
                return
            if self._output.closed:
                yield Pause(min(left, _EXIT_SECONDS), None)
            else:
                yield Pause(min(left, _WARNING_SECONDS), self._output.fileno())

    def stop(self, on_object: Callable[[dict[str, Any]], None]) -> Iterator[Pause]:
        """Asks a running command to end, so that a later transfer can resume, and waits for it."""
        self._process.terminate()
        deadline = time.monotonic() + STOP_SECONDS
        while True:
            try:
                return (yield from self.follow(on_object, deadline - time.monotonic()))
            except NotJson as error:
                # The reason of the stop is the error of the call.
                log.debug("%s", error)
                if time.monotonic() >= deadline:
                    return None

    def _read_output(self) -> list[bytes]:
        if self._output.closed:
            return []
        try:
            data = os.read(self._output.fileno(), _READ_BYTES)
        except BlockingIOError:
            return []
        if not data:
            self._output.close()
            return [self._output_rest] if self._output_rest else []
        *lines, self._output_rest = (self._output_rest + data).split(b"\n")
        return lines

    def _read_errors(self) -> None:
        # The command writes at the position of the file, which `pread` leaves alone.
        while data := os.pread(self._errors.fileno(), _READ_BYTES, self._errors_offset):
            self._errors_offset += len(data)
            self.last_errors += data.decode(errors="replace")
            self.last_errors = self.last_errors[-_TAIL_CHARACTERS:]

            *lines, rest = (self._errors_rest + data).split(b"\n")
            self._errors_rest = rest[:_READ_BYTES]
            for line in lines:
                text = line.decode(errors="replace")
                if text.startswith(_WARNING):
                    log.warning("%s", text.removeprefix(_WARNING))
                elif not text.startswith(("octopii: ", "{")):
                    # ssh can show a link that the user must open.
                    log.warning("%s", text)


def _parse(line: bytes) -> dict[str, Any]:
    try:
        result: dict[str, Any] = json.loads(line)
    except ValueError as cause:
        raise NotJson(f"octopii printed {line!r} instead of JSON: check the options") from cause
    return result
