//! Counters and latencies of consensus on one node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use octopii_transport::{Histogram, NodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Consensus metrics of one node, since its start. Returned by
/// [`Consensus::stats`](crate::Consensus::stats).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// On a leader: whether a majority has answered within the last 2 s. On other nodes: whether a
    /// leader has. With longer election timeouts, the time is five times the longest one.
    pub has_quorum: bool,
    /// Number of leaders that this node has seen, including the first one.
    pub leader_changes: u64,
    /// Revision of the state machine.
    pub revision: u64,
    /// Commands that were proposed through this node.
    pub proposals: RequestStats,
    /// Linearizable reads through this node.
    pub queries: RequestStats,
    /// Time from an append to the log until its sync has ended.
    pub syncs: Histogram,
    /// Disk space of the key-value store in bytes, as of its last checkpoint. `None` for a state
    /// machine in memory.
    pub store_bytes: Option<u64>,
    /// Approximate size in bytes of the changes since that checkpoint. They are durable in the log.
    /// `None` for a state machine in memory.
    pub store_unsaved_bytes: Option<u64>,
    /// Free disk space beyond the reserve of the store, in bytes. At 0, the store refuses to grow.
    /// `None` for a state machine in memory.
    pub store_room: Option<u64>,
}

/// Obstacles to writes that one node knows of.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Troubles")]
pub struct WriteObstacles {
    /// On the leader: members that do not answer it.
    pub silent: BTreeSet<NodeId>,
    /// On the leader: the reason why it refuses commands that make the store larger.
    pub refusal: Option<String>,
    /// Room in bytes of the members that are short of space. It is negative if a member is full.
    pub short: BTreeMap<NodeId, i64>,
}

/// Faults of the members that one node knows of. Nodes exchange them in bincode, so further fields
/// need a new method.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MemberFaults {
    /// Members whose revision differs from that of this node.
    pub differences: BTreeMap<NodeId, RevisionDifference>,
    /// Members that a majority has outvoted. Once they know it, they answer no reads.
    pub diverged: BTreeSet<NodeId>,
    /// Members that have lost acknowledged entries while this node was the leader.
    pub reverted: BTreeSet<NodeId>,
    /// Members that this node cannot dial, with the error. Silence and refused certificates do not
    /// count.
    pub dial_errors: BTreeMap<NodeId, DialFault>,
    /// On the leader: members that have not caught up.
    pub behind: Option<BTreeSet<NodeId>>,
}

/// What a node knows about its own history. Nodes exchange it in bincode, so further fields need a
/// new method.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryFaults {
    /// Whether it was started from a copy of its log, and has not caught up yet.
    pub is_copy: bool,
    /// Whether it has applied entries that a leader lacks.
    pub has_lost_writes: bool,
    /// Whether it differs from another member, and no majority has decided between them.
    pub is_disputed: bool,
}

/// Why a node gets no answer from a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum DialFault {
    /// The member accepts connections, but serves no calls yet.
    Starting,
    /// The dial has failed with this error.
    Failed(String),
}

/// The encoding of [`DialFault::Starting`]. The format has room only for a string.
const STARTING: &str = "it is starting or stopping";

impl From<String> for DialFault {
    fn from(encoded: String) -> Self {
        if encoded == STARTING { Self::Starting } else { Self::Failed(encoded) }
    }
}

impl From<DialFault> for String {
    fn from(fault: DialFault) -> Self {
        fault.to_string()
    }
}

impl std::fmt::Display for DialFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Starting => STARTING,
            Self::Failed(error) => error,
        })
    }
}

/// The revisions of this node and of another member after the same log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Difference")]
pub struct RevisionDifference {
    /// Index of the entry.
    pub index: u64,
    /// Revision of this node.
    pub own_revision: u64,
    /// Revision of the other member.
    pub other_revision: u64,
}

/// Returns the warning about a member in [`MemberFaults::reverted`].
pub fn describe_reversion(member: NodeId) -> String {
    format!(
        "node {member} has lost Raft log entries that it had acknowledged. Its disk was rolled \
         back to a snapshot, or ignores fsync, and either can lose acknowledged writes: find the \
         cause, and replace the node"
    )
}

/// Requests that have finished.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestStats {
    /// Durations of all requests.
    pub latency: Histogram,
    /// Requests that have failed, for example without a quorum. Rejections by the state machine do
    /// not count.
    pub failed: u64,
}

/// Limits that consensus counts.
pub(crate) const COMMAND_SIZE: &str = "command_size";
pub(crate) const IN_FLIGHT: &str = "requests_in_flight";
pub(crate) const STORE_SPACE: &str = "store_space";

#[derive(Debug, Default)]
pub(crate) struct ConsensusCounters {
    pub(crate) leader_changes: AtomicU64,
    /// The latest term with a leader, and the time at which this node has learned of it.
    elected: Mutex<Option<(u64, Instant)>>,
    pub(crate) proposals: RequestRecorder,
    pub(crate) queries: RequestRecorder,
    /// On the leader: the latest entry that a member which has caught up must have stored by now.
    pub(crate) due_entry: AtomicU64,
    /// Whether this member has had no sign of a quorum for longer than an ordinary election.
    pub(crate) has_lost_quorum: AtomicBool,
    /// Whether the latest attempt of this full leader to hand over has failed.
    pub(crate) has_failed_hand_over: AtomicBool,
}

impl ConsensusCounters {
    /// Records that this node has learned of the leader of `term` at the time `at`.
    pub(crate) fn record_election(&self, term: u64, at: Instant) {
        self.set_due_entry(0);
        *self.elected.lock() = Some((term, at));
        self.leader_changes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn set_due_entry(&self, index: u64) {
        self.due_entry.store(index, Ordering::Relaxed);
    }

    /// Records whether the quorum is lost, and returns whether it was before.
    pub(crate) fn replace_lost_quorum(&self, is_lost: bool) -> bool {
        self.has_lost_quorum.swap(is_lost, Ordering::Relaxed)
    }

    /// Returns the time since this node has learned of the leader of `term`, or zero if that is not
    /// recorded yet.
    pub(crate) fn time_since_election(&self, term: u64) -> Duration {
        match *self.elected.lock() {
            Some((recorded, at)) if recorded == term => at.elapsed(),
            _ => Duration::ZERO,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct RequestRecorder(Mutex<RequestStats>);

impl RequestRecorder {
    /// Records a batch that ends now, with one lock and one reading of the clock. Each request
    /// began `timeout` before its deadline.
    pub(crate) fn record(
        &self,
        deadlines: impl Iterator<Item = Instant>,
        timeout: Duration,
        has_failed: bool,
    ) {
        let now = Instant::now();
        let mut stats = self.0.lock();
        // A deadline saturates in the same way.
        let end = octopii_transport::Executor::after(now, timeout);
        for deadline in deadlines {
            stats.latency.record(end.duration_since(deadline), 1);
            stats.failed += u64::from(has_failed);
        }
    }

    pub(crate) fn stats(&self) -> RequestStats {
        self.0.lock().clone()
    }
}
