//! Durable file operations, composed from the calls of [`Vfs`].

use std::io;
use std::path::{Path, PathBuf};

use crate::content::read_whole;
use crate::{FileKind, OpenMode, Vfs};

/// Creates `path` and its missing parents, and makes their names durable.
///
/// Also syncs the name of the last directory that exists, because a killed process can have created
/// it.
pub fn create_dir_all_durable(vfs: &dyn Vfs, path: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    let mut at = path;
    loop {
        match vfs.metadata(at) {
            Ok(m) if m.kind == FileKind::File => return Err(io::ErrorKind::NotADirectory.into()),
            Ok(_) => {
                sync_existing_name(vfs, at)?;
                break;
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => missing.push(at),
            Err(e) => return Err(e),
        }
        match at.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => at = parent,
            _ => break,
        }
    }
    if missing.is_empty() {
        // Fails for a link that does not lead to a directory.
        return vfs.create_dir_all(path);
    }
    // One at a time, so that a kill leaves only the last name unsynced.
    for dir in missing.iter().rev() {
        vfs.create_dir_all(dir)?;
        vfs.sync_dir(parent_or_dot(dir))?;
    }
    Ok(())
}

/// Syncs the parent of an existing directory.
///
/// The parent can be closed to this user, or on a read-only file system above a mount point.
/// [`create_dir_all_durable`] has then never succeeded in creating the directory.
fn sync_existing_name(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    match dir.file_name().map(|_| vfs.sync_dir(parent_or_dot(dir))) {
        Some(Err(e))
            if !matches!(e.kind(), InvalidInput | PermissionDenied | ReadOnlyFilesystem) =>
        {
            Err(e)
        }
        _ => Ok(()),
    }
}

/// Reads a whole file, pipe or device. Fails with `FileTooLarge` if it is longer than `limit`
/// bytes.
pub fn read_file(vfs: &dyn Vfs, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    read_whole(&*vfs.open(path, OpenMode::Read)?, limit)
}

/// Reads a secret as [`read_file`] does, after [`check_private`](crate::VfsFile::check_private).
pub fn read_private_file(vfs: &dyn Vfs, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = vfs.open(path, OpenMode::Read)?;
    file.check_private()?;
    read_whole(&*file, limit)
}

/// Replaces the content of `path` durably and atomically: after a crash the file holds the old
/// bytes or the new ones.
///
/// Writes and syncs `path` with `.tmp` appended, renames it over `path` and syncs the directory.
pub fn write_file_durable(vfs: &dyn Vfs, path: &Path, data: &[u8]) -> io::Result<()> {
    write_and_rename(vfs, path, ".tmp", data, |tmp| vfs.rename(tmp, path))?;
    vfs.sync_dir(parent_or_dot(path))
}

/// Creates a file durably and atomically: after a crash the file is complete or does not exist. Its
/// mode is 0600.
///
/// Fails with `AlreadyExists` if `path` exists, and never replaces it. After any other error,
/// removes the new file.
///
/// The temporary file has the process id in its name, since two processes may create the same file
/// at once. A crash can leave the temporary file behind.
pub fn create_file_durable(vfs: &dyn Vfs, path: &Path, data: &[u8]) -> io::Result<()> {
    // `tempfile` would bypass `vfs`, which can be a simulated disk.
    let suffix = format!(".{}.tmp", std::process::id());
    write_and_rename(vfs, path, &suffix, data, |tmp| vfs.rename_no_replace(tmp, path))?;
    vfs.sync_dir(parent_or_dot(path)).inspect_err(|_| {
        // The caller gets the first error, even if the removal fails too.
        let _ = vfs.remove_file(path);
    })
}

/// Writes and syncs a temporary file (`path` with `suffix` appended), then calls `name` to rename
/// it.
fn write_and_rename(
    vfs: &dyn Vfs,
    path: &Path,
    suffix: &str,
    data: &[u8],
    name: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut tmp = path.as_os_str().to_owned();
    tmp.push(suffix);
    let tmp = PathBuf::from(tmp);
    match vfs.remove_file(&tmp) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    write_synced(vfs, &tmp, data).and_then(|()| name(&tmp)).inspect_err(|_| {
        // Best effort: the next attempt removes it as well.
        let _ = vfs.remove_file(&tmp);
    })
}

fn write_synced(vfs: &dyn Vfs, path: &Path, data: &[u8]) -> io::Result<()> {
    let file = vfs.open(path, OpenMode::CreateNew)?;
    file.write_all_at(data, 0)?;
    file.sync_data()
}

fn parent_or_dot(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}
