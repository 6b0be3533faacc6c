//! The real store: a log-structured merge tree of the crate fjall.
//!
//! Each write adds sorted tables in one atomic step (*ingestion*). The journal of fjall stays empty: it would write
//! everything twice, and a torn write in it can keep the store from opening.
//!
//! The content is in one keyspace with a number as its name. A replacement fills the keyspace with the next
//! number, and then deletes the old one.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fjall::compaction::Leveled;
use fjall::config::{
    BlockSizePolicy, BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy,
    PinningPolicy,
};
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Snapshot};
use lsm_tree::{AbstractTree, Guard};
use octopii_vfs::{RealVfs, Vfs};

use super::verify::{Verifier, verify_manifests, verify_table};
use super::{Changes, Entries, Key, Store, StoreView, damaged};

/// Number of writes that one compaction merges.
const MERGED_WRITES: u8 = 16;

/// Number of writes without a compaction at which the next one waits. Each read looks into all of them.
const MAX_UNMERGED: usize = 40;

/// Time that a start waits for the verification of the files.
const VERIFY_WAIT: Duration = Duration::from_secs(1);

pub(crate) struct LsmStore {
    keyspace: Keyspace,
    number: u64,
    database: Database,
    verifier: Arc<Verifier>,
}

impl LsmStore {
    /// Opens or creates the store in `dir`. Fails with [`io::ErrorKind::WouldBlock`] while it is in use.
    pub(crate) fn open(dir: &Path, cache_bytes: u64) -> io::Result<Self> {
        // fjall resolves a relative default path, although it does not use it.
        std::env::current_dir()
            .map_err(|_| io::Error::other("the working directory is gone: change to another one"))?;
        verify_manifests(dir)?;
        // A second thread would spin while the first one compacts.
        let opening = || {
            Database::builder(dir)
                .cache_size(cache_bytes)
                .max_cached_files(Some(256))
                .worker_threads(1)
                .open()
        };
        // fjall panics on some kinds of damage, but also for other reasons. A panic must not clear the store.
        let panicked =
            "fjall has panicked: if the store is damaged and other members run, remove it and start again";
        let database =
            std::panic::catch_unwind(opening).map_err(|_| io::Error::other(panicked))?.map_err(convert)?;
        let numbers: Vec<u64> =
            database.list_keyspace_names().iter().filter_map(|name| name.parse().ok()).collect();
        let number = numbers.iter().copied().min().unwrap_or(0);
        let mut store =
            Self { keyspace: keyspace(&database, number)?, number, database, verifier: Verifier::new(dir) };
        // An interrupted replacement leaves two keyspaces. An empty new one stays for the next attempt, because
        // fjall would reuse its id, and later take that keyspace for deleted.
        if numbers.len() > 1
            && let new = keyspace(&store.database, number + 1)?
            && !new.is_empty().map_err(convert)?
        {
            store.switch_to(new)?;
        }
        let tables: Vec<_> = store.keyspace.tree.current_version().iter_tables().cloned().collect();
        store.verifier.verify(tables.into_iter().map(|table| verify_table(&table)), VERIFY_WAIT)?;
        Ok(store)
    }

    fn switch_to(&mut self, new: Keyspace) -> io::Result<()> {
        self.number += 1;
        self.database.delete_keyspace(std::mem::replace(&mut self.keyspace, new)).map_err(convert)
    }

    /// Waits for compactions that lag, and fails if one has failed. fjall does neither for an ingestion.
    #[expect(clippy::disallowed_methods, reason = "fjall has no event for the end of a compaction")]
    fn wait_for_compactions(&self) -> io::Result<()> {
        loop {
            self.database.persist(PersistMode::Buffer).map_err(convert)?;
            if self.keyspace.tree.l0_run_count() < MAX_UNMERGED {
                return Ok(());
            }
            // The thread of fjall makes only one step after each write.
            self.keyspace.tree.compact(strategy(), 0).map_err(|e| convert(e.into()))?;
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// The first level holds 768 MiB, and each further one four times as much. The defaults rewrite each value more often.
fn strategy() -> Arc<Leveled> {
    let strategy = Leveled::default().with_l0_threshold(MERGED_WRITES).with_table_target_size(48 << 20);
    Arc::new(strategy.with_level_ratio_policy(vec![4.0]))
}

fn keyspace(database: &Database, number: u64) -> io::Result<Keyspace> {
    let options = || {
        // Each command looks its key up first. For a new key, filters in memory answer without the disk.
        KeyspaceCreateOptions::default()
            .compaction_strategy(strategy())
            .data_block_size_policy(BlockSizePolicy::all(16 << 10))
            .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(
                14.0,
            ))))
            .filter_block_partitioning_policy(PartitioningPolicy::all(false))
            .filter_block_pinning_policy(PinningPolicy::all(true))
    };
    let keyspace = database.keyspace(&number.to_string(), options).map_err(convert)?;
    // fjall does not sync the name of a new keyspace. After a killed process, its latest write may need a sync too.
    keyspace.path().ancestors().take(2).try_for_each(|dir| RealVfs.sync_dir(dir))?;
    Ok(keyspace)
}

fn ingest(
    keyspace: &Keyspace,
    changes: impl Iterator<Item = io::Result<(Key, Option<impl AsRef<[u8]>>)>>,
) -> io::Result<()> {
    let (mut ingestion, mut previous) = (keyspace.start_ingestion().map_err(convert)?, Key::empty());
    for change in changes {
        let (key, value) = change?;
        if key <= previous || key.len() > usize::from(u16::MAX) {
            return Err(damaged("a key is out of order or too long"));
        }
        match value {
            Some(value) => ingestion.write(key.clone(), value.as_ref()).map_err(convert)?,
            None => ingestion.write_tombstone(key.clone()).map_err(convert)?,
        }
        previous = key;
    }
    ingestion.finish().map_err(convert)
}

impl Store for LsmStore {
    fn view(&self) -> Arc<dyn StoreView> {
        Arc::new(LsmView {
            snapshot: self.database.snapshot(),
            keyspace: self.keyspace.clone(),
            verifier: Arc::clone(&self.verifier),
        })
    }

    fn apply(&mut self, changes: &Changes) -> io::Result<()> {
        self.wait_for_compactions().inspect_err(|_| self.verifier.record_failure())?;
        ingest(&self.keyspace, changes.iter().map(|(key, value)| Ok((key.clone(), value.as_ref()))))
    }

    fn replace(&mut self, entries: Entries<'_>) -> io::Result<()> {
        let new = keyspace(&self.database, self.number + 1)?;
        ingest(&new, entries.map(|entry| entry.map(|(key, value)| (Key::new(&key), Some(value)))))?;
        self.switch_to(new)
    }
}

struct LsmView {
    snapshot: Snapshot,
    keyspace: Keyspace,
    verifier: Arc<Verifier>,
}

impl StoreView for LsmView {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        let value = self.snapshot.get(&self.keyspace, key).inspect_err(|_| self.verifier.record_failure());
        Ok(value.map_err(convert)?.map(Bytes::from_owner))
    }

    fn range(&self, start: Bytes, end: Bytes) -> Entries<'static> {
        // An iterator of the snapshot would keep the store locked, and all files that later compactions replace.
        // An iterator of the tree keeps only the files that it reads.
        let entries = self.keyspace.tree.range(start..end, self.snapshot.seqno(), None);
        let verifier = Arc::clone(&self.verifier);
        Box::new(entries.map(move |entry| {
            let entry = entry.into_inner().inspect_err(|_| verifier.record_failure());
            let (key, value) = entry.map_err(|e| convert(e.into()))?;
            Ok((Bytes::from_owner(key), Bytes::from_owner(value)))
        }))
    }
}

fn convert(error: fjall::Error) -> io::Error {
    use io::ErrorKind::{AlreadyExists, NotFound, UnexpectedEof};
    match error {
        fjall::Error::Io(e) | fjall::Error::Storage(lsm_tree::Error::Io(e)) => match e.kind() {
            AlreadyExists | NotFound | UnexpectedEof => damaged(format!("its files are incomplete ({e})")),
            _ => e,
        },
        fjall::Error::Locked => io::Error::new(io::ErrorKind::WouldBlock, "another node uses the store"),
        fjall::Error::Poisoned => {
            io::Error::other("a write of the store has failed: check the disk and its free space")
        }
        fjall::Error::Storage(lsm_tree::Error::ChecksumMismatch { .. }) => {
            damaged("a checksum does not match")
        }
        other => damaged(format!("its files cannot be decoded ({other})")),
    }
}
