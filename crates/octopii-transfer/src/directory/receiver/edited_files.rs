//! Sets a file aside that the receiver's user has edited, before the sender's version replaces it.
//!
//! A stored file has the modification time of its source, which lies before its own creation. A
//! write moves that time behind the creation. Other edits move the ctime behind the end of the last
//! transfer. So does a new mode, which only costs a needless copy. All these times are from the
//! receiver's clock. All functions block.

use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use octopii_vfs::{Attributes, DirHandle, EntryKind, Timestamp};

use crate::clock::{self, TICK};
use crate::directory::hash::hash_file;
use crate::receiver::policy::file_name::{insert_at, stem_len};
use crate::warnings::Warnings;

/// The warning about an edited file that was set aside, behind the new name.
const SET_ASIDE: &str =
    "has the edits that were made at the receiver, and the original name has the sender's version";

/// Precedes the number in the name of a file that was set aside.
const MARK: &str = " (edited ";

/// An editor that saves a new file and renames it writes that file within this time.
const SAVING: Duration = Duration::from_millis(100);

/// Finds and keeps the edits in one directory.
#[derive(Debug, Clone)]
pub(crate) struct EditedFiles {
    /// When the last transfer that has compared all files has ended, if that is recorded.
    pub(super) ended: Option<Timestamp>,
    /// When the last transfer of any files has ended.
    pub(super) latest: Timestamp,
    /// Times after `ended` in which no transfer has run.
    pub(super) pauses: Vec<Range<Timestamp>>,
    /// Whether a transfer can have stored files since `latest`.
    pub(super) was_interrupted: bool,
    pub(super) warnings: Arc<Warnings>,
}

/// The times of a file at the receiver.
#[derive(Debug, Clone, Copy)]
struct FileTimes {
    created: Option<Timestamp>,
    modified: Timestamp,
    changed: Timestamp,
    has_other_names: bool,
}

impl EditedFiles {
    /// Renames the file at `path` if it is edited, and differs from the `new` one. Returns whether
    /// it has.
    pub(super) fn set_aside(
        &self,
        base: &DirHandle,
        new: Option<&Path>,
        path: &Path,
    ) -> io::Result<bool> {
        let found = match base.status(path) {
            Ok(found) if found.attributes.kind == EntryKind::File => found,
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => return Ok(false),
        };
        let Some(changed) = found.changed else { return Ok(false) };
        let old = found.attributes;
        let created = base.created(path)?;
        let times = FileTimes {
            created,
            modified: old.modified,
            changed,
            has_other_names: found.links > 1,
        };
        let source = new.map(|new| base.attributes(new)).transpose()?;
        if !self.is_edited(times, source.map(|source| source.modified)) {
            return Ok(false);
        }
        let digest = |path, file: Attributes| hash_file(base, path, file.len, &|| true).ok();
        if let Some((new, source)) = new.zip(source)
            && source.len == old.len
            && digest(path, old).is_some_and(|old| Some(old) == digest(new, source))
        {
            return Ok(false);
        }

        let name = path.file_name().unwrap_or_default();
        for n in 1_u64.. {
            let aside =
                path.with_file_name(insert_at(name, stem_len(name), &format!("{MARK}{n})")));
            match base.rename(path, &aside, false) {
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => continue,
                renamed => renamed?,
            }
            self.warnings.add_by_name(&aside, SET_ASIDE);
            break;
        }
        Ok(true)
    }

    /// `source` is the modification time of the sender's version.
    fn is_edited(&self, file: FileTimes, source: Option<Timestamp>) -> bool {
        let FileTimes { modified, changed, .. } = file;
        let is_in_pause = self.pauses.iter().any(|it| it.start < changed && changed < it.end);
        let Some(created) = file.created else {
            return match self.ended {
                Some(ended) if changed <= ended => false,
                Some(_) if is_in_pause || changed > self.latest && !self.was_interrupted => true,
                _ => source.is_none_or(|source| modified > source),
            };
        };

        let is_written = (created..=changed).contains(&modified);
        let Some(ended) = self.ended else { return is_written };
        if changed <= ended {
            // During that transfer. If it has corrected the time, it has done so later.
            return is_written
                && (modified == changed || clock::distance(created, modified) < SAVING);
        }
        let is_in_transfer = !is_in_pause && (changed <= self.latest || self.was_interrupted);
        let may_be_stored = created > ended && is_in_transfer;
        // A snapshot of hard links moves the ctime, and keeps the content in any case.
        let may_be_linked = file.has_other_names && created <= self.latest;
        is_written || !(may_be_stored || may_be_linked)
    }
}

/// Returns whether a file was set aside under this `name`.
pub(super) fn is_set_aside(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let number = name.rsplit_once(MARK).and_then(|(_, rest)| rest.split_once(')'));
    number.is_some_and(|(number, _)| number.parse::<u64>().is_ok())
}

/// Waits until a new file is younger than a source with this time, so that it does not look edited.
#[expect(clippy::disallowed_methods, reason = "the file system has the real clock")]
pub(super) fn await_later_time(source: Timestamp) {
    if clock::distance(clock::now(), source) < TICK {
        std::thread::sleep(TICK);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_differ_from_stored_files_in_their_times() {
        let at = |seconds| Timestamp { seconds, nanoseconds: 0 };
        for (case, ended, was_interrupted, created, modified, changed, is_edited) in [
            ("stored", Some(50), false, Some(40), 10, 41, false),
            ("stored without a record", None, false, Some(40), 10, 41, false),
            ("stored by an interrupted transfer", Some(50), true, Some(60), 10, 61, false),
            ("stored from a clock that is ahead", Some(50), false, Some(40), 90, 41, false),
            ("given a newer time by a transfer", Some(50), false, Some(20), 30, 41, false),
            ("overwritten with an old time", Some(50), false, Some(40), 10, 70, true),
            ("written and given a mode without a record", None, false, Some(40), 60, 70, true),
            ("written and given a mode in a watch", Some(50), true, Some(55), 60, 70, true),
            ("stored by a watch", Some(50), false, Some(52), 10, 53, false),
            ("moved in between two rounds", Some(50), false, Some(54), 10, 54, true),
            ("the same without creation times", Some(50), false, None, 10, 54, true),
            ("overwritten during a watch", Some(50), false, Some(40), 10, 53, true),
            ("written", Some(50), false, Some(40), 70, 70, true),
            ("written during a transfer", Some(50), false, Some(40), 45, 45, true),
            ("saved and renamed without a record", None, false, Some(60), 60, 61, true),
            ("restored with its time", Some(50), false, Some(60), 5, 60, true),
            ("stored without creation times", Some(50), false, None, 10, 41, false),
            ("written without creation times", Some(50), false, None, 70, 70, true),
            ("newer than its source", None, false, None, 70, 70, true),
        ] {
            let latest = at(ended.unwrap_or(0) + 5);
            let edits = EditedFiles {
                ended: ended.map(at),
                latest,
                pauses: vec![at(53)..at(55)],
                was_interrupted,
                warnings: Arc::default(),
            };
            let file = FileTimes {
                created: created.map(at),
                modified: at(modified),
                changed: at(changed),
                has_other_names: false,
            };
            assert_eq!(edits.is_edited(file, Some(at(20))), is_edited, "{case}");
        }
    }
}
