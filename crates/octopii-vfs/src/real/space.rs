//! Free space of a file system.

use rustix::fs::StatFs;
use rustix::io::Errno;

use super::errno::common_code;

/// What a user can still add to a file system. `u64::MAX` stands for no limit.
#[derive(Clone, Copy)]
pub(super) struct Room {
    pub(super) bytes: u64,
    pub(super) inodes: u64,
}

impl Room {
    /// Takes the answer of `statfs`.
    pub(super) fn of(answer: Result<StatFs, Errno>) -> Result<Self, Errno> {
        let inodes = match answer {
            Ok(disk) if disk.f_files > 0 => disk.f_ffree,
            // btrfs and FAT have no fixed number of inodes.
            _ => u64::MAX,
        };
        Ok(Self { bytes: free_bytes(answer)?, inodes })
    }
}

#[cfg(target_os = "linux")]
impl Room {
    pub(super) const UNLIMITED: Self = Self { bytes: u64::MAX, inodes: u64::MAX };

    pub(super) fn min(self, other: Self) -> Self {
        Self { bytes: self.bytes.min(other.bytes), inodes: self.inodes.min(other.inodes) }
    }
}

/// Returns the bytes that this user can still write, or `u64::MAX` if the file system reports no
/// size.
///
/// Takes the answer of `statfs`, because the counts of `statvfs` wrap at 32 bits on macOS.
pub(super) fn free_bytes(answer: Result<StatFs, Errno>) -> Result<u64, Errno> {
    match answer.map_err(common_code) {
        Ok(disk) if disk.f_blocks > 0 => {
            #[cfg(target_os = "linux")]
            let block = if disk.f_frsize > 0 { disk.f_frsize } else { disk.f_bsize } as u64;
            #[cfg(not(target_os = "linux"))]
            let block = u64::from(disk.f_bsize);
            Ok(disk.f_bavail.saturating_mul(block))
        }
        // ramfs and some FUSE file systems report no size.
        Ok(_) | Err(Errno::NOSYS | Errno::OPNOTSUPP) => Ok(u64::MAX),
        Err(e) => Err(e),
    }
}
