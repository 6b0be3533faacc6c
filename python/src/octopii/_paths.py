"""Local paths that a caller has passed."""

import os


def refuse_tilde(path: str | os.PathLike[str]) -> None:
    """Only a shell expands `~`. Here it would name a directory, as it does for `open`."""
    text = os.fspath(path)
    if text.partition("/")[0] == "~":
        raise ValueError(
            f"the local path {text!r} means a directory named '~', not your home directory: "
            "use os.path.expanduser, or write './~' if you mean that name"
        )
