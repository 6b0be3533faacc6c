//! Finds changes behind the symbolic links that a watch follows.
//!
//! The system reports a change where it happens, which can be far from the link, and any link on
//! the way can get another target. So the watch compares the metadata of everything behind links at
//! intervals.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_transfer::Exclude;
use octopii_transfer::internal::{CopyLinks, FollowedLinks};
use octopii_vfs::internal::ChangedDirs;
use octopii_vfs::{Attributes, EntryKind, RealVfs, Vfs};
use tokio::time::Instant;

/// Minimum pause between two scans.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// A pause is at least this many times as long as the scan before it.
const PAUSE_PER_SCAN: u32 = 10;

/// The entries behind the followed links of a directory, at one time.
pub(super) struct LinkTargets {
    /// `None` for an entry that cannot be read, such as a link without a target.
    entries: BTreeMap<PathBuf, Option<Attributes>>,
    next_scan: Instant,
}

impl LinkTargets {
    /// Reads the directory at `path`, which has no symbolic links. Blocks.
    pub(super) fn scan(path: &Path, exclude: &Exclude, links: CopyLinks) -> io::Result<Self> {
        let started = Instant::now();
        let plain = RealVfs.open_dir(path)?;
        let view = FollowedLinks::for_transfer(&RealVfs::shared(), plain.clone(), path, links)?;
        let mut entries = BTreeMap::new();
        let mut todo = vec![PathBuf::new()];

        while let Some(dir) = todo.pop() {
            // A transfer reports what cannot be read.
            for name in view.list(&dir).into_iter().flatten() {
                let path = dir.join(name);
                let own =
                    plain.attributes(&path).ok().filter(|found| found.kind != EntryKind::Link);
                let found = own.or_else(|| view.attributes(&path).ok());
                let is_directory = found.is_some_and(|found| found.kind == EntryKind::Directory);
                if exclude.matches(&path, is_directory) {
                    continue;
                }
                if is_directory {
                    todo.push(path.clone());
                }
                if own.is_none() {
                    entries.insert(path, found);
                }
            }
        }

        let pause = MIN_PAUSE.max(started.elapsed() * PAUSE_PER_SCAN);
        Ok(Self { entries, next_scan: Instant::now() + pause })
    }

    pub(super) fn is_due(&self) -> bool {
        Instant::now() >= self.next_scan
    }

    /// Returns the directories that differ from an `earlier` scan.
    pub(super) fn changes_since(&self, earlier: &Self) -> ChangedDirs {
        let mut changed = ChangedDirs::default();
        for path in self.entries.keys().chain(earlier.entries.keys()) {
            let before = earlier.entries.get(path);
            let now = self.entries.get(path);
            if before == now {
                continue;
            }
            changed.add(path.parent().unwrap_or(path));

            let Some(Some(now)) = now else { continue };
            // Package stores give all files the same time, so only the inode shows that a link has
            // a new target.
            let looks_same =
                |before: &Attributes| before.len == now.len && before.modified == now.modified;
            if now.kind == EntryKind::Directory {
                changed.add(path);
            } else if before.is_some_and(|before| before.as_ref().is_some_and(looks_same)) {
                changed.add_replaced(path);
            }
        }
        changed
    }
}
