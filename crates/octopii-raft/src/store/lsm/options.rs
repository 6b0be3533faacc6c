//! Options of the keyspaces.
//!
//! The cache of fjall has four shards for each core, up to 256, and refuses a block that is larger
//! than a shard. Every lookup would read such a block again. So filters stay in memory, and indexes
//! consist of small blocks.

use fjall::KeyspaceCreateOptions;
use fjall::config::{
    BlockSizePolicy, BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy,
    PinningPolicy,
};

use crate::store::blobs;
use crate::store::compactor::idle_strategy;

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
