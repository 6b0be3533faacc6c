"""The key-value store."""

from contextlib import AbstractAsyncContextManager
from typing import Any

from .._answers import Holder, Listing, listing_of
from .._errors import Error, NotFound
from .._values import Data, Entry, entry_of, segment, to_bytes
from . import runtime
from .lease import AsyncLease, lease_id, leased
from .lock import AsyncLock, key_of, locked
from .nodes import AsyncNodes, Repeat
from .observer import AsyncObserver, observe_holder, observe_values
from .transaction import AsyncTransaction, prefix_to_delete
from .watch import AsyncWatch


class AsyncStore:
    """The replicated key-value store.

    Reads are linearizable, and each write is applied exactly once.
    """

    def __init__(self, nodes: AsyncNodes) -> None:
        self._nodes = nodes

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of a key, or `None`."""
        entry = await self.entry(key)
        return entry.value if entry else None

    async def entry(self, key: Data) -> Entry | None:
        """Returns a key with its value and revisions, or `None`."""
        try:
            return await self._nodes.ask("GET", f"kv/{segment(key)}", Repeat.FREELY, entry_of)
        except NotFound:
            return None

    async def list(
        self, prefix: Data = "", *, after: Data | None = None, limit: int | None = None
    ) -> Listing:
        """Reads the keys with a prefix into memory: at most `limit`, starting after `after`."""
        behind = None if after is None else to_bytes(after)
        query = {"prefix": to_bytes(prefix), "after": behind, "limit": limit}
        return await self._nodes.ask("GET", "kv", Repeat.FREELY, listing_of, query=query)

    async def put(
        self, key: Data, value: Data, *, lease: int | None = None, if_revision: int | None = None
    ) -> int:
        """Sets a key, and returns the revision. With a lease id, the key expires with the lease.

        Raises `ConditionFailed` unless `if_revision` is the key's last change, or 0 for a new key.
        """
        path, body = f"kv/{segment(key)}", to_bytes(value)
        query = {"lease": lease_id(lease), "if_revision": if_revision}
        headers = None if body else {"Allow-Empty": "true"}
        return await self._nodes.ask(
            "PUT", path, Repeat.WITH_KEY, _revision_of, query=query, headers=headers, body=body
        )

    async def delete(self, key: Data, *, if_revision: int | None = None) -> bool:
        """Removes a key, and returns whether it existed."""
        path, query = f"kv/{segment(key)}", {"if_revision": if_revision}
        return await self._nodes.ask("DELETE", path, Repeat.WITH_KEY, _deleted_of, query=query) > 0

    async def delete_prefix(self, prefix: Data) -> int:
        """Removes the keys with a prefix, which must not be empty. Returns their number.

        Keys that do not fit into one transaction are removed in steps, without failover.
        """
        return await self._delete_keys({"prefix": prefix_to_delete(prefix)})

    async def delete_all(self) -> int:
        """Removes every key of the store, like `delete_prefix`."""
        return await self._delete_keys({"all": b"true"})

    async def _delete_keys(self, query: dict[str, bytes]) -> int:
        try:
            return await self._nodes.ask("DELETE", "kv", Repeat.WITH_KEY, _deleted_of, query=query)
        except Error as error:
            if error.code != "failed_precondition":
                raise
        return await self._nodes.ask("DELETE", "kv", Repeat.NEVER, _deleted_of, query=query)

    def transaction(self) -> AsyncTransaction:
        """Begins a transaction. Nothing is sent before its `commit`."""
        return AsyncTransaction(self._nodes)

    def watch(self, prefix: Data = "", *, start: int | None = None) -> AsyncWatch:
        """Follows the keys with a prefix from now on, or from the revision `start`.

        With an `AsyncClient`, the watch begins with `async with`, or with its first iteration.
        """
        return runtime.eagerly(AsyncWatch(self._nodes, {"prefix": to_bytes(prefix)}, start))

    def watch_key(self, key: Data, *, start: int | None = None) -> AsyncWatch:
        """Like `watch`, for one key."""
        return runtime.eagerly(AsyncWatch(self._nodes, {"key": to_bytes(key)}, start))

    def observe(self, prefix: Data = "") -> AsyncObserver[dict[bytes, bytes]]:
        """Yields all keys with a prefix and their values: at once, and after each change."""
        return observe_values(self._nodes, to_bytes(prefix))

    def lease(self, ttl: float = 10) -> AbstractAsyncContextManager[AsyncLease]:
        """Keeps a lease during a `with` block. It expires `ttl` seconds after this process dies.

        The lease is renewed in the background, and is lost if no renewal succeeds within `ttl`.
        Leaving the block then raises `LeaseLost`. An `AsyncClient` cancels the block just before.
        During an outage, leaving takes at most 4 s.
        """
        return leased(self._nodes, ttl)

    def lock(
        self,
        name: str,
        *,
        value: Data = b"",
        ttl: float = 10,
        wait: float | None = None,
        cancel: runtime.Event | None = None,
    ) -> AbstractAsyncContextManager[AsyncLock]:
        """Holds a lock during a `with` block, with a `lease` of its own. It is not reentrant.

        Others see `value`, which has at most 4 KiB, with `holder` and `observe_holder`.

        Raises `LockHeld` after `wait` seconds. By default, it raises `Unavailable` if the cluster
        does not answer at first, and otherwise waits without a limit, also through outages. With
        `wait=math.inf`, it waits in both cases. Setting `cancel` stops the wait with an `Error`
        that has the code `cancelled`. Closing the client does the same. The event has no effect
        once the block has begun. During an outage, leaving takes at most 5 s.
        """
        return locked(self._nodes, name, value, ttl, wait, cancel or runtime.Event())

    async def holder(self, name: str) -> Holder | None:
        """Returns the holder of a lock, or `None` if the lock is free."""
        entry = await self.entry(key_of(name))
        return Holder(entry.value, entry.modified) if entry else None

    def observe_holder(self, name: str) -> AsyncObserver[Holder | None]:
        """Like `observe`, for the `holder` of a lock. It does not join the lock's queue."""
        return observe_holder(self._nodes, key_of(name))


def _revision_of(done: Any) -> int:
    return int(done["revision"])


def _deleted_of(done: Any) -> int:
    return int(done["deleted"])
