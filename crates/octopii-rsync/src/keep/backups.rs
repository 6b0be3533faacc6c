//! `--backup`: keeps each entry that the receiver replaces or removes.
//!
//! A backup begins as a further name, so the entry has its own name until the new version takes it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::hash::BuildHasher;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::internal::copy_content;
use octopii_vfs::{self as vfs, EntryKind, OpenMode, Status, VfsDir};
use parking_lot::Mutex;

use super::place::Place;
use super::{HIDDEN, is_hidden};
use crate::links;
use crate::names::is_acl;
use crate::options::Options;

#[derive(Debug)]
pub(super) struct Backups {
    place: Arc<Place>,
    /// Real path of `--backup-dir`.
    dir: Option<PathBuf>,
    suffix: OsString,
    kept: KeptMetadata,
    /// Hashes of the real paths that look like backups and must stay: the copies of source files,
    /// and the backups of this run.
    taken: Mutex<BTreeSet<u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    FurtherName,
    Copy,
}

/// What the options of the run keep.
#[derive(Debug, Clone, Copy, Default)]
struct KeptMetadata {
    user: bool,
    group: bool,
    acls: bool,
    /// Extended attributes other than ACLs.
    others: bool,
}

impl Backups {
    pub(super) fn new(place: Arc<Place>, options: &Options) -> io::Result<Self> {
        let resolve =
            |dir: &OsString| place.resolve(place.dir.clone(), dir.as_ref(), &mut Vec::new());
        let dir = options.backup_dir.as_ref().map(resolve).transpose()?;
        if let Some((typed, dir)) = options.backup_dir.as_ref().zip(dir.as_ref()) {
            let top = Path::new("/");
            if links::resolve(options, &top.join(&place.dir).join(typed))?
                .is_some_and(|allowed| allowed != top.join(dir))
            {
                return Err(links::replaced());
            }
        }
        let suffix = options.suffix.clone();
        let kept = KeptMetadata {
            user: options.owner,
            group: options.group,
            acls: options.acls,
            others: options.xattrs,
        };
        Ok(Self { place, dir, suffix, kept, taken: Mutex::default() })
    }

    /// Returns whether a backup can have the name `path`.
    pub(super) fn is_backup(&self, path: &Path) -> bool {
        path.as_os_str().as_bytes().ends_with(self.suffix.as_bytes())
            && self.dir.as_ref().is_none_or(|dir| self.place.real(path).starts_with(dir))
    }

    /// Keeps backups from replacing the copy of a source entry.
    pub(super) fn reserve(&self, path: &Path) {
        if self.is_backup(path) {
            self.taken.lock().insert(self.place.hasher.hash_one(self.place.real(path)));
        }
    }

    /// Returns whether `path` is a backup of this run, or belongs to a directory of backups inside
    /// the destination.
    pub(super) fn spares(&self, path: &Path) -> bool {
        let real = self.place.real(path);
        let inside = self.dir.as_ref().filter(|dir| !self.place.dir.starts_with(dir));
        inside.is_some_and(|dir| dir.starts_with(&real) || real.starts_with(dir))
            || self.taken.lock().contains(&self.place.hasher.hash_one(real))
    }

    /// Makes the backup of a file that keeps its inode.
    pub(super) fn copy_before_write(&self, path: &Path) -> io::Result<()> {
        self.with_backup(path, Way::Copy, |_| Ok(()))
    }

    /// Makes the backup of `path`, and then calls `change` with whether the backup has taken the
    /// entry away.
    fn with_backup(
        &self,
        path: &Path,
        way: Way,
        change: impl FnOnce(bool) -> io::Result<()>,
    ) -> io::Result<()> {
        let top = &self.place.top;
        let real = self.place.real(path);
        let found = match top.status(&real) {
            Ok(found)
                if found.attributes.kind != EntryKind::Directory
                    && !path.ancestors().any(is_hidden) =>
            {
                found
            }
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => return change(false),
        };
        // The lock keeps the receiver from comparing a source file with a name that is about to
        // change.
        let mut taken = self.taken.lock();
        let mut backup = self.dir.as_ref().map_or_else(|| real.clone(), |dir| dir.join(path));
        backup.as_mut_os_string().push(&self.suffix);
        while backup == real || taken.contains(&self.place.hasher.hash_one(&backup)) {
            backup.as_mut_os_string().push(if self.suffix.is_empty() {
                "~".as_ref()
            } else {
                &*self.suffix
            });
        }
        // Not the kind of the cause: the receiver takes `NotFound` for a successful removal.
        let failed = |e| io::Error::other(format!("cannot make its backup: {e}"));
        let is_moved = self.store(&real, &found, &backup, way).map_err(failed)?;
        taken.extend(
            backup.starts_with(&self.place.dir).then(|| self.place.hasher.hash_one(&backup)),
        );
        change(is_moved).or_else(|e| {
            if is_moved { top.rename(&backup, &real, false).and(Err(e)) } else { Err(e) }
        })
    }

    /// Returns whether the entry has lost its name, because it can have no second one.
    fn store(&self, real: &Path, found: &Status, backup: &Path, way: Way) -> io::Result<bool> {
        let top = &self.place.top;
        let parent = backup.parent().unwrap_or(backup);
        let at = parent.join(format!("{HIDDEN}{:x}.new", self.place.hasher.hash_one(backup)));
        self.create_dir(parent)?;
        self.place.enter(parent)?;
        self.place.distrust(real)?;
        // Only an empty directory gives way. Any other one fails the rename.
        let _ = top.remove_dir(backup);
        let linked = if way == Way::Copy { Ok(()) } else { top.create_hard_link(&at, real) };
        let is_copied = way == Way::Copy
            || linked.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::CrossesDevices);
        let is_moved = linked.is_err() && !is_copied;
        let copied = if is_copied { self.copy(real, found, &at, way) } else { Ok(()) };
        let stored =
            copied.and_then(|()| top.rename(if is_moved { real } else { &at }, backup, true));
        // It is left after an error, and if the earlier backup is the same file.
        let _ = top.remove_file(&at);
        stored?;
        if is_copied || !self.place.is_file_system_sync_reliable() {
            top.sync_dir(parent)?;
        }
        Ok(is_moved)
    }

    /// Creates a real directory durably. Below `--backup-dir`, it is like the one in the
    /// destination.
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let top = &self.place.top;
        let parent = dir.parent().unwrap_or(dir);
        let below = self
            .dir
            .as_ref()
            .and_then(|root| dir.strip_prefix(root).ok())
            .filter(|path| *path != "");
        match top.attributes(dir) {
            Ok(found) if found.kind == EntryKind::Directory => return Ok(()),
            // An earlier backup, which can be a link to any place.
            Ok(_) if below.is_some() && !self.place.dir.starts_with(dir) => {
                self.place.enter(parent).and_then(|()| top.remove_file(dir))?;
            }
            _ => self.create_dir(parent)?,
        }
        match top.create_dir(dir) {
            // A parallel run was faster. Anything but a directory fails the next step.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => return top.sync_dir(parent),
            created => created?,
        }
        let original = below.unwrap_or(Path::new(""));
        let inode = top.open_inode(dir)?;
        let like = self.place.status(original)?;
        let KeptMetadata { user, group, acls, others } =
            if below.is_some() { self.kept } else { KeptMetadata::default() };
        if let Some((old, new)) = like.owner.zip(inode.status()?.owner).filter(|_| user || group) {
            tolerate(
                inode
                    .set_owner(if user { old.0 } else { new.0 }, if group { old.1 } else { new.1 }),
            );
        }
        for (name, value) in self.place.extended_attributes(original).unwrap_or_default() {
            let is_kept = if is_acl(&name) { acls } else { others };
            if is_kept {
                tolerate(inode.set_extended_attribute(&name, Some(&value)));
            }
        }
        tolerate(inode.set_mode(
            (like.attributes.mode & if below.is_some() { 0o7777 } else { 0o755 }) | 0o700,
        ));
        top.sync_dir(parent)
    }

    /// Copies an entry that can get no further name. A file is durable when this returns.
    fn copy(&self, from: &Path, found: &Status, to: &Path, way: Way) -> io::Result<()> {
        let top = &self.place.top;
        let mut file = None;
        match (found.attributes.kind, found.special) {
            (EntryKind::Link, _) => {
                top.create_link(to, &top.read_link(from)?)
                    .and_then(|()| self.place.distrust(to))?;
            }
            (_, Some(kind)) => top.create_special(to, kind)?,
            _ => {
                let copy = file.insert(top.open(to, OpenMode::CreateNew)?);
                copy_content(
                    &*top.open(from, OpenMode::Read)?,
                    &**copy,
                    found.attributes.len,
                    &|| true,
                )?;
            }
        }
        let inode = top.open_inode(to)?;
        // As in rsync, the backup of `--inplace` has an owner only if the run keeps owners.
        let owner =
            found.owner.filter(|_| way == Way::FurtherName || self.kept.user || self.kept.group);
        let has_owner = owner.is_some_and(|(user, group)| tolerate(inode.set_owner(user, group)));
        for (name, value) in top.extended_attributes(from)? {
            tolerate(inode.set_extended_attribute(&name, Some(&value)));
        }
        if found.attributes.kind != EntryKind::Link {
            tolerate(
                inode.set_mode(found.attributes.mode & if has_owner { 0o7777 } else { 0o777 }),
            );
        }
        tolerate(inode.set_modified(found.attributes.modified));
        file.map_or(Ok(()), |file| file.sync_all())
    }
}

/// Returns whether metadata was set. This user or file system may be unable to, and the content
/// counts.
fn tolerate(set: io::Result<()>) -> bool {
    set.inspect_err(|e| tracing::debug!(target: "octopii::rsync::keep::backups", "a backup lacks metadata: {e}")).is_ok()
}

impl vfs::DirLayer for Backups {
    fn inner(&self) -> &dyn VfsDir {
        &*self.place
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        self.with_backup(to, Way::FurtherName, |_| self.inner().rename(from, to, replace))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        // As in rsync, a backup gets no backup beside it.
        if self.dir.is_none() && self.is_backup(path) {
            return self.inner().remove_file(path);
        }
        self.with_backup(path, Way::FurtherName, |is_free| {
            if is_free { Ok(()) } else { self.inner().remove_file(path) }
        })
    }
}
