//! The inodes that incoming transfers leave free, beside their reserve of bytes.

use std::path::Path;

use octopii_vfs::Vfs;

/// Bytes of `min_free_space` that reserve one inode.
const BYTES_PER_INODE: u64 = 64 << 10;

const MAX_RESERVED: u64 = 8192;

const MAX_BORROWED: u64 = 64;

/// Returns the number of inodes that new versions can use until they have replaced the older ones,
/// even out of the reserve.
pub(crate) fn borrowable_inodes(vfs: &dyn Vfs, dir: &Path) -> u64 {
    (vfs.free_inodes(dir).unwrap_or(u64::MAX) / 2).clamp(1, MAX_BORROWED)
}

/// Returns the number of entries that `dir` can take, beyond `pending` ones. Fails with the reason
/// if it can take none.
pub(crate) fn spare_inodes(
    vfs: &dyn Vfs,
    dir: &Path,
    min_free_space: u64,
    pending: u64,
) -> Result<u64, String> {
    let reserved = MAX_RESERVED.min(min_free_space / BYTES_PER_INODE);
    if reserved == 0 {
        return Ok(u64::MAX);
    }
    // The check of the free space meets the same error.
    let free = vfs.free_inodes(dir).unwrap_or(u64::MAX).saturating_sub(pending);
    match free.saturating_sub(reserved) {
        0 => Err(format!(
            "only {free} inodes are left, and {reserved} must stay free: remove some files there"
        )),
        spare => Ok(spare),
    }
}
