//! Compacts the tables of the store on a background thread.
//!
//! The thread of fjall makes only one step after each write, with settings that cannot change as
//! the store grows.
//!
//! A regular compaction merges a level into the next one when it is full. Deletions are small and
//! can stay above their values for ever. A *full compaction* therefore merges all tables when that
//! frees much of the store.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use fjall::Keyspace;
use fjall::compaction::Leveled;
use lsm_tree::compaction::PullDown;
use lsm_tree::table::filter::standard_bloom::Builder as BloomFilter;
use lsm_tree::{AbstractTree, AnyTree, Guard, SeqNo};
use octopii_vfs::internal::lacks_descriptors;
use octopii_vfs::{RealVfs, Vfs};

use super::StoreChanges;
use super::blobs::{BlobGarbageCollector, MIN_VALUE, decode_pointer, has_unused_file};
use super::error::convert;
use super::interruptions::Interruptions;
use super::views::OpenViews;

/// Number of writes that one compaction merges. The first level holds as many tables.
const MERGED_WRITES: u8 = 16;

/// Number of writes without a compaction at which the next one waits. Each read looks into all of
/// them.
const MAX_UNMERGED: usize = 40;
/// The same limit during a full compaction, which takes longer.
const MAX_UNMERGED_WHILE_FULL: usize = 120;

/// A full compaction must free at least this many bytes, and this share of the store.
const MIN_FREED: u64 = 16 << 20;
const MIN_FREED_PERCENT: u64 = 33;

/// Free disk space that a full compaction needs beside twice its tables. The node keeps writing
/// meanwhile.
const RESERVED: u64 = 64 << 20;

/// Replaced versions of the tree by their ids. Each keeps its files on disk.
///
/// fjall would delete the files while it holds a lock that all reads need.
type OldVersions = BTreeMap<u64, Box<dyn Send>>;

/// Dropping it waits for the current step.
#[derive(Default)]
pub(super) struct Compactor {
    thread: Option<JoinHandle<io::Result<OldVersions>>>,
    is_stopped: Arc<AtomicBool>,
    /// Interrupted compactions, and the interrupted writes beside them.
    pub(super) interruptions: Interruptions,
    /// Size of the entries in the lower levels that were deleted since the latest full compaction.
    deleted_bytes: u64,
    /// Whether the thread has begun with a full compaction.
    is_full: bool,
    is_full_requested: bool,
    /// Sequence numbers at the start of the previous write and of the latest one.
    writes: [Option<SeqNo>; 2],
    /// A full compaction is due, but waits for the views up to this sequence number.
    full_waits_for: Option<SeqNo>,
}

impl Compactor {
    /// Estimates the deletions before the start, as if all entries had the same size.
    pub(super) fn estimate_deleted(&mut self, tree: &AnyTree) {
        let values = (tree.approximate_len() as u64).saturating_sub(tree.tombstone_count());
        self.deleted_bytes = tree.disk_space() / values.max(1) * tree.tombstone_count().min(values);
    }

    /// Counts the entries that `changes` deletes, except those that the next regular compaction
    /// reaches.
    pub(super) fn count_deleted(
        &mut self,
        tree: &AnyTree,
        changes: &StoreChanges,
    ) -> io::Result<()> {
        let version = tree.current_version();
        // Level 0 has the latest writes. They are merged into the next level with tables, unless
        // that one is full.
        let mut levels = version.iter_levels().skip(1).filter(|level| !level.is_empty()).peekable();
        levels.next_if(|first| first.size() <= u64::from(MERGED_WRITES) * table_size(tree));
        let lower: Vec<_> = levels.flat_map(|level| level.iter()).collect();
        for (key, _) in changes.iter().filter(|(_, value)| value.is_none()) {
            for table in lower.iter().filter_map(|run| run.get_for_key(key)) {
                if let Some(entry) =
                    table.get(key, SeqNo::MAX, BloomFilter::get_hash(key)).map_err(convert)?
                {
                    let value = decode_pointer(&entry)
                        .map_or(entry.value.len() as u64, |pointer| pointer.len);
                    self.deleted_bytes += key.len() as u64 + value;
                }
            }
        }
        Ok(())
    }

    /// Returns whether a full compaction is worth its cost, and the disk has room for it.
    fn is_full_due(
        &self,
        keyspace: &Keyspace,
        collector: &BlobGarbageCollector,
    ) -> io::Result<bool> {
        let freed = self.deleted_bytes + collector.emptied_bytes(&keyspace.tree);
        Ok(freed >= MIN_FREED.max(keyspace.disk_space() * MIN_FREED_PERCENT / 100)
            && RealVfs.free_space(keyspace.path())? >= RESERVED + 2 * table_bytes(&keyspace.tree))
    }

    pub(super) fn begin_write(&mut self, seqno: SeqNo) {
        self.writes = [self.writes[1], Some(seqno)];
    }

    /// Returns whether a view is older than the previous write. A compaction keeps all entries
    /// since that view, and the view keeps the replaced files. A full compaction would only take
    /// more space then.
    pub(super) fn has_old_view(&self, views: &OpenViews) -> bool {
        Some(views.oldest()) <= self.writes[0]
    }

    /// Returns whether to begin a full compaction. Views that were opened after it became due do
    /// not delay it.
    fn begins_full(
        &mut self,
        views: &OpenViews,
        keyspace: &Keyspace,
        collector: &BlobGarbageCollector,
    ) -> io::Result<bool> {
        let is_due = self.is_full_due(keyspace, collector)?;
        let waits_for = self.full_waits_for.or(self.writes[0]);
        self.full_waits_for = waits_for.filter(|seqno| is_due && views.oldest() <= *seqno);
        Ok(std::mem::take(&mut self.is_full_requested) || (is_due && self.full_waits_for.is_none()))
    }

    /// Makes the next compaction a full one.
    pub(super) fn request_full(&mut self) {
        self.is_full_requested = true;
    }

    pub(super) fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Returns whether the next write must wait for a compaction.
    pub(super) fn is_lagging(&self, tree: &AnyTree) -> bool {
        let limit = if self.is_full { MAX_UNMERGED_WHILE_FULL } else { MAX_UNMERGED };
        tree.l0_run_count() >= limit
    }

    /// Starts the compactions that are due, and waits if they lag. Fails if an earlier one has
    /// failed.
    #[expect(clippy::disallowed_methods, reason = "the simulator has another store")]
    pub(super) fn keep_up(
        &mut self,
        views: &OpenViews,
        keyspace: &Keyspace,
        collector: &BlobGarbageCollector,
    ) -> io::Result<()> {
        loop {
            if !self.is_running() {
                let old = self.join()?;
                let is_full = self.begins_full(views, keyspace, collector)?;
                self.is_full = is_full;
                if is_full {
                    self.deleted_bytes = 0;
                }
                let compaction = Compaction {
                    views: views.clone(),
                    keyspace: keyspace.clone(),
                    interruptions: self.interruptions.clone(),
                    is_stopped: Arc::clone(&self.is_stopped),
                    is_full,
                };
                self.start(compaction, old)?;
            }
            if !self.is_lagging(&keyspace.tree) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Runs `compaction` on a new thread, or on this one if the system refuses that.
    fn start(&mut self, compaction: Compaction, old: OldVersions) -> io::Result<()> {
        let on_thread = compaction.clone();
        let thread = std::thread::Builder::new().name("octopii-compact".to_owned());
        match thread.spawn(move || on_thread.run(old)) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => {
                tracing::debug!("compacting without a further thread: {error}");
                compaction.run(OldVersions::new())?;
            }
        }
        Ok(())
    }

    /// Waits for the current step. A lack of descriptors is no error here, because
    /// [`interruptions`](Self::interruptions) has recorded it.
    pub(super) fn pause(&mut self) -> io::Result<()> {
        self.is_stopped.store(true, Ordering::Relaxed);
        let joined = self.join();
        self.is_stopped.store(false, Ordering::Relaxed);
        match joined {
            Err(error) if !lacks_descriptors(&error) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) fn join(&mut self) -> io::Result<OldVersions> {
        let Some(thread) = self.thread.take() else { return Ok(OldVersions::new()) };
        thread.join().map_err(|_| io::Error::other("a compaction has panicked"))?
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        if let Err(error) = self.pause() {
            tracing::warn!("cannot compact the store: {error}");
        }
    }
}

/// The compactions that are due after one write.
#[derive(Clone)]
struct Compaction {
    views: OpenViews,
    keyspace: Keyspace,
    interruptions: Interruptions,
    is_stopped: Arc<AtomicBool>,
    /// Whether the first one is a full compaction.
    is_full: bool,
}

impl Compaction {
    fn run(&self, mut old: OldVersions) -> io::Result<OldVersions> {
        let keyspace = &self.keyspace;
        let tree = &keyspace.tree;
        let mut is_full = self.is_full;
        while !self.is_stopped.load(Ordering::Relaxed) {
            let before = tree.current_version();
            let table_size = table_size(tree);
            let oldest_view = self.views.oldest();
            if is_full {
                self.step(|| tree.major_compact(table_size, oldest_view))?;
            } else {
                self.step(|| tree.compact(strategy(table_size), oldest_view))?;
            }
            let has_changed = tree.current_version().id() != before.id();
            if has_changed && has_unused_file(tree)? {
                // fjall removes such files only in the following merge. Level 1 is empty, so this
                // one copies nothing.
                self.step(|| tree.compact(Arc::new(PullDown(1, 1)), oldest_view))?;
            }
            tree.get_version_history_lock()
                .maintenance(keyspace.path(), oldest_view)
                .map_err(convert)?;
            old = old.split_off(
                &tree.current_version().id().saturating_sub(tree.version_free_list_len() as u64),
            );
            // The regular strategy gives up if no table of its chosen level fits. Writes must not
            // wait for it then.
            is_full = !has_changed && before.l0().run_count() >= MAX_UNMERGED;
            if !has_changed && !is_full {
                break;
            }
            old.insert(before.id(), Box::new(before));
        }
        Ok(old)
    }

    fn step(&self, compact: impl FnOnce() -> lsm_tree::Result<()>) -> io::Result<()> {
        self.interruptions.watch(&self.keyspace, || compact().map_err(convert))
    }
}

/// Returns the size of all tables.
pub(super) fn table_bytes(tree: &AnyTree) -> u64 {
    tree.current_version().iter_tables().map(|table| table.metadata.file_size).sum()
}

/// Returns an upper bound for the size of the tables after a full compaction. Reads all of them
/// twice.
pub(super) fn live_table_bytes(tree: &AnyTree) -> io::Result<u64> {
    /// Lengths, sequence number, filter and index of an entry.
    const OVERHEAD: u64 = 32;
    let entries = || tree.iter(SeqNo::MAX, None);
    let size = |(key, value): (_, _)| {
        let key = Guard::key(key)?;
        let value = Guard::size(value)?;
        lsm_tree::Result::Ok(OVERHEAD + key.len() as u64 + u64::from(value.min(MIN_VALUE)))
    };
    entries().zip(entries()).map(size).sum::<Result<_, _>>().map_err(convert)
}

/// Returns the size for new tables.
///
/// A large first level is expensive to rewrite, and a small one needs many levels and files. The
/// size of a table therefore grows with the square root of the total: 2 MiB at 64 MiB, and 16 MiB
/// at 4 GiB.
fn table_size(tree: &AnyTree) -> u64 {
    (256 * table_bytes(tree).isqrt()).clamp(2 << 20, 64 << 20)
}

fn strategy(table_size: u64) -> Arc<Leveled> {
    let strategy =
        Leveled::default().with_l0_threshold(MERGED_WRITES).with_table_target_size(table_size);
    Arc::new(strategy.with_level_ratio_policy(vec![8.0]))
}

/// Returns a strategy with limits that no store reaches, for the thread of fjall and for staged
/// tables. It only moves tables to the last level, if they overlap with no others.
pub(super) fn idle_strategy() -> Arc<Leveled> {
    Arc::new(Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(1 << 40))
}
