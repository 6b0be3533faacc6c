//! Removes the records of received directories that have been deleted. All functions block.
//!
//! The records in the state directory are named by hashes, so each directory also gets a file with
//! its path. That file is not synced: without it, the records only stay.
//!
//! Only a file system that the receiver uses is examined. Another one can be unplugged, or hang.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use octopii_vfs::internal::read_file;
use octopii_vfs::{OpenMode, Vfs, VfsDir};

use super::owner_store::{hashed, overwrite};
use super::{history, name_suffixes, owner_store};
use crate::directory::protocol::{OriginHash, directory_mark};
use crate::receiver::partial::retention::if_present;
use crate::receiver::partial::unused_dir::remove_hidden_dir;

/// Directory in the state directory. It has a subdirectory for each device.
const IN_STATE: &str = "locations";
const MAX_LEN: u64 = 8 << 10;

/// Number of locations that decide whether all are examined.
const SAMPLE: usize = 16;

/// Number of missing directories whose records stay, the latest ones. A directory can return from
/// another name or from the trash, and without its record the next transfer makes a second copy.
const KEPT: usize = 512;

/// Time after its last transfer in which a directory can have moved with its parent, or be on
/// another disk with the same mount point.
const PARENT_MAY_RETURN: Duration = Duration::from_secs(90 * 24 * 3600);

/// Where a directory was received.
struct Location {
    /// The real path of the directory.
    path: PathBuf,
    /// Tells the parent from a later directory with its path. The default without a creation time.
    parent: OriginHash,
    /// When the directory was last received.
    noted: SystemTime,
}

/// Records that the directory with the real `path` is received. `parent` contains it, on `device`.
pub(crate) fn note(
    vfs: &dyn Vfs,
    state_dir: &Path,
    device: u64,
    parent: &dyn VfsDir,
    path: &Path,
) -> io::Result<()> {
    let mark = directory_mark(parent, Path::new("")).unwrap_or_default();
    let bytes = [&mark, path.as_os_str().as_bytes()].concat();
    overwrite(vfs, &state_dir.join(index(device)).join(hashed(path)), &bytes)
}

/// Removes the records of the deleted directories on `device`, if they are a quarter of all. The
/// cost is therefore that of a sample, or is in proportion to the deleted directories.
///
/// The receiver stores directories in `inbox`, so the user can have moved them there.
pub(crate) fn prune(vfs: &dyn Vfs, state_dir: &Path, device: u64, inbox: &Path) -> io::Result<()> {
    let state = &*vfs.open_dir(state_dir)?;
    let index = index(device);
    let names = state.list(&index)?;
    if names.clone().count() <= KEPT {
        return Ok(());
    }
    let locations =
        names.filter_map(|name| Location::read(vfs, &state_dir.join(&index).join(name)));
    let is_deleted = |location: &Location| location.is_deleted(vfs, inbox);

    // The names are hashes, so the first ones are a random sample.
    if locations.clone().take(SAMPLE).filter(is_deleted).count() < SAMPLE / 4 {
        return Ok(());
    }

    let mut deleted = Vec::from_iter(locations.filter(is_deleted));
    deleted.sort_by_key(|location| Reverse(location.noted));
    for location in deleted.iter().skip(KEPT) {
        // A transfer can have created it again during the search.
        if is_missing(vfs, &location.path) {
            location.remove_records(state, &index)?;
        }
    }
    Ok(())
}

impl Location {
    /// Returns `None` if the file is unreadable, so that the records stay.
    fn read(vfs: &dyn Vfs, file: &Path) -> Option<Self> {
        let bytes = read_file(vfs, file, MAX_LEN).ok()?;
        let (parent, path) = bytes.split_first_chunk()?;
        let noted = vfs.open(file, OpenMode::Read).and_then(|file| file.modified()).ok()??;
        Some(Self { path: OsStr::from_bytes(path).into(), parent: *parent, noted })
    }

    fn is_deleted(&self, vfs: &dyn Vfs, inbox: &Path) -> bool {
        let moved = inbox.join(self.path.file_name().unwrap_or_default());
        let is_old = self.noted.elapsed().is_ok_and(|age| age > PARENT_MAY_RETURN);
        if !is_missing(vfs, &self.path) {
            return false;
        }
        is_old || (is_missing(vfs, &moved) && self.has_parent(vfs))
    }

    /// Returns whether the path still leads to the directory that has contained it.
    fn has_parent(&self, vfs: &dyn Vfs) -> bool {
        let Some(Ok(parent)) = self.path.parent().map(|dir| vfs.open_dir(dir)) else {
            return false;
        };
        directory_mark(&*parent, Path::new("")) == Some(self.parent)
    }

    /// Removes the location last, so that the next sweep can complete the removal.
    fn remove_records(&self, state: &dyn VfsDir, index: &Path) -> io::Result<()> {
        let (Some(parent), Some(name)) = (self.path.parent(), self.path.file_name()) else {
            return Ok(());
        };
        let of_name = Path::new(owner_store::IN_STATE).join(hashed(name.as_ref()));
        remove_hidden_dir(state, &of_name.join(hashed(parent)))?;
        match if_present(state.remove_dir(&of_name)) {
            // Other parents have a directory with this name too.
            Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            removed => removed?,
        }

        for dir in [history::IN_STATE.as_ref(), name_suffixes::IN_STATE.as_ref(), index] {
            if_present(state.remove_file(&dir.join(hashed(&self.path))))?;
        }
        Ok(())
    }
}

fn index(device: u64) -> PathBuf {
    Path::new(IN_STATE).join(device.to_string())
}

/// Behind a directory that cannot be searched, a path can still exist.
fn is_missing(vfs: &dyn Vfs, path: &Path) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound};
    vfs.metadata(path).is_err_and(|e| matches!(e.kind(), NotFound | NotADirectory))
}
