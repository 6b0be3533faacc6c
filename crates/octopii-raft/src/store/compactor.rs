//! Compacts the tables of the store on a background thread.
//!
//! The thread of fjall makes only one step after each write, with settings that cannot change as the store grows.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::{Database, Keyspace};
use lsm_tree::AbstractTree;

use super::error::convert;

/// Number of writes that one compaction merges. The first level holds as many tables.
const MERGED_WRITES: u8 = 16;

/// Number of writes without a compaction at which the next one waits. Each read looks into all of them.
const MAX_UNMERGED: usize = 40;

/// Replaced versions of the tree by their ids. Each keeps its files on disk.
///
/// fjall would delete the files while it holds a lock that all reads need.
type OldVersions = BTreeMap<u64, Box<dyn Send>>;

/// Dropping it waits for the current step.
#[derive(Default)]
pub(super) struct Compactor {
    thread: Option<JoinHandle<io::Result<OldVersions>>>,
    is_stopped: Arc<AtomicBool>,
}

impl Compactor {
    /// Starts the compactions that are due, and waits if they lag. Fails if an earlier one has failed.
    #[expect(clippy::disallowed_methods, reason = "the simulator has another store")]
    pub(super) fn keep_up(&mut self, database: &Database, keyspace: &Keyspace) -> io::Result<()> {
        loop {
            if self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
                let (old, is_stopped) = (self.join()?, Arc::clone(&self.is_stopped));
                let (database, keyspace) = (database.clone(), keyspace.clone());
                let thread = std::thread::Builder::new().name("octopii-compact".to_owned());
                self.thread = Some(thread.spawn(move || compact(&database, &keyspace, old, &is_stopped))?);
            }
            if keyspace.tree.l0_run_count() < MAX_UNMERGED {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub(super) fn join(&mut self) -> io::Result<OldVersions> {
        let Some(thread) = self.thread.take() else { return Ok(OldVersions::new()) };
        thread.join().map_err(|_| io::Error::other("a compaction has panicked"))?
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        if let Err(error) = self.join() {
            tracing::warn!("cannot compact the store: {error}");
        }
    }
}

fn compact(
    database: &Database,
    keyspace: &Keyspace,
    mut old: OldVersions,
    is_stopped: &AtomicBool,
) -> io::Result<OldVersions> {
    let tree = &keyspace.tree;
    while !is_stopped.load(Ordering::Relaxed) {
        let before = tree.current_version();
        let strategy = strategy(before.iter_tables().map(|table| table.metadata.file_size).sum());
        let oldest_view = database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        tree.compact(strategy, oldest_view).map_err(convert)?;
        tree.get_version_history_lock().maintenance(keyspace.path(), oldest_view).map_err(convert)?;
        let current = tree.current_version().id();
        old = old.split_off(&current.saturating_sub(tree.version_free_list_len() as u64));
        if current == before.id() {
            break;
        }
        old.insert(before.id(), Box::new(before));
    }
    Ok(old)
}

/// Returns the strategy for tables of `bytes` in total.
///
/// A large first level is expensive to rewrite, and a small one needs many levels and files. The size of a table
/// therefore grows with the square root of the total: 2 MiB at 64 MiB, and 16 MiB at 4 GiB.
fn strategy(bytes: u64) -> Arc<Leveled> {
    let table_bytes = (256 * bytes.isqrt()).clamp(2 << 20, 64 << 20);
    let strategy = Leveled::default().with_l0_threshold(MERGED_WRITES).with_table_target_size(table_bytes);
    Arc::new(strategy.with_level_ratio_policy(vec![8.0]))
}

/// Returns a strategy with limits that no store reaches, for the thread of fjall. It then only moves staged
/// tables to the last level.
pub(super) fn idle_strategy() -> Arc<Leveled> {
    Arc::new(Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(1 << 40))
}
