"""Local paths that a caller has passed."""

import os

from ._command import log


def warn_of_tilde(path: str | os.PathLike[str]) -> None:
    """Only a shell expands `~`. Here it names a directory, as it does for `open`."""
    text = os.fspath(path)
    if text.partition("/")[0] == "~":
        log.warning(
            "the local path %r means a directory named '~', not your home directory: "
            "use os.path.expanduser, or write './~' if you mean that name",
            text,
        )
