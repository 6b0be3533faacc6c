//! Checkpoints: the snapshots of a state machine on disk.
//!
//! The store contains the latest checkpoint. After each one, the file `checkpoint` records its position and
//! membership. With this record, a node detects a store that has lost content, and finds members that can replace it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{Vfs, write_file_durable};

use crate::disk::machine::DiskStateMachine;
use crate::disk::state::{Space, StateView};
use crate::snapshot::file::{VerifiedSnapshot, trailer};
use crate::snapshot::header::Header;
use crate::snapshot::stream::{self, Parts};
use crate::store::{Changes, Entries, Key, Store, StoreView, damaged};

/// Returns the path of the record in the directory of the snapshots.
pub(crate) fn record_path(dir: &Path) -> PathBuf {
    dir.join("checkpoint")
}

/// A durable state in the store.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    pub(crate) header: Header,
    pub(crate) stored: Arc<dyn StoreView>,
    /// Size of the encoded header. Each checkpoint writes it again.
    pub(crate) header_bytes: u64,
}

impl Checkpoint {
    pub(crate) fn state(&self) -> StateView {
        StateView::new(Arc::clone(&self.stored), self.header.revision)
    }

    /// Returns the content of a snapshot file. Blocks.
    pub(crate) fn into_parts(self) -> Parts {
        stream::encode(&self.header, self.state().content())
    }
}

/// Reads and writes checkpoints. All methods block the thread.
pub(crate) struct CheckpointStore {
    store: Box<dyn Store>,
    vfs: Arc<dyn Vfs>,
    record: PathBuf,
}

impl CheckpointStore {
    pub(crate) fn new(store: Box<dyn Store>, vfs: Arc<dyn Vfs>, dir: &Path) -> Self {
        Self { store, vfs, record: record_path(dir) }
    }

    pub(crate) fn latest(&self) -> io::Result<Checkpoint> {
        let stored = self.store.view();
        let Some(bytes) = stored.get(&Space::Header.key(&[]))? else {
            return Ok(Checkpoint {
                header: Header { is_store: true, ..Header::default() },
                stored,
                header_bytes: 0,
            });
        };
        let header = Header::read(&self.record, &mut &bytes[..]).map_err(io::Error::other)?;
        Ok(Checkpoint { header, stored, header_bytes: bytes.len() as u64 })
    }

    /// Writes the changes since the latest checkpoint and their header in one atomic step.
    pub(crate) fn write(&mut self, header: Header, changes: &mut Changes) -> io::Result<Checkpoint> {
        let encoded = header.encode();
        let header_bytes = encoded.len() as u64;
        changes.insert(Key::new(&Space::Header.key(&[])), Some(encoded.into()));
        self.store.apply(changes)?;
        self.record(&header)?;
        Ok(Checkpoint { header, stored: self.store.view(), header_bytes })
    }

    /// Replaces the content of the store by a snapshot, in one atomic step. Fails as soon as `is_closed` is true.
    pub(crate) fn import(
        &mut self,
        machine: &dyn DiskStateMachine,
        VerifiedSnapshot { header, mut payload, .. }: VerifiedSnapshot,
        is_closed: impl Fn() -> bool + Sync,
    ) -> io::Result<Checkpoint> {
        let entries: Entries<'_> = if header.is_store {
            Box::new(std::iter::from_fn(|| stream::read_entry(&mut payload).transpose()))
        } else {
            Box::new(machine.import(&mut payload)?.map(|entry| match entry? {
                (key, _) if key.len() > StateView::MAX_KEY => Err(damaged("a key is too long for the store")),
                (key, value) => Ok((Space::Application.key(&key), value)),
            }))
        };
        let entries = entries.map(|entry| {
            if is_closed() { Err(io::Error::other("consensus has been shut down")) } else { entry }
        });
        let header = Header { is_store: true, ..header };
        let first = Ok((Space::Header.key(&[]), header.encode().into()));
        self.store.replace(Box::new(std::iter::once(first).chain(entries)))?;
        self.record(&header)?;
        self.latest()
    }

    /// Writes the record, as a snapshot file without sessions and state.
    pub(crate) fn record(&self, header: &Header) -> io::Result<()> {
        let mut bytes = Header { meta: header.meta.clone(), ..Header::default() }.encode();
        bytes.extend(trailer(bytes.len() as u64, crc32c::crc32c(&bytes)));
        write_file_durable(&*self.vfs, &self.record, &bytes)
    }
}
