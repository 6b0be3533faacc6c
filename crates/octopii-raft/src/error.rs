//! Error types, one for each operation.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use octopii_rpc::internal::Cause;
use octopii_rpc::{Code, Status};
use octopii_transport::{Address, NodeId};

use crate::state_machine::Rejected;

/// Error of a snapshot file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The store of a state machine on disk is damaged, or has lost content.
    #[error("the store {} is damaged: {reason}", path.display())]
    DamagedStore {
        /// Directory of the store.
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// The content of the file is damaged.
    #[error("the snapshot {} is damaged: {what}", path.display())]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Description of the damage.
        what: &'static str,
    },
    /// The file has a format version that this program cannot read.
    #[error("the snapshot {} has format version {found}, but this program reads only up to \
             version {supported}: use a newer version of the program", path.display())]
    Version {
        /// Path of the file.
        path: PathBuf,
        /// Format version of the file.
        found: u32,
        /// Format version that this program reads.
        supported: u32,
    },
    /// The file is intact, but its types differ from those of this program.
    #[error("the snapshot {} is not compatible with this program: {reason}", path.display())]
    OtherTypes {
        /// Path of the file.
        path: PathBuf,
        /// The difference and its remedy.
        reason: String,
    },
    /// The input of a restore is another kind of file. Contains its description.
    #[error("this is not a backup; it seems to be {0}")]
    NotABackup(&'static str),
    /// The input of a restore cannot be read.
    #[error("cannot read the backup: {0}")]
    Input(#[source] io::Error),
    /// The file or its directory cannot be read or written.
    #[error("cannot access the snapshot {}: {source}", path.display())]
    Io {
        /// Path of the file or the directory.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
}

/// Error of [`Consensus::start`](crate::Consensus::start).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error("invalid consensus configuration: {0}")]
    Config(String),
    /// The write-ahead log acknowledges writes before it syncs them.
    #[error(
        "consensus needs a write-ahead log with Durability::Synced: otherwise a crash could undo \
         votes and commands that other members rely on"
    )]
    NotSynced,
    /// The newest snapshot cannot be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The newest snapshot is damaged, and neither the log nor another member could replace it.
    #[error(
        "{damage}, and this node could not get a copy from another member: {reason}. Start the \
         other members, then restart this node. If that fails, start an empty node under a new id, \
         add and promote the new node, then remove this node"
    )]
    NoReplacement {
        /// Damage of the snapshot.
        damage: SnapshotError,
        /// Reason why no other member sent a snapshot.
        reason: String,
    },
    /// The operator has requested a repair of the state, and it has failed.
    #[error(
        "cannot repair the state of this node: {reason}. Fix the cause and start the node again, \
         or remove {} to start without a repair",
        request.display()
    )]
    Repair {
        /// The file that requests the repair.
        request: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The log cannot be read, or it does not match the snapshot.
    #[error("cannot use the consensus log: {0}")]
    Log(#[from] io::Error),
    /// The log is intact, but its version or its types differ from those of this program. Contains
    /// the difference and its remedy.
    #[error("the consensus log is not compatible with this program: {0}")]
    Incompatible(String),
    /// The data belongs to another kind of state machine.
    #[error(
        "the data belongs to a {stored}, but this program runs a {own}: start this node with the \
         program that the rest of its cluster runs. If you already did, the wrong program has used \
         this data directory before: replace the node. Removing the file state/machine from the \
         data directory is enough only if the wrong program wrote no command, checkpoint or \
         snapshot"
    )]
    OtherMachine {
        /// Kind of state machine that has written the data.
        stored: &'static str,
        /// Kind of this program's state machine.
        own: &'static str,
    },
    /// The store of a state machine on disk cannot be opened.
    #[error("cannot open the store {}: {source}", path.display())]
    Store {
        /// Directory of the store.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// This node has formed a cluster from an empty log, although it was a member of a cluster that
    /// still exists.
    #[error(
        "node {node} has formed a second cluster: according to node {member}, node {node} already \
         joined an earlier cluster with another data directory. If that directory still exists, \
         start node {node} with it. Otherwise start a node under a new id, with an empty directory \
         and without initial members, then run `octopii cluster add ID ADDRESS` and `octopii \
         cluster replace {node} ID`. To keep the second cluster and give up the earlier one, run \
         `octopii cluster recover`"
    )]
    SecondCluster {
        /// Id of this node.
        node: NodeId,
        /// The member of the earlier cluster that has called this node.
        member: NodeId,
    },
    /// Another [`Consensus`](crate::Consensus) uses this endpoint.
    #[error("another consensus instance uses this endpoint")]
    EndpointInUse,
    /// The runtime is shutting down.
    #[error("the runtime is shutting down")]
    ShuttingDown,
    /// The consensus core rejected the state on disk.
    #[error("consensus cannot start from its state on disk: {0}")]
    InvalidState(String),
}

/// Error of a proposal, a query or a membership change.
///
/// A query changes nothing, so it can always be retried.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConsensusError {
    /// The state machine rejected the command or the query, with the same result on every member.
    /// Nothing changed. A retry fails as well until the state changes.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// The command exceeds the size limit. Nothing changed.
    #[error(
        "the command has {size} bytes, the limit is {limit}: split it, or raise raft.max_command on every member"
    )]
    TooLarge {
        /// Size of the command in bytes.
        size: usize,
        /// Limit in bytes.
        limit: usize,
    },
    /// The membership change is not possible now. Contains the reason. Nothing changed.
    #[error("{0}")]
    Refused(String),
    /// The request did not start in time: the node found no leader, or its queue stayed full
    /// ([`max_in_flight`](crate::RaftConfig::max_in_flight)). Nothing changed, so a retry is safe.
    #[error(
        "the request did not start within {:?}, because there was no leader or this node's queue \
         was full: see `octopii cluster status`. If there is no leader, start a majority of the \
         voters to get a quorum. If there is a leader, make fewer requests at once. A new node \
         first needs the setting `members`, or must join a cluster",
        rounded(.waited)
    )]
    NoLeader {
        /// Duration of the wait.
        waited: Duration,
    },
    /// No majority confirmed the request in time. A command may still be applied, at most once. A
    /// membership change may still take effect. Read the state before you retry. A command also
    /// fails with this error if it arrives too late for the members to recognize an earlier copy.
    ///
    /// The members recognize copies because they store the outcomes of the last 4,096 clients. A
    /// client is one start of a node, the timers of its leases, or one `octopii::Client`. Each
    /// command also names an entry that was committed before the command was first sent. If the
    /// members have forgotten a client that was active after that entry, they cannot tell whether
    /// the command is a copy, and do not apply it.
    #[error("{}; a change may still take effect", no_quorum(*.waited, .last))]
    NoQuorum {
        /// Duration of the wait.
        waited: Duration,
        /// Last error.
        last: String,
    },
    /// This node has been removed from the cluster. Nothing changed; use another node.
    #[error("node {node} has been removed from the cluster: use another node")]
    Removed {
        /// Id of this node.
        node: NodeId,
    },
    /// The command was applied, but its reply is no longer stored. A retry reached the members
    /// after they had dropped the reply.
    ///
    /// Members keep up to 64 MiB of replies in memory. A state machine on disk saves the latest
    /// 8 MiB of them, and only replies of up to 512 bytes while it is short of space. After a
    /// restart, larger replies can therefore be lost.
    #[error(
        "the command was applied, but its reply is no longer stored: read the state to see its effect"
    )]
    ReplyLost,
    /// The command was applied, but its reply cannot be encoded or decoded. Contains the reason.
    #[error(
        "the command was applied, but its reply is unreadable ({0}): read the state to see its effect"
    )]
    UnknownReply(String),
    /// This node cannot read its state from the disk, is behind because the disk is full, lacks the
    /// minimum revision of a stale read, or has diverged from the majority. Other nodes can answer.
    #[error("{0}")]
    Unreadable(String),
    /// Consensus on this node has stopped. A command may have been proposed before.
    #[error("consensus on this node has stopped: {0}")]
    Stopped(String),
}

/// Describes a request that no majority has confirmed. Clients of 0.1.6 match "no quorum".
pub fn no_quorum(waited: Duration, last: &str) -> String {
    format!("no quorum confirmed the request within {:?} (last error: {last})", rounded(&waited))
}

/// Rounds a wait down to hundredths of a second.
fn rounded(wait: &Duration) -> Duration {
    Duration::new(wait.as_secs(), wait.subsec_millis() / 10 * 10_000_000)
}

/// Lets a handler pass the error on with `?`. The result is [nested](Status::nested).
///
/// The code shows whether the command may have been applied. Only `Unavailable` and the refusals
/// exclude it.
impl From<ConsensusError> for Status {
    fn from(e: ConsensusError) -> Self {
        let code = match &e {
            ConsensusError::Rejected(_) | ConsensusError::Refused(_) => Code::FailedPrecondition,
            ConsensusError::TooLarge { .. } => Code::InvalidArgument,
            ConsensusError::Removed { .. } => {
                return Self::new(Code::Unavailable, e.to_string())
                    .with_advice(octopii_rpc::Advice::Elsewhere)
                    .nested();
            }
            ConsensusError::NoLeader { .. } => Code::Unavailable,
            ConsensusError::NoQuorum { .. } => Code::DeadlineExceeded,
            _ => Code::Unknown,
        };
        Self { cause: e.cause_of_status(), ..Self::new(code, e.to_string()) }.nested()
    }
}

/// An initial member that did not answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreachableMember {
    /// Node id.
    pub id: NodeId,
    /// Address at which this node tried to reach the member.
    pub addr: Address,
    /// Error of the last attempt, for example an unknown host name.
    pub reason: String,
}

fn format_members(missing: &[UnreachableMember]) -> impl fmt::Display {
    let members = missing.iter().map(|m| format!("node {} at {} ({})", m.id, m.addr, m.reason));
    members.collect::<Vec<_>>().join(", ")
}

/// Error of [`Consensus::bootstrap`](crate::Consensus::bootstrap).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// The map of initial members does not contain this node.
    #[error(
        "the initial members do not include this node, {node}: give every initial member the same \
         complete list of members"
    )]
    NotAMember {
        /// Id of this node.
        node: NodeId,
    },
    /// Some initial members did not answer in time.
    #[error(
        "no answer within {waited:?} from {}: start these nodes, or check their addresses",
        format_members(missing)
    )]
    Unreachable {
        /// Duration of the wait.
        waited: Duration,
        /// Members that did not answer.
        missing: Vec<UnreachableMember>,
    },
    /// Another node answers at the address of a member.
    #[error("node {found} answers at {addr} instead of node {expected}: correct the address")]
    WrongNode {
        /// The address.
        addr: Address,
        /// Expected node id.
        expected: NodeId,
        /// Node id in the certificate of the other node.
        found: NodeId,
    },
    /// Another initial member runs another kind of state machine, or has incompatible types.
    /// Contains the difference.
    #[error("{0}")]
    OtherMachine(String),
    /// The cluster exists already, and its membership contains this node with another incarnation.
    /// This node has lost its data.
    #[error(
        "node {node} joined the cluster with a different data directory than it uses now, so it \
         has lost its votes and acknowledged data. If the original directory still exists, start \
         the node with it. Otherwise start a node under a new id, with an empty directory and \
         without initial members, then run `octopii cluster add ID ADDRESS` and `octopii cluster \
         replace {node} ID`"
    )]
    DataLost {
        /// Id of this node.
        node: NodeId,
    },
    /// This node has been a member of a cluster before, and its data directory is new.
    #[error(
        "node {node} has been a member of a cluster before, but its data directory is new, so it \
         would form a second, empty cluster. Start it with its earlier data directory, replace the \
         node, or restore a backup. To begin anew without the old data, add --force"
    )]
    FormedBefore {
        /// Id of this node.
        node: NodeId,
    },
    /// The cluster exists already, and this node is not a member.
    #[error("the cluster exists already, and node {node} is not a member: add it as a learner")]
    NotInCluster {
        /// Id of this node.
        node: NodeId,
    },
    /// This node has been removed from the cluster.
    #[error(
        "node {node} has been removed from the cluster: to use this machine again, start a node with an empty data directory \
         and a new id, and add it to the cluster"
    )]
    Removed {
        /// Id of this node.
        node: NodeId,
    },
    /// All initial members answered, but the cluster did not form in time.
    #[error(
        "all initial members answered, but no cluster formed within {waited:?}: check that none of them has data of an earlier cluster"
    )]
    NotFormed {
        /// Duration of the wait.
        waited: Duration,
    },
    /// Consensus on this node has stopped.
    #[error("consensus on this node has stopped: {0}")]
    Stopped(String),
}

/// Returns the status of a snapshot that was not sent or installed, because of an error of this
/// `kind`.
pub(crate) fn failed_snapshot(kind: io::ErrorKind, message: String) -> Status {
    let status = Status::new(Code::Unavailable, message);
    match kind {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            status.with_cause(Cause::NoSpace)
        }
        _ => status,
    }
}

/// Reason in errors after a shutdown.
pub(crate) const SHUT_DOWN: &str = "it was shut down";

impl ConsensusError {
    /// Returns the cause that a status for this error carries.
    #[doc(hidden)]
    pub fn cause_of_status(&self) -> Option<Cause> {
        match self {
            Self::TooLarge { .. } => Some(Cause::TooLarge),
            Self::NoQuorum { .. } => Some(Cause::NoQuorum),
            Self::Unreadable(_) => Some(Cause::Unreadable),
            _ => None,
        }
    }

    pub(crate) fn stopped(reason: impl fmt::Display) -> Self {
        Self::Stopped(reason.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A healthy cluster returns this error too, if the node has too many requests.
    #[test]
    fn no_leader_names_both_causes_and_their_remedies() {
        let message =
            ConsensusError::NoLeader { waited: Duration::from_micros(5_001_393) }.to_string();
        for part in ["5s", "no leader", "queue was full", "majority", "fewer requests"] {
            assert!(message.contains(part), "{message}");
        }
    }
}
