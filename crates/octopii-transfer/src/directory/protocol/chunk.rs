//! Chunks that belong to a directory: large files, and packs for several receivers.

use bytes::Bytes;

use super::SMALL;
use crate::TransferId;

/// Purpose of chunks that are large files of a directory.
pub(crate) const LARGE: &str = "octopii.tree";

/// Number of large files that a directory can always have in transfer.
pub(crate) const MIN_LARGE_FILES: usize = 2;

/// The bytes that the large files of one directory can count together while they are in transfer.
pub(crate) const LARGE_WINDOW: u64 = MIN_LARGE_FILES as u64 * MAX_WEIGHT;

/// The most that one file counts, because the receiver holds no more of it in memory.
pub(crate) const MAX_WEIGHT: u64 = 12 << 20;

/// Purpose of chunks that contain packs for several receivers.
pub(crate) const PACKS: &str = "octopii.packs";

/// Maximum number of chunks of packs of one directory in transfer.
pub(crate) const PACKS_AT_ONCE: usize = 2;

/// Maximum size of a chunk of packs, in bytes.
pub(crate) const MAX_PACKS: u64 = 32 << 20;

/// Returns the meta of the offer for a chunk. `which` is the entry of a large file, or the number
/// of a chunk of packs.
pub(crate) fn chunk_meta(tree: TransferId, which: u64) -> Bytes {
    [&tree.0.to_le_bytes()[..], &which.to_le_bytes()].concat().into()
}

/// Decodes the result of [`chunk_meta`].
pub(crate) fn parse_chunk_meta(meta: &[u8]) -> Option<(TransferId, u64)> {
    let (tree, rest) = meta.split_first_chunk()?;
    Some((TransferId(u128::from_le_bytes(*tree)), u64::from_le_bytes(rest.try_into().ok()?)))
}

/// Returns how much of [`LARGE_WINDOW`] a file of this size takes.
pub(crate) fn weight(size: u64) -> u64 {
    size.clamp(SMALL, MAX_WEIGHT)
}

/// Returns whether a file of this size is sent in a pack.
pub(crate) fn is_small(size: u64) -> bool {
    size <= SMALL
}
