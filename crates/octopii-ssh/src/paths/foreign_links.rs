//! Finds the symbolic links of other users in the paths that root types. All functions block.
//!
//! A user who can write to a directory on the way could lead root anywhere. The link of another
//! user is therefore safe only if that user owns its target. Every command refuses other links,
//! unless it has `--insecure-links`.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use octopii_transfer::display_path;
use octopii_vfs::{RealVfs, Vfs};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::error::Error;

/// Maximum number of symbolic links in one lookup, as in Linux.
pub const MAX_LINKS: usize = 40;

#[cfg(target_os = "linux")]
const LOOKUP: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const LOOKUP: OFlags = OFlags::RDONLY;

/// Which symbolic links root follows. Other users follow all links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkPolicy {
    /// All but a [`ForeignLink`].
    Checked,
    /// All of them.
    Insecure,
}

/// A link whose owner is neither root nor the owner of its target.
#[derive(Debug, thiserror::Error)]
#[error(
    "the symlink {} belongs to user {user}, but its target does not: use the target's path \
     instead, or add --insecure-links",
    display_path(.path)
)]
pub struct ForeignLink {
    path: PathBuf,
    user: u32,
}

impl ForeignLink {
    /// Returns the link that has caused `error`.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl LinkPolicy {
    /// Returns the policy of a command with or without `--insecure-links`.
    pub fn new(is_insecure: bool) -> Self {
        if is_insecure { Self::Insecure } else { Self::Checked }
    }

    /// Returns whether this process refuses any link.
    pub fn is_active(self) -> bool {
        self == Self::Checked && rustix::process::geteuid().is_root()
    }

    /// Fails with a usage error if `typed` leads through a [`ForeignLink`]. The command meets any
    /// other error again when it opens the path.
    pub fn check(self, typed: &Path) -> Result<(), Error> {
        match self.resolve(typed) {
            Err(error) if ForeignLink::of(&error).is_some() => Err(Error::usage(error)),
            _ => Ok(()),
        }
    }

    /// Returns the absolute path without links, or `None` if any link may be followed, or only the
    /// kernel can follow them. The path need not exist. The error can be a [`ForeignLink`].
    pub fn resolve(self, typed: &Path) -> io::Result<Option<PathBuf>> {
        if !self.is_active() {
            return Ok(None);
        }
        let path = std::path::absolute(Path::new(".").join(typed))?;
        #[cfg(target_os = "linux")]
        if is_resolved(&path) {
            return Ok(Some(path.components().collect()));
        }
        walk(PathBuf::new(), &path, &mut 0)
    }

    /// Fails unless `typed` leads to the `opened` device and inode, through links that may be
    /// followed. A link that has appeared only for the moment of the opening so does not help.
    pub fn check_opened(self, typed: &Path, opened: (u64, u64)) -> io::Result<()> {
        let Some(real) = self.resolve(typed)? else { return Ok(()) };
        if status_without_links(&real)?.attributes.id == opened { Ok(()) } else { Err(replaced()) }
    }

    /// Opens a log or a list, which can also be a pipe or a device.
    pub fn open_file(self, typed: &Path, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(0o666);
        let Some(real) = self.resolve(typed)? else {
            return Ok(rustix::fs::open(typed, flags, mode)?.into());
        };

        let lookup = LOOKUP | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut dir = rustix::fs::open("/", lookup, Mode::empty())?;
        for name in real.parent().into_iter().flatten().skip(1) {
            dir = rustix::fs::openat(dir, name, lookup, Mode::empty())?;
        }
        let name = real.file_name().ok_or(Errno::ISDIR)?;
        Ok(rustix::fs::openat(dir, name, flags | OFlags::NOFOLLOW, mode)?.into())
    }
}

/// Returns whether [`walk`] would leave an absolute path as it is. That takes one lookup, where the
/// walk takes one for each name.
#[cfg(target_os = "linux")]
fn is_resolved(path: &Path) -> bool {
    use rustix::fs::{CWD, ResolveFlags, openat2};

    if path.starts_with("/proc") || path.components().any(|part| part == Component::ParentDir) {
        return false;
    }
    let flags = LOOKUP | OFlags::CLOEXEC;
    let opened = openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS);
    // No link can be below a missing name.
    matches!(opened, Ok(_) | Err(Errno::NOENT))
}

/// Returns `None` in `/proc`, whose links only the kernel can follow. `/dev/stdout` leads there.
fn walk(mut real: PathBuf, rest: &Path, links: &mut usize) -> io::Result<Option<PathBuf>> {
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
            return Err(Errno::LOOP.into());
        }

        let target = walk(real.with_file_name(""), &real.read_link()?, links)?;
        let owner = target.as_ref().and_then(|target| owner_of(target));
        // In a user namespace, `/dev/stdin` belongs to nobody.
        let is_of_system = link.uid() == 0 || real.parent() == Some(Path::new("/dev"));
        if !is_of_system && owner != Some(link.uid()) {
            let foreign = ForeignLink { path: real, user: link.uid() };
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, foreign));
        }

        // The owner must be that of the link whose target was read.
        let again = real.symlink_metadata()?;
        if (again.ino(), again.ctime_nsec()) != (link.ino(), link.ctime_nsec()) {
            return Err(replaced());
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
fn status_without_links(real: &Path) -> io::Result<octopii_vfs::Status> {
    RealVfs.open_dir("/".as_ref())?.status(&PathBuf::from_iter(real.components().skip(1)))
}

/// Returns the error for a path that has changed during its check.
pub fn replaced() -> io::Error {
    io::Error::other("the path changed while it was being checked: repeat the command")
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_paths_without_links_skip_the_walk() {
        let temporary = tempfile::tempdir().unwrap();
        let top = temporary.path().canonicalize().unwrap();
        std::fs::create_dir(top.join("dir")).unwrap();
        std::os::unix::fs::symlink("dir", top.join("link")).unwrap();
        std::os::unix::fs::symlink("missing", top.join("dangling")).unwrap();

        let with_links = ["link", "link/", "link/new", "dangling", "missing/../link", "/proc/1"];
        for path in with_links {
            assert!(!is_resolved(&top.join(path)), "{path}");
        }
        for path in ["dir", "./dir/", "dir/new/deeper"].map(|path| top.join(path)) {
            let walked = walk(PathBuf::new(), &path, &mut 0).unwrap();
            assert!(!is_resolved(&path) || walked == Some(path.components().collect()), "{path:?}");
        }
    }
}
