//! Applies the policy for existing names to the entries of a directory that a sender continues or
//! updates. The receiver's user can have edited them.

use octopii_vfs::{EntryKind, Status};

use super::{Action, EntryPlace};
use crate::directory::receiver::failure::EntryFailure;
use crate::directory::receiver::manifest::ListedKind;
use crate::released_text::KEPT;
use crate::{Existing, FailureReason, display_path};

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
        Existing::KeepBoth if is_newer(place, &found) => {
            tracing::warn!(
                target: "octopii::advice",
                "{} is newer than its source, but `keep-both` overwrites it, because its directory \
                 has the same source. `--existing skip` would keep it",
                display_path(&place.root.base_path.join(&place.listed.path))
            );
            Ok(None)
        }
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

/// Returns whether `found` is a file that can have been written after its source.
fn is_newer(place: &EntryPlace<'_>, found: &Status) -> bool {
    let EntryPlace { root, listed, .. } = place;
    if found.attributes.kind != EntryKind::File {
        return false;
    }
    let own = found.attributes.modified;
    match listed.content {
        ListedKind::File { modified, .. } => {
            own > modified && !root.probe.is_same_time(&listed.path, own, modified)
        }
        // An edit of a file that still has its other names is reported for the first one.
        ListedKind::HardLink { .. } => found.links == 1,
        // The manifest has no time to compare.
        _ => true,
    }
}
