//! Metrics, events and readiness of a node.
//!
//! The crate `octopii-http` serves them to Prometheus and to a status page.
//! `docs/operations/monitoring.md` describes both.
//!
//! ```no_run
//! # async fn example(node: octopii::OctopiiNode) {
//! let metrics = node.metrics().await;
//! println!("{} calls, {} bytes received", metrics.calls.total, metrics.transfers.received.bytes);
//! if let Err(reason) = node.check_ready(std::time::Duration::from_secs(1)).await {
//!     println!("not ready: {reason}");
//! }
//! # }
//! ```

// Figures belong to a node, not to the process. Each layer keeps its own counters, and this module
// collects them. The metrics crates would need global registries or shared atomics.

pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::certificates::now;
use crate::certificates::renewal::describe_expiry;
pub use crate::release::metrics::ReleaseMetrics;
use crate::service::health::Report;
pub use octopii_raft::{RequestStats, Stats as ConsensusStats};
pub use octopii_rpc::ServerStats;
pub use octopii_transfer::{RunningTransfer, TransferStats, TransferTotals};
pub use octopii_transport::{Event, EventKind, Histogram, Monitor};

use futures_util::future::join;
use octopii_macros::compile_once;
use octopii_raft::internal::{DISK_HANGS, DIVERGED, DialFault};
use octopii_raft::{PeerProgress, Role, Status as ConsensusStatus};
use octopii_transport::internal::{WorkClass, expiry_of};
use octopii_transport::{Address, ClusterId, NodeId, PeerStats};
use octopii_wal::Stats as LogStats;

use crate::OctopiiNode;
use crate::kv::WatchStats;
use crate::service::health::DISK_TIMEOUT;
use crate::service::{NodeStatus, status};

/// Metrics of one node. Counters start at 0 when the node starts.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Metrics {
    /// Id of the node.
    pub node_id: NodeId,
    /// Id of its cluster.
    pub cluster: ClusterId,
    /// Time at which the node started.
    pub started: SystemTime,
    /// Open connections.
    pub connections: Vec<PeerStats>,
    /// Calls that the node has served, not counting the calls of consensus.
    pub calls: ServerStats,
    /// Transfers in both directions.
    pub transfers: TransferStats,
    /// Bytes of transfers and calls that the node has sent over [bulk
    /// connections](crate::network::EndpointSettings::bulk_tcp).
    pub bulk_tcp_sent: u64,
    /// Bytes of transfers and calls that the node has received over bulk connections.
    pub bulk_tcp_received: u64,
    /// Number of times that data from this node has fallen back from a bulk connection to
    /// QUIC.
    pub bulk_tcp_fallbacks: u64,
    /// `None` without consensus.
    pub consensus: Option<ConsensusMetrics>,
    /// `None` if the disk has not answered within 500 ms.
    pub disk: Option<DiskMetrics>,
    /// Number of revocations in force.
    pub revocations: usize,
    /// Number of requests that each limit has refused or delayed.
    pub limit_hits: BTreeMap<&'static str, u64>,
    /// The answers that this node gives to others, for a [`Verdict`](verdict::Verdict).
    #[doc(hidden)]
    pub answers: (NodeStatus, Report),
}

/// Consensus metrics.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ConsensusMetrics {
    /// Role, term, log positions and members.
    pub status: ConsensusStatus,
    /// Lag of every member. Empty unless this node is the leader.
    pub progress: Vec<PeerProgress>,
    /// Quorum, latencies and size of the key-value store.
    pub stats: ConsensusStats,
    /// Watches of keys that this node serves.
    pub watches: WatchStats,
    /// The releases, as this member knows them. `None` if the disk has not answered, or if there is
    /// no store to read.
    pub releases: Option<Vec<ReleaseMetrics>>,
}

/// Metrics that require disk access.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct DiskMetrics {
    /// Free bytes on the file system of the data directory. `None` if the system does not report
    /// them.
    pub data_free: Option<u64>,
    /// Free bytes on the fullest file system that receives files. `None` if no directory of a
    /// policy exists.
    pub inbox_free: Option<u64>,
    /// Counters of the write-ahead log. `None` without consensus.
    pub log: Option<LogStats>,
}

/// Reason why a node cannot serve requests.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotReady {
    /// The node is shutting down, or has shut down.
    #[error("this node is shutting down: use another node")]
    ShuttingDown,
    /// Consensus has stopped. Contains the cause.
    #[error("consensus on this node has stopped: {0} (fix the cause, then start the node again)")]
    Stopped(String),
    /// The node has been removed from its cluster.
    #[error("this node has been removed from the cluster: use another node")]
    Removed,
    /// The node does not belong to a cluster yet.
    #[error(
        "this node belongs to no cluster yet: start all initial members, or add this node to an \
         existing cluster with `octopii cluster add`"
    )]
    NoMember,
    /// The node listens on another address than the members dial.
    #[error(
        "the members expect this node at {0}, but it listens elsewhere: restart this node with \
         the expected address"
    )]
    Unreachable(Address),
    /// The node has had no contact with a leader or a majority for some seconds.
    #[error(
        "no quorum: this node reaches neither a leader nor a majority of the voters; see `octopii cluster status`"
    )]
    NoQuorum,
    /// The node has contact with other members, but could not complete a read.
    #[error("this node cannot complete a read: {0}")]
    ReadFailed(String),
    /// A majority of the voters has another revision than this node at the same log entry.
    #[error("{DIVERGED}")]
    Diverged,
}

impl OctopiiNode {
    /// Returns the metrics of this node. Sends no requests, and waits at most a second for the
    /// disk. Cancel-safe.
    #[compile_once]
    pub async fn metrics(&self) -> Metrics {
        let parts = &self.parts;
        let disk = self.disk_metrics().await;
        let report = Report::new(
            &parts.endpoint,
            self.consensus().ok(),
            disk.and_then(|disk| disk.data_free),
        );
        let releases = async {
            // Each read from a disk that hangs would occupy a thread.
            let (Ok(consensus), Some(_)) = (self.consensus(), disk) else { return None };
            self.executor()
                .timeout(DISK_TIMEOUT, crate::release::metrics::read(consensus))
                .await?
                .ok()
        };
        let (report, releases) = Box::pin(join(report, releases)).await;
        let consensus = self.consensus().ok().map(|consensus| ConsensusMetrics {
            status: consensus.status(),
            progress: consensus.peer_progress(),
            stats: consensus.stats(),
            watches: self.watch_stats(),
            releases,
        });
        let mut limit_hits = self.monitor().limit_hits();
        if let Some(ConsensusMetrics { watches, .. }) = &consensus {
            limit_hits.extend([("watches", watches.refused), ("watch_queue", watches.overflows)]);
        }
        let bulk = self.monitor().bulk.totals();
        Metrics {
            node_id: self.node_id(),
            cluster: parts.endpoint.cluster(),
            started: parts.started,
            connections: self.connections(),
            calls: parts.server.stats(),
            transfers: parts.files.transfer.stats(),
            bulk_tcp_sent: bulk.sent,
            bulk_tcp_received: bulk.received,
            bulk_tcp_fallbacks: bulk.fallbacks,
            consensus,
            disk,
            revocations: self.revocations().len(),
            limit_hits,
            answers: (status(self.node_id(), self.local_addr(), self.consensus().ok()), report),
        }
    }

    /// Returns the monitor, which has the latest [events](Monitor::events). The application can
    /// count its own limits there.
    pub fn monitor(&self) -> &Arc<Monitor> {
        self.parts.endpoint.monitor()
    }

    /// Checks that this node can serve requests now. With consensus, the check is a linearizable
    /// read, which takes at most `limit`. Cancel-safe.
    ///
    /// A node with a full disk is ready, because it still serves reads and deletions.
    #[compile_once]
    pub async fn check_ready(&self, limit: Duration) -> Result<(), NotReady> {
        if self.parts.server.is_draining() {
            return Err(NotReady::ShuttingDown);
        }
        let Ok(consensus) = self.consensus() else { return Ok(()) };
        let status = consensus.status();
        match status.role {
            Role::Stopped => {
                return Err(status.stopped.map_or(NotReady::ShuttingDown, NotReady::Stopped));
            }
            Role::Removed => return Err(NotReady::Removed),
            _ if status.members.iter().all(|member| member.id != status.node_id) => {
                return Err(NotReady::NoMember);
            }
            _ if consensus.is_diverged() => return Err(NotReady::Diverged),
            _ => {}
        }
        consensus.check_trusted().map_err(|doubt| NotReady::ReadFailed(doubt.to_string()))?;
        if let Some(listed) = self.unreachable_member_address() {
            return Err(NotReady::Unreachable(listed));
        }
        // Without a quorum, the reads of repeated checks would only fill the queue.
        if !consensus.stats().has_quorum {
            return Err(NotReady::NoQuorum);
        }
        if let Some(read) = self.executor().timeout(limit, consensus.current_revision()).await {
            return read.map(drop).map_err(|error| NotReady::ReadFailed(error.to_string()));
        }
        let status = consensus.status();
        Err(NotReady::ReadFailed(
            match status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0)) {
                0 => format!(
                    "this node cannot serve reads: no majority confirmed the leader within \
                     {limit:?}; see `octopii cluster status`"
                ),
                lag => format!("the node is catching up, and has {lag} Raft log entries to apply"),
            },
        ))
    }

    /// Returns what this node knows about the causes of a lost quorum. Sends no requests, and
    /// names no address, because anyone may read the result.
    #[doc(hidden)]
    pub fn causes_of_outage(&self) -> Vec<String> {
        let Ok(consensus) = self.consensus() else { return Vec::new() };
        let mut causes = Vec::new();
        if expiry_of(&self.parts.endpoint.identity()).at <= now() {
            causes.push(describe_expiry("this node's certificate", 0));
        }
        if consensus.disk_stall() >= DISK_HANGS {
            causes.push("the disk of this node hangs".to_owned());
        }
        let refusals = consensus.refusals();
        let dial_errors = consensus.member_faults().dial_errors;
        for id in consensus.silent_members() {
            causes.push(if refusals.contains_key(&id) {
                format!("this node cannot connect to node {id} because of a refused certificate")
            } else if dial_errors.get(&id) == Some(&DialFault::Starting) {
                format!("node {id} is starting or stopping")
            } else if dial_errors.contains_key(&id) {
                format!("this node cannot dial the address of node {id}")
            } else {
                format!("node {id} does not answer")
            });
        }
        causes
    }

    async fn disk_metrics(&self) -> Option<DiskMetrics> {
        let vfs = Arc::clone(&self.parts.vfs);
        let dir = self.data_dir().to_owned();
        let wal = self.wal().cloned();
        let turn = Arc::clone(&self.parts.measuring_disk);
        let executor = self.executor().for_class(WorkClass::Control);
        let transfer = self.parts.files.transfer.clone();
        let measuring = async move {
            // A disk that hangs occupies one thread, not one for each call.
            let turn = turn.lock_owned().await;
            executor
                .blocking(move || {
                    let _turn = turn;
                    let inboxes = transfer.directories();
                    drop(transfer);
                    DiskMetrics {
                        log: wal.map(|wal| wal.stats()),
                        data_free: vfs.free_space(&dir).ok(),
                        inbox_free: inboxes.iter().filter_map(|dir| vfs.free_space(dir).ok()).min(),
                    }
                })
                .await
        };
        self.executor().timeout(DISK_TIMEOUT, measuring).await
    }
}
