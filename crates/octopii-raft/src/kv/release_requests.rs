//! Methods of a member for the records of releases. The caller decides who can use them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::RealVfs;
use octopii_wal::WriteAheadLog;
use tokio::sync::watch;

use super::access::message::{ACCESS, AccessCommand};
use super::machine::KvStore;
use super::releases::{self, Change, Follower, Record, Report};
use crate::apply::preview::preview;
use crate::consensus::Consensus;
use crate::consensus::start::machine_record;
use crate::error::{ConsensusError, StartError};
use crate::protocol::version;
use crate::state_machine::{Rejected, kind};
use crate::store::state::StateView;

/// Returns the records that a stopped member will have after a recovery. Blocks.
pub fn surviving_releases(wal: &WriteAheadLog, state_dir: &Path) -> Result<Vec<Record>, StartError> {
    // The data of 0.1.1 records no kind, and opening its store would update it.
    if machine_record::read_intact(&RealVfs, state_dir)? != Some(kind::STORE) {
        return Ok(Vec::new());
    }
    preview(wal, state_dir, Arc::new(KvStore), |state| releases::records(state, None))
        .map_err(|source| StartError::Store { path: state_dir.join("store"), source })
}

#[doc(hidden)]
impl Consensus {
    /// Returns whether the state machine can have releases.
    pub fn has_releases(&self) -> bool {
        self.machine().is_reserved(ACCESS)
    }

    /// Applies a change to the release `name`, and returns its revision.
    pub async fn change_release(&self, name: &str, change: Change) -> Result<u64, ConsensusError> {
        self.require_releases()?;
        if self.machine().version().number < version::FOURTH {
            Box::pin(self.upgrade()).await.map_err(|error| match error {
                ConsensusError::Refused(why) => {
                    ConsensusError::Refused(format!("releases need 0.1.2 on every member, but {why}"))
                }
                error => error,
            })?;
        }
        if let Change::Report(report) = &change
            && let Some(revision) = self.renew_follower(name, report).await?
        {
            return Ok(revision);
        }
        self.propose_access(&AccessCommand::Release(name.to_owned(), change)).await
    }

    /// Returns the revision of this node with its record for `name`, or with all records. They can be outdated.
    pub async fn stored_releases(&self, name: Option<&str>) -> Result<(u64, Vec<Record>), ConsensusError> {
        let name = name.map(str::to_owned);
        let read =
            move |state: &StateView| Ok((state.revision(), releases::records(state, name.as_deref())?));
        let (revision, records) = self.read_releases(read).await?;
        let members = self.incarnations();
        Ok((revision, records.into_iter().map(|record| record.among(&members)).collect()))
    }

    /// Returns the running followers of `name` from the state of this node, which can be outdated.
    pub async fn stored_followers(&self, name: &str) -> Result<Vec<Follower>, ConsensusError> {
        let name = name.to_owned();
        let all = self.read_releases(move |state| releases::followers(state, &name)).await?;
        Ok(all.into_iter().filter(|it| !it.report.has_stopped).collect())
    }

    /// Returns a channel that changes after each record. Followers are no part of a record.
    pub fn release_changes(&self) -> watch::Receiver<()> {
        self.machine().signals.subscribe()
    }

    /// Renews the lease of a follower without the log, unless its report is new.
    async fn renew_follower(&self, name: &str, report: &Report) -> Result<Option<u64>, ConsensusError> {
        let revision = self.current_revision().await?;
        let name = name.to_owned();
        let asked = report.clone();
        let stored = self.read_releases(move |state| releases::follower(state, &name, &asked)).await?;
        let Some(stored) = stored.filter(|stored| stored.report == *report) else { return Ok(None) };
        Ok((self.renew_leases(vec![stored.lease]).await? == [true]).then_some(revision))
    }

    async fn read_releases<T: Send + 'static>(
        &self,
        read: impl FnOnce(&StateView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ConsensusError> {
        self.require_releases()?;
        self.machine().read(read).await
    }

    fn require_releases(&self) -> Result<(), Rejected> {
        let reason = "only a cluster with the key-value store has releases, but this one replicates another state machine";
        self.has_releases().then_some(()).ok_or_else(|| Rejected::new(reason))
    }
}
