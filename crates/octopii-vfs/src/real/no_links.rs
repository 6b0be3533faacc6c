//! Opens a file by a path that must not contain symbolic links.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};
use rustix::io::Errno;

/// Opens or creates the file at `path`. Follows no symbolic link in any part of it.
pub(super) fn open_without_links(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    let mode = if flags.contains(OFlags::CREATE) { Mode::RUSR | Mode::WUSR } else { Mode::empty() };
    match openat2(CWD, path, flags, mode, ResolveFlags::NO_SYMLINKS) {
        // Old kernels and some sandboxes lack the call.
        Err(Errno::NOSYS | Errno::PERM) => {}
        other => return Ok(other?.into()),
    }
    let lookup = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut names = path.iter();
    let last = names.next_back().ok_or(io::ErrorKind::InvalidInput)?;
    let start = openat(CWD, ".", lookup, Mode::empty())?;
    let dir = names.try_fold(start, |dir, name| openat(dir, name, lookup, Mode::empty()))?;
    Ok(openat(dir, last, flags, mode)?.into())
}
