//! `--backup`: keeps each entry that the receiver replaces or removes.
//!
//! A backup begins as a further name, so the entry has its own name until the new version takes it.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::hash::BuildHasher;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::internal::copy_content;
use octopii_vfs::{self as vfs, EntryKind, OpenMode, Status, VfsDir};
use parking_lot::Mutex;

use super::real_paths::RealPaths;
use super::{HIDDEN, is_hidden};
use crate::error::describe;
use crate::links;
use crate::names::is_acl;
use crate::options::Options;

#[derive(Debug)]
pub(super) struct BackupLayer {
    paths: Arc<RealPaths>,
    /// Real path of `--backup-dir`.
    dir: Option<PathBuf>,
    suffix: OsString,
    kept: KeptMetadata,
    /// Hashes of the real paths that look like backups and must stay: the copies of source files,
    /// and the backups of this run.
    taken: Mutex<BTreeSet<u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackupMethod {
    FurtherName,
    Copy,
}

/// How a backup gets its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackupOrigin {
    Linked,
    Copied,
    /// The file system has refused a hard link, so the entry itself is renamed.
    Moved,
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

impl BackupLayer {
    pub(super) fn new(paths: Arc<RealPaths>, options: &Options) -> io::Result<Self> {
        let dir = match &options.backup_dir {
            Some(typed) => Some(resolve_dir(&paths, options, typed.as_ref())?),
            None => None,
        };
        let suffix = options.suffix.clone();
        let kept = KeptMetadata {
            user: options.owner,
            group: options.group,
            acls: options.acls,
            others: options.xattrs,
        };
        Ok(Self { paths, dir, suffix, kept, taken: Mutex::default() })
    }

    /// Returns whether a backup can have the name `path`.
    pub(super) fn is_backup(&self, path: &Path) -> bool {
        path.as_os_str().as_bytes().ends_with(self.suffix.as_bytes())
            && self.dir.as_ref().is_none_or(|dir| self.paths.real(path).starts_with(dir))
    }

    /// Keeps backups from replacing the copy of a source entry.
    pub(super) fn reserve(&self, path: &Path) {
        if self.is_backup(path) {
            self.taken.lock().insert(self.paths.hasher.hash_one(self.paths.real(path)));
        }
    }

    /// Returns whether `path` is a backup of this run, or belongs to a directory of backups inside
    /// the destination.
    pub(super) fn spares(&self, path: &Path) -> bool {
        let real = self.paths.real(path);
        let inside = self.dir.as_ref().filter(|dir| !self.paths.dir.starts_with(dir));
        inside.is_some_and(|dir| dir.starts_with(&real) || real.starts_with(dir))
            || self.taken.lock().contains(&self.paths.hasher.hash_one(real))
    }

    /// Makes the backup of a file that keeps its inode.
    pub(super) fn copy_before_write(&self, path: &Path) -> io::Result<()> {
        self.with_backup(path, BackupMethod::Copy, |_| Ok(()))
    }

    /// Makes the backup of `path`, and then calls `change` with whether the backup has taken the
    /// entry away.
    fn with_backup(
        &self,
        path: &Path,
        method: BackupMethod,
        change: impl FnOnce(bool) -> io::Result<()>,
    ) -> io::Result<()> {
        let top = &self.paths.top;
        let real = self.paths.real(path);
        let found = match top.status(&real) {
            Ok(found) => found,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return change(false),
            Err(e) => return Err(e),
        };
        if found.attributes.kind == EntryKind::Directory || path.ancestors().any(is_hidden) {
            return change(false);
        }

        // The lock keeps the receiver from comparing a source file with a name that is about to
        // change.
        let mut taken = self.taken.lock();
        let backup = self.choose_name(path, &real, &taken);
        // Not the kind of the cause: the receiver takes `NotFound` for a successful removal.
        let failed = |e| io::Error::other(format!("cannot back up this file: {}", describe(&e)));
        let is_moved = self.store(&real, &found, &backup, method).map_err(failed)?;
        if backup.starts_with(&self.paths.dir) {
            taken.insert(self.paths.hasher.hash_one(&backup));
        }

        let changed = change(is_moved);
        if changed.is_err() && is_moved {
            top.rename(&backup, &real, false)?;
        }
        changed
    }

    /// Returns the real path for the backup of `path`. The suffix is repeated until the name is
    /// free.
    fn choose_name(&self, path: &Path, real: &Path, taken: &BTreeSet<u64>) -> PathBuf {
        let mut backup = match &self.dir {
            Some(dir) => dir.join(path),
            None => real.to_owned(),
        };
        backup.as_mut_os_string().push(&self.suffix);

        let further = if self.suffix.is_empty() { OsStr::new("~") } else { &self.suffix };
        while backup == real || taken.contains(&self.paths.hasher.hash_one(&backup)) {
            backup.as_mut_os_string().push(further);
        }
        backup
    }

    /// Returns whether the entry has lost its name, because it can have no second one.
    fn store(
        &self,
        real: &Path,
        found: &Status,
        backup: &Path,
        method: BackupMethod,
    ) -> io::Result<bool> {
        let top = &self.paths.top;
        let parent = backup.parent().unwrap_or(backup);
        self.create_dir(parent)?;
        self.paths.enter(parent)?;
        self.paths.distrust(real)?;
        // Only an empty directory gives way. Any other one fails the rename.
        let _ = top.remove_dir(backup);

        let hidden = parent.join(format!("{HIDDEN}{:x}.new", self.paths.hasher.hash_one(backup)));
        let origin = match method {
            BackupMethod::Copy => BackupOrigin::Copied,
            BackupMethod::FurtherName => match top.create_hard_link(&hidden, real) {
                Ok(()) => BackupOrigin::Linked,
                Err(e) if e.kind() == io::ErrorKind::CrossesDevices => BackupOrigin::Copied,
                Err(_) => BackupOrigin::Moved,
            },
        };
        let stored = match origin {
            BackupOrigin::Linked => top.rename(&hidden, backup, true),
            BackupOrigin::Copied => self
                .copy(real, found, &hidden, method)
                .and_then(|()| top.rename(&hidden, backup, true)),
            BackupOrigin::Moved => top.rename(real, backup, true),
        };
        // It is left after an error, and if the earlier backup is the same file.
        let _ = top.remove_file(&hidden);
        stored?;

        if origin == BackupOrigin::Copied || !self.paths.is_file_system_sync_reliable() {
            top.sync_dir(parent)?;
        }
        Ok(origin == BackupOrigin::Moved)
    }

    /// Creates a real directory durably. Below `--backup-dir`, it is like the one in the
    /// destination.
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let top = &self.paths.top;
        let parent = dir.parent().unwrap_or(dir);
        let below = self.below_backup_dir(dir);
        match top.attributes(dir) {
            Ok(found) if found.kind == EntryKind::Directory => return Ok(()),
            // An earlier backup, which can be a link to any place.
            Ok(_) if below.is_some() && !self.paths.dir.starts_with(dir) => {
                self.paths.enter(parent)?;
                top.remove_file(dir)?;
            }
            _ => self.create_dir(parent)?,
        }

        match top.create_dir(dir) {
            // A parallel run was faster. Anything but a directory fails the next step.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(e),
            Ok(()) => self.set_dir_metadata(dir, below)?,
        }
        top.sync_dir(parent)
    }

    /// Returns the rest of a real path that lies below `--backup-dir`.
    fn below_backup_dir<'a>(&self, real: &'a Path) -> Option<&'a Path> {
        let below = real.strip_prefix(self.dir.as_ref()?).ok()?;
        (!below.is_empty()).then_some(below)
    }

    /// Gives a new directory the metadata of its `original` in the destination. Without one, it
    /// gets only the permissions of the destination, which let nobody else write.
    fn set_dir_metadata(&self, dir: &Path, original: Option<&Path>) -> io::Result<()> {
        let kept = if original.is_some() { self.kept } else { KeptMetadata::default() };
        let mode_mask = if original.is_some() { 0o7777 } else { 0o755 };
        let original = original.unwrap_or(Path::new(""));
        let inode = self.paths.top.open_inode(dir)?;
        let like = self.paths.status(original)?;
        let created = inode.status()?;

        if (kept.user || kept.group)
            && let Some((like_user, like_group)) = like.owner
            && let Some((own_user, own_group)) = created.owner
        {
            let user = if kept.user { like_user } else { own_user };
            let group = if kept.group { like_group } else { own_group };
            tolerate(inode.set_owner(user, group));
        }
        for (name, value) in self.paths.extended_attributes(original).unwrap_or_default() {
            let is_kept = if is_acl(&name) { kept.acls } else { kept.others };
            if is_kept {
                tolerate(inode.set_extended_attribute(&name, Some(&value)));
            }
        }
        tolerate(inode.set_mode((like.attributes.mode & mode_mask) | 0o700));
        Ok(())
    }

    /// Copies an entry that can get no further name. A file is durable when this returns.
    fn copy(&self, from: &Path, found: &Status, to: &Path, method: BackupMethod) -> io::Result<()> {
        let top = &self.paths.top;
        let mut file = None;
        match (found.attributes.kind, found.special) {
            (EntryKind::Link, _) => {
                top.create_link(to, &top.read_link(from)?)?;
                self.paths.distrust(to)?;
            }
            (_, Some(kind)) => top.create_special(to, kind)?,
            _ => {
                let copy = file.insert(top.open(to, OpenMode::CreateNew)?);
                let original = top.open(from, OpenMode::Read)?;
                copy_content(&*original, &**copy, found.attributes.len, &|| true)?;
            }
        }

        let inode = top.open_inode(to)?;
        // As in rsync, the backup of `--inplace` has an owner only if the run keeps owners.
        let keeps_owner = method == BackupMethod::FurtherName || self.kept.user || self.kept.group;
        let mut has_owner = false;
        if keeps_owner && let Some((user, group)) = found.owner {
            has_owner = tolerate(inode.set_owner(user, group));
        }
        for (name, value) in top.extended_attributes(from)? {
            tolerate(inode.set_extended_attribute(&name, Some(&value)));
        }
        if found.attributes.kind != EntryKind::Link {
            // With another owner, the set-id bits would grant the rights of this user.
            let mode_mask = if has_owner { 0o7777 } else { 0o777 };
            tolerate(inode.set_mode(found.attributes.mode & mode_mask));
        }
        tolerate(inode.set_modified(found.attributes.modified));

        file.map_or(Ok(()), |file| file.sync_all())
    }
}

/// Returns the real path of `--backup-dir`. Fails if the options do not allow a link on the way.
fn resolve_dir(paths: &RealPaths, options: &Options, typed: &Path) -> io::Result<PathBuf> {
    let dir = paths.resolve(paths.dir.clone(), typed, &mut Vec::new())?;

    let top = Path::new("/");
    let allowed = links::resolve(options, &top.join(&paths.dir).join(typed))?;
    if allowed.is_some_and(|allowed| allowed != top.join(&dir)) {
        return Err(links::replaced());
    }
    Ok(dir)
}

/// Returns whether metadata was set. This user or file system may be unable to, and the content
/// counts.
fn tolerate(set: io::Result<()>) -> bool {
    if let Err(e) = &set {
        tracing::debug!(target: "octopii::rsync::keep::backups", "a backup lacks metadata: {e}");
    }
    set.is_ok()
}

impl vfs::DirLayer for BackupLayer {
    fn inner(&self) -> &dyn VfsDir {
        &*self.paths
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        self.with_backup(to, BackupMethod::FurtherName, |_| self.inner().rename(from, to, replace))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        // As in rsync, a backup gets no backup beside it.
        if self.dir.is_none() && self.is_backup(path) {
            return self.inner().remove_file(path);
        }
        self.with_backup(path, BackupMethod::FurtherName, |is_free| {
            if is_free { Ok(()) } else { self.inner().remove_file(path) }
        })
    }
}
