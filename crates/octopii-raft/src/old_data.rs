//! Reads and converts what only the data of earlier releases contains.
//!
//! Old log entries, commands and snapshot headers are not here. A node replays them in order with
//! today's, so their readers are a part of `log`, `apply`, `kv` and `snapshot`.

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use fjall::{Database, KeyspaceCreateOptions};
use lsm_tree::{AbstractTree, SequenceNumberCounter};

use crate::protocol::wire::{read_array, read_bytes};

/// Reads the snapshot of the key-value store from the time when it was in memory: the number of
/// keys, then each key and its value.
pub(crate) fn read_store_in_memory(
    snapshot: &mut (dyn Read + Send),
) -> io::Result<impl Iterator<Item = io::Result<(Bytes, Bytes)>>> {
    let mut left = u64::from_le_bytes(read_array(snapshot)?);
    let mut next = move || {
        if left > 0 {
            left -= 1;
            return Ok(Some((read_bytes(snapshot)?, read_bytes(snapshot)?)));
        }
        if snapshot.read(&mut [0])? > 0 {
            let reason = "it belongs to another state machine";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(None)
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}

/// Returns the ids of the keyspaces that have the index options of 0.1.0 instead of the `current`
/// ones.
pub(crate) fn outdated_keyspaces(
    database: &Database,
    current: fn() -> KeyspaceCreateOptions,
) -> fjall::Result<Vec<u64>> {
    let mut ids = Vec::new();
    for name in database.list_keyspace_names() {
        let keyspace = database.keyspace(&name, current)?;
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
pub(crate) fn update_index_options(dir: &Path, ids: &[u64]) -> lsm_tree::Result<()> {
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
