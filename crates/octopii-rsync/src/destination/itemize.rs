//! The line of `-i` for an entry. rsync's rules for it have many exceptions, and none of them
//! changes a file.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::compare::ComparedEntry;
use super::entry::EntryAtDestination;
use super::metadata::{MetadataRules, WantedMetadata};
use crate::change::Item;
use crate::change::flags::{ChangedAttributes, EntryClass, Flags, UpdateKind};

/// What has happened to an entry, as rsync tells it.
#[derive(Debug, Clone, Copy)]
pub(super) struct ItemizedLine<'a> {
    pub(super) update: UpdateKind,
    /// The entry whose differences the line shows. Without one, the entry counts as new.
    pub(super) baseline: Option<ComparedEntry>,
    /// The other name of the file, which follows ` => `.
    pub(super) linked_to: Option<&'a Path>,
}

impl ItemizedLine<'_> {
    /// Returns `None` if the options ask for no line. `has_existed` is whether the destination had
    /// the entry.
    pub(super) fn item(
        &self,
        rules: &MetadataRules,
        entry: &EntryAtDestination<'_>,
        wanted: &WantedMetadata,
        has_existed: bool,
    ) -> Option<Item> {
        let options = &rules.options;
        // Unlike rsync, a device that replaces a file is compared with the entry in `--link-dest`.
        let changes = self.baseline.map(|baseline| self.changes(rules, entry, &baseline));
        let flags = Flags::Listed { update: self.update, class: entry.class, changes };
        // A further name is no news if a snapshot has it too.
        let is_news = !flags.is_unchanged() || (self.linked_to.is_some() && has_existed);
        let shows_all = options.itemize_changes >= 2 || options.level("name") >= 2;
        let is_uncreated_root =
            entry.is_root() && options.existing && options.dry_run && !has_existed;
        if is_uncreated_root || !(is_news || shows_all) {
            return None;
        }
        let link = match self.linked_to {
            Some(name) => [b" => ", name.as_os_str().as_bytes()].concat(),
            None if entry.class == EntryClass::Link => [b" -> ", entry.target].concat(),
            None => Vec::new(),
        };
        Some(Item {
            link,
            size: entry.size(),
            mode: wanted.mode,
            modified: entry.inode.modified.seconds,
            owner: wanted.owner_or(entry.inode.owner.unwrap_or_default()),
            ..Item::new(flags, entry.path, entry.class)
        })
    }

    fn changes(
        &self,
        rules: &MetadataRules,
        entry: &EntryAtDestination<'_>,
        baseline: &ComparedEntry,
    ) -> ChangedAttributes {
        let options = &rules.options;
        let mut changes = baseline.changes;
        changes.value = match entry.class {
            EntryClass::File => self.update == UpdateKind::Transferred && options.checksum,
            EntryClass::Directory => false,
            EntryClass::Link | EntryClass::Device | EntryClass::Special => {
                self.update == UpdateKind::Created
            }
        };
        if self.update == UpdateKind::Created && entry.is_directory() && options.times {
            // A new directory is compared with that of a snapshot, and its time counts even with
            // `-O`.
            changes.time =
                !rules.is_same_time(baseline.status.attributes.modified, entry.inode.modified);
        } else if !rules.sets_time(entry.class) && self.is_made_anew(baseline) {
            changes.time = true;
            // With `-t -J`, rsync has the small letter for a link, although it gets the current
            // time.
            changes.is_time_now = !(entry.class == EntryClass::Link && options.times);
        }
        changes
    }

    fn is_made_anew(&self, baseline: &ComparedEntry) -> bool {
        let has_other_metadata =
            !ChangedAttributes { size: false, time: false, ..baseline.changes }.is_empty();
        match self.update {
            UpdateKind::Transferred => true,
            UpdateKind::Created => !baseline.has_content || has_other_metadata,
            UpdateKind::HardLinked | UpdateKind::Kept => self.linked_to.is_some(),
        }
    }
}
