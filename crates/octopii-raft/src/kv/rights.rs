//! Applies the [`Rights`] of a certificate to its requests. [`guard`] has the rules that depend on
//! the state.

pub(super) mod guard;

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};
use octopii_rpc::{Code, Context, Status};
use octopii_transfer::Digest;
use octopii_transport::{NodeId, Right, Rights};

use crate::consensus::Consensus;
use crate::error::ConsensusError;
use crate::kv::access::message::{GuardedReply, TokenRefusal};
use crate::kv::access::owners::LeaseOwner;
use crate::kv::command::{FOR_NODE, LockCommand, StoreCommand};
use crate::kv::locks;
use crate::kv::message::{Condition, KeyRange, KvCommand, KvQuery, Operation, PAGE_END};
use crate::protocol::proposal::Command;
use crate::protocol::{version, wire};
use crate::state_machine::kind::STORE;

/// The replicated state, with the certificate of a caller. Without limits, the methods check and
/// change nothing.
#[derive(Debug, Clone)]
pub struct StoreCaller {
    /// For requests that have passed a check.
    pub consensus: Consensus,
    node: NodeId,
    rights: Rights,
}

impl StoreCaller {
    /// Creates the access for the caller of a method.
    pub fn new(consensus: Consensus, context: &Context) -> Self {
        Self { consensus, node: context.peer.node_id, rights: context.rights.clone() }
    }

    /// Fails unless the caller can read these keys.
    pub fn check_read(&self, keys: &KeyRange) -> Result<(), Status> {
        if !self.has_prefixes()? {
            return Ok(());
        }
        // A waiter reads its own key in the queue of a lock.
        let lock = if keys.is_one_key() { locks::lock_of(&keys.start) } else { None };
        self.check_keys(keys).or_else(|denied| self.check_keys(&KeyRange::key(lock.ok_or(denied)?)))
    }

    /// Fails unless the caller can send this query.
    pub fn check_query(&self, query: &[u8]) -> Result<(), Status> {
        if !self.has_prefixes()? {
            return Ok(());
        }
        self.check_read(&match query.strip_prefix(PAGE_END) {
            Some(keys) => wire::decode(keys).map_err(invalid)?,
            None => match KvQuery::decode(query).map_err(invalid)? {
                KvQuery::Get { key } | KvQuery::Entry(key) => KeyRange::key(key),
                KvQuery::Range { start, end, .. } => KeyRange { start, end },
                KvQuery::Revision => return Ok(()),
            },
        })
    }

    /// Checks a command, and returns what to propose for it. Pass the reply to
    /// [`reply`](Self::reply).
    pub fn command(&self, command: Bytes) -> Result<Bytes, Status> {
        self.rights.check(Right::Write)?;
        if !self.has_prefixes()? && !self.owns_leases() {
            return Ok(command);
        }
        self.check_command(&command)?;
        Ok([&[FOR_NODE][..], &self.owner().to_le_bytes(), &command].concat().into())
    }

    /// Like [`command`](Self::command), for a command that a client has numbered.
    pub fn numbered(&self, numbered: Bytes) -> Result<Bytes, Status> {
        if !self.rights.is_limited() {
            return Ok(numbered);
        }
        let Command { mut id, payload, .. } = Command::decode(numbered).map_err(invalid)?;
        // A client chooses its session. With that of another one, it could read its replies, or
        // suppress its commands.
        let mut session = self.rights.to_string().into_bytes();
        session.put_u64_le(self.node);
        session.put_u128_le(id.client);
        id.client = (&Digest::of(&session).0[..]).get_u128_le();
        let mut bound = bytes::BytesMut::new();
        Command::new(id, self.command(payload)?).encode_to(&mut bound);
        Ok(bound.freeze())
    }

    /// Returns the reply for the caller, or the refusal of the store.
    pub fn reply(&self, reply: Bytes) -> Result<Bytes, Status> {
        if !self.owns_leases() {
            return Ok(reply);
        }
        let denied = |message| Err(Status::new(Code::PermissionDenied, message));
        match wire::decode::<GuardedReply>(&reply)
            .map_err(|e| Status::new(Code::Unknown, e.to_string()))?
        {
            Ok(reply) => Ok(reply.into_vec().into()),
            Err(TokenRefusal::ForeignKey) => denied(
                "a key in this request is attached to a lease of another holder (another client): \
                 wait until that lease expires or is revoked",
            ),
            Err(_) => denied("the lease belongs to another client: request a lease of your own"),
        }
    }

    /// Like [`Consensus::renew_leases`], but a limited certificate renews only its own leases.
    #[doc(hidden)]
    pub async fn renew_leases(&self, leases: Vec<u64>) -> Result<Vec<bool>, ConsensusError> {
        self.consensus
            .renew_leases_of(self.owns_leases().then(|| LeaseOwner::Node(self.owner())), leases)
            .await
    }

    /// Returns the owner of the caller's leases. Their end removes keys, so only equal prefixes
    /// share them.
    fn owner(&self) -> u64 {
        let mut owner = self.node.to_le_bytes().to_vec();
        for prefix in BTreeSet::from_iter(self.rights.prefixes()) {
            owner.put_u64_le(prefix.len() as u64);
            owner.put_slice(prefix);
        }
        (&Digest::of(&owner).0[..]).get_u64_le()
    }

    /// Returns whether the caller can use only its own leases. An expiry date alone is enough for
    /// that. Another state machine, even a wrapper around the store, records no owners.
    fn owns_leases(&self) -> bool {
        self.rights.is_limited() && self.consensus.machine().kind == STORE
    }

    /// Fails for prefixes beside another state machine, because only the requests of the store name
    /// their keys.
    fn has_prefixes(&self) -> Result<bool, Status> {
        let has_prefixes = !self.rights.has_all_keys();
        if has_prefixes && self.consensus.machine().kind != STORE {
            let message = "the certificate is limited to prefixes of keys, but this cluster \
                 replicates another state machine instead of the key-value store";
            return Err(Status::new(Code::PermissionDenied, message));
        }
        Ok(has_prefixes)
    }

    fn check_keys(&self, keys: &KeyRange) -> Result<(), Status> {
        Ok(self.rights.check_keys(&keys.start, keys.end.as_deref())?)
    }

    fn check_command(&self, command: &[u8]) -> Result<(), Status> {
        use {KvCommand as Kv, LockCommand as Lock};
        let check_key = |key: &[u8]| self.check_keys(&KeyRange::key(key));
        match StoreCommand::decode(command, version::LATEST).map_err(invalid)? {
            StoreCommand::Public(
                Kv::Put { key, .. } | Kv::Delete { key } | Kv::CompareAndSet { key, .. },
            ) => check_key(&key),
            StoreCommand::Public(Kv::Transaction(steps)) => {
                for Condition::Revision { key, .. } | Condition::Value { key, .. } in
                    &steps.conditions
                {
                    check_key(key)?;
                }
                steps.then.iter().chain(&steps.otherwise).try_for_each(|step| match step {
                    Operation::Put { key, .. } | Operation::Get(key) => check_key(key),
                    Operation::Delete(keys) => self.check_keys(keys),
                })
            }
            StoreCommand::Public(Kv::GrantLease(_) | Kv::RenewLease(_) | Kv::RevokeLease(_)) => {
                Ok(())
            }
            StoreCommand::Lock(
                Lock::Acquire { name, .. } | Lock::Leave { name, .. } | Lock::Prolong { name, .. },
            ) => check_key(&locks::lock_key(name.as_bytes())),
            StoreCommand::Public(Kv::ExpireLease { .. })
            | StoreCommand::Access(_)
            | StoreCommand::ForNode(..) => Ok(self.rights.check(Right::Unlimited)?),
        }
    }
}

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::new(Code::FailedPrecondition, error.to_string())
}
