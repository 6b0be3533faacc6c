//! Tells from the reports of the followers why a rollout or a rollback does not go on.

use std::fmt;

use octopii_raft::internal::releases::{
    FollowerActivity, FollowerPhase, FollowerRecord, RolloutRecord,
};
use serde::Serialize;

/// Why a rollout or a rollback waits for a follower. It displays as a phrase, such as
/// `runs its check`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Delay {
    /// The follower is downloading the version.
    Download,
    /// The follower is running its check.
    Check,
    /// The follower is downloading or checking the version. It has only just begun.
    Preparation,
    /// The follower is running its hook after a switch, perhaps still for another version.
    Command,
    /// The follower has not reacted to the rollout, or to its turn.
    Silence,
}

impl Delay {
    /// Returns `None` if the `rollout` does not wait for this follower.
    pub(super) fn of(follower: &FollowerRecord, rollout: &RolloutRecord) -> Option<Self> {
        let report = &follower.report;
        let phase = follower.phase_in(rollout);
        let is_awaited = if rollout.turns.is_empty() {
            matches!(phase, None | Some(FollowerPhase::Busy))
        } else {
            rollout.turns.contains(&report.key()) && phase != Some(FollowerPhase::Failed)
        };
        if !is_awaited {
            return None;
        }
        Some(match follower.detail.and_then(|detail| detail.activity) {
            _ if phase.is_none() => Self::Silence,
            Some(FollowerActivity::Download) => Self::Download,
            Some(FollowerActivity::Check) => Self::Check,
            None if phase != Some(FollowerPhase::Busy) => Self::Silence,
            None if report.current.is_some() && !report.is_announced => Self::Command,
            None => Self::Preparation,
        })
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Download => "downloads the version",
            Self::Check => "runs its check",
            Self::Preparation => "downloads or checks the version",
            Self::Command => "runs its command",
            Self::Silence => "has not answered",
        })
    }
}
