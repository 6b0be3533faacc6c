//! Errors of the data directory and of the start of a node.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use octopii_transport::{Address, BindError, IdentityError, JoinError, NodeId, PeerRole};
use octopii_wal::OpenError;

/// Error of [`NodeBuilder::start`](crate::NodeBuilder::start). No part of the node is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The node could not exchange its token for a certificate.
    #[error(transparent)]
    Join(#[from] JoinClusterError),
    /// The role in the certificate does not permit consensus.
    #[error(
        "the certificate of node {id} has the role {role}, but consensus requires the role \
         member: join again with an empty data directory and a member token (`octopii token \
         create --role member`), or run without consensus"
    )]
    RoleNotPermitted {
        /// Id of this node.
        id: NodeId,
        /// Role in the certificate.
        role: PeerRole,
    },
    /// The port cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The current authority could not sign the revocations of an earlier authority.
    #[error(
        "cannot carry the revocations of the previous certificate authority over to the current \
         one: {0}"
    )]
    RevocationsNotSigned(#[from] octopii_transport::RevokeError),
    /// The write-ahead log cannot be opened.
    #[error("{}", log_failure(.0))]
    Wal(#[from] OpenError),
    /// Consensus cannot start.
    #[error(transparent)]
    Consensus(#[from] octopii_raft::StartError),
    /// The initial members do not include this node.
    #[error(
        "the initial members do not include this node, {0}: give every member the same complete \
         member list, and set node_id (--id) to this node's id in that list"
    )]
    NotAMember(NodeId),
    /// The initial members contain this node with another address.
    #[error(
        "node {node} listens on {listens}, but its address in the list of initial members is \
         {listed}: bind the node to the listed address"
    )]
    ListensElsewhere {
        /// Id of this node.
        node: NodeId,
        /// Address that the node listens on.
        listens: SocketAddr,
        /// Address in the map of initial members.
        listed: Address,
    },
    /// The node must [not form a cluster](crate::Config::no_form), but its data directory is new.
    #[error(
        "{} does not contain the data of a member, and this node must not form a cluster \
         (--no-form): check that the data volume is mounted. If the data is lost, replace the \
         node", .0.display()
    )]
    NoMemberData(PathBuf),
    /// The node is the only initial member, and must not form a cluster.
    #[error(transparent)]
    Formation(octopii_raft::BootstrapError),
    /// The [advertised](crate::Config::advertise) address does not name a machine.
    #[error(
        "other nodes cannot connect to {0}: advertise the host name or an IP address of this \
         machine, followed by the port"
    )]
    NotAdvertisable(Address),
    /// A directory cannot be shared.
    #[error("cannot share {}: {reason}", path.display())]
    Share {
        /// Path of the directory.
        path: PathBuf,
        /// Reason, with a remedy.
        reason: String,
    },
    /// The runtime is shutting down.
    #[error("the runtime is shutting down")]
    ShuttingDown,
}

/// Error of a data directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// Another node uses the directory.
    #[error("{} is in use by another node: stop that node first, or give this node its own directory", dir.display())]
    Locked {
        /// Path of the directory.
        dir: PathBuf,
    },
    /// The directory belongs to another node or cluster.
    #[error("{} belongs to {found}, not to {expected}: set data_dir to the directory of this node", dir.display())]
    OtherOwner {
        /// Path of the directory.
        dir: PathBuf,
        /// Node and cluster that own the directory.
        found: String,
        /// Node and cluster that tried to use it.
        expected: String,
    },
    /// The directory belongs to a node, but its `identity.pem` is missing.
    #[error(
        "{} belongs to {node}, but its identity.pem is missing: restore only this file from a \
         backup, or join as a new node with an empty directory", dir.display()
    )]
    IdentityLost {
        /// Path of the directory.
        dir: PathBuf,
        /// Node and cluster that own the directory.
        node: String,
    },
    /// The identity belongs to another node.
    #[error(
        "the identity belongs to node {found}, not to node {expected}: use the identity of node \
         {expected}, or omit node_id (--id)"
    )]
    OtherIdentity {
        /// Node id in the identity.
        found: NodeId,
        /// Configured node id.
        expected: NodeId,
    },
    /// The log is missing, or another log is in its place.
    #[error(
        "{} does not contain the Raft log of node {node}: the log was deleted or replaced, or its \
         volume is not mounted. If the log is lost, remove this node (`octopii cluster remove \
         {node}`) and join again with a new id and an empty data directory. Never restore a copy \
         of the log: it could undo acknowledged changes", path.display()
    )]
    LogLost {
        /// Expected path of the log.
        path: PathBuf,
        /// Node that wrote the log.
        node: NodeId,
    },
    /// A file in the directory is missing or invalid.
    #[error(
        "{} is damaged ({reason}): restore only this file from a backup. The node cannot use its \
         data without this file",
        path.display()
    )]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// A newer release has written a file of the directory.
    #[error(
        "{} has format {found}, which is newer than format {supported} of this program: use the \
         Octopii version that wrote the file, or a later version",
        path.display()
    )]
    Newer {
        /// Path of the file.
        path: PathBuf,
        /// Format of the file.
        found: u32,
        /// Newest format that this program reads.
        supported: u32,
    },
    /// The configuration contains no identity, and other machines can reach the address.
    #[error(
        "no identity for {0}: the node needs a certificate and key, and it creates its own \
         identity only if it listens on a loopback address. Join a cluster with a token from \
         `octopii token create` (--join), or create an authority with `octopii cluster init` and \
         an identity with `octopii cluster issue` (--identity)"
    )]
    NoIdentity(Address),
    /// The configuration contains no identity, and the environment determines no directory for the
    /// local authority. See [`state_dir`](crate::identity::state_dir).
    #[error(
        "this node has no identity, and cannot create one because there is no home directory to \
         store the local certificate authority in: provide an identity (--identity or --join), or \
         set OCTOPII_STATE_DIR to a directory that only this user can write to"
    )]
    NoStateDir,
    /// An identity or an authority is invalid.
    #[error("{}: {source}", path.display())]
    Identity {
        /// Path of the file.
        path: PathBuf,
        /// Cause of the error.
        source: IdentityError,
    },
    /// A file is of another kind than expected.
    #[error("{} should contain {expected}, but seems to be {found}: check the name of the file", path.display())]
    WrongFile {
        /// Path of the file.
        path: PathBuf,
        /// Description of the expected content.
        expected: &'static str,
        /// Description of the content.
        found: &'static str,
    },
    /// The authority belongs to another cluster.
    #[error(
        "{} is the authority of another cluster: use the authority of this node's cluster, or \
         start the node without an authority",
        path.display()
    )]
    OtherAuthority {
        /// Path of the authority's file.
        path: PathBuf,
    },
    /// A file or a directory cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file or the directory.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// A [restore](crate::raft::restore) into this directory has failed, or was interrupted.
    #[error(
        "the restore into {} has failed or was interrupted: repeat the restore. To start the node \
         without the backup instead, remove state/backup.tmp from that directory",
        .0.display()
    )]
    UnfinishedRestore(PathBuf),
}

/// Error of a join.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinClusterError {
    /// The data directory cannot be used. The token stays valid for this directory until it
    /// expires.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The node did not get a certificate.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The role of the token does not permit consensus. The token was not used.
    #[error(
        "the join token has the role {role}, but consensus requires the role member: use another \
         token (`octopii token create --role member`), or run without consensus (`consensus = \
         false` in the configuration)"
    )]
    RoleNotPermitted {
        /// Role of the token.
        role: PeerRole,
    },
    /// The data directory belongs to another cluster.
    #[error(
        "{dir} belongs to another cluster, not to the cluster of this join token: join with an \
         empty directory"
    )]
    OtherCluster {
        /// Path of the directory.
        dir: String,
    },
    /// The token was for another node than the one in the data directory. The token is now used up,
    /// and the node's identity is unchanged.
    #[error(
        "the join token was for node {found}, and is now used up: create a token for this node \
         (`octopii token create --role client --id {expected}`)"
    )]
    OtherNode {
        /// Node id of the token.
        found: NodeId,
        /// Node id of the data directory.
        expected: NodeId,
    },
}

/// Formats an error of the log. A member that has lost acknowledged entries must not vote again, so
/// the message for a damaged log names the next steps.
fn log_failure(error: &OpenError) -> String {
    match error {
        OpenError::Damaged(damage) => {
            format!(
                "the write-ahead log is damaged: {damage}; remove this node from the cluster, and \
                 join again under a new id"
            )
        }
        other => other.to_string(),
    }
}

pub(crate) fn io_error(path: &Path, source: io::Error) -> DataDirError {
    DataDirError::Io { path: path.to_owned(), source }
}
