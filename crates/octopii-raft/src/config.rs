//! Configuration of consensus.

use std::time::Duration;

use octopii_transport::{Executor, Profile};

use crate::error::StartError;

/// Timeouts and limits of consensus. Use the same values on every member.
///
/// The default timeouts suit round trips of up to 50 ms between members. For longer distances, use
/// [`with_profile`](Self::with_profile).
///
/// # Snapshots
///
/// A member that lags by more than [`keep_bytes`](Self::keep_bytes) receives a snapshot, directly
/// from the store of the leader. The member imports one segment of 64 MiB while the next segment
/// arrives. Until it has caught up, the leader keeps up to [`catch_up_bytes`](Self::catch_up_bytes)
/// of log, unless the leader is short of space. The transfer continues while the leader misses its
/// quorum, and ends with its term.
///
/// If a member has no room for the snapshot, the leader logs a warning and waits until the member
/// reports more room. Without such a report, the leader tries again after pauses that grow from
/// five seconds to five minutes, or to ten times the length of an attempt. A member that is short
/// of space gets the store without the history for watches.
///
/// If a node cannot write a snapshot, it keeps the previous snapshot and its log, logs a warning,
/// and tries again later. Snapshots leave 16 MiB of the disk to the log.
///
/// A checksum reveals a damaged snapshot:
///
/// - A leader that is about to send it takes a new snapshot of its current state.
/// - A follower that receives it waits for the leader's next attempt.
/// - A node that starts uses an older snapshot if its log still has all later entries, and
///   otherwise the snapshot of another member. If no member sends one within
///   [`bootstrap_timeout`](Self::bootstrap_timeout), the start fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftConfig {
    /// Interval between the leader's heartbeats. Must be at least twice the round trip to the
    /// farthest member. Default: 150 ms.
    pub heartbeat_interval: Duration,
    /// Minimum random delay of a follower before it starts an election. The delay begins when the
    /// leader's lease has expired. Default: 200 ms.
    pub election_timeout_min: Duration,
    /// Maximum random delay of a follower before it starts an election. Also the duration of the
    /// leader's lease: no member is elected within this time of the last heartbeat. Default:
    /// 350 ms.
    ///
    /// The members replace a silent leader after `max + (min … max)`, by default after 0.55 to
    /// 0.7 s. A lower value is faster, but every pause of the leader that is longer than this value
    /// costs an election. Slow disks need no higher value, because an election waits for its syncs.
    pub election_timeout_max: Duration,
    /// Time limit of [`propose`](crate::Consensus::propose) and [`query`](crate::Consensus::query).
    /// Includes the wait for a leader and a quorum. Membership changes get 1.5 times as long.
    /// Default: 5 s.
    pub request_timeout: Duration,
    /// Time limit of [`bootstrap`](crate::Consensus::bootstrap), which can exceed it by up to a
    /// second. Default: 30 s.
    pub bootstrap_timeout: Duration,
    /// Time limit for a follower to store and acknowledge one batch of entries. Each 16 KiB add a
    /// second, also those of earlier batches that it has not yet acknowledged. Default: 2 s.
    pub append_timeout: Duration,
    /// Time limit for the transfer of one snapshot or segment, and for its installation. Default: 1
    /// h.
    pub snapshot_timeout: Duration,
    /// Rate at which a snapshot is sent, in bytes per second. A higher rate delays writes more.
    /// Default: 64 MiB.
    pub snapshot_rate: u64,
    /// Number of commands between two snapshots, unless they take 16 MiB first. A state machine in
    /// memory also waits until the commands take more space than its latest snapshot. Default:
    /// 100,000.
    pub snapshot_every: u64,
    /// Bytes of log that the node retains although a snapshot contains them. Members that lag by
    /// less need no snapshot. Default: 64 MiB.
    pub keep_bytes: u64,
    /// Bytes of log that the leader keeps while a member receives a snapshot or catches up.
    /// Default: 4 GiB.
    pub catch_up_bytes: u64,
    /// Size of the cache of a state machine on disk, in bytes. Default: 64 MiB.
    pub cache_bytes: u64,
    /// Bytes of changes that the key-value store keeps for watchers. Default: 64 MiB.
    pub history_bytes: u64,
    /// Joining nodes become voters automatically until the cluster has this many voters. Default:
    /// 3.
    pub voters: usize,
    /// Maximum size of a command in bytes. Default: 1 MiB.
    pub max_command: usize,
    /// Maximum number of concurrent proposals on this node, and of queries. Further requests wait.
    /// Default: 4,096.
    pub max_in_flight: usize,
}

impl Default for RaftConfig {
    fn default() -> Self {
        let [heartbeat_interval, election_timeout_min, election_timeout_max, append_timeout] =
            times(Profile::default());
        Self {
            heartbeat_interval,
            election_timeout_min,
            election_timeout_max,
            append_timeout,
            request_timeout: Duration::from_secs(5),
            bootstrap_timeout: Duration::from_secs(30),
            snapshot_timeout: Duration::from_secs(3600),
            snapshot_every: 100_000,
            snapshot_rate: 64 << 20,
            keep_bytes: 64 << 20,
            catch_up_bytes: 4 << 30,
            cache_bytes: 64 << 20,
            history_bytes: 64 << 20,
            voters: 3,
            max_command: 1 << 20,
            max_in_flight: 4096,
        }
    }
}

/// Returns the heartbeat interval, the minimum and maximum election timeout, and the append
/// timeout.
fn times(profile: Profile) -> [Duration; 4] {
    match profile {
        Profile::Wan => [500, 1000, 2000, 10_000],
        _ => [150, 200, 350, 2000],
    }
    .map(Duration::from_millis)
}

impl RaftConfig {
    /// Sets the timeouts that depend on the distance between the members: heartbeats, elections and
    /// appends.
    ///
    /// [`Profile::Wan`] suits round trips of up to 250 ms. The members then replace a silent leader
    /// after 3 to 4 s.
    #[must_use]
    pub fn with_profile(self, profile: Profile) -> Self {
        let [heartbeat_interval, election_timeout_min, election_timeout_max, append_timeout] =
            times(profile);
        Self {
            heartbeat_interval,
            election_timeout_min,
            election_timeout_max,
            append_timeout,
            ..self
        }
    }

    /// Limits every time to [`Executor::LONGEST`].
    pub(crate) fn bounded(mut self) -> Self {
        let elections = [
            &mut self.heartbeat_interval,
            &mut self.election_timeout_min,
            &mut self.election_timeout_max,
        ];
        let others =
            [&mut self.request_timeout, &mut self.bootstrap_timeout, &mut self.append_timeout];
        for time in elections.into_iter().chain(others).chain([&mut self.snapshot_timeout]) {
            *time = Executor::LONGEST.min(*time);
        }
        self
    }

    pub(crate) fn build(&self, cluster: String) -> Result<openraft::Config, StartError> {
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let invalid = |what: &str| Err(StartError::Config(what.to_owned()));
        if millis(self.heartbeat_interval) == 0 {
            return invalid("raft.heartbeat_interval must be at least 1 ms");
        }
        let shortest = self.election_timeout_min;
        if millis(shortest) >= millis(self.election_timeout_max) {
            let longest = self.election_timeout_max;
            return invalid(&format!(
                "raft.election_timeout_min ({shortest:?}) must be less than raft.election_timeout_max ({longest:?})"
            ));
        }
        if millis(self.heartbeat_interval) >= millis(shortest) {
            let interval = self.heartbeat_interval;
            return invalid(&format!(
                "raft.heartbeat_interval ({interval:?}) must be less than raft.election_timeout_min ({shortest:?})"
            ));
        }
        if self.snapshot_every == 0 || self.snapshot_rate == 0 {
            return invalid("raft.snapshot_every and raft.snapshot_rate must be at least 1");
        }
        if self.max_command == 0 || self.max_command > COMMAND_LIMIT {
            return invalid("raft.max_command must be between 1 byte and 8 MiB");
        }
        if self.max_in_flight == 0 || self.max_in_flight > tokio::sync::Semaphore::MAX_PERMITS {
            return invalid("raft.max_in_flight must be at least 1");
        }
        let config = openraft::Config {
            cluster_name: cluster,
            heartbeat_interval: millis(self.heartbeat_interval),
            election_timeout_min: millis(self.election_timeout_min),
            election_timeout_max: millis(self.election_timeout_max),
            install_snapshot_timeout: millis(self.snapshot_timeout),
            max_payload_entries: MAX_BATCH_ENTRIES,
            // `background::compaction` decides about snapshots and purges.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // Pre-vote: a node that cannot win must not depose a leader that the other members can
            // reach.
            enable_pre_vote: Some(true),
            // Without this probe, a leader that lost its quorum could prevent the members it still
            // reaches from electing another one. This affects liveness only.
            quorum_loss_probe_interval: Some(millis(self.election_timeout_max).saturating_mul(2)),
            // A restarted leader would otherwise start an election at once, without a pre-vote.
            enable_leader_restore: Some(false),
            // `background::candidacy` turns elections on.
            enable_elect: false,
            // A member that was started from a copy, or whose disk was rolled back, must catch up.
            allow_log_reversion: Some(true),
            // `background::heartbeat` sends the heartbeats.
            enable_tick: false,
            backoff: Some("50ms 100ms 200ms ...1s".to_owned()),
            ..openraft::Config::default()
        };
        config.validate().map_err(|e| StartError::Config(e.to_string()))
    }
}

/// Maximum number of entries in an append request. `log::store` limits their size.
const MAX_BATCH_ENTRIES: u64 = 1024;

/// Upper limit of `max_command`. Twice this size must fit into a frame of the transport, with room
/// to spare.
pub(crate) const COMMAND_LIMIT: usize = 8 << 20;
