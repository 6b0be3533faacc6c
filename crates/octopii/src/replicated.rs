//! Replicated state as a serde type.
//!
//! The types of a `Replicated` are part of the cluster version. An upgraded member writes only the
//! parts that the cluster has agreed on. All members migrate their state at one position of the
//! log.

mod client;
mod conformance;
mod definition;
mod encoding;
mod error;
mod machine;
mod migration;
mod schema;
mod state;
mod state_lock;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_raft::{ConsensusError, Rejected};
use octopii_rpc::{Codec, SelfDescribing};

pub use self::conformance::check_replicated;
pub use self::definition::Replicated;
use self::machine::{AgreedTypes, ReplicatedMachine, StateMachineAdapter};
pub use self::migration::Migration;
use self::state::{StateOfVersion, ValueEncoding, VersionedState};
use crate::{NodeBuilder, OctopiiNode, OctopiiRuntime, StartError};

/// A node that replicates a `T`. Dereferences to its [`OctopiiNode`]. Clones refer to the same
/// node.
#[derive(Clone)]
pub struct Replica<T> {
    node: OctopiiNode,
    shared: Arc<SharedReplicaState<T>>,
    seen: SeenChangeCount,
}

/// The number of changes that [`Replica::changed`] has reported to one handle.
struct SeenChangeCount(AtomicU64);

impl Clone for SeenChangeCount {
    fn clone(&self) -> Self {
        Self(self.0.load(Ordering::Relaxed).into())
    }
}

struct SharedReplicaState<T> {
    machine: Arc<ReplicatedMachine<T>>,
    /// Set after the first proposal has asked for the types of the cluster.
    has_asked: AtomicBool,
}

impl<T: Replicated> Replica<T> {
    /// Replicates and applies a command, and returns its result. Works on every node. A result
    /// means that the command is durable on a majority of the voters and was applied exactly once.
    ///
    /// Returns [`ConsensusError::Rejected`] if the command does not decode as it was encoded, or if
    /// a member still lacks one of its variants or fields.
    ///
    /// While the members have different types, a proposal can need several requests, each within
    /// [`request_timeout`](crate::raft::RaftConfig::request_timeout).
    pub async fn propose(&self, command: T::Command) -> Result<T::Reply, ConsensusError> {
        let machine = &self.shared.machine;
        // Each attempt takes its command from these bytes, so the type needs no `Clone`.
        let whole = SelfDescribing::encode(&command).map_err(Rejected::new)?;
        encoding::decode::<T::Command>(&whole, true).map_err(Rejected::new)?;
        if !machine.is_newest(&machine.agreed()) && !self.shared.has_asked.load(Ordering::Relaxed) {
            self.obstacle().await?;
            self.shared.has_asked.store(true, Ordering::Relaxed);
        }
        // Only a switch to newer types causes another attempt.
        loop {
            let agreed = machine.agreed();
            let rejected = match self.propose_for(&agreed, &whole).await {
                Err(ConsensusError::Rejected(rejected)) if !machine.is_newest(&agreed) => rejected,
                result => return result,
            };
            let obstacle = self.obstacle().await?;
            if Arc::ptr_eq(&agreed, &machine.agreed()) {
                let explain = |obstacle| {
                    Rejected::new(format!(
                        "{}. Upgrade every member first: {obstacle}",
                        rejected.reason()
                    ))
                };
                return Err(obstacle.map(explain).unwrap_or(rejected).into());
            }
        }
    }

    /// Reads the state on this node, linearizably: `read` sees the effect of every command
    /// acknowledged before this call. Commands wait while `read` runs, so it should be fast. If
    /// they wait for seconds on the leader, it hands the leadership to another member.
    pub async fn read<R>(&self, read: impl FnOnce(&T) -> R) -> Result<R, ConsensusError> {
        self.node.query(&[]).await?;
        self.read_now(read).await
    }

    /// Reads this node's own state, which **can be stale by any amount**. Needs neither the leader
    /// nor a quorum. Returns the revision of that state, and the result of `read`.
    ///
    /// Pass 0 as `min_revision` to accept any state. [`OctopiiNode::query_stale`] describes other
    /// values, and the errors. Commands wait while `read` runs. Cancel-safe.
    pub async fn read_stale<R>(
        &self,
        min_revision: u64,
        read: impl FnOnce(&T) -> R,
    ) -> Result<(u64, R), ConsensusError> {
        let consensus = self.node.consensus()?;
        consensus.prepare_stale_read(min_revision).await?;
        self.read_now(|state| {
            let of_last_command = self.shared.machine.revision();
            (of_last_command.max(consensus.local_revision()), read(state))
        })
        .await
    }

    async fn read_now<R>(&self, read: impl FnOnce(&T) -> R) -> Result<R, ConsensusError> {
        // Without the lock, a command would copy the whole state.
        let reading = self.shared.machine.state.read(|state| read(&state.newest()));
        reading.await.map_err(|_| ConsensusError::Stopped("the state machine panicked".to_owned()))
    }

    /// Waits until this node applies a command or a snapshot. Returns at once if that has happened
    /// since the last call on this handle, so a loop of [`read`](Self::read) and `changed` misses
    /// nothing. Give each consumer a clone of its own.
    ///
    /// Every command counts, even one that leaves the state as it was. Fails when the node stops or
    /// is removed. Cancel-safe.
    pub async fn changed(&self) -> Result<(), ConsensusError> {
        let consensus = self.node.consensus()?;
        let seen = self.seen.0.load(Ordering::Relaxed);
        let mut changes = self.shared.machine.subscribe();
        tokio::select! {
                    biased;
                    error = consensus.ended() => return Err(error),
                    Ok(count) = changes.wait_for(|count| *count > seen) => self.seen.0.fetch_max(*count, Ordering::Relaxed),
        };
        Ok(())
    }

    async fn propose_for(
        &self,
        agreed: &AgreedTypes,
        whole: &[u8],
    ) -> Result<T::Reply, ConsensusError> {
        let machine = &self.shared.machine;
        let consensus = self.node.consensus()?;
        let codec = machine.codec(agreed);
        let encode = |form| {
            encoding::decode(whole, false).and_then(|command| codec.encode_command(command, form))
        };
        let (reply, is_typed) = if agreed.is_typed() {
            let command = match machine.is_newest(agreed) {
                true => machine.wrap(agreed, whole, true),
                false => machine.wrap(agreed, &encode(agreed.form()).map_err(Rejected::new)?, true),
            };
            match consensus.propose_typed(command).await {
                // The limit is for the shorter encoding. The leader converts the command.
                Err(large @ ConsensusError::TooLarge { .. }) if agreed.takes_bincode => (
                    consensus.propose(encode(ValueEncoding::Bincode).map_err(|_| large)?).await?,
                    false,
                ),
                reply => (reply?, true),
            }
        } else {
            (
                consensus.propose(encode(ValueEncoding::Bincode).map_err(Rejected::new)?).await?,
                false,
            )
        };
        let reply = codec.decode_reply(&reply, is_typed);
        reply.map_err(|error| ConsensusError::UnknownReply(error.to_string()))
    }

    /// Asks for the newest types, and returns the reason if the cluster cannot use them.
    async fn obstacle(&self) -> Result<Option<String>, ConsensusError> {
        match self.node.upgrade().await {
            // A missing snapshot does not hinder commands, and the node has logged it.
            Ok(()) | Err(ConsensusError::Unreadable(_)) => Ok(None),
            Err(ConsensusError::Refused(obstacle)) => Ok(Some(obstacle)),
            Err(error) => Err(error),
        }
    }
}

impl<T> Deref for Replica<T> {
    type Target = OctopiiNode;

    fn deref(&self) -> &OctopiiNode {
        &self.node
    }
}

impl<T> fmt::Debug for Replica<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replica").field(&self.node).finish()
    }
}

impl NodeBuilder {
    /// Replicates `initial`, a serde type with its own commands, instead of the key-value store.
    ///
    /// **Every member needs the same `initial`**, also one that joins years later. Members do not
    /// compare it, so their states would differ without an error. Use a constant such as
    /// `T::default()`, and add data with commands.
    ///
    /// A data directory keeps the value with which it entered its cluster, and ignores a different
    /// `initial` at a restart. This protection works only if the encoded value has at most 64 KiB,
    /// and it does not detect a change that only reorders a list.
    ///
    /// The node warns about an ignored value, unless it has a snapshot.
    ///
    /// Initial members with incompatible types form no cluster, and [`OctopiiNode::joined`] names
    /// the difference. Fix the program with the wrong types, and start all members again.
    pub fn replicate<T: Replicated>(self, initial: T) -> ReplicaBuilder<T> {
        ReplicaBuilder { builder: self, initial, previous: None, rejects_undecodable: false }
    }
}

/// Builder for a node that replicates a `T`, returned by [`NodeBuilder::replicate`].
#[must_use]
pub struct ReplicaBuilder<T> {
    builder: NodeBuilder,
    initial: T,
    previous: Option<Box<dyn VersionedState<T>>>,
    rejects_undecodable: bool,
}

impl<T: Replicated> ReplicaBuilder<T> {
    /// Lets this node run in a cluster that still has the previous version of the type. A later
    /// program can drop the migration, once [`OctopiiNode::upgrade`] has succeeded on every member.
    pub fn migration<Old: Replicated>(mut self, migration: Migration<Old, T>) -> Self {
        self.previous = Some(Box::new(StateOfVersion::previous_version(migration)));
        self
    }

    /// Lets the node start although commands from Octopii 0.1.0 in its log do not decode. It
    /// rejects them, as that release did.
    ///
    /// Use this only if the types are unchanged and a client has proposed invalid bytes. After a
    /// change of the types, it would drop acknowledged commands.
    pub fn reject_undecodable_commands(mut self) -> Self {
        self.rejects_undecodable = true;
        self
    }

    /// Starts the node. See [`NodeBuilder::start`]. Fails if the types cannot read the stored data.
    pub async fn start(self, runtime: &OctopiiRuntime) -> Result<Replica<T>, StartError> {
        let mut machine = ReplicatedMachine::new(self.initial, self.previous);
        machine.rejects_undecodable = self.rejects_undecodable;
        let machine = Arc::new(machine);
        let builder = self
            .builder
            .state_machine(StateMachineAdapter { machine: Arc::clone(&machine), show: None });
        let shared = Arc::new(SharedReplicaState { machine, has_asked: AtomicBool::new(false) });
        let node = builder.start(runtime).await?;
        let seen = SeenChangeCount(AtomicU64::new(*shared.machine.subscribe().borrow()));
        Ok(Replica { node, shared, seen })
    }
}
