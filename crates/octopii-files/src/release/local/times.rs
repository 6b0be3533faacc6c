//! Gives the files of a new version their times. All methods block.
//!
//! Different content never gets a time that its path has had, not even in whole seconds. Transfers,
//! HTTP caches and Python would otherwise take it for unchanged. For kept versions, the repository
//! looks at the path. Of removed ones, it remembers only the latest time of any file.

use std::path::Path;

use super::error::ReleaseDiskError;
use super::repository::{FILES, VersionRepository, installed};
use crate::clock::now;

/// File with the latest time that a file of a removed version has had, in seconds since 1970.
pub(super) const LATEST_TIME: &str = "latest-time";

/// Seconds by which a time can lie in the future and still count. One file from a wrong clock must
/// not move all others.
const MAX_AHEAD: i64 = 24 * 3600;

/// The times that a release has used.
pub(super) struct UsedModificationTimes<'a> {
    repository: &'a VersionRepository,
    kept: Vec<u64>,
    removed: Option<i64>,
}

impl UsedModificationTimes<'_> {
    /// Returns the latest time that the file at `path` can have had.
    pub(super) fn latest(&self, path: &Path) -> Option<i64> {
        let paths = self.kept.iter().map(|version| installed(*version).join(FILES).join(path));
        let found = paths.filter_map(|path| self.repository.dir.attributes(&path).ok());
        found.map(|found| found.modified.seconds).chain(self.removed).max()
    }
}

impl VersionRepository {
    pub(super) fn used_times(&self) -> Result<UsedModificationTimes<'_>, ReleaseDiskError> {
        Ok(UsedModificationTimes {
            repository: self,
            kept: self.versions()?,
            removed: self.remembered_time(),
        })
    }

    /// Returns the latest time of the files of a version, as far as its manifest can be read.
    pub(super) fn latest_time_of(&self, version: u64) -> Option<i64> {
        let limit = now() as i64 + MAX_AHEAD;
        let mut latest = None;
        self.for_each_file(version, |entry, _| {
            latest = latest.max(Some(entry.modified.0).filter(|time| *time <= limit));
        });
        latest
    }

    pub(super) fn remember_time(&self, time: Option<i64>) -> Result<(), ReleaseDiskError> {
        match time {
            Some(time) if Some(time) > self.remembered_time() => self.store(LATEST_TIME, &time),
            _ => Ok(()),
        }
    }

    /// A damaged file must not stop publishing. The next removal replaces it.
    fn remembered_time(&self) -> Option<i64> {
        self.load(LATEST_TIME).inspect_err(|error| tracing::warn!("{}", error.message)).ok()?
    }
}
