//! The interface of a state machine on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use octopii_rpc::internal::Cause;
use octopii_transport::NodeId;

use crate::protocol::types::StoredMembership;
use crate::state_machine::kind::{self, MachineKind};
use crate::state_machine::{Rejected, StateMachine};
use crate::store::state::{StateView, StateWriter};
use crate::store::{Entries, HOW_TO_REPAIR};

/// Error of the default [`DiskStateMachine::import`].
#[derive(Debug, thiserror::Error)]
#[error("it was written by a state machine that stores its state in memory, not on disk")]
pub(crate) struct NoImport;

/// A state machine with its state in a sorted map on disk. The state can be far larger than the
/// memory.
///
/// The node stores the map, recovers it after a crash, and sends it to other members. The type
/// itself must keep no state. As for a [`StateMachine`], results must depend only on the map and
/// the command.
///
/// The methods should be fast. After a slow call, the node moves the next ones to blocking threads.
pub trait DiskStateMachine: Send + Sync + 'static {
    /// Applies a committed command and returns its reply. After a rejection, the node discards its
    /// changes.
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError>;

    /// Answers a query. The node applies further commands meanwhile, but `state` does not change.
    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError>;

    /// Checks a command before the node proposes it, so that an invalid one does not reach the log.
    /// The result must depend only on the command. By default, every command passes.
    ///
    /// The leader checks the commands of other members too. [`apply`](Self::apply) must still
    /// reject invalid commands, because a leader with another program can accept them.
    ///
    /// This check does not protect a rolling upgrade: a member with the old program skips a command
    /// that a leader with the new program accepts. Send a new command only when every member can
    /// apply it.
    fn validate(&self, command: &[u8]) -> Result<(), Rejected> {
        let _ = command;
        Ok(())
    }

    /// Returns whether a command can make the state larger. The leader rejects such commands before
    /// the disk of a voter is full, so that deletions still have space. By default, it rejects
    /// none.
    fn needs_space(&self, command: &[u8]) -> bool {
        let _ = command;
        false
    }

    /// Returns whether only Octopii itself can propose a command. The store reserves those for
    /// tokens.
    #[doc(hidden)]
    fn is_reserved(&self, command: &[u8]) -> bool {
        let _ = command;
        false
    }

    /// Returns whether a command is likely to take long, so that it needs a blocking thread.
    #[doc(hidden)]
    fn is_slow(&self, _state: &StateView, _command: &[u8]) -> bool {
        false
    }

    /// Removes a timer from `timers` if a later `command` can end its lease. The default removes
    /// all.
    #[doc(hidden)]
    fn drop_ended_timers(
        &self,
        _state: &StateView,
        _command: &[u8],
        timers: &mut BTreeSet<u64>,
    ) -> io::Result<()> {
        timers.clear();
        Ok(())
    }

    /// Returns the reason why the state needs other voters than those of a change. It also names
    /// the member that it removes.
    #[doc(hidden)]
    fn check_voters(
        &self,
        _state: &StateView,
        _incarnations: &BTreeMap<NodeId, u64>,
        _voters: &BTreeSet<NodeId>,
        _removed: Option<NodeId>,
    ) -> io::Result<Option<Objection>> {
        Ok(None)
    }

    /// Adapts the state after a restore or a recovery, which may have lost later commands. Only the
    /// restored node calls this, and later members get its snapshot.
    #[doc(hidden)]
    fn after_restore(&self, _state: &mut StateWriter<'_>) -> Result<(), MachineError> {
        Ok(())
    }

    /// Returns whether this is the key-value store.
    #[doc(hidden)]
    fn is_store(&self) -> bool {
        false
    }

    /// Converts the snapshot of a [`StateMachine`] that the application used before. By default,
    /// this fails, and the node refuses the data directory. To find that out, it can call this
    /// method with an empty snapshot.
    fn import<'a>(&self, snapshot: &'a mut (dyn Read + Send)) -> io::Result<Entries<'a>> {
        let _ = snapshot;
        Err(io::Error::new(io::ErrorKind::InvalidData, NoImport))
    }
}

/// Error of a [`DiskStateMachine`].
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// The request is invalid. Only its sender receives the error.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// The state cannot be read. During a command, this stops consensus on the node, even if the
    /// state machine ignores the error.
    ///
    /// An I/O error of your own code in `apply` also stops the node, because other members may not
    /// have it. Return [`Rejected`] for a malformed command. In a query, your own error of the kind
    /// `UnexpectedEof`, `InvalidData` or `InvalidInput` is a rejection.
    #[error("cannot read the store: {0}. {HOW_TO_REPAIR}")]
    Io(#[from] io::Error),
}

/// A state machine of either kind.
pub enum AnyStateMachine {
    /// The state is in memory, and snapshots make it durable.
    InMemory(Box<dyn StateMachine>),
    /// The state is on disk.
    OnDisk(Arc<dyn DiskStateMachine>),
}

impl AnyStateMachine {
    /// Wraps a state machine in memory, in its initial state.
    pub fn in_memory(machine: impl StateMachine) -> Self {
        Self::InMemory(Box::new(machine))
    }

    /// Wraps a state machine on disk.
    pub fn on_disk(machine: impl DiskStateMachine) -> Self {
        Self::OnDisk(Arc::new(machine))
    }

    pub(crate) fn kind(&self) -> MachineKind {
        match self {
            Self::InMemory(machine) if machine.typed().is_some() => kind::REPLICATED,
            Self::InMemory(_) => kind::IN_MEMORY,
            Self::OnDisk(machine) if machine.is_store() => kind::STORE,
            Self::OnDisk(_) => kind::ON_DISK,
        }
    }
}

impl StateView {
    /// Applies a command at `revision`, and adds its events to `events`. An error changes neither.
    pub(crate) fn apply(
        &mut self,
        machine: &dyn DiskStateMachine,
        revision: u64,
        cluster_version: u32,
        command: &[u8],
        events: &mut Vec<u8>,
    ) -> Result<Bytes, MachineError> {
        self.apply_among(machine, revision, cluster_version, None, command, events)
    }

    /// Like [`apply`](Self::apply), with the cluster version and the membership at this position of
    /// the log.
    pub(crate) fn apply_among(
        &mut self,
        machine: &dyn DiskStateMachine,
        revision: u64,
        cluster_version: u32,
        membership: Option<&StoredMembership>,
        command: &[u8],
        events: &mut Vec<u8>,
    ) -> Result<Bytes, MachineError> {
        // Readers have clones of this view, and their errors do not concern the command.
        match Arc::get_mut(&mut self.failure) {
            Some(failure) => drop(failure.take()),
            None => self.failure = Arc::default(),
        }
        let mut writer = StateWriter::new(self, revision, cluster_version, events);
        writer.membership = membership;
        let result = machine.apply(&mut writer, command);
        writer.unless_failed(result).inspect_err(|_| writer.roll_back())
    }

    /// Calls [`DiskStateMachine::after_restore`], at the current revision.
    pub(crate) fn after_restore(
        &mut self,
        machine: &dyn DiskStateMachine,
        cluster_version: u32,
    ) -> Result<(), MachineError> {
        let revision = self.revision();
        machine.after_restore(&mut StateWriter::new(
            self,
            revision,
            cluster_version,
            &mut Vec::new(),
        ))
    }

    /// Answers a query.
    pub(crate) fn query(
        &self,
        machine: &dyn DiskStateMachine,
        query: &[u8],
    ) -> Result<Bytes, MachineError> {
        use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
        let mut state = self.clone();
        state.failure = Arc::default();
        // A query changes nothing, so a wrong guess at the cause cannot let members diverge.
        state.unless_failed(machine.query(&state, query).map_err(|error| match error {
            MachineError::Io(e)
                if matches!(e.kind(), UnexpectedEof | InvalidData | InvalidInput) =>
            {
                Rejected::new(format_args!("the request is malformed: {e}")).into()
            }
            error => error,
        }))
    }

    /// Replaces `result` by an error of the store, which the state machine may have hidden.
    fn unless_failed(&self, result: Result<Bytes, MachineError>) -> Result<Bytes, MachineError> {
        self.failure.get().map_or(result, |e| Err(io::Error::new(e.kind(), e.to_string()).into()))
    }
}

/// The reason why a state needs other voters than those of a change.
#[derive(Debug)]
pub enum Objection {
    /// Waiting can help.
    ForNow(Cause, String),
    /// The operator must act.
    Lasting(String),
}
