//! Replicated state as a serde type.

use std::fmt;
use std::io::{self, Read, Write};
use std::ops::Deref;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use octopii_raft::testing::Violation;
use octopii_raft::{ConsensusError, Rejected, SnapshotSource, StateMachine};
use octopii_rpc::{Bincode, Codec};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{NodeBuilder, OctopiiNode, OctopiiRuntime, StartError};

/// State that every member of a cluster holds. All members apply the same commands in the same order.
///
/// The result of [`apply`](Self::apply) must depend only on the state and the command. It must not depend on
/// a clock, on randomness, on the iteration order of a hash map, on files or on the network. `apply` must not
/// panic, because the same command would stop every member.
///
/// Commands, replies and snapshots are encoded with [`Bincode`]. A change of their types requires a new
/// cluster, or types that decode both versions.
///
/// The state is in memory. While a snapshot is written, the first command copies the state once. For state
/// that is too large to copy, implement [`StateMachine`] instead.
///
/// ```
/// use std::collections::BTreeMap;
/// use octopii::Replicated;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Clone, Serialize, Deserialize)]
/// struct Counters(BTreeMap<String, u64>);
///
/// impl Replicated for Counters {
///     type Command = String;
///     type Reply = u64;
///
///     fn apply(&mut self, name: String) -> u64 {
///         let count = self.0.entry(name).or_default();
///         *count += 1;
///         *count
///     }
/// }
/// ```
pub trait Replicated: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A change of the state. Propose it with [`Replica::propose`].
    type Command: Serialize + DeserializeOwned;
    /// Result of a command, returned to its proposer. Use a `Result` for commands that can fail.
    type Reply: Serialize + DeserializeOwned;

    /// Applies a committed command.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;
}

/// A node that replicates a `T`. Dereferences to its [`OctopiiNode`]. Clones refer to the same node.
#[derive(Clone)]
pub struct Replica<T> {
    node: OctopiiNode,
    state: SharedState<T>,
}

type SharedState<T> = Arc<RwLock<Arc<T>>>;

impl<T: Replicated> Replica<T> {
    /// Replicates and applies a command, and returns its result. Works on every node. A result means that the
    /// command is durable on a majority of the voters and was applied exactly once.
    pub async fn propose(&self, command: T::Command) -> Result<T::Reply, ConsensusError> {
        let command = Bincode::encode(&command).map_err(Rejected::new)?;
        let reply = self.node.propose(command).await?;
        Bincode::decode(&reply).map_err(|e| ConsensusError::UnknownReply(e.to_string()))
    }

    /// Reads the state on this node, linearizably: `read` sees the effect of every command acknowledged
    /// before this call. Commands wait while `read` runs, so it should be fast.
    pub async fn read<R>(&self, read: impl FnOnce(&T) -> R) -> Result<R, ConsensusError> {
        self.node.query(&[]).await?;
        // A command that panics during this call leaves a part of its changes.
        let state = self
            .state
            .read()
            .map_err(|_| ConsensusError::Stopped("the state machine panicked".to_owned()))?;
        Ok(read(&state))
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
    #[must_use]
    pub fn replicate<T: Replicated>(self, initial: T) -> ReplicaBuilder<T> {
        ReplicaBuilder::new(self, initial)
    }
}

/// Builder for a node that replicates a `T`, returned by [`NodeBuilder::replicate`].
pub struct ReplicaBuilder<T> {
    builder: NodeBuilder,
    state: SharedState<T>,
}

impl<T: Replicated> ReplicaBuilder<T> {
    fn new(builder: NodeBuilder, initial: T) -> Self {
        let state = Arc::new(RwLock::new(Arc::new(initial)));
        let adapter = ReplicatedAdapter { state: Arc::clone(&state), show: |_| String::new() };
        Self { builder: builder.state_machine(adapter), state }
    }

    /// Starts the node. See [`NodeBuilder::start`].
    pub async fn start(self, runtime: &OctopiiRuntime) -> Result<Replica<T>, StartError> {
        Ok(Replica { node: self.builder.start(runtime).await?, state: self.state })
    }
}

/// Adapts a [`Replicated`] type to the [`StateMachine`] trait, which works with bytes.
struct ReplicatedAdapter<T> {
    state: SharedState<T>,
    /// Answers every query. Only the conformance test needs an answer.
    show: fn(&T) -> String,
}

impl<T: Replicated> StateMachine for ReplicatedAdapter<T> {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        let command = Bincode::decode(command).map_err(Rejected::new)?;
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let reply = Arc::make_mut(&mut state).apply(command);
        Ok(Bincode::encode(&reply).expect("replies must be serializable").into())
    }

    /// Returns an empty answer. [`Replica::read`] uses the query only to wait for the state, and then reads
    /// the state directly.
    fn query(&self, _query: &[u8]) -> Result<Bytes, Rejected> {
        Ok((self.show)(&self.state.read().unwrap_or_else(PoisonError::into_inner)).into())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(CapturedState(Arc::clone(&self.state.read().unwrap_or_else(PoisonError::into_inner))))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        let state: T =
            Bincode::decode_verified(&bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(state);
        Ok(())
    }
}

struct CapturedState<T>(Arc<T>);

impl<T: Replicated> SnapshotSource for CapturedState<T> {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&Bincode::encode(&*self.0).map_err(io::Error::other)?)
    }
}

/// Checks the rules of [`Replicated`] with your commands, like [`check`](octopii_raft::testing::check). `show`
/// returns a text that is equal for equal states, such as the `Debug` output of sorted collections.
///
/// # Panics
///
/// If a command cannot be serialized.
pub fn check_replicated<T: Replicated>(
    initial: &T,
    commands: &[T::Command],
    show: fn(&T) -> String,
) -> Result<(), Violation> {
    let encode = |command| Bincode::encode(command).expect("commands must be serializable");
    let new = || ReplicatedAdapter { state: Arc::new(RwLock::new(Arc::new(initial.clone()))), show };
    octopii_raft::testing::check(new, &commands.iter().map(encode).collect::<Vec<_>>(), &[b""])
}
