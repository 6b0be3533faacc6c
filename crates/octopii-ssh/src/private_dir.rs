//! A place for the keys of a temporary node, and for other small files.

use std::fs::Permissions;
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
    if let Some(dir) = bases.iter().find_map(|base| private_dir_in(base).ok()) {
        return Ok(dir);
    }

    // A bare chroot has none of these.
    private_dir_in(Path::new("/"))
}

fn private_dir_in(base: &Path) -> io::Result<TempDir> {
    let dir =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(base)?;
    tempfile::tempfile_in(&dir)?.write_all(&[0; 32 << 10])?;
    Ok(dir)
}
