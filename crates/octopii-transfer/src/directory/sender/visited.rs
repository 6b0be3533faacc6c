//! Finds entries that have moved past the walk.
//!
//! The walk sees an entry nowhere if it moves from a directory that is not listed yet into one that
//! is. Its old name then looks removed. The time of the old directory cannot tell a move from a
//! removal, and a busy directory always has a new time. So the sender reads the source again, and
//! looks for an entry that the walk should have seen.
//!
//! The search compares the timestamps of the source with the sender's clock. If the two disagree,
//! as they can on a network file system, the sender can miss a move.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use octopii_vfs::{Attributes, DirHandle, EntryKind};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::TransferPlan;
use crate::protocol::name::is_own_name;
use crate::sender::source::age;

/// The time of a directory can be this much earlier than its change, as on FAT.
const COARSEST_TIME: Duration = Duration::from_secs(2);

/// The entries that a walk has seen, at 8 bytes each.
#[derive(Debug)]
pub(super) struct VisitedEntries {
    /// Time before the first listing.
    started: Instant,
    inodes: Mutex<Vec<u64>>,
    has_missed: OnceLock<bool>,
}

impl VisitedEntries {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), inodes: Mutex::default(), has_missed: OnceLock::new() }
    }

    pub(super) fn add(&self, entry: &Attributes) {
        self.inodes.lock().push(key(entry));
    }

    /// Returns whether a name that `dir` lacks can belong to an entry that has moved past the walk.
    /// Call it after the walk. Blocks.
    pub(super) fn may_have_left(
        &self,
        dir: &Path,
        root: &DirHandle,
        plan: &TransferPlan,
        advance: &dyn Fn() -> bool,
    ) -> bool {
        let is_idle = |dir| {
            root.attributes(dir)
                .is_ok_and(|found| age(found.modified) > self.started.elapsed() + COARSEST_TIME)
        };
        // A transfer of some directories cannot find an entry that has moved into another one.
        let is_blind = plan.strict && plan.changed.as_ref().is_some_and(|dirs| !dirs.is_all());
        let is_recent = |found: Attributes| {
            (Duration::from_nanos(1)..self.started.elapsed()).contains(&age(found.modified))
        };
        // The root is listed first. Any other directory can also have been exchanged as a whole.
        dir != Path::new("")
            && !dir.ancestors().all(is_idle)
            && (is_blind && root.attributes(dir).is_ok_and(is_recent)
                || *self.has_missed.get_or_init(|| self.find_missed(root, plan, advance)))
    }

    /// Returns whether the source has an entry that is older than the walk, and that the walk has
    /// not seen.
    fn find_missed(
        &self,
        root: &DirHandle,
        plan: &TransferPlan,
        advance: &dyn Fn() -> bool,
    ) -> bool {
        let mut inodes = std::mem::take(&mut *self.inodes.lock());
        let mut todo = vec![PathBuf::new()];
        inodes.sort_unstable();
        while let Some(dir) = todo.pop() {
            // The walk reports what cannot be read.
            for name in
                root.list(&dir).into_iter().flatten().filter(|name| !is_own_name(name.as_bytes()))
            {
                if !advance() {
                    return true;
                }
                let path = dir.join(name);
                let Ok(found) = root.attributes(&path) else { continue };
                let is_directory = found.kind == EntryKind::Directory;
                if plan.exclude.matches(&path, is_directory) {
                    continue;
                }
                // A new file has no copy to lose. A strict transfer does not rely on the times to
                // tell.
                let times =
                    || root.created(&path).ok().flatten().into_iter().chain([found.modified]);
                if inodes.binary_search(&key(&found)).is_err()
                    && !(is_directory && plan.exclude.is_searched(&path))
                    && (plan.strict || times().any(|time| age(time) > self.started.elapsed()))
                {
                    return true;
                }
                if is_directory && plan.changed.as_ref().is_none_or(|dirs| dirs.affects(&path)) {
                    todo.push(path);
                }
            }
        }
        false
    }
}

/// Combines device and inode. Both are small numbers on most file systems, so their bits do not
/// meet.
fn key(entry: &Attributes) -> u64 {
    entry.id.0.reverse_bits() ^ entry.id.1
}
