//! Changes of several keys at one revision.

use octopii_raft::{
    Condition, KeyRange, KvCommand, KvEntry, KvReply, KvResponse, KvTransaction, Operation,
};
use octopii_rpc::{Code, Status};

use super::{Kv, other_machine};

impl Kv {
    /// Starts a transaction. Nothing is sent before [`Transaction::commit`].
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction {
            kv: self,
            steps: KvTransaction::default(),
            is_otherwise: false,
            has_empty_prefix: false,
        }
    }
}

/// Conditions and operations that take effect together or not at all.
///
/// If all conditions hold, the operations before [`otherwise`](Self::otherwise) run, and if not,
/// the operations after it run. A transaction has at most 4,096 steps, and reads or removes at most
/// 4 MiB.
#[derive(Debug)]
#[must_use = "a transaction does nothing before `commit`"]
pub struct Transaction<'a> {
    kv: &'a Kv,
    steps: KvTransaction,
    is_otherwise: bool,
    has_empty_prefix: bool,
}

/// Result of a [`Transaction`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// Revision of the transaction.
    pub revision: u64,
    /// Whether all conditions held.
    pub succeeded: bool,
    /// Number of removed keys.
    pub deleted: u64,
    /// Result of each [`get`](Transaction::get) that has run.
    pub entries: Vec<Option<KvEntry>>,
}

impl Transaction<'_> {
    /// Requires that `key` was last changed at `revision`.
    pub fn when_revision(self, key: impl AsRef<[u8]>, revision: u64) -> Self {
        self.when(Condition::Revision { key: key.as_ref().to_vec(), revision })
    }

    /// Requires that `key` does not exist.
    pub fn when_absent(self, key: impl AsRef<[u8]>) -> Self {
        self.when_revision(key, 0)
    }

    /// Requires that `key` has this value.
    pub fn when_value(self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> Self {
        self.when(Condition::Value { key: key.as_ref().to_vec(), value: value.into() })
    }

    /// Sets `key`. This also detaches it from its lease.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> Self {
        self.run(Operation::Put { key: key.as_ref().to_vec(), value: value.into(), lease: None })
    }

    /// Sets `key` until the [lease](super::Lease::id) expires or is revoked. If the lease is
    /// already gone, the whole transaction is refused.
    pub fn put_leased(self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>, lease: u64) -> Self {
        self.run(Operation::Put {
            key: key.as_ref().to_vec(),
            value: value.into(),
            lease: Some(lease),
        })
    }

    /// Removes `key` if it exists.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.delete_range(KeyRange::key(key))
    }

    /// Removes all keys in a range. For more keys than fit into a transaction, use
    /// [`Kv::delete_range`].
    ///
    /// The commit refuses the empty prefix, which often comes from a variable that is not set.
    pub fn delete_range(mut self, keys: KeyRange) -> Self {
        self.has_empty_prefix |= keys == KeyRange::prefix("");
        self.run(Operation::Delete(keys))
    }

    /// Removes every key of the store. For more keys than fit into a transaction, use
    /// [`Kv::delete_all`].
    pub fn delete_all(self) -> Self {
        self.run(Operation::Delete(KeyRange::prefix("")))
    }

    /// Reads `key`, with the changes of the operations before it.
    pub fn get(self, key: impl AsRef<[u8]>) -> Self {
        self.run(Operation::Get(key.as_ref().to_vec()))
    }

    /// Starts the operations that run if a condition does not hold.
    pub fn otherwise(self) -> Self {
        Self { is_otherwise: true, ..self }
    }

    /// Runs the transaction. A condition that does not hold is not an error: check
    /// [`Committed::succeeded`].
    ///
    /// If the future is dropped, the whole transaction runs [before later changes, or
    /// never](Kv#cancel-safety).
    pub async fn commit(self) -> Result<Committed, Status> {
        if self.has_empty_prefix {
            return Err(empty_prefix());
        }
        match self.kv.propose(&KvCommand::Transaction(self.steps)).await? {
            KvReply {
                revision,
                response: KvResponse::Committed { succeeded, deleted, entries },
            } => Ok(Committed { revision, succeeded, deleted, entries }),
            _ => Err(other_machine()),
        }
    }

    fn when(mut self, condition: Condition) -> Self {
        self.steps.conditions.push(condition);
        self
    }

    pub(super) fn run(mut self, operation: Operation) -> Self {
        let operations =
            if self.is_otherwise { &mut self.steps.otherwise } else { &mut self.steps.then };
        operations.push(operation);
        self
    }
}

pub(super) fn empty_prefix() -> Status {
    let message = "the prefix is empty, so nothing was removed: name a prefix, or call \
        `delete_all` to remove every key";
    Status::new(Code::InvalidArgument, message).nested()
}
