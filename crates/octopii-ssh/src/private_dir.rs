//! A place for the keys of a temporary node, and for other small files.

use std::fs::Permissions;
use std::io::ErrorKind::{NotFound, PermissionDenied};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// Creates a temporary directory for this user alone, in the first place that has room for a few
/// small files.
pub fn private_dir() -> io::Result<TempDir> {
    // A starting node syncs several files. In memory, that takes no time, and works beside a full
    // disk.
    let mut bases: Vec<PathBuf> =
        vec!["/dev/shm".into(), std::env::temp_dir(), "/tmp".into(), "/var/tmp".into()];
    bases.extend(std::env::home_dir());
    // A bare chroot has none of these.
    bases.push("/".into());

    // The error of a usual place says more than that of a missing or forbidden one.
    let is_unusable = |e: &io::Error| matches!(e.kind(), NotFound | PermissionDenied);
    let mut error = io::Error::from(NotFound);
    for base in bases {
        match private_dir_in(&base) {
            Ok(dir) => return Ok(dir),
            Err(e) if is_unusable(&error) => error = e,
            Err(_) => {}
        }
    }
    Err(error)
}

fn private_dir_in(base: &Path) -> io::Result<TempDir> {
    let dir =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(base)?;
    tempfile::tempfile_in(&dir)?.write_all(&[0; 32 << 10])?;
    Ok(dir)
}
