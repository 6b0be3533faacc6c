//! Opens the durable state of a node: its log, its snapshots and its store.

#[cfg(test)]
mod conformance;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use octopii_transport::Executor;
use octopii_vfs::Vfs;
use octopii_wal::WriteAheadLog;

use crate::apply::state::OpenMachine;
use crate::consensus::start::machine_record;
use crate::error::{SnapshotError, StartError};
use crate::log::store::LogStore;
use crate::protocol::types::LogId;
use crate::snapshot::checkpoint::{Checkpoint, CheckpointStore, record_path};
use crate::snapshot::file;
use crate::snapshot::store::{SnapshotStore, read_meta};
use crate::state_machine::kind::{self, MachineKind};
use crate::store::disk_machine::DiskStateMachine;
use crate::store::lsm::LsmStore;
use crate::store::simulated::SimulatedStore;
use crate::store::state::KeyNamespace;
use crate::store::{Store, damaged};

/// Location of the durable state.
#[derive(Clone)]
pub(crate) struct StorageOptions {
    pub(crate) executor: Executor,
    pub(crate) wal: WriteAheadLog,
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) state_dir: PathBuf,
    pub(crate) cache_bytes: u64,
    pub(crate) kind: MachineKind,
}

impl StorageOptions {
    /// Opens the log, the snapshots and the store of a state machine on disk. Makes them consistent
    /// after a power cut or damage on the disk. Blocks.
    pub(crate) fn open(
        &self,
        on_disk: Option<Arc<dyn DiskStateMachine>>,
    ) -> Result<(LogStore, SnapshotStore, Option<OpenMachine>), StartError> {
        let log = LogStore::open(self.executor.clone(), self.wal.clone())?;
        // A node with a blank log has never taken part in a cluster, so any program can use its
        // directory.
        if !log.is_blank() {
            machine_record::check(&*self.vfs, &self.state_dir, self.kind, on_disk.as_deref())?;
        }
        let snapshots =
            SnapshotStore::open(Arc::clone(&self.vfs), &self.state_dir, |after, last| {
                log.holds(after, last)
            })?;
        let mut last = snapshots.current().and_then(|(meta, _)| meta.last_log_id);
        let mut opened = None;
        if let Some(machine) = on_disk {
            let (mut checkpoints, mut latest) = self.open_or_clear_store(&log, last)?;
            // A file comes from an earlier version, from a backup, or from a member that repairs
            // this store.
            if let Some((_, path)) = snapshots.current() {
                let imported = match last > latest.header.meta.last_log_id {
                    true => checkpoints.import(&*machine, file::open(&*self.vfs, &path)?),
                    false => checkpoints.record(&latest.header).map(|()| latest),
                };
                latest = imported.map_err(|source| SnapshotError::Io { path, source })?;
                snapshots.remove_current();
            }
            // With a blank log, the content comes from a backup.
            if log.is_blank()
                && let Some(stored) = latest.stored.get(&KeyNamespace::Kind.key(&[]))?
                && let Some(stored) = kind::parse(&stored).filter(|stored| *stored != self.kind)
            {
                return Err(StartError::OtherMachine { stored, own: self.kind });
            }
            last = latest.header.meta.last_log_id;
            opened = Some(OpenMachine::OnDisk(machine, Box::new(checkpoints), Box::new(latest)));
        }
        if last < log.purged() {
            return Err(StartError::InvalidState(format!(
                "the Raft log continues from a snapshot that is missing from {}: if a program with \
                 another state machine wrote this data, start that program. If the snapshot is \
                 lost, replace the node",
                self.state_dir.display()
            )));
        }
        if let Some(last) = last {
            log.finish_install(last)?;
        }
        Ok((log, snapshots, opened))
    }

    /// Opens the store. Clears a damaged one only if the log and the snapshot file that ends at
    /// `file` contain all of its content.
    fn open_or_clear_store(
        &self,
        log: &LogStore,
        file: Option<LogId>,
    ) -> Result<(CheckpointStore, Checkpoint), StartError> {
        let path = self.state_dir.join("store");
        let failed = |source| StartError::Store { path: path.clone(), source };
        let recorded = match read_meta(&*self.vfs, &record_path(&self.state_dir)) {
            Ok(meta) => meta.last_log_id,
            Err(SnapshotError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                None
            }
            Err(error @ SnapshotError::Damaged { .. }) => {
                tracing::warn!("{error}; the next checkpoint will replace this file");
                None
            }
            Err(error) => return Err(error.into()),
        };
        let open = || {
            let store: Box<dyn Store> = match self.vfs.is_simulated() {
                true => Box::new(SimulatedStore::open(Arc::clone(&self.vfs), &path)?),
                false => Box::new(LsmStore::open(&path, self.cache_bytes)?),
            };
            // After a killed process, the name of the store may not be durable yet.
            self.vfs.sync_dir(&self.state_dir)?;
            let checkpoints = CheckpointStore::new(store, Arc::clone(&self.vfs), &self.state_dir);
            checkpoints.latest().map(|latest| (checkpoints, latest))
        };
        let needed = recorded.max(log.purged());
        let damage = match open() {
            Ok(opened) if opened.1.header.meta.last_log_id.max(file) >= needed => {
                return Ok(opened);
            }
            Ok(_) => damaged("it has lost its latest checkpoint"),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => error,
            Err(error) => return Err(failed(error)),
        };
        let damage = SnapshotError::DamagedStore { path: path.clone(), reason: damage.to_string() };
        if let Some(needed) = needed
            && file < Some(needed)
            && !log.holds(file, needed)?
        {
            return Err(damage.into());
        }
        tracing::warn!("{damage}; rebuilding the store");
        // fjall uses the real file system directly.
        let removed = if self.vfs.is_simulated() {
            self.vfs.remove_file(&path)
        } else {
            std::fs::remove_dir_all(&path)
        };
        removed.and_then(|()| open()).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use octopii_vfs::RealVfs;
    use octopii_vfs::internal::{read_file, write_file_durable};
    use octopii_wal::Options;
    use openraft::storage::{IOFlushed, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
    use openraft::type_config::TypeConfigExt;
    use openraft::{EntryPayload, StorageHelper};
    use tempfile::TempDir;

    use super::*;
    use crate::apply::adapter::RaftMachine;
    use crate::error::SnapshotError;
    use crate::protocol::types::{Entry, LeaderId, LogId, TypeConfig};

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: 1 }, index }
    }

    fn entry(log_id: LogId) -> Entry {
        Entry { log_id, payload: EntryPayload::Blank }
    }

    fn open_in(dir: &TempDir) -> Result<(LogStore, SnapshotStore), StartError> {
        let wal = WriteAheadLog::open(dir.path().join("wal"), Options::default()).unwrap();
        let storage = StorageOptions {
            executor: executor(),
            wal,
            vfs: RealVfs::shared(),
            state_dir: dir.path().join("state"),
            cache_bytes: 0,
            kind: kind::IN_MEMORY,
        };
        storage.open(None).map(|(log, snapshots, _)| (log, snapshots))
    }

    fn executor() -> Executor {
        Executor::new(tokio::runtime::Handle::current())
    }

    async fn append(log: &mut LogStore, term: u64, indexes: Range<u64>) {
        let (flushed, wait) = TypeConfig::oneshot();
        log.append(indexes.map(|index| entry(id(term, index))), IOFlushed::signal(flushed))
            .await
            .unwrap();
        wait.await.unwrap().unwrap();
    }

    /// Takes a snapshot that ends with entry `last`.
    async fn take_snapshot(machine: &mut RaftMachine, last: LogId) -> PathBuf {
        machine.apply(futures_util::stream::iter([Ok((entry(last), None))])).await.unwrap();
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        machine.shared.store.current().unwrap().1
    }

    /// A follower that installs a snapshot truncates and purges its log. The snapshot can become
    /// durable before these changes. After a power cut, the old log then exists beside the new
    /// snapshot.
    #[tokio::test]
    async fn interrupted_installation_is_completed_at_start() {
        let last = id(3, 9);
        for (what, term, log_before, end) in [
            ("conflicting entries", 2, 0..15, last),
            ("fewer entries of a later term", 4, 0..5, last),
            ("entries after the snapshot", 3, 0..15, id(3, 14)),
        ] {
            let (sender, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let (_, snapshots) = open_in(&sender).unwrap();
            let mut leader = RaftMachine::for_tests(snapshots);
            take_snapshot(&mut leader, last).await;
            let sent = leader.get_current_snapshot().await.unwrap().unwrap();

            {
                let (mut log, snapshots) = open_in(&dir).unwrap();
                append(&mut log, term, log_before).await;
                let mut follower = RaftMachine::for_tests(snapshots);
                follower.install_snapshot(&sent.meta, sent.snapshot).await.unwrap();
            }
            let (mut log, snapshots) = open_in(&dir).unwrap();
            let mut machine = RaftMachine::for_tests(snapshots);
            let started =
                StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await;
            assert!(started.is_ok(), "{what}: {}", started.unwrap_err());
            assert_eq!(machine.applied_state().await.unwrap().0, Some(last), "{what}");
            assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(end), "{what}");
            append(&mut log, 5, end.index + 1..end.index + 3).await;
        }
    }

    #[tokio::test]
    async fn only_a_complete_log_replaces_a_damaged_snapshot() {
        // The log received the entries 0 to `end` and purged those up to `purged`. The snapshots
        // end with entries 4 and 9.
        for (end, purged, expected) in [
            (12, None, Some(4)),
            (12, Some(4), Some(4)),
            (12, Some(5), None),
            // Entry 9 was installed with the snapshot, or its write was lost.
            (8, Some(4), None),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let newest = {
                let (mut log, snapshots) = open_in(&dir).unwrap();
                append(&mut log, 1, 0..end + 1).await;
                let mut machine = RaftMachine::for_tests(snapshots);
                take_snapshot(&mut machine, id(1, 4)).await;
                let newest = take_snapshot(&mut machine, id(1, 9)).await;
                if let Some(purged) = purged {
                    log.purge(id(1, purged)).await.unwrap();
                }
                newest
            };
            let mut bytes = read_file(&RealVfs, &newest, 1 << 20).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            write_file_durable(&RealVfs, &newest, &bytes).unwrap();

            let opened = open_in(&dir);
            let Some(expected) = expected else {
                let error = opened.err().expect("the log lacks an entry");
                assert!(
                    matches!(error, StartError::Snapshot(SnapshotError::Damaged { .. })),
                    "{error}"
                );
                assert!(newest.exists(), "the damaged snapshot was removed");
                continue;
            };
            let (_, snapshots) = opened.unwrap();
            assert_eq!(snapshots.current().unwrap().0.last_log_id, Some(id(1, expected)));
            assert!(!newest.exists());
        }
    }
}
