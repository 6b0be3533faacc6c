//! The real store: a log-structured merge tree of the crate fjall.
//!
//! Each write adds sorted tables in one atomic step. The journal of fjall stays empty: it would
//! write everything twice, and a torn write in it can keep the store from opening.
//!
//! The content is in one keyspace with a number as its name. A replacement fills a keyspace with a
//! higher number, and writes the header last. The newest keyspace with a header is therefore the
//! current one.

mod options;

use std::io;
use std::io::ErrorKind::{NotFound, QuotaExceeded, StorageFull};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fjall::{Database, Keyspace, Readable, Snapshot};
use lsm_tree::file::{BLOBS_FOLDER, CURRENT_VERSION_FILE, TABLES_FOLDER};
use lsm_tree::{AbstractTree, AnyTree, Guard, InternalValue, SeqNo, Slice, ValueType};
use octopii_transport::internal::DescriptorPermit;
use octopii_vfs::internal::lacks_descriptors;
use octopii_vfs::{RealVfs, Vfs};

use super::blobs::{self, BlobGarbageCollector};
use super::compactor::{Compactor, idle_strategy, live_table_bytes, table_bytes};
use super::error::convert;
use super::heads::{self, ValueHeads};
use super::interruptions::{close_files, marking};
use super::verify::{StoreVerifier, explain_failed_open, verify_files};
use super::views::OpenViews;
use super::{
    Entries, HEADER_KEY, Store, StoreChanges, StoreKey, StoreSize, StoreView, ValueHead, damaged,
    manifests, uncached,
};
use crate::old_data;

/// Free disk space that the garbage collection leaves to the log, to checkpoints and to
/// compactions.
const RESERVED: u64 = 256 << 20;

/// The same while the node frees space. It has a reserve for that, and refuses to grow into it.
const RESERVED_WHILE_RECLAIMING: u64 = 24 << 20;

/// Maximum size of the blob files that one round of that empties.
const MAX_RECLAIMED: u64 = 256 << 20;

/// Maximum number of staged entries in one write, which keeps their heads in memory.
const MAX_STAGED: usize = 1 << 20;

/// Maximum number of files that stay open for reads. They take at most a quarter of the limit of
/// open files, because a command would wait for ever for the descriptors of its own store.
const MAX_OPEN_FILES: usize = 256;

/// Time that a start waits for the verification of the files.
const VERIFY_WAIT: Duration = Duration::from_secs(1);

pub(crate) struct LsmStore {
    compactor: Compactor,
    collector: BlobGarbageCollector,
    keyspace: Keyspace,
    /// Holds the staged entries.
    spare: Option<Keyspace>,
    /// Keyspaces whose deletion has lacked a file descriptor.
    obsolete: Vec<Keyspace>,
    /// Highest key in `spare`, or `None` if it is unused.
    last_staged: Option<StoreKey>,
    /// Name of the newest keyspace.
    last_number: u64,
    views: OpenViews,
    database: Database,
    verifier: Arc<StoreVerifier>,
}

impl LsmStore {
    /// Opens or creates the store in `dir`. Fails with [`io::ErrorKind::WouldBlock`] while it is in
    /// use.
    pub(crate) fn open(dir: &Path, cache_bytes: u64) -> io::Result<Self> {
        // fjall resolves a relative default path, although it does not use it.
        std::env::current_dir().map_err(|_| {
            io::Error::other(
                "the working directory is gone: start this process from a directory that exists",
            )
        })?;
        manifests::verify(dir)?;
        let mut database = open_database(dir, cache_bytes)?;
        let outdated =
            old_data::outdated_keyspaces(&database, options::current).map_err(convert)?;
        if !outdated.is_empty() {
            // The store works without them, so a full disk must not keep it from starting.
            if let Err(error) = old_data::update_index_options(dir, &outdated) {
                tracing::warn!(
                    "cannot update the storage engine's options, so the store runs with the old \
                     options until the next start: {}",
                    convert(error)
                );
            }
            drop(database);
            database = open_database(dir, cache_bytes)?;
        }
        let mut numbers: Vec<u64> =
            database.list_keyspace_names().iter().filter_map(|name| name.parse().ok()).collect();
        numbers.sort_unstable();
        let mut store = Self {
            compactor: Compactor::default(),
            collector: BlobGarbageCollector::default(),
            keyspace: keyspace(&database, numbers.first().copied().unwrap_or(0))?,
            spare: None,
            obsolete: Vec::new(),
            last_staged: None,
            last_number: numbers.last().copied().unwrap_or(0),
            views: OpenViews::new(&database),
            database,
            verifier: StoreVerifier::new(dir),
        };
        for number in numbers.into_iter().skip(1) {
            let newer = keyspace(&store.database, number)?;
            store.set_spare(newer.clone())?;
            if newer.contains_key(HEADER_KEY).map_err(convert)? {
                store.switch_to(newer)?;
            }
        }
        if store.spare.as_ref().is_some_and(|spare| spare.table_count() > 0) {
            store.renew_spare()?;
        }
        store.verifier.verify(verify_files(&store.keyspace.tree), VERIFY_WAIT)?;
        store.compactor.estimate_deleted(&store.keyspace.tree);
        Ok(store)
    }

    fn spare(&mut self) -> io::Result<Keyspace> {
        self.spare.clone().map_or_else(|| self.renew_spare(), Ok)
    }

    /// Replaces the spare keyspace by an empty one. The newest keyspace is never deleted, because
    /// fjall would reuse its id, and later take that keyspace for deleted.
    fn renew_spare(&mut self) -> io::Result<Keyspace> {
        let number = self.last_number + 1;
        let create = || marking(&self.keyspace, || keyspace(&self.database, number));
        let new = match (create(), &self.spare) {
            // The staged entries must make room for their replacement.
            (Err(error), Some(old)) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                remove_content(old)?;
                create()?
            }
            (created, _) => created?,
        };
        self.last_number += 1;
        self.last_staged = None;
        self.set_spare(new.clone()).map(|()| new)
    }

    fn set_spare(&mut self, new: Keyspace) -> io::Result<()> {
        self.obsolete.extend(self.spare.replace(new));
        self.delete_obsolete()
    }

    fn switch_to(&mut self, spare: Keyspace) -> io::Result<()> {
        self.compactor = Compactor::default();
        self.collector = BlobGarbageCollector::default();
        self.spare = None;
        self.last_staged = None;
        self.verifier = self.verifier.renew();
        self.obsolete.push(std::mem::replace(&mut self.keyspace, spare));
        self.delete_obsolete()
    }

    /// Deletes the obsolete keyspaces. Without a file descriptor, it leaves them to the next write.
    fn delete_obsolete(&mut self) -> io::Result<()> {
        while let Some(old) = self.obsolete.last() {
            match marking(old, || delete(&self.database, old.clone())) {
                Err(error) if lacks_descriptors(&error) => break,
                deleted => deleted?,
            }
            self.obsolete.pop();
        }
        Ok(())
    }

    /// Undoes the writes that have lacked a file descriptor, and catches up with the compactions.
    fn recover(&mut self) -> io::Result<()> {
        if !self.compactor.interruptions.is_empty() {
            self.compactor.pause()?;
            self.compactor.interruptions.undo(&self.keyspace)?;
        }
        if self.compactor.is_lagging(&self.keyspace.tree) {
            self.compactor.keep_up(&self.views, &self.keyspace, &self.collector)?;
        }
        self.delete_obsolete()
    }

    /// Collects garbage and compacts after a write of `changes`, which have `bytes`.
    fn maintain(&mut self, changes: &StoreChanges, bytes: u64) -> io::Result<()> {
        let free = RealVfs.free_space(self.keyspace.path())?;
        let percent =
            blobs::garbage_percent(free.saturating_sub(RESERVED), self.keyspace.disk_space());
        self.collect_garbage(blobs::budget(bytes), RESERVED, percent)?;
        self.compactor.count_deleted(&self.keyspace.tree, changes)?;
        self.compactor.keep_up(&self.views, &self.keyspace, &self.collector)
    }

    /// Writes the live values of some blob files again, and leaves `reserved` bytes free. They get
    /// files of their own, because they are likely to outlive new values.
    fn collect_garbage(&mut self, budget: u64, reserved: u64, min_percent: u64) -> io::Result<()> {
        let room = RealVfs.free_space(self.keyspace.path())?.saturating_sub(reserved) / 2;
        let tree = &self.keyspace.tree;
        let emptied = self.collector.empty_files(tree, budget.min(room), min_percent, |values| {
            let changes = values.map(|live| live.map(|(key, value)| (key, Some(value))));
            let writing = || ingest(&self.database, &self.keyspace, changes);
            self.compactor.interruptions.watch(&self.keyspace, writing).map(drop)
        });
        // No compaction may outlast a call with an interrupted write; see `Interruptions::undo`.
        if !self.compactor.interruptions.is_empty() {
            self.compactor.pause()?;
        }
        emptied
    }
}

fn open_database(dir: &Path, cache_bytes: u64) -> io::Result<Database> {
    let open_files = MAX_OPEN_FILES.min(DescriptorPermit::open_file_limit() / 4);
    let opening = || {
        Database::builder(dir)
            .cache_size(cache_bytes)
            .max_cached_files(Some(open_files))
            .worker_threads(1)
            .open()
    };
    // fjall panics on some kinds of damage, but also for other reasons. A panic must not clear the
    // store.
    let panicked = "the storage engine (fjall) has panicked: if the store is damaged and other \
         members are running, remove state/store from this node's data directory, and restart the \
         node";
    let opened = std::panic::catch_unwind(opening).map_err(|_| io::Error::other(panicked))?;
    opened.map_err(|error| explain_failed_open(dir, error))
}

fn keyspace(database: &Database, number: u64) -> io::Result<Keyspace> {
    let keyspace = database.keyspace(&number.to_string(), options::current).map_err(convert)?;
    // fjall does not sync the name of a new keyspace. After a killed process, its latest write may
    // need a sync too.
    keyspace.path().ancestors().take(2).try_for_each(|dir| RealVfs.sync_dir(dir))?;
    Ok(keyspace)
}

/// Frees the disk space of a keyspace without a write. It must not be read afterwards.
fn remove_content(keyspace: &Keyspace) -> io::Result<()> {
    // Without this file, a start takes the keyspace for unfinished, and not for damaged.
    match RealVfs.remove_file(&keyspace.path().join(CURRENT_VERSION_FILE)) {
        Err(error) if error.kind() != NotFound => return Err(error),
        _ => RealVfs.sync_dir(keyspace.path())?,
    }
    for folder in [TABLES_FOLDER, BLOBS_FOLDER] {
        close_files(keyspace, folder)?
            .iter()
            .try_for_each(|(_, file)| RealVfs.remove_file(file))?;
    }
    Ok(())
}

fn delete(database: &Database, keyspace: Keyspace) -> io::Result<()> {
    close_files(&keyspace, TABLES_FOLDER)?;
    close_files(&keyspace, BLOBS_FOLDER)?;
    database.delete_keyspace(keyspace).map_err(convert)
}

/// Writes sorted changes, and returns their size in bytes.
///
/// It takes the steps of a flush. The ingestion of fjall would not keep the filters of the new
/// tables in memory.
fn ingest(
    database: &Database,
    keyspace: &Keyspace,
    changes: impl Iterator<Item = io::Result<(StoreKey, Option<impl Into<Slice>>)>>,
) -> io::Result<u64> {
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return Ok(0);
    }
    let tree = &keyspace.tree;
    let mut bytes = 0;
    let mut failure = None;
    let mut heads = ValueHeads::default();
    let seqno = database.supervisor.seqno.next();
    let entries = changes.map(|change| {
        let (key, value) = change.map_err(|error| {
            failure = Some(error);
            lsm_tree::Error::Unrecoverable
        })?;
        let kind = if value.is_some() { ValueType::Value } else { ValueType::Tombstone };
        let value = value.map_or_else(Slice::empty, Into::into);
        bytes += key.len() + value.len();
        let entry = InternalValue::from_components(key, value, seqno, kind);
        heads.collect(&entry);
        Ok(entry)
    });
    let written = tree.flush_to_tables(entries);
    let (mut tables, blob_files) =
        written.map_err(|error| failure.unwrap_or_else(|| convert(error)))?.unwrap_or_default();
    if let AnyTree::Blob(tree) = tree {
        tables = heads.add(tree, tables)?;
        // fjall does not sync the names of blob files.
        RealVfs.sync_dir(&keyspace.path().join(BLOBS_FOLDER))?;
    }
    tree.register_tables(&tables, blob_files.as_deref(), None, &[], 0).map_err(convert)?;
    Ok(bytes as u64)
}

impl Store for LsmStore {
    fn view(&self) -> Arc<dyn StoreView> {
        Arc::new(LsmView {
            snapshot: self.views.open(),
            keyspace: self.keyspace.clone(),
            verifier: Arc::clone(&self.verifier),
        })
    }

    fn apply(&mut self, changes: &StoreChanges) -> io::Result<()> {
        self.recover().inspect_err(|error| self.verifier.record(error))?;
        self.compactor.begin_write(self.database.seqno());
        let entries = changes.iter().map(|(key, value)| Ok((key.clone(), value.as_deref())));
        let writing = || ingest(&self.database, &self.keyspace, entries);
        let bytes = self.compactor.interruptions.watch(&self.keyspace, writing)?;

        match self.maintain(changes, bytes) {
            // The changes are durable, and the next write catches up with the rest.
            Err(error) if lacks_descriptors(&error) => Ok(()),
            maintained => maintained.inspect_err(|error| self.verifier.record(error)),
        }
    }

    fn stage(&mut self, entries: Entries<'_>) -> io::Result<()> {
        let spare = self.spare()?;
        let last = self.last_staged.get_or_insert_with(|| HEADER_KEY.into());
        let checked = entries.map(|entry| {
            let (key, value) = entry?;
            if key[..] <= last[..] || key.len() > usize::from(u16::MAX) {
                return Err(damaged("a key is out of order or too long"));
            }
            *last = StoreKey::new(&key);
            Ok((last.clone(), Some(Slice::new(&value))))
        });
        let mut checked = checked.fuse();
        while ingest(&self.database, &spare, checked.by_ref().take(MAX_STAGED))? > 0 {
            spare.tree.compact(idle_strategy(), 0).map_err(convert)?;
        }
        // No view needs the earlier versions.
        spare.tree.get_version_history_lock().maintenance(spare.path(), SeqNo::MAX).map_err(convert)
    }

    fn commit_staged(&mut self, header: Bytes) -> io::Result<()> {
        let spare = self.spare()?;
        let header = std::iter::once(Ok((HEADER_KEY.into(), Some(&header[..]))));
        marking(&spare, || ingest(&self.database, &spare, header))?;
        self.switch_to(spare)
    }

    fn discard_staged(&mut self) -> io::Result<()> {
        if self.last_staged.is_some() {
            self.renew_spare()?;
        }
        Ok(())
    }

    fn reclaim(&mut self, has_deletions: bool) -> io::Result<bool> {
        self.recover()?;
        if self.compactor.has_old_view(&self.views) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "cannot compact the store yet: a long-running read still uses the files that a \
                 compaction would delete",
            ));
        }
        let free = RealVfs.free_space(self.keyspace.path())?;
        let mut reserved = RESERVED_WHILE_RECLAIMING + table_bytes(&self.keyspace.tree);
        if free < reserved {
            reserved = RESERVED_WHILE_RECLAIMING + live_table_bytes(&self.keyspace.tree)?;
        }
        if free < reserved {
            let reason = format!(
                "a compaction needs {reserved} free bytes: delete more keys, or remove other \
                 files from the disk"
            );
            return Err(io::Error::new(StorageFull, reason));
        }
        self.collect_garbage(MAX_RECLAIMED, reserved, blobs::RECLAIMED_PERCENT)?;
        let has_garbage = has_deletions || self.collector.emptied_bytes(&self.keyspace.tree) > 0;
        if !has_garbage {
            return Ok(false);
        }
        self.compactor.request_full();
        self.compactor.keep_up(&self.views, &self.keyspace, &self.collector).map(|()| true)
    }

    fn is_compacting(&self) -> bool {
        self.compactor.is_running()
    }
}

struct LsmView {
    /// Dropped before the keyspace, which can delete its files.
    verifier: Arc<StoreVerifier>,
    snapshot: Arc<Snapshot>,
    keyspace: Keyspace,
}

impl StoreView for LsmView {
    fn has_failed(&self) -> bool {
        self.verifier.has_failed()
    }

    fn size(&self) -> StoreSize {
        StoreSize { total: self.keyspace.disk_space(), tables: table_bytes(&self.keyspace.tree) }
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        let value = self.snapshot.get(&self.keyspace, key).map_err(convert);
        Ok(value.inspect_err(|error| self.verifier.record(error))?.map(Bytes::from_owner))
    }

    fn get_once(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        let value = uncached::get(&self.keyspace.tree, key, self.snapshot.seqno());
        Ok(value.inspect_err(|error| self.verifier.record(error))?.map(Bytes::from_owner))
    }

    fn head(&self, key: &[u8]) -> io::Result<Option<ValueHead>> {
        let entry = self.keyspace.tree.get_internal_entry(key, self.snapshot.seqno());
        Ok(entry
            .map_err(convert)
            .inspect_err(|error| self.verifier.record(error))?
            .as_ref()
            .map(heads::decode))
    }

    fn range(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        // An iterator of the snapshot would keep the store locked, and all files that later
        // compactions replace. An iterator of the tree keeps only the files that it reads.
        let entries = self.keyspace.tree.range(start..end, self.snapshot.seqno(), None);
        let explain = self.verifier.for_long_read();
        Box::new(entries.map(move |entry| {
            let (key, value) = entry.into_inner().map_err(convert).map_err(&explain)?;
            Ok((Bytes::from_owner(key), Bytes::from_owner(value)))
        }))
    }

    fn range_once(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        let explain = self.verifier.for_long_read();
        Box::new(
            uncached::scan(self.keyspace.tree.clone(), &(start..end), self.snapshot.seqno()).map(
                move |entry| {
                    let (key, value) = entry.map_err(&explain)?;
                    Ok((Bytes::from_owner(key), Bytes::from_owner(value)))
                },
            ),
        )
    }

    fn keys(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        let entries = self.keyspace.tree.range(start..end, self.snapshot.seqno(), None);
        let explain = self.verifier.for_long_read();
        Box::new(entries.map(move |entry| {
            Ok((Bytes::from_owner(entry.key().map_err(convert).map_err(&explain)?), Bytes::new()))
        }))
    }
}

#[cfg(test)]
mod few_descriptors;
#[cfg(test)]
mod power_cuts;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod read_cost;
#[cfg(test)]
mod tests;
