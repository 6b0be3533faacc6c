//! Chooses whether an entry other than a directory is kept, linked or stored. Only the existing
//! copies count, so nothing here reads the disk.

use super::compare::{ComparedEntry, FileId};

/// What exists for an entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExistingCopies {
    /// The entry at the destination.
    pub(super) existing: Option<ComparedEntry>,
    /// The best match in the snapshots.
    pub(super) in_snapshot: Option<ComparedEntry>,
    pub(super) has_link_dest: bool,
}

/// A way to the first or only name of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContentChoice {
    /// The existing file stays as it is, because it is the equal file of a snapshot.
    KeepShared,
    /// The name becomes a hard link to the equal file of a snapshot.
    LinkToSnapshot,
    /// The existing file stays, and gets the wanted metadata.
    Keep,
    /// A new file gets the name.
    Store,
}

impl ContentChoice {
    /// Snapshots come before the destination, so that an equal file takes its space only once.
    const BY_PREFERENCE: [Self; 4] =
        [Self::KeepShared, Self::LinkToSnapshot, Self::Keep, Self::Store];
}

impl ExistingCopies {
    /// Returns the possible choices, the best one first. A later one applies if the file system
    /// refuses a hard link.
    pub(super) fn choices(self) -> impl Iterator<Item = ContentChoice> {
        ContentChoice::BY_PREFERENCE.into_iter().filter(move |choice| self.allows(*choice))
    }

    /// Returns the existing file that has the name after this choice.
    pub(super) fn file_after(&self, choice: ContentChoice) -> Option<FileId> {
        match choice {
            ContentChoice::KeepShared | ContentChoice::Keep => self.existing.map(|it| it.id()),
            ContentChoice::LinkToSnapshot => self.in_snapshot.map(|it| it.id()),
            ContentChoice::Store => None,
        }
    }

    fn allows(&self, choice: ContentChoice) -> bool {
        let equal = self.in_snapshot.filter(ComparedEntry::is_equal);
        match choice {
            ContentChoice::KeepShared => self
                .existing
                .zip(equal)
                .is_some_and(|(existing, equal)| existing.id() == equal.id()),
            ContentChoice::LinkToSnapshot => equal.is_some(),
            ContentChoice::Keep => self.existing.is_some_and(|existing| self.can_stay(&existing)),
            ContentChoice::Store => true,
        }
    }

    fn can_stay(&self, existing: &ComparedEntry) -> bool {
        // New metadata would reach all names of the file, and a snapshot must not change.
        let may_be_in_snapshot = self.has_link_dest && existing.status.links != 1;
        existing.is_equal() || (existing.has_content && !may_be_in_snapshot)
    }
}
