//! Commands, queries and responses of the key-value store. The log contains the commands, so their
//! variants and fields keep their order.

use std::time::Duration;

use bytes::Bytes;
use octopii_rpc::{Bincode, Codec};
use serde::{Deserialize, Serialize};

use crate::protocol::wire;
use crate::state_machine::Rejected;

/// A change to the key-value store. Call [`encode`](KvCommand::encode) and propose the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvCommand {
    /// Sets `key` to `value`. Returns [`KvResponse::Previous`].
    Put {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// New value of the key.
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
    },
    /// Removes `key` if it exists. Returns [`KvResponse::Previous`].
    Delete {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
    },
    /// Sets or removes `key` if its current value is `expected`. Returns [`KvResponse::Swapped`].
    CompareAndSet {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// Required value of the key. `None` requires that the key does not exist.
        #[serde(with = "serde_bytes")]
        expected: Option<Vec<u8>>,
        /// New value of the key. `None` removes the key.
        #[serde(with = "serde_bytes")]
        value: Option<Vec<u8>>,
    },
    /// Runs a transaction. Returns [`KvResponse::Committed`].
    Transaction(KvTransaction),
    /// Creates a lease with this time to live, from 100 ms to 24 h. Its id is the revision of the
    /// reply.
    GrantLease(Duration),
    /// Renews a lease, which restarts its time to live. Rejected if the lease has expired or was
    /// revoked.
    RenewLease(u64),
    /// Revokes a lease, if it exists, and removes its keys.
    RevokeLease(u64),
    /// Expires a lease unless it was renewed again. The leader proposes this command.
    ExpireLease {
        /// Id of the lease.
        lease: u64,
        /// Revision of the renewal that has expired.
        renewed: u64,
    },
}

/// Conditions and operations that take effect together, at one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvTransaction {
    /// Conditions that must all hold.
    pub conditions: Vec<Condition>,
    /// Operations to run if they hold.
    pub then: Vec<Operation>,
    /// Operations to run if they do not.
    pub otherwise: Vec<Operation>,
}

/// Maximum number of conditions and operations in a transaction. Each can read the disk while all
/// writes wait.
const MAX_STEPS: usize = 4096;

/// Maximum number of removed ranges in a transaction. Each search also passes the keys that were
/// removed before.
const MAX_RANGES: usize = 16;

impl KvTransaction {
    pub(super) fn check_size(&self) -> Result<(), Rejected> {
        let Self { conditions, then, otherwise } = self;
        if conditions.len() + then.len().max(otherwise.len()) > MAX_STEPS {
            return Err(Rejected::new(format_args!(
                "a transaction can have at most {MAX_STEPS} steps, including its conditions: split \
                 it"
            )));
        }
        if then.iter().chain(otherwise).filter(|step| step.removes_range()).count() > MAX_RANGES {
            return Err(Rejected::new(format_args!(
                "a transaction can remove at most {MAX_RANGES} ranges: split it"
            )));
        }
        Ok(())
    }
}

/// Condition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The key was last changed at this revision.
    Revision {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// The revision. 0 requires that the key does not exist.
        revision: u64,
    },
    /// The key has this value.
    Value {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// The value.
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
    },
}

/// Step of a transaction. It sees the changes of the steps before it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Sets a key.
    Put {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// New value of the key.
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        /// Lease of the key. The key is removed when the lease expires or is revoked. If the lease
        /// is already gone, the transaction is rejected.
        lease: Option<u64>,
    },
    /// Removes the keys in a range.
    Delete(KeyRange),
    /// Reads a key.
    Get(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl Operation {
    pub(super) fn removes_range(&self) -> bool {
        matches!(self, Self::Delete(keys) if !keys.is_one_key())
    }
}

/// Start of [`KeyRange::page_end_query`]. [`KvQuery`] cannot get variants, and does not use this
/// tag.
pub(super) const PAGE_END: &[u8] = &[128];

/// A range of keys. A string converts to all keys with this prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyRange {
    /// First key of the range.
    #[serde(with = "serde_bytes")]
    pub start: Vec<u8>,
    /// End of the range, exclusive. `None` extends the range to the last key.
    #[serde(with = "serde_bytes")]
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Returns the range with only this key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self { start: key.as_ref().to_vec(), end: Some([key.as_ref(), &[0]].concat()) }
    }

    /// Returns the range of all keys that begin with `prefix`. The empty prefix selects every key.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let start = prefix.as_ref().to_vec();
        let end = start
            .iter()
            .rposition(|byte| *byte < u8::MAX)
            .map(|at| [&start[..at], &[start[at] + 1]].concat());
        Self { start, end }
    }

    /// Returns a query for the first key behind about 1 MiB of keys and values, as a
    /// [`KvResponse::Value`]. It reads no values.
    #[doc(hidden)]
    pub fn page_end_query(&self) -> Bytes {
        [PAGE_END, &wire::encode(self)].concat().into()
    }

    /// Returns whether the range can contain only its start.
    pub(super) fn is_one_key(&self) -> bool {
        self.end.as_ref().and_then(|end| end.strip_suffix(&[0])) == Some(&self.start)
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && self.end.as_deref().is_none_or(|end| key < end)
    }
}

impl From<&str> for KeyRange {
    fn from(prefix: &str) -> Self {
        Self::prefix(prefix)
    }
}

/// A key with its value and its revisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvEntry {
    /// The key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// Its value.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// Revision that has created the key.
    pub created: u64,
    /// Revision of its last change.
    pub modified: u64,
    /// Lease of the key. The key is removed when the lease expires or is revoked.
    pub lease: Option<u64>,
}

/// All changes of watched keys at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvChange {
    /// The revision. To resume a watch, start at the next revision.
    pub revision: u64,
    /// The changed keys, in the order of the operations.
    pub events: Vec<KvEvent>,
}

/// Change of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvEvent {
    /// The key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// Its new value, or `None` if the key was removed.
    #[serde(with = "serde_bytes")]
    pub value: Option<Vec<u8>>,
}

/// A read of the key-value store. Call [`encode`](KvQuery::encode) and query with the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvQuery {
    /// Reads the value of `key`. Returns [`KvResponse::Value`].
    Get {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
    },
    /// Reads the entries in a range of keys, in key order. Returns [`KvResponse::Entries`].
    Range {
        /// First key of the range.
        #[serde(with = "serde_bytes")]
        start: Vec<u8>,
        /// End of the range, exclusive. `None` extends the range to the last key.
        #[serde(with = "serde_bytes")]
        end: Option<Vec<u8>>,
        /// Maximum number of entries. A response also ends after about 1 MiB.
        limit: u32,
    },
    /// Reads a key with its revisions. Returns [`KvResponse::Found`].
    Entry(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Reads only the revision. Returns [`KvResponse::Done`].
    Revision,
}

/// A response, with the revision at which it is true.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvReply {
    /// Revision of the command, or of the state that has answered the query.
    pub revision: u64,
    /// The response.
    pub response: KvResponse,
}

/// A response of the key-value store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvResponse {
    /// The change was made. Contains the previous value of the key.
    Previous(#[serde(with = "serde_bytes")] Option<Vec<u8>>),
    /// Result of [`KvCommand::CompareAndSet`].
    Swapped {
        /// Whether the value was as expected and the change was made.
        swapped: bool,
        /// Value of the key before the command.
        #[serde(with = "serde_bytes")]
        previous: Option<Vec<u8>>,
    },
    /// Value of the key, or `None` if the key does not exist.
    Value(#[serde(with = "serde_bytes")] Option<Vec<u8>>),
    /// Entries in key order.
    Entries {
        /// Keys and values.
        entries: Vec<(Vec<u8>, Vec<u8>)>,
        /// Whether the range contains more entries. To read them, start a new range directly after
        /// the last key.
        more: bool,
    },
    /// The request has no result except its revision.
    Done,
    /// Result of a transaction.
    Committed {
        /// Whether the conditions held.
        succeeded: bool,
        /// Number of removed keys.
        deleted: u64,
        /// Result of each [`Operation::Get`].
        entries: Vec<Option<KvEntry>>,
    },
    /// Entries with their revisions, in key order.
    Found(Vec<KvEntry>),
    /// Changes of watched keys.
    Changes {
        /// The changes, oldest first.
        changes: Vec<KvChange>,
        /// Revision to continue with.
        next: u64,
    },
    /// The node no longer has the requested changes.
    Compacted {
        /// First revision that it can return.
        first: u64,
    },
}

/// The bytes are not a valid encoding of the expected type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a key-value {what}: encode it with octopii_raft::Kv{what}::encode")]
pub struct KvDecodeError {
    what: &'static str,
}

macro_rules! encoding {
    ($kind:ident, $what:literal) => {
        impl $kind {
            /// Encodes this value.
            pub fn encode(&self) -> Bytes {
                Bincode::encode(self).expect("these types always encode").into()
            }

            /// Decodes the output of [`encode`](Self::encode).
            pub fn decode(bytes: &[u8]) -> Result<Self, KvDecodeError> {
                Bincode::decode(bytes).map_err(|_| KvDecodeError { what: $what })
            }
        }
    };
}
encoding!(KvCommand, "Command");
encoding!(KvQuery, "Query");
encoding!(KvReply, "Reply");

impl KvResponse {
    /// Decodes a [`KvReply`] and drops its revision.
    pub fn decode(bytes: &[u8]) -> Result<Self, KvDecodeError> {
        KvReply::decode(bytes).map(|reply| reply.response)
    }
}
