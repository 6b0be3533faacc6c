//! Opens a file by a path that must not contain symbolic links.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::io::Errno;

use super::system::CAUTIOUS;
use super::system::system;
use crate::OpenMode;

impl OpenMode {
    pub(super) fn flags(self) -> OFlags {
        match self {
            Self::Read => OFlags::RDONLY,
            Self::ReadWrite => OFlags::RDWR,
            Self::CreateNew => OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
        }
    }
}

/// Opens or creates the file at `path`. Follows no symbolic link in any part of it.
pub(super) fn open_without_links(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | CAUTIOUS;
    let mode = if flags.contains(OFlags::CREATE) { Mode::RUSR | Mode::WUSR } else { Mode::empty() };
    match system().open_without_links(path, flags, mode) {
        // Other systems, old kernels and some sandboxes lack the call.
        Err(Errno::NOSYS | Errno::PERM) => {}
        other => return Ok(other?.into()),
    }
    let lookup = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut names = path.iter();
    let last = names.next_back().ok_or(io::ErrorKind::InvalidInput)?;
    let mut dir: Option<OwnedFd> = None;
    for name in names {
        dir =
            Some(system().open_for_lookup(dir.as_ref().map_or(CWD, AsFd::as_fd), name, lookup)?);
    }
    Ok(openat(dir.as_ref().map_or(CWD, AsFd::as_fd), last, flags, mode)?.into())
}
