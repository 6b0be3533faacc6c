//! Takes files from older snapshots, as hard links. See [`TransferPlan::link_dest`](crate::TransferPlan::link_dest).
//!
//! Nothing here writes to a snapshot. A linked file has several names, so no later transfer changes it either.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, EntryKind, OpenMode, Status};

use super::Checker;
use crate::directory::hash::hash_file;
use crate::directory::judge::open_snapshot;
use crate::directory::receiver::requested::{Basis, RequestedFile};
use crate::directory::receiver::target_dir::Root;
use crate::display_path;
use crate::receiver::partial::sweep::if_present;

impl Checker {
    /// Finds the directories in the terms of the policy. Only warns of a `missing` one, because the first snapshot
    /// has no older one.
    pub(crate) fn open_snapshots(&mut self, root: &Root, mut missing: Option<PathBuf>) {
        let own = self.terms.stands_for.as_ref().map(|dir| dir.join(&root.path));
        let own = own.unwrap_or_else(|| root.staging.absolute(&root.path));
        for typed in &self.terms.link_dest {
            match open_snapshot(&*self.service.vfs, &own, typed) {
                Ok((dir, open)) => {
                    self.snapshots.push(below_top(&dir));
                    self.first_snapshot.get_or_insert(open);
                }
                Err(_) => missing = missing.or(Some(typed.clone())),
            }
        }
        if let Some(dir) = missing.as_deref().map(display_path) {
            let advice = "a relative path begins at the new copy, as in ../yesterday";
            root.warnings.advise(format!(
                "--link-dest {dir} is no readable directory, so nothing is linked from it; {advice}"
            ));
        }
    }

    /// Returns the directory `/`, because a hard link needs both names below one handle.
    fn top(&self) -> io::Result<&DirHandle> {
        match self.top.get() {
            Some(top) => Ok(top),
            None => self.service.vfs.open_dir(Path::new("/")).map(|top| self.top.get_or_init(|| top)),
        }
    }

    /// Gives the entry at `older`, a path from `/` without links, a hidden name beside `path`. Returns that name.
    pub(super) fn stage_link(
        &self,
        root: &Root,
        older: &Path,
        kind: EntryKind,
        path: &Path,
    ) -> io::Result<PathBuf> {
        let top = self.top()?;
        let older = below_top(older);
        let at = root.staging.beside(path);
        if kind == EntryKind::File && root.syncs_each() {
            // Another program can have written the snapshot just now.
            top.open(&older, OpenMode::Read)?.sync_all()?;
        }
        top.create_hard_link(&below_top(&root.staging.absolute(&at)), &older).map(|()| at)
    }

    /// Links the first equal file of a snapshot, and returns true. Otherwise notes the best older version in `wanted`.
    /// The end of the directory makes the link durable.
    pub(super) fn link_older(&self, root: &Root, wanted: &mut RequestedFile) -> bool {
        for dir in &self.snapshots {
            let Ok(top) = self.top() else { return false };
            let path = dir.join(root.within(&wanted.path));
            let Some(found) = top.status(&path).ok().filter(|it| it.attributes.kind == EntryKind::File)
            else {
                continue;
            };
            let has_time = root.probe.is_same_time(&wanted.path, found.attributes.modified, wanted.modified);
            let has_digest = |digest| {
                hash_file(top, &path, wanted.size, &|| self.pulse.work()).is_ok_and(|own| own == digest)
            };
            let is_equal = found.attributes.len == wanted.size && wanted.digest.map_or(has_time, has_digest);
            if is_equal && (has_time || self.terms.is_release) && self.can_share(top, &path, &found, wanted) {
                let link = || {
                    let at = self.stage_link(root, &path, EntryKind::File, &wanted.path)?;
                    let renamed = root.base.rename(&at, &wanted.path, true);
                    // A rename keeps both names if they belong to one file.
                    renamed.and(if_present(root.base.remove_file(&at)))
                };
                match (!self.open.dry_run).then(link) {
                    None | Some(Ok(())) => return true,
                    Some(Err(e)) => root.warnings.add(
                        &wanted.path,
                        &format!("the receiver stored a copy in place of a hard link: {}", e.kind()),
                    ),
                }
            }
            if wanted.basis.as_ref().is_none_or(|earlier| is_equal && !earlier.may_be_equal) {
                wanted.basis = Some(Basis::new(Arc::clone(top), path, is_equal));
            }
        }
        false
    }

    /// Returns whether the file has all the metadata that a new one would get.
    fn can_share(&self, top: &DirHandle, path: &Path, found: &Status, wanted: &RequestedFile) -> bool {
        let Some(archived) = &wanted.archived else { return found.attributes.mode == wanted.mode };
        top.extended_attributes(path).is_ok_and(|all| !archived.corrects(found, &all))
            && self.originals.keep(found.attributes.id)
    }
}

fn below_top(path: &Path) -> PathBuf {
    path.strip_prefix("/").unwrap_or(path).to_owned()
}
