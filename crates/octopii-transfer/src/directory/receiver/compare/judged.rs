//! Checks the entries of a receiver with a [`Judge`].

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use octopii_vfs::{Attributes, DirHandle, EntryKind, Status};

use super::open_dir::JudgedDir;
use super::{Checker, Closing, Deferred, DirState, FOLDED, Node, OpenDir, PageResult, Replaced};
use crate::directory::hash::hash_file;
use crate::directory::judge::{Inode, Judge, Listed, Ruling, Setter};
use crate::directory::path::{MAX_DEPTH, MAX_DIRECTORY_PATH, MAX_NAME, is_own_name};
use crate::directory::protocol::{Entry, Verdict};
use crate::directory::receiver::removal::in_removal_order;
use crate::directory::receiver::requested::{Basis, RequestedFile};
use crate::directory::receiver::target_dir::Root;
use crate::directory::report::failed;
use crate::protocol::framing::Malformed;
use crate::{EntryError, EntryOutcome, FailureReason, TransferError};

impl Checker {
    pub(super) fn judged_entry(
        &mut self,
        root: &Root,
        judge: &dyn Judge,
        entry: Entry,
        checked: &mut PageResult,
    ) -> Result<Verdict, TransferError> {
        let (name, kind, len, node, digest, inode) = match entry {
            Entry::File { name, size, digest, inode: Some(inode), .. } => {
                (name, EntryKind::File, size, None, digest, Ok(inode))
            }
            Entry::Begin { name, inode } => (name, EntryKind::Directory, 0, None, None, Ok(inode)),
            Entry::Link { name, target, inode: Some(inode), .. } => {
                (name, EntryKind::Link, 0, Some(Node::Link(target)), None, Ok(inode))
            }
            Entry::Special { name, kind, inode } => {
                (name, EntryKind::Special, 0, Some(Node::Special(kind)), None, Ok(inode))
            }
            Entry::LeftOut { name, why } => (name, EntryKind::Special, 0, None, None, Err(why)),
            Entry::End { is_incomplete, inode: Some(inode), .. } if self.next > 0 => {
                return self.end_judged(root, inode, is_incomplete, checked);
            }
            _ => return Err(Malformed("the sender does not describe its entries").into()),
        };
        let is_root = self.next == 0;
        let is_directory = kind == EntryKind::Directory;
        let depth = self.levels.len();
        let level = self.levels.last_mut().ok_or(Malformed("entries follow the end of the directory"))?;
        // Directories follow all other entries, and sort as if they ended with a slash.
        let order = [&[u8::from(is_directory)][..], &name, if is_directory { b"/" } else { b"" }].concat();
        if is_root != (is_directory && name.is_empty()) || inode.is_ok() && order <= level.last {
            return Err(Malformed("names in a directory are not in order").into());
        }
        if inode.is_ok() && !is_root {
            level.last = order;
        }
        let path = level.path.join(OsStr::from_bytes(&name));
        if is_directory && (depth > MAX_DEPTH || path.as_os_str().len() > MAX_DIRECTORY_PATH) {
            return Err(Malformed("directories are nested too deeply").into());
        }
        if let Some(JudgedDir { links, .. }) = &mut level.judged {
            // The link would replace the directory while its files arrive.
            if is_directory && links.contains(&name) {
                return Err(Malformed("a name is listed twice").into());
            }
            links.extend((kind == EntryKind::Link).then(|| name.clone()));
        }
        let unlisted = level.judged.as_mut().and_then(|dir| dir.unlisted.as_mut());
        let is_missing = unlisted.is_some_and(|names| !names.remove(OsStr::from_bytes(&name)));
        let parent = level.state;
        let similar = level.similar.add(&name);
        let mut unentered = DirState::Refused;
        let outcome = inode.map_err(|why| EntryError::new(why, "omitted by the sender")).and_then(|inode| {
            // A new destination inside the source is no part of it.
            let is_destination = !is_root && self.overlap.check_listed(&path).is_err();
            if parent == DirState::Refused || is_destination && judge.is_new() {
                return Ok(Verdict::Noted);
            }
            if !is_root {
                self.allowed(parent, &name)?;
            }
            if is_destination || root.probe.is_folded(&path, similar) {
                let why = if is_destination { "this is the destination itself: exclude it" } else { FOLDED };
                return Err(EntryError::new(FailureReason::NameConflict, why));
            }
            judge.prepare(&path, is_directory);
            let basis = Cell::new(None);
            let linked = Cell::new(None);
            let suggest = &|dir: &DirHandle, at: &Path, may_be_equal| {
                basis.set(Some(Basis::new(dir.clone(), at.to_owned(), may_be_equal)));
            };
            let found = match (parent != DirState::Fresh).then(|| root.base.status(&path)) {
                Some(Err(e)) if e.kind() != io::ErrorKind::NotFound => {
                    return Err(failed("looking at it")(e));
                }
                found => found.and_then(Result::ok),
            };
            // The listing can have this entry under a name that the file system treats as equal.
            self.levels[depth - 1].has_alias |= is_missing && found.is_some();
            let attributes = Attributes { kind, len, mode: inode.mode, modified: inode.modified, id: (0, 0) };
            let mut status = Status::from(attributes);
            let mut target = &[][..];
            match &node {
                Some(Node::Link(to)) => target = to,
                Some(Node::Special(kind)) => status.special = Some(*kind),
                _ => {}
            }
            let has_content = &|dir: &DirHandle, at: &Path| {
                digest.is_some_and(|told| hash_file(dir, at, len, &|| self.pulse.work()).ok() == Some(told))
            };
            let in_the_way = found.filter(|it| !is_directory && it.attributes.kind == EntryKind::Directory);
            let in_the_way = in_the_way.map(|_| Replaced::new(root, &path));
            let is_blocked = in_the_way.as_ref().is_some_and(|dir| !dir.is_empty && !self.open.delete);
            let link = &|older: &Path| {
                let create = || self.stage_link(root, older, kind, &path).map(|at| linked.set(Some(at)));
                !is_blocked && (self.open.dry_run || create().is_ok())
            };
            let listed = Listed {
                entry: self.next,
                path: &path,
                status,
                target,
                inode: &inode,
                found,
                has_content,
                link,
                suggest,
            };
            let ruling = judge.rule(&root.base, &listed)?;
            if matches!(ruling, Ruling::Store(_) | Ruling::Link(..) | Ruling::Linked) {
                if is_blocked {
                    let why = "a directory with this name is not empty: add `--force` to replace it";
                    return Err(EntryError::new(FailureReason::NameConflict, why));
                }
                checked.in_the_way.extend(in_the_way.map(|dir| (self.next, dir)));
            }
            match (ruling, node) {
                (Ruling::Skip, _) => Ok(Verdict::Noted),
                (Ruling::Look, _) => {
                    unentered = DirState::Fresh;
                    Ok(Verdict::Noted)
                }
                (Ruling::Keep, _) => {
                    // Another program can have written the file just now.
                    if kind == EntryKind::File && root.syncs_each() {
                        root.base.sync_entry(&path).map_err(failed("syncing"))?;
                    }
                    Ok(Verdict::Unchanged)
                }
                (Ruling::Enter(setter, prunes), _) => self.enter_judged(root, &path, &inode, setter, prunes),
                _ if self.open.dry_run => Ok(Verdict::Wanted),
                (Ruling::Link(first, first_path), _) => {
                    self.defer_link(root, &path, first, first_path, checked);
                    Ok(Verdict::Linked)
                }
                (Ruling::Linked, _) => {
                    let at = linked
                        .take()
                        .ok_or_else(|| EntryError::new(FailureReason::Link, "was not linked"))?;
                    checked.nodes.push((self.next, path.clone(), Node::Staged(at), None));
                    Ok(Verdict::Linked)
                }
                (Ruling::Store(setter), Some(node)) => {
                    let archived = Some(self.rules.judged(inode, setter));
                    checked.nodes.push((self.next, path.clone(), node, archived));
                    Ok(Verdict::Wanted)
                }
                (Ruling::Store(setter), None) => {
                    let path = path.clone();
                    let mode = inode.mode;
                    let modified = inode.modified;
                    let archived = Some(self.rules.judged(inode, setter));
                    let file = RequestedFile {
                        path,
                        size: len,
                        mode,
                        modified,
                        digest,
                        archived,
                        has_grown: false,
                        basis: basis.take(),
                    };
                    let freed =
                        found.filter(|found| found.links == 1).map_or(0, |found| found.attributes.len);
                    self.request(root, self.next, file, freed).map(|()| Verdict::Wanted)
                }
            }
        });
        if is_directory && !is_root && self.levels.len() == depth {
            self.levels.push(OpenDir::new(path.clone(), unentered, None, &self.extras));
        } else if is_root && self.levels[0].judged.is_none() {
            self.levels[0].state = unentered;
        }
        match &outcome {
            Ok(Verdict::Unchanged) => checked.settled.push((path, EntryOutcome::Unchanged)),
            Ok(Verdict::Wanted) if self.open.dry_run => {
                checked.settled.push((path, EntryOutcome::Stored { bytes: len }));
            }
            Ok(open @ (Verdict::Wanted | Verdict::Linked)) => return Ok(open.clone()),
            Ok(_) => {}
            Err(why) => {
                checked.in_the_way.pop_if(|(entry, _)| *entry == self.next);
                checked.settled.push((path, EntryOutcome::Failed(why.clone())));
            }
        }
        judge.settle(self.next, outcome.is_err());
        Ok(outcome.unwrap_or_else(Verdict::Refused))
    }

    fn enter_judged(
        &mut self,
        root: &Root,
        path: &Path,
        inode: &Inode,
        setter: Setter,
        prunes: bool,
    ) -> Result<Verdict, EntryError> {
        let is_root = self.next == 0;
        if !is_root {
            self.directory(root, path)?;
        }
        if !self.open.dry_run {
            setter.0(root.base.open_inode(path), inode, false);
        }
        let Some(level) = self.levels.last_mut() else { return Ok(Verdict::Noted) };
        let dir = level.judged.insert(JudgedDir { setter, unlisted: None, links: BTreeSet::new() });
        if prunes && self.open.delete && level.state == DirState::Existing {
            // The manifest cannot contain longer names, so the source may have them.
            let is_known = |name: &OsString| name.len() <= MAX_NAME && !is_own_name(name.as_bytes());
            dir.unlisted =
                Some(root.base.list(path).map_err(failed("listing it"))?.filter(is_known).collect());
        }
        Ok(Verdict::Noted)
    }

    fn end_judged(
        &mut self,
        root: &Root,
        inode: Inode,
        is_incomplete: bool,
        checked: &mut PageResult,
    ) -> Result<Verdict, TransferError> {
        let level = self.levels.pop().ok_or(Malformed("more ends than directories"))?;
        let Some(JudgedDir { setter, unlisted, .. }) = level.judged else { return Ok(Verdict::Noted) };
        let path = level.path;
        if is_incomplete {
            self.extras.spare(level.earlier_extras, |_| true);
        } else if let Some(names) = unlisted.filter(|_| !level.has_alias) {
            self.extras.insert(level.earlier_extras, &path, in_removal_order(&root.base, &path, names))?;
        }
        if self.open.dry_run {
            checked.settled.push((path, EntryOutcome::Directory));
        } else {
            let entry = self.next;
            let mode = inode.mode;
            let modified = inode.modified;
            let archived = Some(self.rules.judged(inode, setter));
            let closing = Closing { entry, path, mode, modified, archived, is_existing: true };
            checked.deferred.push(Deferred::Close(closing));
        }
        Ok(Verdict::Wanted)
    }
}
