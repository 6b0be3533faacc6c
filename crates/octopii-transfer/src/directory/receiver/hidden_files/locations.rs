//! Removes the records of received directories that have been deleted. All functions block.
//!
//! The records in the state directory are named by hashes, so each directory also gets a file with
//! its path. That file is not synced: without it, the records only stay.
//!
//! Only a file system that the receiver uses is examined. Another one can be unplugged, or hang.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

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

/// Number of missing parents whose records stay. Such a parent can have moved with its content.
const MAX_MISSING_PARENTS: usize = 128;

/// Where a directory was received.
struct Location {
    /// The real path of the directory.
    path: PathBuf,
    /// Tells the parent from a later directory with its path.
    parent: OriginHash,
}

/// Records that the directory with the real `path` is received. `parent` contains it, on `device`.
pub(crate) fn note(
    vfs: &dyn Vfs,
    state_dir: &Path,
    device: u64,
    parent: &dyn VfsDir,
    path: &Path,
) -> io::Result<()> {
    let bytes = [&identify(parent)?, path.as_os_str().as_bytes()].concat();
    overwrite(vfs, &state_dir.join(index(device)).join(hashed(path)), &bytes)
}

/// Removes the records of the deleted directories on `device`, if they are a quarter of all. The
/// cost is therefore that of a sample, or is in proportion to the deleted directories.
pub(crate) fn prune(vfs: &dyn Vfs, state_dir: &Path, device: u64) -> io::Result<()> {
    let state = &*vfs.open_dir(state_dir)?;
    let index = index(device);
    let files = state.list(&index)?.map(|name| state_dir.join(&index).join(name));
    let locations = files.filter_map(|file| Some((Location::read(vfs, &file)?, file)));

    // The names are hashes, so the first ones are a random sample.
    let sample: Vec<_> = locations.clone().take(SAMPLE).collect();
    if sample.iter().filter(|(it, _)| it.is_missing(vfs)).count() * 4 < sample.len() {
        return Ok(());
    }

    let mut by_parent: BTreeMap<OriginHash, Vec<(Location, PathBuf)>> = BTreeMap::new();
    for (location, file) in locations.filter(|(it, _)| it.is_missing(vfs)) {
        if location.has_parent(vfs) {
            location.remove_records(state, &index)?;
        } else {
            by_parent.entry(location.parent).or_default().push((location, file));
        }
    }

    let mut orphans = Vec::from_iter(by_parent.into_values());
    orphans.sort_by_cached_key(|all| Reverse(all.iter().map(|(_, file)| noted(vfs, file)).max()));
    for (location, _) in orphans.iter().skip(MAX_MISSING_PARENTS).flatten() {
        location.remove_records(state, &index)?;
    }
    Ok(())
}

impl Location {
    fn read(vfs: &dyn Vfs, file: &Path) -> Option<Self> {
        let bytes = read_file(vfs, file, MAX_LEN).ok()?;
        let (parent, path) = bytes.split_first_chunk()?;
        Some(Self { path: OsStr::from_bytes(path).into(), parent: *parent })
    }

    /// Behind a directory that cannot be searched, it can still exist.
    fn is_missing(&self, vfs: &dyn Vfs) -> bool {
        use io::ErrorKind::{NotADirectory, NotFound};
        vfs.metadata(&self.path).is_err_and(|e| matches!(e.kind(), NotFound | NotADirectory))
    }

    /// Returns whether the path still leads to the directory that has contained it.
    fn has_parent(&self, vfs: &dyn Vfs) -> bool {
        let Some(parent) = self.path.parent() else { return false };
        vfs.open_dir(parent).and_then(|dir| identify(&*dir)).is_ok_and(|it| it == self.parent)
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

fn identify(dir: &dyn VfsDir) -> io::Result<OriginHash> {
    let (device, inode) = dir.attributes(Path::new(""))?.id;
    let without_creation_time = (u128::from(device) << 64 | u128::from(inode)).to_le_bytes();
    Ok(directory_mark(dir, Path::new("")).unwrap_or(without_creation_time))
}

/// Returns when the directory of this location was last received.
fn noted(vfs: &dyn Vfs, file: &Path) -> Option<SystemTime> {
    vfs.open(file, OpenMode::Read).and_then(|file| file.modified()).ok()?
}
