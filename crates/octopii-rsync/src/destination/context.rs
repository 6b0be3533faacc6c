//! Gathers what the decision about an entry needs: its wanted metadata, and what exists for it.
//! Blocks.

use std::path::Path;
use std::sync::Arc;

use octopii_transfer::internal::rules::Metadata;
use octopii_vfs::{DirHandle, Status};

use super::compare::{ComparedEntry, EntryComparer, LinkDestMatch};
use super::entry::{EntryAtDestination, EntryLookup};
use super::hard_links::{HardLinkKey, LaterName};
use super::itemize::ItemizedLine;
use super::metadata::{MetadataContext, MetadataSetter, WantedMetadata, default_mode};
use super::{Destination, DestinationState, TransferPass};
use crate::change::Change;
use crate::change::flags::EntryClass;
use crate::names::{ACLS, value};
use crate::source::NO_SOURCE;

/// All that is known about an entry that the options copy.
pub(super) struct EntryContext<'a> {
    pub(super) destination: &'a Destination,
    pub(super) lookup: &'a dyn EntryLookup,
    pub(super) entry: EntryAtDestination<'a>,
    /// The entry at the destination: under its own name, or else under `later`.
    pub(super) existing: Option<ComparedEntry>,
    /// With `-H`, the name under which the destination has a file whose first name is new.
    pub(super) later: Option<LaterName>,
    /// The best match below `--link-dest`, after [`search_snapshots`](Self::search_snapshots).
    pub(super) in_snapshot: Option<LinkDestMatch<'a>>,
    metadata_context: MetadataContext,
    wanted: WantedMetadata,
}

impl<'a> EntryContext<'a> {
    /// Looks at the destination. `first_of` is set if the entry is the first one of several names.
    pub(super) fn new(
        destination: &'a Destination,
        state: &mut DestinationState,
        lookup: &'a dyn EntryLookup,
        entry: EntryAtDestination<'a>,
        first_of: Option<&HardLinkKey>,
    ) -> Self {
        let later = match first_of {
            Some(key) if entry.occupant_of_its_class().is_none() => {
                state.hard_links.name_at_destination(key)
            }
            _ => None,
        };
        let found = later.as_ref().map(|later| later.status).or(entry.occupant_of_its_class());
        let metadata_context = destination.metadata_context(state, lookup.base(), &entry, found);
        let wanted = destination.rules.wanted(entry.inode, metadata_context);
        let comparer =
            EntryComparer { rules: &destination.rules, entry: &entry, wanted: &wanted, lookup };
        let existing = found.map(|status| match &later {
            Some(later) => comparer.compare(&later.top, later.below_top(), status),
            None => comparer.compare(lookup.base(), entry.path, status),
        });
        Self {
            destination,
            lookup,
            entry,
            existing,
            later,
            in_snapshot: None,
            metadata_context,
            wanted,
        }
    }

    /// Looks below `--link-dest` for the [`known_name`](Self::known_name). The `other_names` of the
    /// file count only if no snapshot has that name, and the content would otherwise travel.
    pub(super) fn search_snapshots(&mut self, other_names: &[&Path]) {
        // rsync takes any other class from a snapshot only if the entry is new.
        let is_new = self.existing.is_none() && !self.entry.replaces_directory();
        if self.entry.class != EntryClass::File && !is_new {
            return;
        }
        let snapshots = self.destination.snapshots();
        let comparer = EntryComparer {
            rules: &self.destination.rules,
            entry: &self.entry,
            wanted: &self.wanted,
            lookup: self.lookup,
        };
        self.in_snapshot = comparer.find_in_snapshots(snapshots, &[self.known_name()]);
        if self.in_snapshot.is_none() && !self.has_content() {
            self.in_snapshot = comparer.find_in_snapshots(snapshots, other_names);
        }
    }

    /// Returns the name under which the destination has the entry, or will have it.
    pub(super) fn known_name(&self) -> &Path {
        self.later.as_ref().map_or(self.entry.path, |later| &later.path)
    }

    /// Returns whether the destination has the content of the source.
    pub(super) fn has_content(&self) -> bool {
        self.existing.is_some_and(|existing| existing.has_content)
    }

    /// Returns whether `--append-verify` leaves a changed file alone, because its copy is not
    /// shorter.
    pub(super) fn has_nothing_to_append(&self) -> bool {
        let is_as_long = self
            .entry
            .occupant_of_its_class()
            .is_some_and(|found| found.attributes.len >= self.entry.len);
        self.destination.options().append_verify
            && self.entry.class == EntryClass::File
            && is_as_long
            && !self.has_content()
    }

    /// Returns whether an existing time within `--modify-window` stays. With `-c`, rsync corrects
    /// that of a file too.
    pub(super) fn tolerates_time(&self) -> bool {
        self.entry.is_directory() || (self.has_content() && !self.destination.options().checksum)
    }

    pub(super) fn setter(&self) -> Arc<MetadataSetter> {
        let existing_time = self.existing.map(|existing| existing.status.attributes.modified);
        Arc::new(MetadataSetter {
            rules: Arc::clone(&self.destination.rules),
            report: Arc::clone(&self.destination.report),
            path: self.entry.path.to_owned(),
            metadata_context: self.metadata_context,
            tolerated_time: if self.tolerates_time() { existing_time } else { None },
        })
    }

    /// Returns the usual [`ItemizedLine::baseline`]: what has the entry's own name, at the
    /// destination or else in a snapshot.
    pub(super) fn baseline(&self) -> Option<ComparedEntry> {
        if self.later.is_some() {
            return None;
        }
        let in_snapshot = self.in_snapshot.as_ref().filter(|found| found.name == self.entry.path);
        self.existing.or(in_snapshot.map(|found| found.compared))
    }

    /// Returns what to report when the entry is done.
    pub(super) fn change(&self, line: ItemizedLine<'_>) -> Option<Change> {
        if self.metadata_context.ignores_source {
            return None;
        }
        line.item(&self.destination.rules, &self.entry, &self.wanted, self.existing.is_some())
            .map(Change::Item)
    }

    pub(super) fn has_link_dest(&self) -> bool {
        !self.destination.options().link_dest.is_empty()
    }

    /// Returns the metadata that the receiver sets on the entry.
    pub(super) fn metadata(&self) -> Metadata {
        self.lookup.metadata(self.entry.inode, self.setter())
    }
}

impl Destination {
    fn metadata_context(
        &self,
        state: &mut DestinationState,
        base: &DirHandle,
        entry: &EntryAtDestination<'_>,
        found: Option<Status>,
    ) -> MetadataContext {
        let ignores_source = if state.pass != TransferPass::Copy {
            true
        } else if entry.is_root() {
            !self.scope.has_root() || value(&entry.inode.attributes, NO_SOURCE).is_some()
        } else {
            self.is_only_implied(entry.path)
        };
        let needs_new_mode = found.is_none() && (ignores_source || !self.options().perms);
        MetadataContext {
            class: entry.class,
            found_mode: found.map(|found| found.attributes.mode),
            new_mode: if needs_new_mode { self.new_mode(state, base, entry.path) } else { 0 },
            ignores_source,
        }
    }

    /// Returns the permissions that the default ACL of its directory, or else the umask, allows a
    /// new entry.
    fn new_mode(&self, state: &mut DestinationState, base: &DirHandle, path: &Path) -> u32 {
        let dir = path.parent().unwrap_or(path);
        if let Some((known, mode)) = &state.new_mode
            && known == dir
        {
            return *mode;
        }
        let attributes = base.extended_attributes(dir).unwrap_or_default();
        let mode = value(&attributes, ACLS[1]).map_or(0o777 & !self.rules.umask, default_mode);
        state.new_mode = Some((dir.to_owned(), mode));
        mode
    }
}
