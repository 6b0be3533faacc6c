"""Use an Octopii cluster from Python: the key-value store, calls, files and releases.

`Client` and `AsyncClient` talk to the HTTP port of the nodes. `send` and `get` run the command
`octopii`.
"""

from ._answers import Change, Committed, Event, Holder, Listing, Method
from ._async.client import AsyncClient
from ._async.lease import AsyncLease
from ._async.lock import AsyncLock
from ._async.observer import AsyncObserver
from ._async.releases import AsyncReleases
from ._async.store import AsyncStore
from ._async.transaction import AsyncTransaction
from ._async.watch import AsyncWatch
from ._blocking.client import Client
from ._blocking.lease import Lease
from ._blocking.lock import Lock
from ._blocking.observer import Observer
from ._blocking.releases import Releases
from ._blocking.store import Store
from ._blocking.transaction import Transaction
from ._blocking.watch import Watch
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
from ._results import ByteProgress, Progress, Receipt
from ._transfer import TransferError, TransferTimeout, get, get_async, send, send_async
from ._values import Entry
from ._versions import Release, Rollout

__all__ = [
    "AsyncClient",
    "AsyncLease",
    "AsyncLock",
    "AsyncObserver",
    "AsyncReleases",
    "AsyncStore",
    "AsyncTransaction",
    "AsyncWatch",
    "ByteProgress",
    "Change",
    "Client",
    "Committed",
    "Compacted",
    "ConditionFailed",
    "Entry",
    "Error",
    "Event",
    "Holder",
    "Lease",
    "LeaseLost",
    "Listing",
    "Lock",
    "LockHeld",
    "Method",
    "NotFound",
    "Observer",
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
