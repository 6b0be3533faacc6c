//! The symbolic links in the paths that an operator types. All functions block.
//!
//! Root follows no [link of another user](LinkPolicy) that could lead it anywhere. Each
//! function checks what it has opened, so a link that appears meanwhile does not help.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use octopii_ssh::internal::paths::LinkPolicy;
pub(super) use octopii_ssh::internal::paths::{MAX_LINKS, replaced};
use octopii_vfs::{DirHandle, RealVfs, Vfs, VfsDir};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::options::Options;

fn policy(options: &Options) -> LinkPolicy {
    LinkPolicy::new(options.insecure_links)
}

/// Returns the absolute path without links, or `None` if any link may be followed. The path need
/// not exist.
pub(super) fn resolve(options: &Options, typed: &Path) -> io::Result<Option<PathBuf>> {
    policy(options).resolve(typed)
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
    if !policy(options).is_active() {
        return Ok(());
    }
    policy(options).check_opened(typed, opened.attributes("".as_ref())?.id)
}

/// Opens a log or a list, which can also be a pipe or a device.
pub(super) fn open_file(options: &Options, typed: &Path, flags: OFlags) -> io::Result<File> {
    policy(options).open_file(typed, flags)
}
