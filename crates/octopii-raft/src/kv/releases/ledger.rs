//! What cluster versions 5 and 6 store about a release. The bytes of each earlier type are
//! released, so a later version adds a type beside them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use octopii_transfer::internal::Batch;
use octopii_transport::NodeId;
use serde::{Deserialize, Serialize};

use crate::protocol::wire;

/// The state of a release beside its record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Ledger")]
pub struct ReleaseLedger {
    /// The latest rollout. It stays after its end, until an order sets the head or begins another
    /// one.
    pub rollout: Option<RolloutRecord>,
    /// The latest head for which the command of a follower has succeeded.
    pub good: Option<u64>,
    /// Revision of the latest order, if that order ends the commands that followers run for other
    /// versions. Otherwise 0.
    pub interrupted: u64,
    /// Bytes of abandoned copies and of the remains of old versions, for each member that has some.
    pub leftovers: BTreeMap<NodeId, u64>,
    /// Empty before cluster version 6.
    #[serde(skip)]
    pub tracking: RolloutTracking,
}

/// What cluster version 6 knows about the latest rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Course")]
pub struct RolloutTracking {
    /// The version that the followers served before the rollout. A rollback ends there.
    pub before: Option<u64>,
    /// Whether the head must stay until a follower has passed its turn.
    pub needs_test: bool,
    /// The followers with a turn that have said that they take it. Only they can have switched.
    pub taken: BTreeSet<(NodeId, u64)>,
    /// The running rollback of a rollout that has ended. It is itself a rollout, of the version
    /// `before`.
    pub rollback: Option<RolloutRecord>,
    /// Whether the rollout was rolled back automatically, and no `undo` has come since.
    pub absorbs_undo: bool,
    /// The number of running followers when the rollout or rollback began.
    pub fleet_size: u64,
    /// The followers that were stopped on purpose during the rollback, and have not started again.
    pub stopped: BTreeSet<(NodeId, u64)>,
    /// Whether this rollout, or one that it has replaced, rolls out the head itself.
    pub has_tried_head: bool,
}

/// What a follower says beside its [`FollowerProgress`], from cluster version 6 on. Such a follower
/// switches only after the cluster has recorded that it takes its turn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Detail")]
pub struct FollowerDetail {
    /// Whether it takes its turn in the rollout of its progress.
    pub takes_turn: bool,
    /// The work that has occupied it for more than a moment.
    pub activity: Option<FollowerActivity>,
}

/// Work of a follower that its report does not reveal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Activity")]
pub enum FollowerActivity {
    /// It fetches a version.
    Download,
    /// It runs its check.
    Check,
}

/// Who has published a version, and why.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Origin")]
pub struct VersionOrigin {
    /// Node id in the certificate of the publisher.
    pub node: NodeId,
    /// The publisher's own name for itself.
    pub publisher: Option<String>,
    /// Text of the publisher.
    pub note: Option<String>,
}

/// The options of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Terms")]
pub struct RolloutOptions {
    /// The size of a batch.
    pub batch: Batch,
    /// Whether a failure ends the rollout instead of halting it.
    pub undoes_on_failure: bool,
}

/// A version on its way to the followers, batch by batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Rollout")]
pub struct RolloutRecord {
    /// The revision that has begun it.
    pub id: u64,
    /// It becomes the head after the last batch.
    pub version: u64,
    /// Number of followers in a batch.
    pub places: u32,
    /// See [`RolloutOptions::undoes_on_failure`].
    pub undoes_on_failure: bool,
    /// Its state.
    pub state: RolloutState,
    /// The followers of the current batch that have not confirmed, by node id and follower id.
    pub turns: BTreeSet<(NodeId, u64)>,
    /// The failure that has halted or undone it.
    pub reason: Option<String>,
    /// The revision that has ended it, or 0.
    pub ended: u64,
}

/// The state of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum RolloutState {
    /// The followers check the version, or a batch switches.
    Running,
    /// A follower has failed. All followers stay where they are until the next publish, switch or
    /// rollback.
    Halted,
    /// A follower has failed, and the followers that have switched roll back to the current
    /// version.
    Undone,
    /// An `undo` has cancelled the rollout, and the followers that have switched roll back to the
    /// current version.
    Cancelled,
    /// Every follower has confirmed, and the version has become the current one.
    Done,
}

/// What a follower that takes turns says beside its report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Progress")]
pub struct FollowerProgress {
    /// Id of the rollout that `phase` is about, or 0.
    pub rollout: u64,
    /// How far the follower has come in that rollout.
    #[serde(rename = "standing")]
    pub phase: FollowerPhase,
    /// The latest version for which its command has succeeded.
    pub good: Option<u64>,
    /// Bytes of its abandoned copies and of the remains of old versions.
    pub leftovers: u64,
}

/// How far a follower has come in a rollout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Standing")]
pub enum FollowerPhase {
    /// It fetches or checks the version, or runs a command.
    #[default]
    Busy,
    /// It has checked the version, and runs no command.
    Ready,
    /// It has switched, and its command has succeeded.
    Switched,
    /// It cannot reach the version. Its report has the reason.
    Failed,
}

impl ReleaseLedger {
    /// Returns the rollout if it is running or halted.
    pub fn open_rollout(&self) -> Option<&RolloutRecord> {
        self.rollout.as_ref().filter(|rollout| rollout.is_open())
    }

    /// Returns the open rollout or the running rollback, in which followers need a turn to switch.
    pub fn giving_turns(&self) -> Option<&RolloutRecord> {
        self.tracking.rollback.as_ref().or(self.open_rollout())
    }

    /// Lets a running rollback take the place of the rollout that it undoes, as followers need it.
    pub fn show_rollback(&mut self) {
        if let Some(rollback) = &self.tracking.rollback {
            self.rollout = Some(rollback.clone());
        }
    }

    /// Without tracking, these are the bytes of cluster version 5.
    pub(super) fn encode(&self) -> Vec<u8> {
        if self.tracking == RolloutTracking::default() {
            return wire::encode(self);
        }
        wire::encode(&(self, &self.tracking))
    }

    pub(super) fn decode(bytes: &[u8]) -> io::Result<Self> {
        match wire::decode(bytes) {
            Ok((ledger, tracking)) => Ok(Self { tracking, ..ledger }),
            Err(_) => wire::decode(bytes),
        }
    }
}

impl RolloutRecord {
    /// Returns whether it is running or halted. Followers then switch only in their turn.
    pub fn is_open(&self) -> bool {
        matches!(self.state, RolloutState::Running | RolloutState::Halted)
    }
}
