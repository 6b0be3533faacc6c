//! Checkpoints: the snapshots of a state machine on disk.
//!
//! The store contains the latest checkpoint. After each one, the file `checkpoint` records its
//! position and membership. With this record, a node detects a store that has lost content, and
//! finds members that can replace it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::Vfs;
use octopii_vfs::internal::write_file_durable;

use crate::protocol::version::ClusterVersion;
use crate::snapshot::file::{VerifiedSnapshot, trailer};
use crate::snapshot::header::SnapshotHeader;
use crate::snapshot::segment::{SegmentEncoder, SegmentPosition};
use crate::snapshot::stream::{self, StreamedParts};
use crate::state_machine::kind::MachineKind;
use crate::store::descriptors::DescriptorWait;
use crate::store::disk_machine::DiskStateMachine;
use crate::store::state::{KeyNamespace, StateView};
use crate::store::{Entries, HEADER_KEY, MIN_HEADER, Store, StoreChanges, StoreView, damaged};

/// Returns the path of the record in the directory of the snapshots.
pub(crate) fn record_path(dir: &Path) -> PathBuf {
    dir.join("checkpoint")
}

/// What a node knew about its state when it made a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupMark {
    /// The node had not diverged, and was not in a dispute.
    Unmarked,
    /// The node differed from another member, and no majority had decided between them.
    Disputed,
    /// A majority had outvoted the node.
    Diverged,
}

impl BackupMark {
    /// Returns the key of the last entry in a backup with this mark.
    pub(crate) fn key(self) -> Option<Bytes> {
        let name: &[u8] = match self {
            Self::Unmarked => return None,
            Self::Disputed => b"disputed",
            Self::Diverged => b"diverged",
        };
        Some(Bytes::from_owner(KeyNamespace::Kind.key(name)))
    }
}

/// Encodes a header for the store, with at least [`MIN_HEADER`] bytes.
fn padded(header: &SnapshotHeader) -> Bytes {
    let mut encoded = header.encode();
    encoded.resize(encoded.len().max(MIN_HEADER), 0);
    encoded.into()
}

/// A durable state in the store.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    pub(crate) header: SnapshotHeader,
    pub(crate) stored: Arc<dyn StoreView>,
    /// Size of the encoded header. Each checkpoint writes it again.
    pub(crate) header_bytes: u64,
}

impl Checkpoint {
    pub(crate) fn state(&self) -> StateView {
        StateView::new(Arc::clone(&self.stored), self.header.revision)
    }

    /// Returns the content as several snapshot files. Blocks.
    pub(crate) fn into_segments(self) -> SegmentEncoder {
        let entries = self.state().content();
        SegmentEncoder::new(self.header, entries)
    }

    /// Like [`into_segments`](Self::into_segments), without what a node drops when it is short of
    /// space.
    pub(crate) fn into_lean_segments(mut self) -> SegmentEncoder {
        let entries = self.state().content_without_history();
        self.header.sessions.shrink(0);
        SegmentEncoder::new(self.header, entries)
    }

    /// Returns the content of a snapshot file. Blocks.
    pub(crate) fn into_parts(self, kind: MachineKind, mark: BackupMark) -> StreamedParts {
        let kind = (Bytes::from_owner(KeyNamespace::Kind.key(&[])), kind.into());
        let mark = mark.key().map(|key| Ok((key, Bytes::new())));
        stream::encode(&self.header, Box::new(self.state().content().chain([Ok(kind)]).chain(mark)))
    }
}

/// Keeps the staged snapshot until its installation. openraft stops the node if it is gone by then.
pub(crate) type StagingGuard = Arc<()>;

/// A snapshot that the store has received in part or as a whole.
struct StagedSnapshot {
    header: SnapshotHeader,
    last: SegmentPosition,
    guard: StagingGuard,
}

/// Reads and writes checkpoints. All methods block the thread.
pub(crate) struct CheckpointStore {
    store: Box<dyn Store>,
    vfs: Arc<dyn Vfs>,
    record: PathBuf,
    staged: Option<StagedSnapshot>,
    pub(crate) wait: DescriptorWait,
}

impl CheckpointStore {
    pub(crate) fn new(store: Box<dyn Store>, vfs: Arc<dyn Vfs>, dir: &Path) -> Self {
        Self { store, vfs, record: record_path(dir), staged: None, wait: DescriptorWait::default() }
    }

    pub(crate) fn store(&mut self) -> &mut dyn Store {
        &mut *self.store
    }

    pub(crate) fn latest(&self) -> io::Result<Checkpoint> {
        let stored = self.store.view();
        let Some(bytes) = self.wait.retry(|| stored.get(HEADER_KEY))? else {
            return Ok(Checkpoint {
                header: SnapshotHeader { is_store: true, ..SnapshotHeader::default() },
                stored,
                header_bytes: 0,
            });
        };
        let header =
            SnapshotHeader::read(&self.record, &mut &bytes[..]).map_err(io::Error::other)?;
        Ok(Checkpoint { header, stored, header_bytes: bytes.len() as u64 })
    }

    /// Writes the changes since the latest checkpoint and their header in one atomic step.
    pub(crate) fn write(
        &mut self,
        header: SnapshotHeader,
        changes: &mut StoreChanges,
    ) -> io::Result<Checkpoint> {
        // The log of another leader can overtake an interrupted transfer.
        if self
            .staged
            .as_ref()
            .is_none_or(|staged| staged.header.meta.last_log_id <= header.meta.last_log_id)
        {
            let wait = self.wait.clone();
            wait.retry(|| self.discard_staged())?;
        }
        let encoded = padded(&header);
        let header_bytes = encoded.len() as u64;
        changes.insert(HEADER_KEY.into(), Some(encoded));
        self.wait.retry(|| self.store.apply(changes))?;
        self.record(&header)?;
        Ok(Checkpoint { header, stored: self.store.view(), header_bytes })
    }

    /// Replaces the content of the store by a whole snapshot, in one atomic step.
    pub(crate) fn import(
        &mut self,
        machine: &dyn DiskStateMachine,
        snapshot: VerifiedSnapshot,
    ) -> io::Result<Checkpoint> {
        self.stage(machine, SegmentPosition::WHOLE, snapshot, || false)?;
        self.commit_staged()
    }

    /// Adds a segment to the staged snapshot. A first segment begins a new one, unless the guard of
    /// the previous one still exists. Fails as soon as `is_closed` is true.
    pub(crate) fn stage(
        &mut self,
        machine: &dyn DiskStateMachine,
        segment: SegmentPosition,
        VerifiedSnapshot { header, mut payload, .. }: VerifiedSnapshot,
        is_closed: impl Fn() -> bool + Sync,
    ) -> io::Result<StagingGuard> {
        let mut staged = if segment.number == 0 {
            self.discard_staged()?;
            if self.staged.is_some() {
                return Err(io::Error::other("another snapshot is being installed"));
            }
            // An imported state no longer has the types of its snapshot.
            let version =
                ClusterVersion { types: Vec::new(), follows_other_types: false, ..*header.version };
            StagedSnapshot {
                header: SnapshotHeader { is_store: true, version: Arc::new(version), ..header },
                last: segment,
                guard: StagingGuard::default(),
            }
        } else {
            let staged = self.staged.take_if(|staged| segment.follows(staged.last));
            staged.ok_or_else(|| {
                io::Error::other(
                    "cannot install this part of the snapshot, because the previous part is \
                     missing",
                )
            })?
        };
        let entries: Entries<'_> = if header.is_store {
            Box::new(std::iter::from_fn(|| stream::read_entry(&mut payload).transpose()))
        } else {
            Box::new(machine.import(&mut payload)?.map(|entry| match entry? {
                (key, _) if key.len() > StateView::MAX_KEY => {
                    Err(damaged("a key is too long for the store"))
                }
                (key, value) => Ok((Bytes::from_owner(KeyNamespace::Application.key(&key)), value)),
            }))
        };
        let entries = entries.map(|entry| {
            if is_closed() { Err(io::Error::other("consensus has been shut down")) } else { entry }
        });
        self.store.stage(Box::new(entries))?;
        staged.last = segment;
        Ok(Arc::clone(&self.staged.insert(staged).guard))
    }

    /// Replaces the content of the store by the staged snapshot, in one atomic step.
    pub(crate) fn commit_staged(&mut self) -> io::Result<Checkpoint> {
        let complete = self.staged.take_if(|staged| staged.last.is_last);
        let StagedSnapshot { header, .. } =
            complete.ok_or_else(|| io::Error::other("the snapshot is incomplete"))?;
        self.wait.retry(|| self.store.commit_staged(padded(&header)))?;
        self.record(&header)?;
        self.latest()
    }

    /// Frees the disk space of the staged snapshot, unless its guard still exists.
    pub(crate) fn discard_staged(&mut self) -> io::Result<()> {
        self.staged.take_if(|staged| Arc::strong_count(&staged.guard) == 1);
        if self.staged.is_none() { self.store.discard_staged() } else { Ok(()) }
    }

    /// Writes the record, as a snapshot file without sessions and state. Its version keeps an older
    /// program from taking a newer store for a damaged one.
    pub(crate) fn record(&self, header: &SnapshotHeader) -> io::Result<()> {
        let mut bytes = SnapshotHeader {
            meta: header.meta.clone(),
            version: Arc::clone(&header.version),
            ..SnapshotHeader::default()
        }
        .encode();
        bytes.extend(trailer(bytes.len() as u64, crc32c::crc32c(&bytes)));
        self.wait.retry(|| write_file_durable(&*self.vfs, &self.record, &bytes))
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::RealVfs;
    use octopii_vfs::sim::SimDisk;

    use super::*;
    use crate::store::lsm::LsmStore;
    use crate::store::simulated::SimulatedStore;

    /// With the changes of a checkpoint but the earlier position, a node would apply their commands
    /// twice.
    #[test]
    fn kill_at_any_call_keeps_changes_and_position_together() {
        let open = |disk: &SimDisk| {
            let store = SimulatedStore::open(disk.vfs(), Path::new("/state/store")).unwrap();
            CheckpointStore::new(Box::new(store), disk.vfs(), Path::new("/state"))
        };
        for calls in 0..100 {
            let disk = SimDisk::with_dir("/state");
            let mut store = open(&disk);
            let header =
                SnapshotHeader { is_store: true, revision: 7, ..SnapshotHeader::default() };
            let mut changes =
                StoreChanges::unit(KeyNamespace::Application.key(b"key"), Some("value".into()));
            disk.kill_after(calls);
            let is_written = store.write(header, &mut changes).is_ok();

            let found = open(&disk.after_kill()).latest().unwrap();
            let has_changes = found.state().get(b"key").unwrap().is_some();
            assert_eq!(has_changes, found.header.revision == 7, "killed after {calls} calls");
            if is_written {
                assert!(has_changes);
                return;
            }
        }
        panic!("no write has succeeded");
    }

    /// A start takes a store without blob files for suspect, and reads every entry.
    #[test]
    fn installed_snapshot_keeps_its_header_in_a_blob_file() {
        let dir = tempfile::tempdir().unwrap();
        let store = LsmStore::open(&dir.path().join("store"), 1 << 20).unwrap();
        let mut store = CheckpointStore::new(Box::new(store), RealVfs::shared(), dir.path());
        let header = SnapshotHeader { is_store: true, revision: 7, ..SnapshotHeader::default() };
        store.staged = Some(StagedSnapshot {
            header,
            last: SegmentPosition::WHOLE,
            guard: StagingGuard::default(),
        });

        let installed = store.commit_staged().unwrap();

        assert_eq!(installed.header.revision, 7);
        let size = installed.stored.size();
        assert!(size.total > size.tables);
    }

    /// See [`MIN_HEADER`].
    #[test]
    fn reader_from_before_a_restart_deletes_no_new_file() {
        let (dir, value) = (tempfile::tempdir().unwrap(), Some(Bytes::from(vec![7; 300])));
        let open = || {
            let store = LsmStore::open(&dir.path().join("store"), 1 << 20).unwrap();
            CheckpointStore::new(Box::new(store), RealVfs::shared(), dir.path())
        };
        let write = |store: &mut CheckpointStore, value| {
            store
                .write(
                    SnapshotHeader::default(),
                    &mut StoreChanges::unit(KeyNamespace::Application.key(b"key"), value),
                )
                .unwrap()
        };
        let mut store = open();
        let reader = write(&mut store, value.clone()).state().content();
        for _ in 0..100 {
            write(&mut store, None);
        }
        drop(store);
        write(&mut open(), value.clone());
        drop(reader);
        assert_eq!(open().latest().unwrap().state().get(b"key").unwrap(), value);
    }
}
