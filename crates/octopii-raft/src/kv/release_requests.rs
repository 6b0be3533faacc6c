//! Methods of a member for the records of releases. The caller decides who can use them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_macros::compile_once;
use octopii_transport::internal::WorkClass;
use octopii_vfs::RealVfs;
use octopii_wal::WriteAheadLog;
use tokio::sync::watch;

use super::access::message::{ACCESS, AccessCommand};
use super::machine::KvStore;
use super::releases::{self, Change, ReleaseRecord, StoredReleases};
use crate::apply::preview::preview;
use crate::consensus::Consensus;
use crate::consensus::start::machine_record;
use crate::error::{ConsensusError, SnapshotError, StartError};
use crate::protocol::{version, wire};
use crate::snapshot::{file, restore, stream};
use crate::state_machine::{Rejected, kind};
use crate::store::state::KeyNamespace;
use crate::store::state::StateView;

/// Returns the records that a stopped member will have after a recovery. Blocks.
pub fn surviving_releases(
    wal: &WriteAheadLog,
    state_dir: &Path,
) -> Result<Vec<ReleaseRecord>, StartError> {
    // The data of 0.1.1 records no kind, and opening its store would update it.
    if machine_record::read_intact(&RealVfs, state_dir)? != Some(kind::STORE) {
        return Ok(Vec::new());
    }
    preview(wal, state_dir, Arc::new(KvStore), |state| releases::records(state, None))
        .map_err(|source| StartError::Store { path: state_dir.join("store"), source })
}

/// Returns the releases in the backup that a restore has put into `state_dir`. Blocks.
pub fn staged_releases(state_dir: &Path) -> Result<Vec<ReleaseRecord>, SnapshotError> {
    let mut backup = file::open(&RealVfs, &restore::staged(state_dir))?;
    let prefix = KeyNamespace::Application.key(&releases::record_key(""));
    let mut found = Vec::new();
    while backup.header.is_store
        && let Some((key, value)) =
            stream::read_entry(&mut backup.payload).map_err(SnapshotError::Input)?
        && (key[..] < prefix[..] || key.starts_with(&prefix))
    {
        // Another state machine can use these keys for anything.
        if let Some(name) = key.strip_prefix(&prefix[..])
            && let Ok(record) = wire::decode::<ReleaseRecord>(&value)
            && record.name.as_bytes() == name
        {
            found.push(record);
        }
    }
    Ok(found)
}

#[doc(hidden)]
impl Consensus {
    /// Returns whether the state machine can have releases.
    pub fn has_releases(&self) -> bool {
        self.machine().is_reserved(ACCESS)
    }

    /// Applies a change to the release `name`, and returns its revision.
    #[compile_once]
    pub async fn change_release(&self, name: &str, change: Change) -> Result<u64, ConsensusError> {
        self.require_releases()?;
        // In an earlier cluster, the rollback before this change has had its effect.
        if matches!(change, Change::Interrupt) && self.machine().version().number < change.since() {
            return Ok(self.local_revision());
        }
        match self.renew_follower(name, &change).await? {
            Some(revision) => Ok(revision),
            None => self.propose_access(&AccessCommand::Release(name.to_owned(), change)).await,
        }
    }

    /// Returns the revision of this node with its record for `name`, or with all records. They can
    /// be outdated.
    #[compile_once]
    pub async fn stored_releases(
        &self,
        name: Option<&str>,
    ) -> Result<(u64, Vec<ReleaseRecord>), ConsensusError> {
        let name = name.map(str::to_owned);
        let read = move |state: &StateView| {
            Ok((state.revision(), releases::records(state, name.as_deref())?))
        };
        let (revision, records) = self.read_releases(read).await?;
        let members = self.incarnations();
        Ok((revision, records.into_iter().map(|record| record.among(&members)).collect()))
    }

    /// Returns the release `name` or all releases from one state of this node, which can be
    /// outdated.
    #[compile_once]
    pub async fn stored_details(
        &self,
        name: Option<&str>,
        has_followers: bool,
    ) -> Result<StoredReleases, ConsensusError> {
        let name = name.map(str::to_owned);
        let read = move |state: &StateView| releases::stored(state, name.as_deref(), has_followers);
        let mut stored = self.read_releases(read).await?;
        stored.tracks_rollouts = self.machine().version().number >= version::SIXTH;
        let members = self.incarnations();
        stored.records = stored.records.into_iter().map(|record| record.among(&members)).collect();
        for ledger in stored.ledgers.values_mut() {
            ledger.leftovers.retain(|node, _| members.contains_key(node));
        }
        Ok(stored)
    }

    /// Returns the free space beyond the reserve of the store, in bytes. Unlike
    /// [`stats`](Self::stats), it measures now. Blocks.
    pub fn measure_store_room(&self) -> io::Result<u64> {
        self.machine().measure_room()?;
        Ok(self.stats().store_room.unwrap_or(u64::MAX))
    }

    /// Returns a channel that changes after each record. Followers are no part of a record.
    pub fn release_changes(&self) -> watch::Receiver<()> {
        self.machine().signals.subscribe()
    }

    /// Renews the lease of a follower without the log, if the change is a report that the store has
    /// already.
    async fn renew_follower(
        &self,
        name: &str,
        change: &Change,
    ) -> Result<Option<u64>, ConsensusError> {
        let (report, progress, detail) = match change {
            Change::FollowerStatusV2 { report, progress, replaces: None } => {
                (report, *progress, None)
            }
            Change::FollowerStatusV3 { report, progress, detail, replaces: None } => {
                (report, *progress, Some(*detail))
            }
            _ => return Ok(None),
        };
        let revision = self.current_revision().await?;
        let key = releases::follower_key(name, report.key());
        let Some(stored) = self.read_releases(move |state| releases::follower(state, &key)).await?
        else {
            return Ok(None);
        };
        if stored.report != *report || stored.progress != Some(progress) || stored.detail != detail
        {
            return Ok(None);
        }
        Ok((self.renew_leases(vec![stored.lease]).await? == [true]).then_some(revision))
    }

    async fn read_releases<T: Send + 'static>(
        &self,
        read: impl FnOnce(&StateView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ConsensusError> {
        self.require_releases()?;
        self.machine().read(WorkClass::Release, read).await
    }

    fn require_releases(&self) -> Result<(), Rejected> {
        let reason = "only a cluster with the key-value store has releases, but this one replicates another state machine";
        self.has_releases().then_some(()).ok_or_else(|| Rejected::new(reason))
    }
}
