//! The figures of releases, from the state of this member.

use std::collections::BTreeSet;

use octopii_raft::internal::releases::{
    FollowerRecord, FollowerReport, ReleaseRecord, VersionOrigin,
};
use octopii_raft::{Consensus, ConsensusError};

use super::status::Rollout;

/// Maximum number of errors of followers for one release.
const MAX_ERRORS: usize = 3;

/// Metrics of one release. Only committed versions count.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ReleaseMetrics {
    /// Name of the release.
    pub name: String,
    /// The current version, which the followers should serve.
    pub current: Option<u64>,
    /// The version that the followers only download and check.
    pub staged: Option<u64>,
    /// Number of versions.
    pub versions: usize,
    /// Number of versions that no majority of the voters holds.
    pub without_majority: usize,
    /// Number of versions that this member does not hold.
    pub missing: usize,
    /// Number of followers that have switched and have run their hook. This refers to the version
    /// of the open rollout if there is one, and otherwise to the current version.
    pub followers_ok: usize,
    /// Number of followers that are still at work.
    pub followers_behind: usize,
    /// Number of followers that report an error.
    pub followers_failing: usize,
    /// Like `followers_ok`, but including those with an error, as about a staged version.
    pub followers_switched: usize,
    /// Number of followers at which the staged version has passed its check.
    pub followers_staged: usize,
    /// Label and error of up to three of the followers that report an error.
    pub errors: Vec<(String, String)>,
    /// The latest rollout.
    pub rollout: Option<Rollout>,
    /// Who has published the version of an open rollout, or else the current one.
    pub publisher: Option<String>,
    /// The note of that version.
    pub note: Option<String>,
}

/// Sends no requests, so a member without a quorum reports what it has last known.
pub(crate) async fn read(consensus: &Consensus) -> Result<Vec<ReleaseMetrics>, ConsensusError> {
    let members = consensus.status().members;
    let voters: BTreeSet<_> = members.iter().filter(|it| it.voter).map(|it| it.id).collect();
    let own = consensus.node_id();
    let mut all = Vec::new();
    for ReleaseRecord { name, .. } in consensus.stored_releases(None).await?.1 {
        let mut stored = consensus.stored_details(Some(&name), true).await?;
        let Some(record) = stored.records.pop() else { continue };
        let ledger = stored.ledgers.remove(&name).unwrap_or_default();
        let rolled_out = ledger.open_rollout().map(|rollout| rollout.version);
        let origin = rolled_out
            .or(record.head)
            .and_then(|version| stored.origins.remove(&name)?.remove(&version));
        let mut release = ReleaseMetrics {
            name,
            current: record.head,
            staged: record.staged,
            ..Default::default()
        };
        release.rollout = ledger.rollout.map(Rollout::new);
        if let Some(VersionOrigin { node, publisher, note }) = origin {
            release.publisher = Some(publisher.unwrap_or_else(|| format!("node {node}")));
            release.note = note;
        }
        for version in record.versions.values().filter(|it| it.is_committed) {
            release.versions += 1;
            release.without_majority += usize::from(!version.has_majority(&voters));
            release.missing +=
                usize::from(version.holders.iter().all(|(holder, _)| *holder != own));
        }
        let wanted = rolled_out.or(record.head);
        for FollowerRecord { report, .. } in stored.followers {
            let has_switched =
                wanted.is_none() || (report.current == wanted && report.is_announced);
            release.followers_switched += usize::from(has_switched);
            release.followers_staged +=
                usize::from(record.staged.is_some() && report.staged == record.staged);
            match report {
                FollowerReport { label, error: Some(error), .. } => {
                    release.followers_failing += 1;
                    release
                        .errors
                        .extend((release.errors.len() < MAX_ERRORS).then_some((label, error)));
                }
                _ if has_switched => release.followers_ok += 1,
                _ => release.followers_behind += 1,
            }
        }
        all.push(release);
    }
    Ok(all)
}
