//! The symbolic links in the paths that an operator types. All functions block.
//!
//! Root follows no [link of another user](paths::ForeignLink) that could lead it anywhere. Each
//! function checks what it has opened, so a link that appears meanwhile does not help.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use octopii_ssh::internal::paths::{self, ResolveError, status_without_links};
pub(super) use octopii_ssh::internal::paths::{MAX_LINKS, replaced};
use octopii_vfs::{DirHandle, RealVfs, Vfs, VfsDir};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::options::Options;

#[cfg(target_os = "linux")]
const LOOKUP: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const LOOKUP: OFlags = OFlags::RDONLY;

fn is_careful(options: &Options) -> bool {
    !options.insecure_links && rustix::process::geteuid().is_root()
}

/// Returns the absolute path without links, or `None` if any link may be followed. The path need
/// not exist.
pub(super) fn resolve(options: &Options, typed: &Path) -> io::Result<Option<PathBuf>> {
    if !is_careful(options) {
        return Ok(None);
    }
    paths::resolve(typed).map_err(|obstacle| match obstacle {
        ResolveError::Foreign(link) => io::Error::other(format!(
            "{link}: use the target's path instead, or add --insecure-links"
        )),
        ResolveError::Io(error) => error,
    })
}

/// The latest directories that have passed the check. A long list names each one many times.
#[derive(Default)]
pub(super) struct CheckedDirs(Mutex<BTreeMap<OsString, (u64, u64)>>);

impl CheckedDirs {
    const MAX: usize = 1024;

    pub(super) fn open(&self, options: &Options, typed: &Path) -> io::Result<DirHandle> {
        let dir = RealVfs.open_dir(typed)?;
        let id = dir.attributes("".as_ref())?.id;
        let mut checked = self.0.lock();
        if checked.get(typed.as_os_str()) != Some(&id) {
            check_dir(options, typed, &*dir)?;
            if checked.len() == Self::MAX {
                checked.clear();
            }
            checked.insert(typed.into(), id);
        }
        Ok(dir)
    }
}

/// Fails unless `typed` leads to `opened`, through links that may be followed.
pub(super) fn check_dir(options: &Options, typed: &Path, opened: &dyn VfsDir) -> io::Result<()> {
    let Some(real) = resolve(options, typed)? else { return Ok(()) };
    let is_same = status_without_links(&real)?.attributes.id == opened.attributes("".as_ref())?.id;
    if is_same { Ok(()) } else { Err(replaced()) }
}

/// Opens a log or a list, which can also be a pipe or a device.
pub(super) fn open_file(options: &Options, typed: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::CLOEXEC;
    let mode = Mode::from_raw_mode(0o666);
    let Some(real) = resolve(options, typed)? else {
        return Ok(rustix::fs::open(typed, flags, mode)?.into());
    };
    let lookup = LOOKUP | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut dir = rustix::fs::open("/", lookup, Mode::empty())?;
    for name in real.parent().into_iter().flatten().skip(1) {
        dir = rustix::fs::openat(dir, name, lookup, Mode::empty())?;
    }
    Ok(rustix::fs::openat(
        dir,
        real.file_name().ok_or(Errno::ISDIR)?,
        flags | OFlags::NOFOLLOW,
        mode,
    )?
    .into())
}
