//! The one rule for how long abandoned partial files are kept. All functions block.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use octopii_vfs::{FileKind, Names, OpenMode, Vfs};

use super::name::PartialName;
use super::partial_file::release_reserved_space;
use crate::TransferOptions;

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

impl RetentionLimits {
    pub(crate) fn of(options: &TransferOptions) -> Self {
        Self {
            time: options.partial_file_ttl,
            count: options.max_partial_files,
            bytes: options.max_partial_bytes,
        }
    }

    /// Returns limits that keep any number of files for `time`.
    pub(crate) fn for_time(time: Duration) -> Self {
        Self { time, count: usize::MAX, bytes: u64::MAX }
    }

    /// Returns whether a hidden file that was last written at `written` is too old to keep.
    pub(crate) fn has_expired(&self, written: SystemTime, now: SystemTime) -> bool {
        now.duration_since(written).unwrap_or_default() >= self.time
    }
}

/// Result of a sweep.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SweepResult {
    /// Number of removed files.
    pub(crate) removed: usize,
    /// Number of files that are kept or in use.
    pub(crate) left: usize,
}

/// Applies [`prune`] to all partial files in `dir`, except the `spared` ones.
pub(crate) fn sweep(
    vfs: &dyn Vfs,
    dir: &Path,
    keeping: RetentionLimits,
    now: SystemTime,
    spared: &[PartialName],
) -> io::Result<SweepResult> {
    let is_file = |name: &OsStr| {
        if_present(vfs.metadata(&dir.join(name)).map(|found| found.kind == FileKind::File))
    };
    let mut names = BTreeSet::new();
    for name in if_present(list(vfs, dir))? {
        if let Some(partial) = PartialName::parse(&name)
            && is_file(&name)?
        {
            names.insert(partial);
        }
    }

    let (wanted, others): (Vec<_>, _) = names.into_iter().partition(|name| spared.contains(name));

    let mut swept = prune(vfs, dir, &others, keeping, now)?;
    swept.left += wanted.len();
    Ok(swept)
}

/// Returns the names in `dir`. Examines no entry, if the file system has directory handles.
fn list(vfs: &dyn Vfs, dir: &Path) -> io::Result<Names> {
    match vfs.open_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::Unsupported => {
            Ok(vfs.read_dir(dir)?.into_iter().map(|entry| entry.name).collect())
        }
        opened => opened?.list(Path::new("")),
    }
}

/// Removes those of the partial files `names` in `dir` that are abandoned.
///
/// Keeps the latest files that can be resumed, within the limits of `keeping`. Does not remove the
/// files of running transfers, even in other processes, or those of other users.
pub(crate) fn prune(
    vfs: &dyn Vfs,
    dir: &Path,
    names: &[PartialName],
    keeping: RetentionLimits,
    now: SystemTime,
) -> io::Result<SweepResult> {
    let mut swept = SweepResult::default();
    let mut candidates = Vec::new();
    for name in names {
        match SweepCandidate::read(vfs, dir, name) {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => swept.left += 1,
            candidate => candidates.push(candidate?),
        }
    }
    // The latest files come first, so the limits remove the oldest ones.
    candidates.sort_by_key(|candidate| Reverse(candidate.written));

    let mut kept_files = 0;
    let mut kept_bytes = 0;
    for SweepCandidate { written, path, journal, was_there } in candidates {
        // If the file no longer exists, the lock creates an empty one, which is removed below.
        let (file, _held) = match vfs.open_locked(&path) {
            Ok(locked) => locked,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) => {
                // One file must not prevent the removal of the others.
                if !matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::PermissionDenied)
                {
                    tracing::warn!(path = %path.display(), "cannot check a partial file: {e}");
                }
                swept.left += 1;
                continue;
            }
        };

        let len = file.len()?;
        // Holes take no disk space.
        let taken = file.allocated_bytes()?.min(len);
        let is_resumable = len > 0 && written.is_some_and(|at| !keeping.has_expired(at, now));
        let fits = kept_files < keeping.count && taken <= keeping.bytes - kept_bytes;

        if is_resumable && fits {
            kept_files += 1;
            kept_bytes += taken;
            swept.left += 1;
            release_reserved_space(&file)?;
        } else {
            if_present(vfs.remove_file(&journal))?;
            let is_removed = if_present(vfs.remove_file(&path).map(|()| true))?;
            if is_removed && was_there {
                swept.removed += 1;
            }
        }
    }
    Ok(swept)
}

/// A partial file that a sweep can remove.
struct SweepCandidate {
    /// Time of the last change of the journal. `None` if the journal is missing, or if the file
    /// system has no times of modification.
    written: Option<SystemTime>,
    path: PathBuf,
    journal: PathBuf,
    /// False if only the journal is left.
    was_there: bool,
}

impl SweepCandidate {
    fn read(vfs: &dyn Vfs, dir: &Path, name: &PartialName) -> io::Result<Self> {
        let path = name.file_in(dir);
        let journal = name.journal_in(dir);

        let modified = vfs.open(&journal, OpenMode::Read).and_then(|file| file.modified());
        let written = if_present(modified)?;
        let was_there = vfs.metadata(&path).is_ok();
        Ok(Self { written, path, journal, was_there })
    }
}

/// Treats a missing file as removed, and a missing directory as empty.
pub(crate) fn if_present<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}
