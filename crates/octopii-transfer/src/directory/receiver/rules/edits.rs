//! Applies the policy for existing names to the entries of a directory that a sender continues or
//! updates. The receiver's user can have edited them.

use octopii_vfs::EntryKind;

use super::{Action, EntryPlace};
use crate::directory::receiver::edited_files::await_later_time;
use crate::directory::receiver::failure::EntryFailure;
use crate::directory::receiver::manifest::ListedKind;
use crate::{Existing, FailureReason};

/// The warning about an entry that is kept under the policy `skip`, behind its name. Version 0.1.6
/// matches it byte for byte, to print it.
const KEPT: &str = "differs from its source in size or time, and was kept, because the receiver \
    skips existing files";

/// Returns the action that keeps an existing entry, if `action` would replace the entry against the
/// policy.
///
/// Only a watch records what its earlier transfers have stored. Otherwise, an entry also counts as
/// edited if its source has changed.
pub(crate) fn protect(
    existing: Existing,
    place: &EntryPlace<'_>,
    action: &Action,
) -> Result<Option<Action>, EntryFailure> {
    let stored_files = place.root.publisher.stored_files();
    let existing = stored_files.map_or(existing, |stored| stored.policy);
    if existing == Existing::Replace || place.listed.is_root() {
        return Ok(None);
    }
    if existing == Existing::KeepBoth
        && place.root.history.is_some()
        && let ListedKind::File { modified, .. } = place.listed.content
    {
        await_later_time(modified);
    }
    if matches!(action, Action::Skip | Action::Look | Action::Keep { .. }) {
        return Ok(None);
    }
    let Some(found) = place.found()? else { return Ok(None) };
    if place.listed.is_directory() && found.attributes.kind == EntryKind::Directory {
        return Ok(None);
    }
    if stored_files.is_some_and(|stored| !stored.is_edited(&place.listed.path, &found.attributes)) {
        return Ok(None);
    }

    match existing {
        Existing::Skip if !place.listed.is_directory() => {
            place.root.warnings.add_by_name(&place.listed.path, KEPT);
            Ok(Some(Action::Keep { correction: None }))
        }
        Existing::Skip | Existing::Refuse => Err(EntryFailure::new(
            FailureReason::NameConflict,
            "the receiver has it with another type, size or time, and overwrites nothing: remove \
             it there, compare the content with `--checksum`, or use `--existing replace`",
        )),
        // The publisher keeps an edit when the new version has arrived.
        Existing::KeepBoth | Existing::Replace => Ok(None),
    }
}

/// Records that the existing entry equals its source, so that a watch may update it later.
pub(crate) fn record_unchanged(place: &EntryPlace<'_>, is_corrected: bool) {
    let Some(stored_files) = place.root.publisher.stored_files() else { return };
    let path = &place.listed.path;
    let found = match place.found() {
        Ok(Some(found)) if !is_corrected => Ok(found.attributes),
        _ => place.base().attributes(path),
    };
    // Without a record, the entry counts as edited.
    if let Ok(found) = found {
        stored_files.insert(path, &found);
    }
}
