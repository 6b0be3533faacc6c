//! State of a node and its view of the group.

use octopii_transport::{Address, NodeId};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::core::{Raft, cause};

/// Role of a node in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// The node leads.
    Leader,
    /// The node votes. It follows a leader or waits for one.
    Follower,
    /// The node is a candidate in an election.
    Candidate,
    /// The node receives the log but does not vote, or it does not belong to a cluster yet.
    Learner,
    /// The node has been removed from its cluster.
    Removed,
    /// Consensus on the node has stopped.
    Stopped,
}

/// State of a node and its view of the group. Log positions start at 0. `None` means that there is
/// no such entry yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// Id of this node.
    pub node_id: NodeId,
    /// Role of this node.
    pub role: Role,
    /// Reason why consensus has stopped, if it has.
    pub stopped: Option<String>,
    /// Current term of this node.
    pub term: u64,
    /// Current leader, if any.
    pub leader: Option<NodeId>,
    /// Last entry in the log.
    pub last_log: Option<u64>,
    /// Last entry known to be committed.
    pub committed: Option<u64>,
    /// Last entry that the state machine has applied.
    pub applied: Option<u64>,
    /// Last entry in the newest snapshot.
    pub snapshot: Option<u64>,
    /// Last entry that was purged from the log.
    pub purged: Option<u64>,
    /// Version of the formats that the cluster uses. It rises when every member supports a newer
    /// one.
    pub cluster_version: u32,
    /// All members, sorted by id.
    pub members: Vec<MemberStatus>,
}

/// A member of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Node id.
    pub id: NodeId,
    /// Address, as written when the member was added.
    pub addr: Address,
    /// Whether the member is a voter. Otherwise it is a learner.
    pub voter: bool,
}

/// Replication progress of a member, as seen by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerProgress {
    /// Node id. The leader itself is included.
    pub id: NodeId,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Last entry known to be durable on the member.
    pub matched: Option<u64>,
    /// Number of entries that the member lacks. Without `matched`, that is unknown, and this is the
    /// length of the log.
    pub lag: u64,
}

pub(crate) fn status(raft: &Raft, is_removed: bool, cluster_version: u32) -> Status {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = &metrics.membership_config;
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    Status {
        node_id: metrics.id,
        role: match metrics.state {
            _ if metrics.running_state.is_err() => Role::Stopped,
            _ if is_removed => Role::Removed,
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Shutdown => Role::Stopped,
            _ => Role::Learner,
        },
        stopped: metrics.running_state.as_ref().err().map(cause),
        term: metrics.current_term,
        leader: metrics.current_leader,
        last_log: metrics.last_log_index,
        committed: metrics.cluster_committed.map(|id| id.index),
        applied: metrics.last_applied.map(|id| id.index),
        snapshot: metrics.snapshot.map(|id| id.index),
        purged: metrics.purged.map(|id| id.index),
        cluster_version,
        members: membership
            .nodes()
            .map(|(id, member)| MemberStatus {
                id: *id,
                addr: member.addr.clone(),
                voter: voters.contains(id),
            })
            .collect(),
    }
}

pub(crate) fn peer_progress(raft: &Raft) -> Vec<PeerProgress> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let Some(replication) = &metrics.replication else { return Vec::new() };
    let voters: Vec<NodeId> = metrics.membership_config.voter_ids().collect();
    let end = metrics.last_log_index.map_or(0, |last| last + 1);
    replication
        .iter()
        .map(|(id, matched)| {
            let matched = matched.map(|id| id.index);
            let lag = end.saturating_sub(matched.map_or(0, |matched| matched + 1));
            PeerProgress { id: *id, voter: voters.contains(id), matched, lag }
        })
        .collect()
}
