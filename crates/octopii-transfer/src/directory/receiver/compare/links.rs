//! Checks entries without content: symbolic links, hard links and special files.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{Attributes, EntryKind, OpenMode, SpecialFile, Status};

use super::{Checker, Deferred, Node, PageResult};
use crate::directory::path::{check_entry_name, direct_target, stays_inside};
use crate::directory::protocol::Verdict;
use crate::directory::receiver::hard_link::HardLink;
use crate::directory::receiver::target_dir::Root;
use crate::directory::report::failed;
use crate::receiver::write::archived::Archived;
use crate::{EntryError, FailureReason};

impl Checker {
    /// Returns the link to create, if the policy allows one.
    pub(super) fn admit_link(
        &self,
        path: &Path,
        target: Vec<u8>,
        is_direct: bool,
    ) -> Result<Node, EntryError> {
        let refuse = |why| Err(EntryError::new(FailureReason::Link, why));
        let depth = self.levels.len() - 1;
        if self.rules.is_privileged || self.terms.is_release {
            return Ok(Node::Link(target));
        }
        if !self.to.links {
            return refuse("the receiver does not accept symbolic links without its option `--links`");
        }
        if stays_inside(&target, depth) {
            return Ok(Node::Link(target));
        }
        // `a/../b` could lead outside later, when `a` has become a link.
        let direct = direct_target(&target);
        if is_direct && stays_inside(&direct, depth) {
            self.rules.warnings.add(path, "the receiver shortened targets of links such as a/../b to b");
            return Ok(Node::Link(direct));
        }
        refuse("the link may lead out of the directory, and the receiver lacks the option `--privileged`")
    }

    pub(super) fn admit_special(&self, kind: SpecialFile) -> Result<Node, EntryError> {
        if !self.rules.is_privileged && !matches!(kind, SpecialFile::Pipe | SpecialFile::Socket) {
            let why = "the receiver does not accept devices without its option `--privileged`";
            return Err(EntryError::new(FailureReason::UnsupportedType, why));
        }
        Ok(Node::Special(kind))
    }

    pub(super) fn node(
        &mut self,
        root: &Root,
        path: &Path,
        node: Node,
        archived: Option<Arc<Archived>>,
        checked: &mut PageResult,
    ) -> Result<Verdict, EntryError> {
        if let Some(found) = self.existing(root, path, checked)? {
            let is_same = match &node {
                Node::Link(target) if found.attributes.kind == EntryKind::Link => {
                    root.base.read_link(path).map_err(failed("reading the link"))?.as_bytes() == target
                }
                Node::Link(_) | Node::Staged(_) => false,
                Node::Special(kind) => found.special == Some(*kind),
            };
            if is_same && archived.as_ref().is_none_or(|archived| self.update(root, path, &found, archived)) {
                return Ok(Verdict::Unchanged);
            }
        }
        if !self.open.dry_run {
            checked.nodes.push((self.next, path.to_owned(), node, archived));
        }
        Ok(Verdict::Wanted)
    }

    pub(super) fn hard_link(
        &mut self,
        root: &Root,
        path: &Path,
        first: u64,
        first_path: &[u8],
        checked: &mut PageResult,
    ) -> Result<Verdict, EntryError> {
        for name in first_path.split(|byte| *byte == b'/') {
            check_entry_name(name).map_err(|why| EntryError::new(FailureReason::BadName, why))?;
        }
        if first >= self.next {
            return Err(EntryError::new(FailureReason::Link, "a hard link to a later entry"));
        }
        self.originals.check(first)?;
        let first_path = root.path.join(OsStr::from_bytes(first_path));
        if let Some(found) = self.existing(root, path, checked)?
            && !self.originals.is_wanted(first)
            && let Ok(first) = root.base.attributes(&first_path)
            && (first.id == found.attributes.id
                || (first.kind, first.len) == (EntryKind::File, found.attributes.len)
                    && !(self.open.checksum || self.open.dry_run)
                    && is_needed_copy(root, path, &first_path))
        {
            return Ok(Verdict::Unchanged);
        }
        if !self.open.dry_run {
            self.defer_link(root, path, first, first_path, checked);
        }
        Ok(Verdict::Wanted)
    }

    /// Has the commit after its first name create a hard link.
    pub(super) fn defer_link(
        &self,
        root: &Root,
        path: &Path,
        first: u64,
        first_path: PathBuf,
        checked: &mut PageResult,
    ) {
        let link = HardLink {
            entry: self.next,
            path: path.to_owned(),
            depth: self.levels.len() - 1,
            first,
            first_path,
            originals: Arc::clone(&self.originals),
            rules: Arc::clone(&self.rules),
            allows_links: self.to.links,
        };
        checked.deferred.push(Deferred::HardLink(link, root.staging.beside(path)));
    }

    /// Corrects the metadata of an entry with the right content. Returns false if a new one must replace it.
    pub(super) fn update(&self, root: &Root, path: &Path, found: &Status, archived: &Archived) -> bool {
        let all = root.base.extended_attributes(path).ok();
        let is_current = all.as_ref().is_some_and(|all| archived.matches(found, all));
        if found.links > 1 {
            // A change would also apply to its other names, which can lie outside the directory.
            let is_final = || match self.open.dry_run {
                true => all.as_ref().is_some_and(|all| !archived.corrects(found, all)),
                false => is_like_new(root, path, found, archived).unwrap_or(false),
            };
            return (is_current || is_final()) && self.originals.keep(found.attributes.id);
        }
        let is_kept = is_current || self.open.dry_run || archived.apply(root.base.open_inode(path), path);
        self.is_corrected.set(all.is_none_or(|all| archived.corrects(found, &all)));
        is_kept
    }
}

/// Returns whether a new entry would get the same metadata as `found`. That differs from the manifest if this user or
/// this file system cannot set all of it, which only an attempt with a hidden entry shows.
fn is_like_new(root: &Root, path: &Path, found: &Status, archived: &Archived) -> io::Result<bool> {
    let base = &root.base;
    let at = root.staging.beside(path);
    match (found.attributes.kind, found.special) {
        (EntryKind::Link, _) => base.create_link(&at, OsStr::new("."))?,
        (_, Some(kind)) => base.create_special(&at, kind)?,
        _ => drop(base.open(&at, OpenMode::CreateNew)?),
    }
    let is_like = archived.apply(base.open_inode(&at), path) && has_same_metadata(root, &at, path);
    base.remove_file(&at).map(|()| is_like)
}

/// Returns whether the file at `path` has the metadata of its first name, and the file system refuses a hard link.
fn is_needed_copy(root: &Root, path: &Path, first_path: &Path) -> bool {
    let at = root.staging.beside(path);
    has_same_metadata(root, path, first_path)
        && root.base.create_hard_link(&at, first_path).and_then(|()| root.base.remove_file(&at)).is_err()
}

fn has_same_metadata(root: &Root, a: &Path, b: &Path) -> bool {
    let metadata = |path| {
        let Status { attributes: Attributes { kind, mode, modified, .. }, owner, .. } =
            root.base.status(path).ok()?;
        Some((kind, mode, modified, owner, root.base.extended_attributes(path).ok()?))
    };
    metadata(a).is_some_and(|a| Some(a) == metadata(b))
}
