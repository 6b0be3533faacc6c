//! The inodes that incoming transfers leave free, beside their reserve of bytes.

use std::path::Path;

use octopii_vfs::Vfs;

/// Bytes of `min_free_space` that reserve one inode.
const BYTES_PER_INODE: u64 = 64 << 10;

/// More than the files of one pack, which are checked together.
const MAX_RESERVED: u64 = 8192;

/// Returns why `dir` takes no further file, if it has too few inodes.
pub(crate) fn lack_of_inodes(vfs: &dyn Vfs, dir: &Path, min_free_space: u64) -> Option<String> {
    let reserved = MAX_RESERVED.min(min_free_space / BYTES_PER_INODE);
    if reserved == 0 {
        return None;
    }
    // The check of the free space meets the same error.
    let free = vfs.free_inodes(dir).ok()?;
    (free < reserved).then(|| {
        format!(
            "only {free} inodes are free, and {reserved} must stay free: remove some files there"
        )
    })
}
