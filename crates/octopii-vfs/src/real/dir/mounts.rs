//! Mounts below an open directory.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::real::system::MountId;

/// Maximum number of entered mounts. Each keeps a descriptor open.
const MAX_MOUNTS: usize = 256;

/// The mounts that the caller has entered. Subvolumes of one mount share its descriptor.
#[derive(Debug, Default)]
pub(super) struct EnteredMounts(Mutex<BTreeMap<MountId, Option<Arc<OwnedFd>>>>);

impl EnteredMounts {
    pub(super) fn contains(&self, id: MountId) -> bool {
        self.0.lock().contains_key(&id)
    }

    /// Adds a mount. `open` opens a directory in it.
    pub(super) fn add(
        &self,
        id: MountId,
        open: impl FnOnce() -> io::Result<OwnedFd>,
    ) -> io::Result<()> {
        let is_subvolume = id.1 != 0 && self.0.lock().keys().any(|known| known.1 == id.1);
        if !is_subvolume && self.handles().len() == MAX_MOUNTS {
            return Err(Errno::MFILE.into());
        }
        let fd = if is_subvolume { None } else { Some(Arc::new(open()?)) };
        self.0.lock().insert(id, fd);
        Ok(())
    }

    /// Returns an open directory for each mount.
    pub(super) fn handles(&self) -> Vec<Arc<OwnedFd>> {
        self.0.lock().values().flatten().cloned().collect()
    }
}
