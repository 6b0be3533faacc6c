//! The cluster version, and the members that keep it from rising.

use std::collections::BTreeSet;
use std::fmt;

use octopii_raft::internal::Survey;
use octopii_transport::NodeId;

use crate::service::Member;

/// The cluster version and its next rise. It displays as a line for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rise {
    /// Version that the cluster uses.
    pub current: u32,
    /// Newest version that a running member supports.
    pub newest: u32,
    older: BTreeSet<NodeId>,
    silent: BTreeSet<NodeId>,
}

impl Rise {
    pub(super) fn new(survey: &Survey, members: &[Member]) -> Self {
        let current = survey.cluster_version;
        let newest = survey.supports.values().copied().fold(current, u32::max);
        let mut rise = Self { current, newest, older: BTreeSet::new(), silent: BTreeSet::new() };
        if current == newest {
            return rise;
        }
        for member in members {
            match survey.supports.get(&member.id) {
                Some(supported) if *supported == newest => {}
                Some(_) => rise.older.extend([member.id]),
                None => rise.silent.extend([member.id]),
            }
        }
        rise
    }

    /// Returns the members that keep the cluster from the newest version.
    pub fn held_back_by(&self) -> BTreeSet<NodeId> {
        &self.older | &self.silent
    }
}

impl fmt::Display for Rise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.current)?;
        if self.current == self.newest {
            return Ok(());
        }
        let older = self.older.iter().map(|id| format!("node {id} is upgraded"));
        let silent = self.silent.iter().map(|id| format!("node {id} answers"));
        let conditions: Vec<_> = older.chain(silent).collect();
        let when = if conditions.is_empty() {
            "now".to_owned()
        } else {
            format!("when {}", conditions.join(" and "))
        };
        write!(
            f,
            ", rises to {} {when}; after that, members cannot be downgraded to an older Octopii",
            self.newest
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_and_silent_members_hold_the_version_back() {
        let addr: std::net::SocketAddr = ([127, 0, 0, 1], 1).into();
        let members =
            [1, 2, 3].map(|id| Member { id, addr: addr.into(), voter: true, matched: None });
        let rise = |cluster_version, supports: &[u32]| {
            let supports = (1..).zip(supports.iter().copied()).collect();
            Rise::new(&Survey { cluster_version, supports, ..Survey::default() }, &members)
        };
        assert_eq!(rise(4, &[4, 4]).to_string(), "4");
        assert_eq!(rise(4, &[4, 4]).held_back_by(), [].into());
        assert_eq!(rise(3, &[4, 3]).held_back_by(), [2, 3].into());
        assert!(
            rise(3, &[4, 3])
                .to_string()
                .starts_with("3, rises to 4 when node 2 is upgraded and node 3 answers;")
        );
        assert!(rise(3, &[4, 4, 4]).to_string().starts_with("3, rises to 4 now;"));
    }
}
