"""Changes the requests of openapi.py, in the process of schemathesis."""

import schemathesis

MAX_WAIT_MS = 3_600_000


@schemathesis.hook
def before_call(context, case, kwargs):
    """Shortens a valid wait for a lock, which could otherwise outlast the request's time limit."""
    wait = case.body.get("wait_ms") if isinstance(case.body, dict) else None
    if isinstance(wait, int) and 1_000 < wait <= MAX_WAIT_MS:
        case.body["wait_ms"] = 1_000
