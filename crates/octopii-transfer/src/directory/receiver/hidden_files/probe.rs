//! Finds out how a file system stores times and names. It does so with a hidden file, and only when
//! the answer matters.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, OpenMode, Timestamp};
use parking_lot::Mutex;
use unicode_normalization::UnicodeNormalization;

use super::leftovers::TEMPORARY_SUFFIX;
use super::staging::StagingArea;
use crate::warnings::is_refusal;

const LOG: &str = "octopii_transfer::directory::receiver::place::probe";

const SECOND: i128 = 1_000_000_000;
/// Resolutions of times in nanoseconds, from FAT to NTFS.
const STEPS: [i128; 6] = [2 * SECOND, SECOND, 10_000_000, 1_000_000, 1000, 100];
/// FAT and exFAT begin in 1980, in the local time zone. This is two days later.
const LATEST_START: i128 = 315_705_600 * SECOND;

/// Properties of the file systems of one transfer. Paths are below the base. All methods block.
#[derive(Debug)]
pub(crate) struct FileSystemProbe {
    base: DirHandle,
    staging: Arc<StagingArea>,
    is_dry_run: bool,
    /// By the directory that begins the file system. `None` if the hidden file could not be
    /// written.
    known: Mutex<BTreeMap<Option<PathBuf>, Option<FileSystemProperties>>>,
}

#[derive(Debug, Clone, Copy)]
struct FileSystemProperties {
    /// Resolution of times, in nanoseconds.
    step: i128,
    /// Time that is stored in place of earlier ones.
    start: Option<i128>,
    folds_case: bool,
}

impl FileSystemProbe {
    pub(crate) fn new(base: &DirHandle, staging: &Arc<StagingArea>, is_dry_run: bool) -> Self {
        Self {
            base: Arc::clone(base),
            staging: Arc::clone(staging),
            is_dry_run,
            known: Mutex::default(),
        }
    }

    /// Returns whether `found` is what the file system makes of the time `wanted`, for the file at
    /// `path`.
    pub(crate) fn is_same_time(&self, path: &Path, found: Timestamp, wanted: Timestamp) -> bool {
        let found = nanoseconds(found);
        let wanted = nanoseconds(wanted);
        if found == wanted {
            return true;
        }

        // A probe writes a file, so first rule out what no file system can have made of the time.
        let possible_start = (found <= LATEST_START).then_some(found);
        if !is_stored_as(wanted, found, step_of(found), possible_start) {
            return false;
        }

        match self.properties(path) {
            Some(FileSystemProperties { step, start, .. }) => {
                is_stored_as(wanted, found, step, start)
            }
            // A dry run cannot write, so it has to guess.
            None => self.is_dry_run && self.may_have_coarse_times(path),
        }
    }

    /// A file system with fine times shows them in the creation time.
    fn may_have_coarse_times(&self, path: &Path) -> bool {
        match self.base.created(path) {
            Ok(Some(created)) => created.nanoseconds % 100 == 0,
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Returns whether the file system of `path` treats its name as equal to an earlier one.
    pub(crate) fn is_folded(&self, path: &Path, similar: NameSimilarity) -> bool {
        let folds_case = || self.properties(path).is_some_and(|properties| properties.folds_case);
        if similar.in_case && folds_case() {
            return true;
        }

        let depends_on_form = similar.in_form || (similar.in_both && folds_case());
        depends_on_form && self.unnoticed(path, || self.folds_form(path))
    }

    /// Runs a probe, and gives the directory its time back. A later comparison would take the new
    /// one for a change.
    fn unnoticed<T>(&self, beside: &Path, probe: impl FnOnce() -> T) -> T {
        let dir = beside.parent().unwrap_or(beside);
        let before = self.base.attributes(dir);
        let found = probe();
        if self.is_dry_run {
            return found;
        }

        let restored =
            before.and_then(|before| self.base.open_inode(dir)?.set_modified(before.modified));
        if let Err(e) = restored {
            tracing::debug!(
                target: LOG,
                "cannot restore the modification time of a directory after probing the file \
                 system: {e}"
            );
        }
        found
    }

    /// Returns whether the file system ignores Unicode normalization, as APFS does.
    fn folds_form(&self, beside: &Path) -> bool {
        let at = self.staging.beside(beside);
        let [composed, decomposed] = ["\u{e9}", "e\u{301}"]
            .map(|letter| at.with_extension(format!("{letter}{TEMPORARY_SUFFIX}")));
        let measured = self.base.open(&composed, OpenMode::CreateNew).map(|file| {
            drop(file);
            let is_found = self.base.attributes(&decomposed).is_ok();
            self.staging.discard(&composed);
            is_found
        });
        measured
            .inspect_err(|e| tracing::debug!(target: LOG, "cannot probe the file system: {e}"))
            .unwrap_or(false)
    }

    fn properties(&self, path: &Path) -> Option<FileSystemProperties> {
        let mut known = self.known.lock();
        let mount = self.staging.mount_of(path);
        if let Some(found) = known.get(&mount) {
            return *found;
        }
        let found = self
            .unnoticed(path, || self.measure(path))
            .inspect_err(|e| tracing::debug!(target: LOG, "cannot probe the file system: {e}"))
            .ok();
        // The probe can have failed only in this directory. In a dry run, it always fails.
        if found.is_some() || self.is_dry_run {
            known.insert(mount, found);
        }
        found
    }

    fn measure(&self, beside: &Path) -> io::Result<FileSystemProperties> {
        let at = self.staging.beside(beside);
        drop(self.base.open(&at, OpenMode::CreateNew)?);

        // The hidden file is removed before an error of these times is returned.
        let fine = 1_000_000_001 * SECOND + 123_456_789;
        let times =
            self.store_time(&at, fine).and_then(|rounded| Ok((rounded, self.store_time(&at, 0)?)));
        let upper = at.with_file_name(at.file_name().unwrap_or_default().to_ascii_uppercase());
        let folds_case = self.base.attributes(&upper).is_ok();
        self.staging.discard(&at);

        let (rounded, earliest) = times?;
        let is_rounded = (rounded - fine).abs() < step_of(rounded);
        let step = if is_rounded { step_of(rounded) } else { 1 };
        let start = (1..=LATEST_START).contains(&earliest).then_some(earliest);
        Ok(FileSystemProperties { step, start, folds_case })
    }

    /// Gives a file this `time`, and returns what the file system has made of it.
    fn store_time(&self, path: &Path, time: i128) -> io::Result<i128> {
        let set = self.base.set_attributes(path, 0o600, Some(Timestamp::from_nanos(time)));
        // The file system can have refused only the mode.
        if let Err(e) = set
            && !is_refusal(&e)
        {
            return Err(e);
        }
        Ok(nanoseconds(self.base.attributes(path)?.modified))
    }
}

/// The names of one directory that a later name can equal, if case or Unicode normalization does
/// not count.
#[derive(Debug, Default)]
pub(crate) struct SimilarNames(BTreeSet<u64>);

/// The differences between a name and earlier ones that a file system can ignore.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NameSimilarity {
    in_case: bool,
    in_form: bool,
    in_both: bool,
}

impl SimilarNames {
    /// Adds the next name. Upper case sorts first, so a name in lower case ASCII need not be kept.
    pub(crate) fn add(&mut self, name: &[u8]) -> NameSimilarity {
        let Ok(name) = std::str::from_utf8(name) else { return NameSimilarity::default() };
        let is_kept = name.bytes().any(|byte| byte.is_ascii_uppercase() || !byte.is_ascii());
        if !is_kept && self.0.is_empty() {
            return NameSimilarity::default();
        }
        let mut is_known = |kind: u8, key: &str| {
            let mut hasher = DefaultHasher::new();
            (kind, key).hash(&mut hasher);
            if is_kept {
                !self.0.insert(hasher.finish())
            } else {
                self.0.contains(&hasher.finish())
            }
        };
        let in_case = is_known(0, &name.to_lowercase());
        if name.is_ascii() {
            return NameSimilarity { in_case, ..NameSimilarity::default() };
        }
        let form: String = name.nfd().collect();
        NameSimilarity {
            in_case,
            in_form: is_known(1, &form),
            in_both: is_known(2, &form.to_lowercase()),
        }
    }
}

/// Returns whether a file system can store the time `wanted` as `found`, if it has the resolution
/// `step` and no times before `start`.
fn is_stored_as(wanted: i128, found: i128, step: i128, start: Option<i128>) -> bool {
    let in_range = wanted.max(start.unwrap_or(wanted));
    found % step == 0 && (found - in_range).abs() < step
}

/// Returns the coarsest resolution that can have produced this time.
fn step_of(time: i128) -> i128 {
    STEPS.into_iter().find(|step| time % step == 0).unwrap_or(1)
}

fn nanoseconds(time: Timestamp) -> i128 {
    i128::from(time.seconds) * SECOND + i128::from(time.nanoseconds)
}
