# python/unasync generates this file from _async/transaction.py. Do not edit it.
"""Transactions."""

import json
from typing import Self

from .._answers import Committed, committed_of
from .._values import Data, encode, to_bytes
from .lease import lease_id
from .nodes import Nodes, Repeat


def prefix_to_delete(prefix: Data) -> bytes:
    """An empty prefix often comes from a variable that is not set."""
    if not (found := to_bytes(prefix)):
        raise ValueError("the prefix is empty: name one, or call `delete_all` to remove every key")
    return found


class Transaction:
    """Conditions and operations that the store applies at one revision."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._parts: dict[str, list[object]] = {"when": [], "then": [], "otherwise": []}
        self._branch = "then"

    def when_revision(self, key: Data, revision: int) -> Self:
        """Requires the revision of the key's last change. 0 requires that the key is absent."""
        return self._add("when", {"key": encode(key), "revision": str(revision)})

    def when_value(self, key: Data, value: Data) -> Self:
        """Requires the value of the key."""
        return self._add("when", {"key": encode(key), "value": encode(value)})

    def put(self, key: Data, value: Data, *, lease: int | None = None) -> Self:
        """Sets a key. With the id of a lease, the key expires with that lease."""
        leased = {} if lease is None else {"lease": str(lease_id(lease))}
        put = {"key": encode(key), "value": encode(value), **leased}
        return self._add(self._branch, {"put": put})

    def delete(self, key: Data) -> Self:
        """Removes a key."""
        return self._add(self._branch, {"delete": {"key": encode(key)}})

    def delete_prefix(self, prefix: Data) -> Self:
        """Removes all keys with a prefix, which must not be empty."""
        encoded = encode(prefix_to_delete(prefix))
        return self._add(self._branch, {"delete_prefix": {"prefix": encoded}})

    def delete_all(self) -> Self:
        """Removes every key of the store."""
        return self._add(self._branch, {"delete_all": {}})

    def get(self, key: Data) -> Self:
        """Reads a key into `Committed.entries`."""
        return self._add(self._branch, {"get": {"key": encode(key)}})

    def otherwise(self) -> Self:
        """Begins the operations that run if a condition does not hold."""
        self._branch = "otherwise"
        return self

    def commit(self) -> Committed:
        """Applies the transaction exactly once. A condition that does not hold is not an error."""
        body = json.dumps(self._parts).encode()
        return self._nodes.ask("POST", "txn", Repeat.WITH_KEY, committed_of, body=body)

    def _add(self, part: str, item: object) -> Self:
        self._parts[part].append(item)
        return self
