//! Finds the files that can differ from their copy although size and modification time are equal.
//!
//! A reproducible build gives every version of a file the same time, and a rename keeps the time.
//! Both move the ctime, which no program can set. The receiver remembers when the last complete
//! transfer began, by the sender's clock. A file whose ctime is younger gets a digest in the
//! manifest, unless its modification time already shows the change.
//!
//! If the last transfer had other patterns, it may have skipped a changed file. The sender then
//! considers all changes since the first copy.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use octopii_vfs::{Status, Timestamp, VfsDir};

use super::nanoseconds;
use crate::TransferPlan;
use crate::clock::{self, TICK};
use crate::directory::protocol::{SourceStamp, directory_mark, origin_mark};
use crate::sender::source::COARSE_TIME;

/// Compares a source with the state from which the receiver's copy was made.
#[derive(Debug)]
pub(crate) struct HiddenChanges {
    pub(crate) now: SourceStamp,
    pub(crate) copied: SourceStamp,
}

impl SourceStamp {
    /// Returns the stamp of the directory `root`, which has the real path `at`. Blocks.
    pub(super) fn now(root: &dyn VfsDir, at: &Path, plan: &TransferPlan) -> Self {
        let directory = directory_mark(root, Path::new(""));
        let mut selection =
            format!("{:?} {}", plan.copy_links, plan.exclude.as_text()).into_bytes();
        for (path, depth) in plan.exclude.selected().into_iter().flatten() {
            selection.extend([0, depth as u8]);
            selection.extend(path.as_os_str().as_bytes());
        }
        let began = clock::now();
        Self {
            directory: directory.unwrap_or_else(|| origin_mark(at.as_os_str().as_bytes())),
            selection: origin_mark(&selection),
            began,
            first_began: began,
            lacks_acls: false,
        }
    }
}

impl HiddenChanges {
    /// Returns whether only a digest can show that the copy equals the `file`, whose directory
    /// has had these `moves`.
    pub(super) fn may_affect(&self, file: &Status, moves: DirMoves) -> bool {
        let Some(changed) = file.changed else { return false };
        let modified = file.attributes.modified;
        let is_replaced = self.now.directory != self.copied.directory || self.is_recent(changed);
        let was_compared = self.now.selection == self.copied.selection;

        // A time with a fraction belongs to one moment, so a recent one differs from the copy's. An
        // old one is rarely shared, and not worth reading every directory that has got an entry.
        if modified.nanoseconds != 0 {
            // If the last transfer may have skipped the file, a move before it counts too.
            let since = if was_compared { self.copied.began } else { self.copied.first_began };
            let own_move = (changed != modified).then_some(changed);
            let is_moved = own_move.max(moves.likely).is_some_and(|time| is_after(time, since));
            // Without that time, the skipped copy can be from another source directory.
            let has_other_source = since == Timestamp::default();
            return (is_replaced || is_moved || has_other_source) && modified < self.copied.began;
        }
        is_replaced || !was_compared || moves.possible.is_some_and(|time| self.is_recent(time))
    }

    /// Returns whether the last transfer has seen that the `file` has no ACL. Asking the system
    /// takes as long as all other work for an unchanged file.
    pub(super) fn rules_out_acl(&self, file: &Status, moves: DirMoves) -> bool {
        let Self { now, copied } = self;
        let was_read = now.directory == copied.directory && now.selection == copied.selection;
        let is_untouched = file.changed.is_some()
            && file.changed.max(moves.possible).is_some_and(|time| !self.is_recent(time));
        copied.lacks_acls && was_read && is_untouched
    }

    /// Returns whether a time of the file system can lie after the start of the last transfer.
    fn is_recent(&self, time: Timestamp) -> bool {
        is_after(time, self.copied.began)
    }
}

/// Returns whether a `time` of the file system can lie after a `moment` of the clock.
fn is_after(time: Timestamp, moment: Timestamp) -> bool {
    let resolution = if time.nanoseconds == 0 { COARSE_TIME } else { TICK };
    nanoseconds(time) + resolution.as_nanos() as i128 > nanoseconds(moment)
}

/// The latest times at which a directory, or one between it and the root, can have been renamed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DirMoves {
    /// Its own ctime.
    changed: Option<Timestamp>,
    /// A rename moves the ctime of the directory and of its new parent.
    possible: Option<Timestamp>,
    /// Unlike a new entry, it does not move the modification time of the directory too.
    likely: Option<Timestamp>,
}

impl DirMoves {
    /// Returns the moves of a directory that can be another one than before, without a new ctime
    /// that the walk sees.
    pub(super) fn untraceable(self) -> Self {
        Self { possible: Some(clock::now()), ..self }
    }

    /// `parent` is `None` for the root.
    pub(super) fn of(dir: &Status, parent: Option<Self>) -> Self {
        let parent = parent.unwrap_or_default();
        let possible = dir.changed.min(parent.changed);
        let likely = possible.filter(|_| dir.changed != Some(dir.attributes.modified));
        Self {
            changed: dir.changed,
            possible: possible.max(parent.possible),
            likely: likely.max(parent.likely),
        }
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::{Attributes, EntryKind};

    use super::*;

    const FIXED: Timestamp = Timestamp { seconds: 1, nanoseconds: 0 };
    const OLD: Timestamp = Timestamp { seconds: 50, nanoseconds: 7 };
    const BEFORE_COPY: Timestamp = Timestamp { seconds: 55, nanoseconds: 7 };
    const LATER: Timestamp = Timestamp { seconds: 70, nanoseconds: 7 };
    const NEW: Timestamp = Timestamp { seconds: 150, nanoseconds: 7 };
    const COPIED: SourceStamp = SourceStamp {
        directory: [1; 16],
        selection: [1; 16],
        began: Timestamp { seconds: 100, nanoseconds: 0 },
        first_began: Timestamp { seconds: 60, nanoseconds: 0 },
        lacks_acls: true,
    };

    #[test]
    fn only_files_whose_time_proves_nothing_are_hashed() {
        let other_directory = SourceStamp { directory: [2; 16], ..COPIED };
        let other_selection = SourceStamp { selection: [2; 16], ..COPIED };
        let two_sources = SourceStamp { first_began: Timestamp::default(), ..other_selection };
        let unknown = SourceStamp::default();

        for (case, copied, modified, changed, moved, is_hashed) in [
            ("an unpacked archive", COPIED, FIXED, OLD, None, false),
            ("a new reproducible build", COPIED, FIXED, NEW, None, true),
            ("an older build under this name", COPIED, FIXED, OLD, Some(NEW), true),
            ("an older build elsewhere", other_directory, FIXED, OLD, None, true),
            ("a build that was excluded", other_selection, FIXED, OLD, None, true),
            ("a build beside an unknown copy", unknown, FIXED, OLD, None, true),
            ("an untouched file", COPIED, OLD, OLD, Some(NEW), false),
            ("an untouched file with new patterns", other_selection, OLD, OLD, None, false),
            ("an untouched file beside an unknown copy", unknown, OLD, OLD, None, false),
            ("a written file", COPIED, NEW, NEW, None, false),
            ("a fresh checkout", other_directory, NEW, NEW, None, false),
            ("a renamed file", COPIED, OLD, NEW, None, true),
            ("a file that was renamed and compared", COPIED, OLD, LATER, None, false),
            ("a file that was renamed and excluded", other_selection, OLD, LATER, None, true),
            ("a restored file with new patterns", other_selection, OLD, BEFORE_COPY, None, false),
            ("a file that its new source has excluded", two_sources, OLD, OLD, None, true),
            ("a written file with new patterns", other_selection, LATER, LATER, None, false),
        ] {
            let kind = EntryKind::File;
            let mut file = Status::from(Attributes { kind, len: 1, mode: 0, modified, id: (0, 0) });
            file.changed = Some(changed);
            let changes = HiddenChanges { now: COPIED, copied };
            let moves = DirMoves { possible: moved, ..DirMoves::default() };
            assert_eq!(changes.may_affect(&file, moves), is_hashed, "{case}");
        }
    }
}
