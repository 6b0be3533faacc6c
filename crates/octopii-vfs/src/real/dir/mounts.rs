//! Mounts below an open directory.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::fs::{AtFlags, StatxFlags};
use rustix::io::Errno;

/// Maximum number of entered mounts. Each keeps a descriptor open.
const MAX_MOUNTS: usize = 256;

/// Device and mount id, with 0 for an id that the kernel does not report.
///
/// The device alone does not identify a mount: a bind mount has the device of its source.
pub(super) type MountId = (u64, u64);

/// The mounts that the caller has entered. Subvolumes of one mount share its descriptor.
#[derive(Debug, Default)]
pub(super) struct Mounts(Mutex<BTreeMap<MountId, Option<Arc<OwnedFd>>>>);

impl Mounts {
    pub(super) fn contains(&self, id: MountId) -> bool {
        self.lock().contains_key(&id)
    }

    /// Adds a mount. `open` opens a directory in it.
    pub(super) fn add(&self, id: MountId, open: impl FnOnce() -> io::Result<OwnedFd>) -> io::Result<()> {
        let is_subvolume = id.1 != 0 && self.lock().keys().any(|known| known.1 == id.1);
        if !is_subvolume && self.handles().len() == MAX_MOUNTS {
            return Err(Errno::MFILE.into());
        }
        let fd = if is_subvolume { None } else { Some(Arc::new(open()?)) };
        self.lock().insert(id, fd);
        Ok(())
    }

    /// Returns an open directory for each mount.
    pub(super) fn handles(&self) -> Vec<Arc<OwnedFd>> {
        self.lock().values().flatten().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MountId, Option<Arc<OwnedFd>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn mount_of(dir: BorrowedFd<'_>, name: &OsStr, flags: AtFlags) -> Result<MountId, Errno> {
    match rustix::fs::statx(dir, name, flags, StatxFlags::MNT_ID) {
        Ok(stat) => {
            let device = rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor);
            let has_id = stat.stx_mask & StatxFlags::MNT_ID.bits() != 0;
            Ok((device, if has_id { stat.stx_mnt_id } else { 0 }))
        }
        // Old kernels and some sandboxes lack the call.
        Err(Errno::NOSYS | Errno::PERM) => Ok((rustix::fs::statat(dir, name, flags)?.st_dev, 0)),
        Err(e) => Err(e),
    }
}

pub(super) fn mount_of_open(dir: BorrowedFd<'_>) -> Result<MountId, Errno> {
    mount_of(dir, OsStr::new(""), AtFlags::EMPTY_PATH)
}
