//! Options of the keyspaces.
//!
//! The cache of fjall has four shards for each core, up to 256, and refuses a block that is larger
//! than a shard. Every lookup would read such a block again. So filters stay in memory, and indexes
//! consist of small blocks.

use std::io;
use std::path::Path;

use fjall::config::{
    BlockSizePolicy, BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy,
    PinningPolicy,
};
use fjall::{Database, KeyspaceCreateOptions};
use lsm_tree::{AbstractTree, SequenceNumberCounter};

use crate::store::blobs;
use crate::store::compactor::idle_strategy;
use crate::store::error::convert;

pub(super) fn current() -> KeyspaceCreateOptions {
    // Each command looks its key up first. For a new key, filters in memory answer without the
    // disk.
    KeyspaceCreateOptions::default()
        .compaction_strategy(idle_strategy())
        .with_kv_separation(Some(blobs::options()))
        .data_block_size_policy(BlockSizePolicy::all(4 << 10))
        .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(
            BloomConstructionPolicy::BitsPerKey(18.0),
        )))
        .filter_block_partitioning_policy(PartitioningPolicy::all(false))
        .filter_block_pinning_policy(PinningPolicy::all(true))
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        // This affects only the tables of 0.1.0, which can have their index in one block.
        .index_block_pinning_policy(PinningPolicy::all(true))
}

/// Returns the ids of the keyspaces with the index options of 0.1.0.
pub(super) fn outdated(database: &Database) -> io::Result<Vec<u64>> {
    let mut ids = Vec::new();
    for name in database.list_keyspace_names() {
        let keyspace = database.keyspace(&name, current).map_err(convert)?;
        if keyspace.config.index_block_partitioning_policy
            != current().index_block_partitioning_policy
        {
            ids.push(keyspace.id());
        }
    }
    ids.sort_unstable();
    Ok(ids)
}

/// Stores the current index options for these keyspaces, in one atomic write. They take effect when
/// the store in `dir` is opened again. The caller keeps it open meanwhile, for its lock, but must
/// not use it any more.
///
/// fjall cannot change the options of a keyspace. This function writes its disk format, which is
/// stable within version 3.
pub(super) fn update(dir: &Path, ids: &[u64]) -> lsm_tree::Result<()> {
    /// A policy with one entry, which is true.
    const ALL_LEVELS: [u8; 2] = [1, 1];
    let seqno = SequenceNumberCounter::default();
    let stored =
        lsm_tree::Config::new(dir.join("keyspaces/0"), seqno.clone(), Default::default()).open()?;
    seqno.set(stored.get_highest_seqno().map_or(0, |highest| highest + 1));
    let mut ingestion = stored.ingestion()?;
    for id in ids {
        for name in ["index_block_partitioning_policy", "index_block_pinning_policy"] {
            ingestion
                .write([&b"c"[..], &id.to_be_bytes(), name.as_bytes()].concat(), ALL_LEVELS)?;
        }
    }
    ingestion.finish()
}
