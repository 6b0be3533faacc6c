//! Removal of abandoned partial files.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use octopii_vfs::{FileHandle, FileKind, OpenMode, Vfs};

use super::{JOURNAL_SUFFIX, TEMPORARY_PREFIX, TEMPORARY_SUFFIX};

/// Limits for the abandoned partial files that are kept in one directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetentionLimits {
    /// Maximum time since the last sync.
    pub(crate) time: Duration,
    /// Maximum number of files.
    pub(crate) count: usize,
    /// Maximum disk space of all files, in bytes.
    pub(crate) bytes: u64,
}

/// Result of a sweep.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SweepResult {
    /// Number of removed files.
    pub(crate) removed: usize,
    /// Number of files that are kept or in use.
    pub(crate) left: usize,
}

/// Removes abandoned partial files from `dir`.
///
/// Keeps the latest files that can be resumed, within the limits of `keeping`. Does not remove files of
/// running transfers, even in other processes, or files that do not belong to Octopii.
pub(crate) fn sweep(
    vfs: &dyn Vfs,
    dir: &Path,
    keeping: RetentionLimits,
    now: SystemTime,
) -> io::Result<SweepResult> {
    let entries = match vfs.read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(SweepResult::default()),
        Err(e) => return Err(e),
    };
    let mut swept = SweepResult::default();
    let mut abandoned = Vec::new();
    for entry in &entries {
        let Some(name) = entry.name.to_str().filter(|_| entry.metadata.kind == FileKind::File) else {
            continue;
        };
        if let Some(stem) = stem(name, TEMPORARY_SUFFIX) {
            let journal = dir.join(format!("{stem}{JOURNAL_SUFFIX}"));
            let age = match vfs.open(&journal, OpenMode::Read).and_then(|file| file.modified()) {
                // If the file system has no times of modification, no file is kept.
                Ok(modified) => modified.map(|at| now.duration_since(at).unwrap_or_default()),
                Err(e) if e.kind() == io::ErrorKind::NotFound => None,
                Err(e) => return Err(e),
            };
            abandoned.push((age.unwrap_or(Duration::MAX), dir.join(name), journal, true));
        } else if let Some(stem) = stem(name, JOURNAL_SUFFIX)
            && !entries.iter().any(|e| e.name.to_str() == Some(&format!("{stem}{TEMPORARY_SUFFIX}")))
        {
            // The partial file can have appeared after the listing.
            let path = dir.join(format!("{stem}{TEMPORARY_SUFFIX}"));
            abandoned.push((Duration::MAX, path, dir.join(name), false));
        }
    }
    abandoned.sort();
    let (mut count, mut bytes) = (0, 0);
    for (age, path, journal, was_there) in abandoned {
        // If the file no longer exists, the lock creates an empty one, which is removed below.
        let (file, _held) = match vfs.open_locked(&path) {
            Ok(locked) => locked,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                swept.left += 1;
                continue;
            }
            Err(e) => {
                // One file must not prevent the removal of the others.
                tracing::warn!(path = %path.display(), "cannot check a partial file: {e}");
                swept.left += 1;
                continue;
            }
        };
        let len = file.len()?;
        // Holes take no disk space.
        let taken = file.allocated_bytes()?.min(len);
        let fits = count < keeping.count && taken <= keeping.bytes - bytes;
        if len > 0 && age < keeping.time && fits {
            count += 1;
            bytes += taken;
            swept.left += 1;
            release_reserved_space(&file)?;
        } else {
            remove_if_there(vfs, &journal)?;
            swept.removed += usize::from(remove_if_there(vfs, &path)? && was_there);
        }
    }
    Ok(swept)
}

/// Releases the space that is reserved behind the end of a file. Setting the same
/// length again has this effect.
pub(super) fn release_reserved_space(file: &FileHandle) -> io::Result<()> {
    file.set_len(file.len()?)
}

fn remove_if_there(vfs: &dyn Vfs, path: &Path) -> io::Result<bool> {
    match vfs.remove_file(path) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Returns the part that the names of a partial file and of its journal have in common.
fn stem<'a>(name: &'a str, suffix: &str) -> Option<&'a str> {
    let stem = name.strip_suffix(suffix)?;
    let id = stem.strip_prefix(TEMPORARY_PREFIX)?;
    (id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))).then_some(stem)
}
