//! Names what a copy destroys, although the user has only asked for new content.

use std::path::PathBuf;

use octopii_vfs::{EntryKind, Status};

use super::trials::owner_of_new_file;
use super::{Action, EntryPlace, LinkOrSpecial};
use crate::warnings::{Loss, Owner, describe_new_owner, expected_owner};

const REPLACED_LINK: &str =
    "was a symlink at the destination, and the copy replaces the symlink, not its target";

/// Adds the warnings about the replaced entries of one transfer.
pub(crate) struct LossReporter {
    is_dry_run: bool,
    /// Of the directory in which a file was last replaced.
    latest: Option<NewFileOwner>,
}

/// The owner that a new file gets in a directory.
struct NewFileOwner {
    dir: PathBuf,
    owner: Owner,
    is_from_trial: bool,
}

impl LossReporter {
    pub(crate) fn new(is_dry_run: bool) -> Self {
        Self { is_dry_run, latest: None }
    }

    /// Warns of what the accepted `action` loses.
    pub(crate) fn note(&mut self, place: &EntryPlace<'_>, action: &Action) {
        let path = &place.listed.path;
        match action {
            Action::Skip | Action::Look | Action::Keep { .. } => return,
            Action::Create { node: LinkOrSpecial::Link(_), .. } => return,
            Action::Enter { .. } if place.listed.is_root() => return,
            _ => {}
        }
        // Only a look before the action shows what it has replaced.
        let Some(Some(found)) = place.found.get() else { return };

        match (found.attributes.kind, action) {
            (EntryKind::Link, _) => {
                place.root.warnings.add_loss(Loss::Symlink, path, REPLACED_LINK);
            }
            // With `-a`, the user has asked for the owner of the source.
            (EntryKind::File, Action::Request { metadata, .. }) if metadata.archived.is_none() => {
                if let Some(change) = self.describe_owner_change(place, found) {
                    place.root.warnings.add_loss(Loss::Owner, path, &change);
                }
            }
            _ => {}
        }
    }

    fn describe_owner_change(&mut self, place: &EntryPlace<'_>, found: &Status) -> Option<String> {
        let path = &place.listed.path;
        let old = found.owner?;
        let dir = path.parent()?;
        if self.latest.as_ref().is_none_or(|latest| latest.dir != dir) {
            let owner = expected_owner(&place.base().status(dir).ok()?);
            self.latest = Some(NewFileOwner { dir: dir.to_owned(), owner, is_from_trial: false });
        }

        // Some file systems give all files one owner, or map that of root.
        let new = self.latest.as_mut()?;
        if new.owner != old && !new.is_from_trial && !self.is_dry_run {
            new.owner = owner_of_new_file(place.root, path)?;
            new.is_from_trial = true;
        }
        describe_new_owner(old, new.owner)
    }
}
