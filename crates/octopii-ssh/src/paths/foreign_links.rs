//! Finds the symbolic links of other users in the paths that root types. All functions block.
//!
//! A user who can write to a directory on the way could lead root anywhere. The link of another
//! user is therefore safe only if that user owns its target. `octopii rsync` refuses other links,
//! and the other commands warn of them.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::{fmt, io};

use octopii::transfer::display_path;
use octopii_vfs::{RealVfs, Vfs};
use rustix::io::Errno;

/// Maximum number of symbolic links in one lookup, as in Linux.
pub const MAX_LINKS: usize = 40;

/// A link whose owner is neither root nor the owner of its target.
pub struct ForeignLink {
    pub(crate) path: PathBuf,
    user: u32,
}

/// Why a path was not resolved.
pub enum ResolveError {
    /// The path leads through this link.
    Foreign(ForeignLink),
    /// A lookup has failed.
    Io(io::Error),
}

/// Returns the absolute path without links, or `None` if only the kernel can follow them. The path
/// need not exist.
pub fn resolve(typed: &Path) -> Result<Option<PathBuf>, ResolveError> {
    walk(PathBuf::new(), &std::path::absolute(typed)?, &mut 0)
}

/// Returns `None` in `/proc`, whose links only the kernel can follow. `/dev/stdout` leads there.
fn walk(
    mut real: PathBuf,
    rest: &Path,
    links: &mut usize,
) -> Result<Option<PathBuf>, ResolveError> {
    for part in rest.components() {
        match part {
            Component::ParentDir => drop(real.pop()),
            Component::CurDir => {}
            _ => real.push(part),
        }
        if real == Path::new("/proc") {
            return Ok(None);
        }

        // The caller meets any error again.
        let Some(link) = real.symlink_metadata().ok().filter(|found| found.is_symlink()) else {
            continue;
        };
        *links += 1;
        if *links > MAX_LINKS {
            return Err(io::Error::from(Errno::LOOP).into());
        }

        let target = walk(real.with_file_name(""), &real.read_link()?, links)?;
        let owner = target.as_ref().and_then(|target| owner_of(target));
        // In a user namespace, `/dev/stdin` belongs to nobody.
        let is_of_system = link.uid() == 0 || real.parent() == Some(Path::new("/dev"));
        if !is_of_system && owner != Some(link.uid()) {
            return Err(ResolveError::Foreign(ForeignLink { path: real, user: link.uid() }));
        }

        // The owner must be that of the link whose target was read.
        let again = real.symlink_metadata()?;
        if (again.ino(), again.ctime_nsec()) != (link.ino(), link.ctime_nsec()) {
            return Err(replaced().into());
        }
        let Some(target) = target else { return Ok(None) };
        real = target;
    }
    Ok(Some(real))
}

fn owner_of(real: &Path) -> Option<u32> {
    Some(status_without_links(real).ok()?.owner?.0)
}

/// Returns the status of an absolute path, and follows no link on the way.
pub fn status_without_links(real: &Path) -> io::Result<octopii_vfs::Status> {
    RealVfs.open_dir("/".as_ref())?.status(&PathBuf::from_iter(real.components().skip(1)))
}

/// Returns the error for a path that has changed during its check.
pub fn replaced() -> io::Error {
    io::Error::other("the path changed while it was being checked: repeat the command")
}

impl From<io::Error> for ResolveError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl fmt::Display for ForeignLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the symlink {} belongs to user {}, but its target does not",
            display_path(&self.path),
            self.user
        )
    }
}
