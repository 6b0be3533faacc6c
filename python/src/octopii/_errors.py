"""Errors of the package."""


class Error(Exception):
    """Failure of a request or transfer. `code` names its kind for programs."""

    code = "failed"

    def __init__(self, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code or self.code


class Unavailable(Error):
    """No node has served the request in time. No key was changed."""

    code = "unavailable"


class OutcomeUnknown(Error):
    """The write or call may have taken effect. Check the state before you repeat it."""

    code = "outcome_unknown"


class NotFound(Error):
    """There is no such lease, method, release or version."""

    code = "not_found"


class ConditionFailed(Error):
    """The key's revision differs from `if_revision`."""

    code = "condition_failed"


class LockHeld(Error):
    """Another lease still has the lock at the end of the wait."""

    code = "lock_held"


class LeaseLost(Error):
    """The lease has expired or was revoked, or may have. Another process may hold its lock."""

    code = "lease_lost"


class Compacted(Error):
    """The key-value store no longer has the next changes. List the keys, and watch from there."""

    code = "compacted"


def error_of(body: dict[str, str]) -> Error:
    """Returns the exception for an error of the gateway."""
    kinds = [Unavailable, OutcomeUnknown, NotFound, ConditionFailed, LockHeld, Compacted]
    kind = next((kind for kind in kinds if kind.code == body["code"]), Error)
    return kind(body["message"], body["code"])
