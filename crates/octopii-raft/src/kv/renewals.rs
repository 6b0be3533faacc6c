//! Renewals of leases without log entries.
//!
//! Renewals pass a long command. They read a copy of the state that follows only timers, tokens and
//! checkpoints (`apply/state.rs`), and the store announces slow commands, so that these run on a
//! blocking thread. The leader looks into its unapplied entries, and leaves the renewal of a lease
//! that one of them ends to the log.

use std::io;

use octopii_macros::compile_once;

use crate::consensus::Consensus;
use crate::error::ConsensusError;
use crate::kv::access::owners::{self, LeaseOwner};
use crate::kv::leases::Lease;
use crate::state_machine::Rejected;

impl Consensus {
    /// Maximum number of leases in one call of [`renew_leases`](Self::renew_leases).
    pub const MAX_RENEWALS: usize = 4096;

    /// Starts the time to live of leases of a [`KvStore`](crate::KvStore) again, in the memory of
    /// the leader. Works on every node, and fails like [`query`](Self::query).
    ///
    /// Returns whether each lease is renewed. If it is not, propose
    /// [`RenewLease`](crate::KvCommand::RenewLease). The lease may have ended, or this node may
    /// lag.
    #[doc(hidden)]
    pub async fn renew_leases(&self, leases: Vec<u64>) -> Result<Vec<bool>, ConsensusError> {
        self.renew_leases_of(None, leases).await
    }

    /// With an `owner`, renews only its leases.
    #[compile_once]
    pub(super) async fn renew_leases_of(
        &self,
        owner: Option<LeaseOwner>,
        leases: Vec<u64>,
    ) -> Result<Vec<bool>, ConsensusError> {
        if leases.len() > Self::MAX_RENEWALS {
            let limit = Self::MAX_RENEWALS;
            return Err(Rejected::new(format_args!(
                "one call can renew at most {limit} leases: split it"
            ))
            .into());
        }
        self.check_store().await?;
        if !self.machine().is_on_disk {
            return Ok(vec![false; leases.len()]);
        }
        // A timer is named by its revision, which would mean another lease to the leader.
        if self.check_trusted().is_err() {
            return Ok(vec![false; leases.len()]);
        }
        // The state of this node can be outdated. The leader then finds that a timer is cancelled.
        let finding = self.machine().read_for_renewal(move |state| {
            let timer = |id| {
                let may_renew = owner.is_none() || owners::find(state, id)? == owner;
                match Lease::find(state, id)? {
                    Some(lease) if may_renew => Ok(Some(lease.renewed)),
                    _ => Ok(None),
                }
            };
            leases.into_iter().map(timer).collect::<io::Result<Vec<_>>>()
        });
        let timers = finding.await?;
        let mut restarted =
            self.restart_timers(timers.iter().flatten().copied().collect()).await?.into_iter();
        Ok(timers.iter().map(|timer| timer.is_some() && restarted.next() == Some(true)).collect())
    }
}
