//! How the sender of a directory tells a missing disk from deleted files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::Vfs;
use octopii_vfs::internal::{MountHistory, unmounted_in_fstab};

/// The disks whose files the receiver keeps while they are not mounted at the sender.
#[derive(Debug, Clone)]
pub enum MissingDisks {
    /// None, as with rsync.
    Ignored,
    /// Those that `/etc/fstab` lists. A program can have written into the mount point since.
    Listed,
    /// Also those that a watch has seen.
    Seen(Arc<MountHistory>),
}

impl MissingDisks {
    /// Returns their mount points, relative to `source`, which has no symbolic links. The empty
    /// path stands for a disk that had the whole source. Blocks.
    pub(crate) fn find(&self, vfs: &dyn Vfs, source: &Path) -> io::Result<Vec<PathBuf>> {
        if matches!(self, Self::Ignored) {
            return Ok(Vec::new());
        }

        let mut points = unmounted_in_fstab(vfs, source)?;
        if let Self::Seen(history) = self {
            points.extend(history.missing(vfs, source)?);
        }
        let relative = |point: PathBuf| point.strip_prefix(source).unwrap_or(Path::new("")).into();
        Ok(points.into_iter().map(relative).collect())
    }
}
