//! The cluster version: the formats and types that every member supports.
//!
//! It is part of the replicated state, and a log entry raises it. A member that lacks the new
//! version stops at that entry. All members that apply later entries therefore understand them in
//! the same way.

use octopii_transport::NodeId;
use octopii_transport::internal::RUNS_OLDER_VERSION;
use serde::{Deserialize, Serialize};

/// Version of a cluster that has never raised it.
pub(crate) const FIRST: u32 = 2;

/// Version of Octopii 0.1.2.
pub(crate) const FOURTH: u32 = 4;

/// Version of Octopii 0.1.3.
pub(crate) const FIFTH: u32 = 5;

/// Version of Octopii 0.1.4.
pub(crate) const SIXTH: u32 = 6;

/// Version of Octopii 0.2.0.
pub(crate) const SEVENTH: u32 = 7;

/// Lowest version at which a leader appends commands. Below it, the leader upgrades first.
pub(crate) const MINIMUM: u32 = SIXTH;

/// Newest version that this program supports.
pub(crate) const LATEST: u32 = SEVENTH;

/// The version that a cluster uses. Its encoding is frozen, so that every program can name a
/// version that it lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterVersion {
    pub(crate) number: u32,
    /// Description of the types of a [`TypedMachine`](crate::internal::TypedMachine). Empty before
    /// the first agreement, and for other state machines.
    #[serde(with = "serde_bytes")]
    pub(crate) types: Vec<u8>,
    /// Index of the entry that has set this version, or 0. It marks the commands that are encoded
    /// for `types`.
    pub(crate) since: u64,
    /// Whether the log before that entry can contain data of other types. A snapshot must then
    /// replace it.
    pub(crate) follows_other_types: bool,
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self { number: FIRST, types: Vec::new(), since: 0, follows_other_types: false }
    }
}

impl ClusterVersion {
    /// Returns the upgrade that raises this version to at least [`MINIMUM`], and keeps its types.
    pub(crate) fn upgrade_to_minimum(&self) -> Upgrade {
        Upgrade {
            replaces: self.since,
            number: self.number.max(MINIMUM),
            types: self.types.clone(),
        }
    }
}

/// Content of the entry that raises the version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Upgrade {
    /// [`ClusterVersion::since`] of the version to replace. If the cluster has another one, the
    /// entry has no effect.
    pub(crate) replaces: u64,
    pub(crate) number: u32,
    #[serde(with = "serde_bytes")]
    pub(crate) types: Vec<u8>,
}

/// The versions that one program supports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SupportedVersions {
    pub(crate) number: u32,
    /// Output of [`TypedMachine::supported`](crate::internal::TypedMachine::supported), or empty.
    #[serde(with = "serde_bytes")]
    pub(crate) types: Vec<u8>,
}

/// The cluster has a version that this program lacks.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster has version {number}, but this program supports the data formats only up to \
     cluster version {LATEST}: start this node with a newer version of Octopii"
)]
pub(crate) struct UnsupportedVersion {
    number: u32,
}

/// Checks that this program supports the version `number`.
pub(crate) fn check_number(number: u32) -> Result<(), UnsupportedVersion> {
    if number <= LATEST {
        return Ok(());
    }
    Err(UnsupportedVersion { number })
}

/// Returns the reason why the member `node` keeps the cluster from a version of this program.
pub(crate) fn runs_older_release(node: NodeId) -> String {
    format!("node {node} {RUNS_OLDER_VERSION}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A silent member may lack any other types.
    #[test]
    fn upgrade_to_the_minimum_keeps_the_types_and_lowers_no_version() {
        for (before, after) in [(FOURTH, MINIMUM), (LATEST, LATEST)] {
            let types = vec![1, 2];
            let version = ClusterVersion {
                number: before,
                types: types.clone(),
                since: 9,
                follows_other_types: false,
            };
            assert_eq!(version.upgrade_to_minimum(), Upgrade { replaces: 9, number: after, types });
        }
    }
}
