//! Commands of the store as the log contains them.
//!
//! [`KvCommand`] cannot get variants, so a later command becomes a variant of [`StoreCommand`]. Its
//! encoding begins with a tag that [`KvCommand`] does not use: [`LATER`] plus the cluster version
//! that introduces it. Every program rejects such a command alike until the cluster has that
//! version, and a program without the version has stopped by then.

use std::time::Duration;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::kv::access::message::{ACCESS, AccessCommand};
use crate::kv::message::KvCommand;
use crate::protocol::wire;
use crate::state_machine::Rejected;

/// First tag of the later commands. The tags end at 250, where bincode's longer integers begin.
const LATER: u8 = 128;

/// Tag of a [`LockCommand`].
const LOCK: u8 = LATER + 3;

/// Tag of the command of a limited certificate. The owner of its leases (8 bytes) and the command
/// follow.
pub(super) const FOR_NODE: u8 = LATER + 4;

/// Tag of a [`LockCommand::Acquire`] that is followed by its value.
const LOCK_WITH_VALUE: u8 = LATER + 7;

pub(super) enum StoreCommand<'a> {
    Public(KvCommand),
    Access(AccessCommand),
    Lock(LockCommand),
    ForNode(u64, &'a [u8]),
}

impl<'a> StoreCommand<'a> {
    /// Decodes a command, if a cluster with this version can apply it.
    pub(super) fn decode(bytes: &'a [u8], cluster_version: u32) -> Result<Self, Rejected> {
        match bytes.first() {
            Some(tag @ LATER..=250) if u32::from(tag - LATER) > cluster_version => {
                Err(Rejected::new(format_args!(
                    "the command needs cluster version {}, but the cluster still uses the data \
                     formats of cluster version {cluster_version}: upgrade every member",
                    tag - LATER
                )))
            }
            _ if bytes.starts_with(ACCESS) => {
                wire::decode(&bytes[ACCESS.len()..]).map(Self::Access).map_err(Rejected::new)
            }
            Some(&LOCK) => wire::decode(&bytes[1..]).map(Self::Lock).map_err(Rejected::new),
            Some(&LOCK_WITH_VALUE) => LockCommand::decode_with_value(&bytes[1..]).map(Self::Lock),
            // Nested commands would let a client choose the depth of a recursion.
            Some(&FOR_NODE) if bytes.get(9).is_some_and(|inner| *inner != FOR_NODE) => {
                Ok(Self::ForNode((&bytes[1..]).get_u64_le(), &bytes[9..]))
            }
            _ => KvCommand::decode(bytes).map(Self::Public).map_err(Rejected::new),
        }
    }
}

/// A command for the lock `name`. It returns a [`LockReply`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LockCommand {
    /// Takes the lock if it is free. A lease that holds the lock or waits for it keeps its place
    /// and its value.
    Acquire {
        /// Name of the lock.
        name: String,
        /// Lease that holds the lock.
        lease: LockLease,
        /// Whether the lease joins the queue if the lock is taken.
        waits: bool,
        /// Value of the lock's key while this lease holds it. Unless it is empty, the command needs
        /// cluster version 7.
        #[serde(skip)]
        value: Vec<u8>,
    },
    /// Removes a lease from the queue. If it has the lock by now, it keeps it.
    Leave {
        /// Name of the lock.
        name: String,
        /// Id of the lease.
        lease: u64,
    },
    /// Like `Leave`. If the lease has the lock, also renews it and raises its time to live.
    Prolong {
        /// Name of the lock.
        name: String,
        /// Id of the lease.
        lease: u64,
        /// New time to live.
        ttl: Duration,
    },
}

impl LockCommand {
    /// Maximum length of the value of a lock in bytes. One command can pass on many locks, and
    /// copies each value.
    pub const VALUE_LIMIT: usize = 4 << 10;

    /// Encodes this command.
    pub fn encode(&self) -> Bytes {
        let parts = match self {
            Self::Acquire { value, .. } if !value.is_empty() => {
                [vec![LOCK_WITH_VALUE], wire::encode(&(self, serde_bytes::Bytes::new(value)))]
            }
            _ => [vec![LOCK], wire::encode(self)],
        };
        parts.concat().into()
    }

    fn decode_with_value(bytes: &[u8]) -> Result<Self, Rejected> {
        let (command, value) = wire::decode::<(Self, ByteBuf)>(bytes).map_err(Rejected::new)?;
        let Self::Acquire { name, lease, waits, .. } = command else {
            return Err(Rejected::new("only a request for a lock can have a value"));
        };
        if value.len() > Self::VALUE_LIMIT {
            return Err(Rejected::new(
                "the value of a lock can have at most 4 KiB: store larger data under another key",
            ));
        }
        Ok(Self::Acquire { name, lease, waits, value: value.into_vec() })
    }
}

/// The lease of a [`LockCommand::Acquire`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LockLease {
    /// The lease with this id.
    Existing(u64),
    /// A new lease with this time to live, but at most [`FIRST_TTL`](Self::FIRST_TTL). The command
    /// creates none if the result is [`LockState::Taken`].
    New(Duration),
}

impl LockLease {
    /// Longest time to live of a new lease. A waiter that is gone delays the queue by no more than
    /// this.
    pub const FIRST_TTL: Duration = Duration::from_secs(10);
}

/// Reply to a [`LockCommand`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LockReply {
    /// Revision of the command.
    pub revision: u64,
    /// Id of the lease.
    pub lease: u64,
    /// State of the lock for this lease.
    pub state: LockState,
}

impl LockReply {
    /// Creates a reply.
    pub fn new(revision: u64, lease: u64, state: LockState) -> Self {
        Self { revision, lease, state }
    }

    pub(super) fn encode(&self) -> Bytes {
        wire::encode(self).into()
    }

    /// Decodes the reply of the store.
    pub fn decode(bytes: &[u8]) -> std::io::Result<Self> {
        wire::decode(bytes)
    }
}

/// State of a lock for one lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LockState {
    /// The lease holds the lock.
    Held {
        /// The fencing token.
        token: u64,
    },
    /// The lease waits until this key changes.
    Waiting {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
    },
    /// The lease neither holds the lock nor waits for it.
    Taken,
    /// The lease has ended.
    LeaseEnded,
}

impl LockState {
    /// The revision that gives a waiter the lock sets its key to this value, and then removes it.
    pub const GRANTED: &[u8] = b"granted";
}
