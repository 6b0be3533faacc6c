//! The symbolic links in the paths that an operator types. All functions block.
//!
//! A user who can write to a directory on the way could lead root anywhere. Root therefore follows the link of another user
//! only to what that user owns. Each function checks what it has opened, so a link that appears meanwhile does not help.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use octopii::transfer::display_path;
use octopii_vfs::{DirHandle, RealVfs, Vfs, VfsDir};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::options::Options;

/// Maximum number of symbolic links in one lookup, as in Linux.
pub(super) const MAX_LINKS: usize = 40;

#[cfg(target_os = "linux")]
const LOOKUP: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const LOOKUP: OFlags = OFlags::RDONLY;

fn is_careful(options: &Options) -> bool {
    !options.insecure_links && rustix::process::geteuid().is_root()
}

/// Returns the absolute path without links, or `None` if any link may be followed. The path need not exist.
pub(super) fn resolve(options: &Options, typed: &Path) -> io::Result<Option<PathBuf>> {
    if !is_careful(options) {
        return Ok(None);
    }
    walk(PathBuf::new(), &std::path::absolute(typed)?, &mut 0)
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
        let Some(link) = real.symlink_metadata().ok().filter(|found| found.is_symlink()) else { continue };
        *links += 1;
        if *links > MAX_LINKS {
            return Err(Errno::LOOP.into());
        }
        let target = walk(real.with_file_name(""), &real.read_link()?, links)?;
        let owner = target.as_ref().and_then(|target| owner_of(target));
        // In a user namespace, `/dev/stdin` belongs to nobody.
        let is_of_system = link.uid() == 0 || real.parent() == Some(Path::new("/dev"));
        if !is_of_system && owner != Some(link.uid()) {
            return Err(refusal(&real, link.uid()));
        }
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

fn status_without_links(real: &Path) -> io::Result<octopii_vfs::Status> {
    RealVfs.open_dir("/".as_ref())?.status(&PathBuf::from_iter(real.components().skip(1)))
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
    Ok(rustix::fs::openat(dir, real.file_name().ok_or(Errno::ISDIR)?, flags | OFlags::NOFOLLOW, mode)?.into())
}

fn refusal(link: &Path, user: u32) -> io::Error {
    let link = display_path(link);
    io::Error::other(format!(
        "the link {link} belongs to user {user}, but its target does not: name the target, or add --insecure-links"
    ))
}

pub(super) fn replaced() -> io::Error {
    io::Error::other("its path has changed meanwhile: repeat the command")
}
