//! The figures of releases, from the state of this member.

use std::collections::BTreeSet;

use octopii_raft::internal::releases::{Follower, Report};
use octopii_raft::{Consensus, ConsensusError};

/// Maximum number of errors of followers for one release.
const MAX_ERRORS: usize = 3;

/// Figures of one release. Only committed versions count.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ReleaseMetrics {
    /// Name of the release.
    pub name: String,
    /// The version for the followers.
    pub current: Option<u64>,
    /// Number of versions.
    pub versions: usize,
    /// Number of versions that no majority of the voters holds.
    pub without_majority: usize,
    /// Number of versions that this member does not hold.
    pub missing: usize,
    /// Number of followers that have switched to the current version, and have run their hook.
    pub followers_ok: usize,
    /// Number of followers that are still at work.
    pub followers_behind: usize,
    /// Number of followers that report an error.
    pub followers_failing: usize,
    /// Label and error of up to three of these.
    pub errors: Vec<(String, String)>,
}

/// Sends no requests, so a member without a quorum reports what it has last known.
pub(crate) async fn read(consensus: &Consensus) -> Result<Vec<ReleaseMetrics>, ConsensusError> {
    let members = consensus.status().members;
    let voters: BTreeSet<_> = members.iter().filter(|it| it.voter).map(|it| it.id).collect();
    let own = consensus.node_id();
    let mut all = Vec::new();
    for record in consensus.stored_releases(None).await?.1 {
        let mut release = ReleaseMetrics { name: record.name, current: record.head, ..Default::default() };
        for version in record.versions.values().filter(|it| it.is_committed) {
            release.versions += 1;
            release.without_majority += usize::from(!version.has_majority(&voters));
            release.missing += usize::from(version.holders.iter().all(|(holder, _)| *holder != own));
        }
        for Follower { report, .. } in consensus.stored_followers(&release.name).await? {
            match report {
                Report { label, error: Some(error), .. } => {
                    release.followers_failing += 1;
                    release.errors.extend((release.errors.len() < MAX_ERRORS).then_some((label, error)));
                }
                _ if record.head.is_none() || (report.current == record.head && report.is_announced) => {
                    release.followers_ok += 1;
                }
                _ => release.followers_behind += 1,
            }
        }
        all.push(release);
    }
    Ok(all)
}
