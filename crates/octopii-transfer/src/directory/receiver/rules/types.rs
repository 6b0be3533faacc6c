//! Keeps the type of an existing entry. A symlink at the destination often leads to shared storage,
//! and a copy that replaced it would cut that off.

use std::os::unix::ffi::OsStrExt;

use octopii_vfs::EntryKind;

use super::{Action, EntryPlace};
use crate::FailureReason;
use crate::directory::path::stays_inside;
use crate::directory::receiver::failure::{EntryFailure, failed};
use crate::directory::receiver::manifest::ListedKind;
use crate::directory::receiver::metadata::is_unfinished;

/// Fails if `action` would replace an entry of another type, and the user has not asked for that.
pub(crate) fn check(
    place: &EntryPlace<'_>,
    action: &Action,
    deletes: bool,
) -> Result<(), EntryFailure> {
    let EntryPlace { root, listed, .. } = place;
    let Some(precedence) = root.precedence else { return Ok(()) };
    if matches!(action, Action::Skip | Action::Look | Action::Keep { .. }) || listed.is_root() {
        return Ok(());
    }
    let Some(found) = place.found()? else { return Ok(()) };
    let existing = found.attributes.kind;
    let wanted = match (&listed.content, action) {
        (ListedKind::Directory { .. }, _) => EntryKind::Directory,
        (ListedKind::Link { .. }, _) => EntryKind::Link,
        (ListedKind::Special(_), _) => EntryKind::Special,
        (_, Action::LinkToEarlier { first_path, .. }) => {
            root.base.attributes(first_path).map_or(EntryKind::File, |first| first.kind)
        }
        _ => EntryKind::File,
    };
    // The entry can be what the receiver's user has put in the place of a link that earlier
    // transfers have left out.
    let may_lose_to_link = wanted == EntryKind::Link && !precedence.links && listed.inode.is_none();
    if existing == wanted {
        return if may_lose_to_link { check_target(place) } else { Ok(()) };
    }

    let is_empty =
        existing == EntryKind::Directory && root.staging.unused_dir(&listed.path).is_some();
    if is_empty && is_unfinished(found.attributes.mode) {
        return Ok(());
    }
    let has_content = matches!(existing, EntryKind::File | EntryKind::Directory) && !is_empty;
    let needs_links = may_lose_to_link && has_content;
    let options = match (deletes, needs_links) {
        (true, false) => return Ok(()),
        (false, false) => "`--delete`",
        (_, true) => "`--delete` with `-l` or `-a`",
    };
    let why = format!(
        "is {} at the destination, and {} at the source: exclude it, or replace it by {options}",
        name(existing),
        name(wanted)
    );
    Err(EntryFailure::new(FailureReason::NameConflict, why))
}

/// Fails if the existing symlink is one that no transfer with default options creates.
fn check_target(place: &EntryPlace<'_>) -> Result<(), EntryFailure> {
    let target = place.base().read_link(&place.listed.path).map_err(failed("reading the link"))?;
    if stays_inside(target.as_bytes(), place.listed.depth) {
        return Ok(());
    }
    let why = "points outside the directory at the destination, and has another target at the \
        source: exclude it, or replace it by `-l` or `-a`";
    Err(EntryFailure::new(FailureReason::NameConflict, why))
}

fn name(kind: EntryKind) -> &'static str {
    match kind {
        EntryKind::File => "a file",
        EntryKind::Directory => "a directory",
        EntryKind::Link => "a symlink",
        EntryKind::Special => "a special file",
    }
}
