//! Chunks that belong to a directory: large files, and packs for several receivers.

use bytes::Bytes;

use super::SMALL;
use crate::TransferId;

/// Purpose of chunks that are large files of a directory.
pub(crate) const LARGE: &str = "octopii.tree";

/// Maximum number of large files of one directory in transfer.
pub(crate) const LARGE_AT_ONCE: usize = 2;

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

/// Returns whether a file of this size is sent in a pack.
pub(crate) fn is_small(size: u64) -> bool {
    size <= SMALL
}
