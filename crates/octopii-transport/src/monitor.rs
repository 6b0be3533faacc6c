//! Events of a node, and the limits that it has reached.

pub(crate) mod bulk;
pub(crate) mod latency;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::NodeId;
use crate::expiry::Expiry;

/// Number of events that a node keeps.
const MAX_EVENTS: usize = 100;

/// Minimum time between two events of a kind that peers can cause.
const REPEAT: Duration = Duration::from_secs(60);

/// Records the events of one node, and counts how often it reaches its limits. All layers share the
/// monitor of their [`Endpoint`](crate::Endpoint).
#[derive(Debug)]
pub struct Monitor {
    node: NodeId,
    state: Mutex<MonitorState>,
    /// Each port of the node adds its traffic.
    #[doc(hidden)]
    pub traffic: Traffic<AtomicU64>,
    /// The part of the traffic that bulk connections have carried.
    #[doc(hidden)]
    pub bulk: bulk::BulkTraffic,
}

/// Everything that has passed the ports of a node.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Traffic<T = u64> {
    /// Bytes that QUIC connections have sent and received, with those of their bulk connections.
    pub quic: [T; 2],
    /// Bytes of TCP payload that were sent and received.
    pub http: [T; 2],
    /// HTTP responses by their status: below 400, 4xx and 5xx.
    pub http_responses: [T; 3],
}

impl Traffic<AtomicU64> {
    /// Returns the current counts.
    pub fn load(&self) -> Traffic {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let [quic, http] = [&self.quic, &self.http].map(|counts| counts.each_ref().map(load));
        Traffic { quic, http, http_responses: self.http_responses.each_ref().map(load) }
    }
}

impl Traffic {
    /// Returns the bytes that were sent and received on all ports.
    pub fn bytes(&self) -> [u64; 2] {
        [0, 1].map(|direction| self.quic[direction].saturating_add(self.http[direction]))
    }
}

#[derive(Debug, Default)]
struct MonitorState {
    events: VecDeque<Event>,
    limits: BTreeMap<&'static str, u64>,
    last_repeated: BTreeMap<EventKind, Instant>,
    https_expiry: Option<Expiry>,
}

/// A change that matters to an operator. Each one is also a line of the log, with the target
/// `octopii::events`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// Number of the event. It starts at 1 when the node starts.
    pub number: u64,
    /// Time of the event.
    pub time: SystemTime,
    /// Kind of the event.
    pub kind: EventKind,
    /// Human-readable description.
    pub message: String,
}

/// Kind of an [`Event`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum EventKind {
    /// A node has become the leader.
    Elected,
    /// This node reaches neither a leader nor a majority.
    QuorumLost,
    /// This node reaches a leader or a majority again.
    QuorumRestored,
    /// A node has become a learner or a voter.
    Joined,
    /// A node is no longer a member.
    Removed,
    /// A member does not answer the leader.
    Unreachable,
    /// A member has received the entries that it lacked.
    CaughtUp,
    /// The authority has revoked a node or a certificate.
    Revoked,
    /// A disk has little free space.
    DiskLow,
    /// The disk has enough free space again.
    DiskRecovered,
    /// The cluster version is known, has increased, or is held back by a member.
    ClusterVersion,
    /// This node cannot read a part of its key-value store.
    Damaged,
    /// Writes to the log of this node have waited for seconds without any sync ending.
    DiskStalled,
    /// A certificate of this node expires soon, or has expired.
    CertificateExpiry,
    /// This node and another member have different revisions at the same log entry.
    Diverged,
    /// Such a difference has ended.
    Converged,
    /// A member has lost log entries that it had acknowledged.
    Reverted,
    /// The leader has begun to send a snapshot to a member.
    Snapshot,
}

impl EventKind {
    /// Returns the name in the log and in JSON, such as `quorum_lost`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Elected => "elected",
            Self::QuorumLost => "quorum_lost",
            Self::QuorumRestored => "quorum_restored",
            Self::Joined => "joined",
            Self::Removed => "removed",
            Self::Unreachable => "unreachable",
            Self::CaughtUp => "caught_up",
            Self::Revoked => "revoked",
            Self::DiskLow => "disk_low",
            Self::DiskRecovered => "disk_recovered",
            Self::ClusterVersion => "cluster_version",
            Self::Damaged => "damaged",
            Self::DiskStalled => "disk_stalled",
            Self::CertificateExpiry => "certificate_expiry",
            Self::Diverged => "diverged",
            Self::Converged => "converged",
            Self::Reverted => "reverted",
            Self::Snapshot => "snapshot",
        }
    }

    /// Returns whether events of this kind are logged as warnings.
    pub fn is_warning(self) -> bool {
        matches!(
            self,
            Self::QuorumLost
                | Self::Removed
                | Self::Unreachable
                | Self::Revoked
                | Self::DiskLow
                | Self::Damaged
                | Self::DiskStalled
                | Self::CertificateExpiry
                | Self::Diverged
                | Self::Reverted
        )
    }
}

impl Monitor {
    /// Creates a monitor without events and limits.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            state: Mutex::default(),
            traffic: Traffic::default(),
            bulk: Default::default(),
        }
    }

    /// Stores an event and logs it.
    #[doc(hidden)]
    pub fn record(&self, kind: EventKind, message: impl Into<String>) {
        let message = message.into();
        let mut state = self.state.lock();
        let number = state.events.back().map_or(1, |last| last.number + 1);
        if state.events.len() == MAX_EVENTS {
            state.events.pop_front();
        }
        state.events.push_back(Event {
            number,
            time: SystemTime::now(),
            kind,
            message: message.clone(),
        });
        // The subscriber of the application can block or panic.
        drop(state);
        let node = self.node;
        let event = kind.name();
        if kind.is_warning() {
            tracing::warn!(target: "octopii::events", node, %event, "{message}");
        } else {
            tracing::info!(target: "octopii::events", node, %event, "{message}");
        }
    }

    /// Like [`record`](Self::record), for events that peers can repeat. Records one of each kind
    /// per minute.
    #[doc(hidden)]
    pub fn record_repeated(&self, kind: EventKind, message: impl Into<String>) {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.last_repeated.get(&kind).is_none_or(|last| now.duration_since(*last) >= REPEAT) {
            state.last_repeated.insert(kind, now);
            drop(state);
            self.record(kind, message);
        }
    }

    /// Stores when the certificate of the node's HTTP port expires.
    #[doc(hidden)]
    pub fn set_https_expiry(&self, expiry: Expiry) {
        self.state.lock().https_expiry = Some(expiry);
    }

    /// Returns when the certificate of the node's HTTP port expires, if it has one.
    #[doc(hidden)]
    pub fn https_expiry(&self) -> Option<Expiry> {
        self.state.lock().https_expiry
    }

    /// Returns the latest 100 events, the oldest first.
    pub fn events(&self) -> Vec<Event> {
        self.state.lock().events.iter().cloned().collect()
    }

    /// Adds limits with a count of 0. A monitoring system can then detect their first hit as an
    /// increase.
    #[doc(hidden)]
    pub fn declare_limits(&self, names: &[&'static str]) {
        let mut state = self.state.lock();
        for name in names {
            state.limits.entry(name).or_default();
        }
    }

    /// Counts a request that a limit has refused or delayed.
    #[doc(hidden)]
    pub fn hit(&self, limit: &'static str) {
        *self.state.lock().limits.entry(limit).or_default() += 1;
    }

    /// Returns the number of hits for each limit.
    pub fn limit_hits(&self) -> BTreeMap<&'static str, u64> {
        self.state.lock().limits.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_events_stay() {
        let monitor = Monitor::new(1);
        (1..=250).for_each(|n| monitor.record(EventKind::Joined, n.to_string()));
        let events = monitor.events();
        assert!(events.iter().map(|event| event.number).eq(151..=250));
        assert_eq!(events[0].message, "151");
    }

    #[test]
    fn peers_cannot_flood_the_log() {
        let monitor = Monitor::new(1);
        (0..1000).for_each(|_| monitor.record_repeated(EventKind::DiskLow, "full"));
        assert_eq!(monitor.events().len(), 1);
    }
}
