//! Applies the policy for existing names to the entries of a directory that a sender continues or
//! updates. The receiver's user can have edited them.

use octopii_vfs::{EntryKind, Status};

use super::{Action, EntryPlace};
use crate::directory::receiver::failure::EntryFailure;
use crate::directory::receiver::manifest::Content;
use crate::released_text::KEPT;
use crate::{Existing, FailureReason, display_path};

/// Returns the action that keeps an existing entry, if `action` would replace the entry against the
/// policy.
///
/// Nothing records what an earlier transfer has stored. An entry therefore also counts as edited
/// if its source has changed.
pub(crate) fn protect(
    existing: Existing,
    place: &EntryPlace<'_>,
    action: &Action,
) -> Result<Option<Action>, EntryFailure> {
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

    match existing {
        Existing::Skip => {
            place.root.warnings.add_by_name(&place.listed.path, KEPT);
            let is_directory = place.listed.is_directory();
            Ok(Some(if is_directory { Action::Look } else { Action::Keep { correction: None } }))
        }
        Existing::Refuse => Err(EntryFailure::new(
            FailureReason::NameConflict,
            "the receiver has another version, and refuses to overwrite it: remove it there, or \
             use `--existing replace`",
        )),
        _ => {
            warn_if_newer(place, &found);
            Ok(None)
        }
    }
}

fn warn_if_newer(place: &EntryPlace<'_>, found: &Status) {
    let EntryPlace { root, listed, .. } = place;
    let Content::File { modified, .. } = listed.content else { return };
    let own = found.attributes.modified;
    let is_newer = own > modified && !root.probe.is_same_time(&listed.path, own, modified);
    if found.attributes.kind == EntryKind::File && is_newer {
        tracing::warn!(
            target: "octopii::advice",
            "{} is newer than its source, but is overwritten, because `keep-both` updates a \
             directory of the same source. `--existing skip` would have kept it",
            display_path(&root.base_path.join(&listed.path))
        );
    }
}
