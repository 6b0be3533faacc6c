//! The rules that make a directory a copy of its source.
//!
//! A mirror never follows a link, and never changes a file with several names, which can lie
//! outside the directory. It stores a new file instead. Links and hard links can therefore lead
//! anywhere without harm.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::{DirHandle, EntryKind, ExtendedAttributes, SpecialFile, Status};

use super::snapshots::{LinkDestSnapshots, SnapshotSearch};
use super::trials::{is_like_new, is_needed_copy};
use super::{Action, Decision, EntryPlace, LinkOrSpecial, ReceiveRules, RuleSettings};
use crate::FailureReason;
use crate::directory::path::{check_entry_name, direct_target, stays_inside};
use crate::directory::protocol::OpenMessage;
use crate::directory::receiver::edited_files::is_set_aside;
use crate::directory::receiver::failure::{EntryFailure, LEADS_OUTSIDE, failed};
use crate::directory::receiver::hard_link::HardLinkTargets;
use crate::directory::receiver::manifest::{IncomingEntry, ListedKind};
use crate::directory::receiver::metadata::{ListedMetadata, Metadata};
use crate::directory::receiver::stored_files::StoredFiles;
use crate::receiver::write::layout::StagedFileLayout;

#[derive(Debug)]
pub(crate) struct MirrorRules {
    /// The options of the sender.
    open: Arc<OpenMessage>,
    link_targets: Arc<HardLinkTargets>,
    pub(super) snapshots: LinkDestSnapshots,
    pub(super) links: AllowedLinks,
    /// Returns the mode of a file, from that which the policy allows.
    pub(super) file_mode: fn(u32) -> u32,
    pub(super) conventions: RuleSettings,
    stored_files: Option<Arc<StoredFiles>>,
    /// Whether the files stay that were set aside for their edits.
    pub(crate) keeps_edits: bool,
}

/// The symbolic links that a sender can create.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AllowedLinks {
    None,
    Inside,
    Any,
}

type DecisionResult<'a> = Result<Box<dyn Decision + 'a>, EntryFailure>;

/// An existing entry that can stay.
#[derive(Default)]
struct KeptEntry {
    correction: Option<Metadata>,
    /// Its status and extended attributes before a correction, if an archive transfer could read
    /// them.
    before: Option<(Status, ExtendedAttributes)>,
}

/// Prefers the existing entry. Otherwise, `replace` returns one way after the other to a new one.
struct KeepOrReplace<F> {
    action: Action,
    before: Option<(Status, ExtendedAttributes)>,
    replace: F,
}

impl ReceiveRules for MirrorRules {
    fn conventions(&self) -> RuleSettings {
        self.conventions
    }

    fn decide<'a>(
        &'a self,
        listed: &'a IncomingEntry,
        place: &'a EntryPlace<'a>,
    ) -> DecisionResult<'a> {
        match &listed.content {
            &ListedKind::File { mode, modified, .. } => {
                self.file(place, ListedMetadata { mode, modified, inode: listed.inode.clone() })
            }
            ListedKind::Directory { .. } => {
                Ok(Box::new(Action::Enter { setter: None, prunes: true }))
            }
            ListedKind::Link { target, is_direct } => {
                self.node(place, self.admit_link(place, target, *is_direct)?)
            }
            ListedKind::Special(kind) => self.node(place, admit_special(place, *kind)?),
            ListedKind::HardLink { first, first_path } => {
                Ok(Box::new(self.hard_link(place, *first, first_path)?))
            }
            ListedKind::Kept | ListedKind::LeftOut(_) => Ok(Box::new(Action::Skip)),
        }
    }

    fn finish(&self, _is_stopped: &dyn Fn() -> bool) -> io::Result<()> {
        self.snapshots.advise_if_useless();
        Ok(())
    }

    fn first_snapshot(&self) -> Option<DirHandle> {
        self.snapshots.first.clone()
    }

    fn protects(&self, _: &DirHandle, path: &Path, found: &Status, _is_inner: bool) -> bool {
        let is_edited = |stored: &Arc<StoredFiles>| stored.is_edited(path, &found.attributes);
        self.stored_files.as_ref().is_some_and(is_edited)
            || (self.keeps_edits && path.file_name().is_some_and(is_set_aside))
    }

    fn remove(
        &self,
        path: &Path,
        _: &Status,
        remove: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<bool> {
        remove()?;
        self.stored_files.iter().for_each(|stored| stored.remove(path));
        Ok(true)
    }
}

impl MirrorRules {
    pub(crate) fn new(
        open: Arc<OpenMessage>,
        link_targets: Arc<HardLinkTargets>,
        snapshots: LinkDestSnapshots,
        links: AllowedLinks,
        stored_files: Option<Arc<StoredFiles>>,
    ) -> Self {
        Self {
            open,
            link_targets,
            snapshots,
            links,
            file_mode: |mode| mode,
            conventions: RuleSettings::default(),
            stored_files,
            keeps_edits: false,
        }
    }

    /// Keeps an equal file, or else links one from a snapshot, or else requests the content.
    fn file<'a>(&'a self, place: &'a EntryPlace<'a>, stated: ListedMetadata) -> DecisionResult<'a> {
        let path = &place.listed.path;
        let mut metadata = Metadata::new(place.archive, path, stated, None);
        metadata.mode = (self.file_mode)(metadata.mode);

        let found = place.found()?;
        let found_kind = found.map(|found| found.attributes.kind);
        let mut kept = None;
        if let Some(found) = &found {
            metadata.take_place_of(place.base(), found, place.root.precedence);
            if has_content(place, found, &metadata) {
                if place.root.only_compares() {
                    metadata.modified = found.attributes.modified;
                }
                kept = self.keep(place, found, &metadata);
            }
        }
        if kept.is_some() {
            self.snapshots.note_match();
        }

        if kept.is_none() && self.open.dry_run {
            metadata.predict_replacement(path)?;
        }

        let mut search = self.snapshots.search(&self.link_targets);
        let replace = move || next_replacement(place, found_kind, &metadata, &mut search);
        Ok(Box::new(KeepOrReplace::new(kept, replace)))
    }

    /// Keeps an equal link or special file, or else creates it.
    fn node<'a>(&self, place: &EntryPlace<'_>, node: LinkOrSpecial) -> DecisionResult<'a> {
        let IncomingEntry { path, inode, .. } = place.listed;
        let metadata = inode
            .clone()
            .map(|inode| Metadata::new(place.archive, path, ListedMetadata::of_inode(inode), None));

        let mut kept = None;
        if let Some(found) = place.found()?
            && is_node(place, &found, &node)?
        {
            kept = match &metadata {
                Some(metadata) => self.keep(place, &found, metadata),
                None => Some(KeptEntry::default()),
            };
        }

        let replace = move || Action::Create { node: node.clone(), metadata: metadata.clone() };
        Ok(Box::new(KeepOrReplace::new(kept, replace)))
    }

    /// Compares the metadata of an entry with the right content. Returns `None` if a new entry must
    /// replace it.
    fn keep(&self, place: &EntryPlace<'_>, found: &Status, wanted: &Metadata) -> Option<KeptEntry> {
        let path = &place.listed.path;
        let has_other_names = found.links > 1;
        let Some(archived) = &wanted.archived else {
            if found.attributes.mode == wanted.mode && has_time(place, found, wanted) {
                return Some(KeptEntry::default());
            }
            // Among the transfers of a watch, a correction would later look like an edit.
            let is_watch = place.root.history.as_ref().is_some_and(|history| history.is_partial());
            if has_other_names || (self.keeps_edits && is_watch) {
                return None;
            }
            return Some(KeptEntry { correction: Some(wanted.clone()), before: None });
        };

        let attributes = place.base().extended_attributes(path).ok();
        let is_current = attributes.as_ref().is_some_and(|all| archived.matches(found, all));
        if !has_other_names {
            let correction = (!is_current).then(|| wanted.clone());
            return Some(KeptEntry { correction, before: attributes.map(|all| (*found, all)) });
        }

        // A new file would be no better if this user or this file system cannot set what differs.
        let is_good_enough = if is_current {
            true
        } else if self.open.dry_run {
            attributes.is_some_and(|all| !archived.corrects(found, &all))
        } else {
            is_like_new(place.root, path, found, archived).unwrap_or(false)
        };
        let can_stay = is_good_enough && self.link_targets.keep(found.attributes.id);
        can_stay.then(KeptEntry::default)
    }

    fn hard_link(
        &self,
        place: &EntryPlace<'_>,
        first: u64,
        first_path: &[u8],
    ) -> Result<Action, EntryFailure> {
        let EntryPlace { root, listed, .. } = place;
        for name in first_path.split(|byte| *byte == b'/') {
            check_entry_name(name).map_err(|why| EntryFailure::new(FailureReason::BadName, why))?;
        }
        if first >= listed.number {
            return Err(EntryFailure::new(
                FailureReason::Link,
                "the sender listed this hard link before the file that it links to",
            ));
        }
        self.link_targets.check(first)?;

        let first_path = root.path.join(OsStr::from_bytes(first_path));
        if let Some(Status { attributes: found, .. }) = place.found()?
            && found.kind != EntryKind::Directory
            && !self.link_targets.is_wanted(first)
            && let Ok(original) = root.base.attributes(&first_path)
        {
            // A file system without hard links has got a copy.
            let may_be_copy = original.kind == EntryKind::File
                && original.len == found.len
                && !self.open.checksum
                && !self.open.dry_run;
            let is_linked = original.id == found.id;
            if is_linked || (may_be_copy && is_needed_copy(root, &listed.path, &first_path)) {
                return Ok(Action::Keep { correction: None });
            }
        }
        Ok(Action::LinkToEarlier { first, first_path })
    }

    /// Returns the link to create, if the policy allows one.
    fn admit_link(
        &self,
        place: &EntryPlace<'_>,
        target: &[u8],
        is_direct: bool,
    ) -> Result<LinkOrSpecial, EntryFailure> {
        let IncomingEntry { path, depth, .. } = place.listed;
        let refuse = |why| Err(EntryFailure::new(FailureReason::Link, why));
        let is_inside = stays_inside(target, *depth);
        // `a/../b` could lead outside later, when `a` has become a link.
        let direct = direct_target(target);
        let can_shorten = is_direct && stays_inside(&direct, *depth);

        match self.links {
            AllowedLinks::Any => Ok(LinkOrSpecial::Link(target.to_owned())),
            AllowedLinks::None => refuse("the receiver does not accept symbolic links"),
            _ if !is_inside && !can_shorten => refuse(LEADS_OUTSIDE),
            AllowedLinks::Inside if is_inside => Ok(LinkOrSpecial::Link(target.to_owned())),
            AllowedLinks::Inside => {
                let warning = "the receiver normalized symlink targets, such as a/../b to b";
                place.root.warnings.add(path, warning);
                Ok(LinkOrSpecial::Link(direct))
            }
        }
    }
}

impl<F: FnMut() -> Action> KeepOrReplace<F> {
    fn new(kept: Option<KeptEntry>, mut replace: F) -> Self {
        match kept {
            Some(KeptEntry { correction, before }) => {
                Self { action: Action::Keep { correction }, before, replace }
            }
            None => Self { action: replace(), before: None, replace },
        }
    }
}

impl<F: FnMut() -> Action> Decision for KeepOrReplace<F> {
    fn action(&self) -> Action {
        self.action.clone()
    }

    fn fall_back(&mut self) -> bool {
        let is_last = matches!(self.action, Action::Request { .. } | Action::Create { .. });
        if !is_last {
            self.action = (self.replace)();
        }
        !is_last
    }

    fn is_correction(&self) -> bool {
        let Action::Keep { correction: Some(metadata) } = &self.action else { return false };
        match (&metadata.archived, &self.before) {
            // Only the attempt has shown whether this user can set the owner.
            (Some(archived), Some((found, attributes))) => archived.corrects(found, attributes),
            _ => true,
        }
    }
}

/// Returns the next way to a new file: a link from a snapshot, and finally a request for the
/// content.
fn next_replacement(
    place: &EntryPlace<'_>,
    found_kind: Option<EntryKind>,
    metadata: &Metadata,
    search: &mut SnapshotSearch<'_>,
) -> Action {
    let path = &place.listed.path;
    if found_kind == Some(EntryKind::File)
        && let Some(archived) = &metadata.archived
    {
        let replaced = place.base().extended_attributes(path).unwrap_or_default();
        archived.advise_of_acls(path, &replaced);
    }

    // A link would need the name at once, but a directory stays until its replacement has arrived.
    if found_kind != Some(EntryKind::Directory)
        && let Some(link) = search.next_link(place, metadata)
    {
        return link;
    }
    Action::Request {
        metadata: metadata.clone(),
        basis: search.basis.take(),
        layout: StagedFileLayout::OfSource,
    }
}

fn admit_special(place: &EntryPlace<'_>, kind: SpecialFile) -> Result<LinkOrSpecial, EntryFailure> {
    if !place.archive.is_privileged && !matches!(kind, SpecialFile::Pipe | SpecialFile::Socket) {
        let why =
            "the receiver does not accept devices unless it runs with the option `--privileged`";
        return Err(EntryFailure::new(FailureReason::UnsupportedType, why));
    }
    Ok(LinkOrSpecial::Special(kind))
}

/// Returns whether `found` is the listed file: by its digest if the sender has stated one, and
/// otherwise by its time.
fn has_content(place: &EntryPlace<'_>, found: &Status, wanted: &Metadata) -> bool {
    if found.attributes.kind != EntryKind::File || found.attributes.len != place.listed.size() {
        return false;
    }
    match place.listed.digest() {
        Some(_) => place.has_digest(place.base(), &place.listed.path),
        None => has_time(place, found, wanted),
    }
}

fn has_time(place: &EntryPlace<'_>, found: &Status, wanted: &Metadata) -> bool {
    place.root.probe.is_same_time(&place.listed.path, found.attributes.modified, wanted.modified)
}

fn is_node(
    place: &EntryPlace<'_>,
    found: &Status,
    node: &LinkOrSpecial,
) -> Result<bool, EntryFailure> {
    match node {
        LinkOrSpecial::Link(target) if found.attributes.kind == EntryKind::Link => {
            let own =
                place.base().read_link(&place.listed.path).map_err(failed("reading the link"))?;
            Ok(own.as_bytes() == target)
        }
        LinkOrSpecial::Link(_) => Ok(false),
        LinkOrSpecial::Special(kind) => Ok(found.special == Some(*kind)),
    }
}
