//! A host that is ready to switch, and where a failed rollout takes it.

use std::fmt;
use std::net::SocketAddr;

use octopii_files::internal::direct::{HostState, HostVersion};
use octopii_ssh::internal::{Error, RemoteHost};

/// A host that has the version.
pub(super) struct PreparedHost {
    pub(super) remote: RemoteHost,
    pub(super) addr: SocketAddr,
    pub(super) target: HostVersion,
    pub(super) sent_bytes: u64,
    /// Before the switch. Empty for a deployment without batches, rollback and `--force`.
    pub(super) state: HostState,
}

/// Why a host is not rolled back.
pub(super) enum RollbackRefusal {
    NoEarlierVersion,
    AlreadyHadVersion,
}

/// Fails unless `all` hosts are `prepared`.
pub(super) fn all_prepared(prepared: usize, all: usize) -> Result<(), Error> {
    match all - prepared {
        0 => Ok(()),
        failed => Err(Error::failed(format!(
            "{failed} of {all} hosts failed, so no host has switched in this run"
        ))),
    }
}

impl PreparedHost {
    pub(super) fn has_switched_before(&self) -> bool {
        self.state.linked == Some(self.target.version)
    }

    /// Returns whether an earlier command has left the host at the new version, with a failed
    /// `--exec-after`.
    pub(super) fn is_stranded(&self) -> bool {
        self.has_switched_before() && self.own_way_back().is_some()
    }

    /// Returns whether the new version was current and good before this command.
    pub(super) fn is_settled(&self) -> bool {
        self.has_switched_before() && !self.is_stranded()
    }

    /// Returns the last good version other than the new one, unless it is withdrawn.
    pub(super) fn previous(&self) -> Option<HostVersion> {
        let previous = self.state.way_back_from(self.target.version);
        previous.filter(|way| !self.state.withdrawn.contains(&way.version))
    }

    /// Returns the previous version, unless the new one was good before this command. The target of
    /// a rollback counts even if its command has failed.
    fn own_way_back(&self) -> Option<HostVersion> {
        match self.state.rollback_target {
            Some(chosen) => self.state.get(chosen).filter(|way| way.version != self.target.version),
            None => self.previous().filter(|way| self.state.last_good.first() == Some(way)),
        }
    }

    /// A host that an earlier command has switched goes back only together with another one of
    /// `all`. It can have run the version for weeks, and a new host that fails must not take it
    /// away.
    pub(super) fn way_back(&self, all: &[&Self]) -> Result<HostVersion, RollbackRefusal> {
        let is_shared = |way: &HostVersion| {
            all.iter().copied().filter_map(Self::own_way_back).any(|it| it.content == way.content)
        };
        // After a take-back, the version before the last good one is the withdrawn one.
        let older = self.previous().filter(|way| way.version < self.target.version);
        match self.own_way_back().or(older.filter(is_shared)) {
            Some(way) => Ok(way),
            None if self.state.last_good.first() == Some(&self.target) => {
                Err(RollbackRefusal::AlreadyHadVersion)
            }
            None => Err(RollbackRefusal::NoEarlierVersion),
        }
    }
}

impl fmt::Display for RollbackRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoEarlierVersion => {
                "this host has no earlier version of the release to roll back to"
            }
            Self::AlreadyHadVersion => {
                "this host was not rolled back, because it already had this version before the \
                 command"
            }
        })
    }
}
