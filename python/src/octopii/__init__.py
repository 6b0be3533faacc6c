"""Use an Octopii cluster from Python: the key-value store, calls, files and releases.

`Client` talks to the HTTP port of the nodes. `send` and `get` run the command `octopii`.
"""

from ._client import Client, Method
from ._errors import (
    Compacted,
    ConditionFailed,
    Error,
    LeaseLost,
    LockHeld,
    NotFound,
    OutcomeUnknown,
    Unavailable,
)
from ._lease import Lease
from ._lock import Lock
from ._releases import Release, Releases, Rollout
from ._results import ByteProgress, Progress, Receipt
from ._store import Listing, Store
from ._transaction import Committed, Transaction
from ._transfer import TransferError, TransferTimeout, get, get_async, send, send_async
from ._values import Entry
from ._watch import Change, Event, Watch

__all__ = [
    "ByteProgress",
    "Change",
    "Client",
    "Committed",
    "Compacted",
    "ConditionFailed",
    "Entry",
    "Error",
    "Event",
    "Lease",
    "LeaseLost",
    "Listing",
    "Lock",
    "LockHeld",
    "Method",
    "NotFound",
    "OutcomeUnknown",
    "Progress",
    "Receipt",
    "Release",
    "Releases",
    "Rollout",
    "Store",
    "Transaction",
    "TransferError",
    "TransferTimeout",
    "Unavailable",
    "Watch",
    "get",
    "get_async",
    "send",
    "send_async",
]
