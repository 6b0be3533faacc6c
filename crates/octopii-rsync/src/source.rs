//! The sending end: a view of rsync's file list as one directory, which an ordinary transfer then
//! sends.

mod errors;
mod removal;
mod tree;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use octopii_transfer::internal::ViewError;
use octopii_vfs::{
    Attributes, ExtendedAttributes, FileHandle, Names, OpenMode, Status, Timestamp, VfsDir,
};
use parking_lot::Mutex;

use self::removal::SourceRemover;
pub(super) use self::removal::is_same_file;
use self::tree::{SourceEntry, SourceTree};
use super::change::ChangeCallback;
use super::error::Error;
use super::options::Options;

/// The attribute of a root for which no source stands. The destination then keeps its metadata.
pub(super) const NO_SOURCE: &str = "octopii.no-source";

/// The sources of a run. All methods block.
pub(super) struct SourceView {
    tree: SourceTree,
    /// The name of the only file at the destination, and in `tree`.
    renamed: OnceLock<(OsString, OsString)>,
    latest: Mutex<Option<(OsString, SourceEntry)>>,
    removal: SourceRemover,
    shows_only_hard_links: AtomicBool,
    /// The real paths of large files, and the path in the list that has asked for each of them
    /// first.
    origins: Mutex<BTreeMap<PathBuf, PathBuf>>,
}

impl SourceView {
    /// Looks the sources up. `report` hears of those that are missing or skipped, and of later
    /// errors.
    pub(super) fn new(
        options: &Options,
        sources: &[OsString],
        report: ChangeCallback,
    ) -> Result<Arc<Self>, Error> {
        let tree = SourceTree::new(options, sources, report)?;
        Ok(Arc::new(Self {
            tree,
            renamed: OnceLock::new(),
            latest: Mutex::default(),
            removal: SourceRemover::default(),
            shows_only_hard_links: AtomicBool::default(),
            origins: Mutex::default(),
        }))
    }

    pub(super) fn content(self: &Arc<Self>) -> octopii_transfer::Source {
        octopii_transfer::Source::view(
            Arc::clone(self) as _,
            self.tree.common_base().unwrap_or_default(),
        )
    }

    /// Returns whether there is nothing to send.
    pub(super) fn is_empty(&self) -> bool {
        self.tree.arguments == 0
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.tree.errors.is_empty()
    }

    /// Hides the other files, for a transfer that removes nothing.
    pub(super) fn show_only_hard_links(&self, is_on: bool) {
        self.shows_only_hard_links.store(is_on, Ordering::Relaxed);
    }

    /// Returns the name of the only entry, which can also be an empty directory. The name of the
    /// root is empty.
    pub(super) fn single_file(&self) -> Option<OsString> {
        self.tree.only_entry()
    }

    pub(super) fn is_directory(&self, path: &Path) -> bool {
        self.find(path).is_ok_and(|found| found.is_dir())
    }

    /// Gives the [single entry](Self::single_file) another name.
    pub(super) fn set_name(&self, new: OsString, old: OsString) {
        self.renamed.get_or_init(|| (new, old));
    }

    /// Notes that the receiver has a durable copy of an entry, for `--remove-source-files`.
    pub(super) fn stored(&self, path: &Path) {
        if self.is_moving() {
            self.removal.acknowledge(path);
        }
    }

    /// Removes the sources that have a copy. Call it only when all copies have their final names,
    /// and no further attempt with `--delete` follows, which would remove the copies too. Returns
    /// whether it has removed any.
    pub(super) fn remove_stored(&self, is_stopped: &dyn Fn() -> bool) -> bool {
        self.removal.run(&|why| self.tree.errors.once(why), is_stopped)
    }

    /// Returns whether a further round can follow [`remove_stored`](Self::remove_stored).
    pub(super) fn may_move_in_rounds(&self) -> bool {
        let options = &self.tree.options;
        let harms_copies = options.delete || options.backup || options.delay_updates;
        // A moved entry can have hidden its namesake in another source, have held rules, or have
        // led to other entries.
        let follows_links =
            options.copy_links || options.copy_dirlinks || options.copy_unsafe_links;
        let has_rule_files =
            !super::selection::scope::filter(options).is_ok_and(|filter| !filter.has_merges());
        let changes_list = follows_links || has_rule_files || self.tree.common_base().is_none();
        self.is_moving() && !harms_copies && !changes_list
    }

    fn is_moving(&self) -> bool {
        self.tree.options.remove_source_files && !self.tree.options.dry_run
    }

    fn find(&self, path: &Path) -> io::Result<SourceEntry> {
        self.tree.find(self.in_tree(path))
    }

    /// Like `find`, but without a system call for the entry that the sender is describing.
    fn find_again(&self, path: &Path) -> io::Result<SourceEntry> {
        let latest = self.latest.lock().clone().filter(|(latest, _)| **latest == *path.as_os_str());
        latest.map_or_else(|| self.find(path), |(_, found)| Ok(found))
    }

    fn in_tree<'a>(&'a self, path: &'a Path) -> &'a Path {
        self.renamed.get().filter(|(new, _)| new == path).map_or(path, |(_, old)| old.as_ref())
    }
}

/// Defines the methods that would change a source.
macro_rules! read_only {
    ($($method:ident($($type:ty),*))*) => {
        $(fn $method(&self, $(_: $type),*) -> io::Result<()> { Err(io::ErrorKind::ReadOnlyFilesystem.into()) })*
    };
}

impl fmt::Debug for SourceView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the sources of octopii rsync")
    }
}

impl VfsDir for SourceView {
    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        match self.find(path) {
            Err(_) if !self.tree.is_complete(path.parent().unwrap_or(path)) => {
                Err(io::Error::other(ViewError::Incomplete))
            }
            // The sender learns from this time that entries can have moved.
            Ok(found) if found.is_dir() => {
                Ok(Attributes { modified: found.newest, ..found.status.attributes })
            }
            found => Ok(found?.status.attributes),
        }
    }

    fn status(&self, path: &Path) -> io::Result<Status> {
        // An attempt begins with the root. The copies of an earlier one have never got their names.
        if path == Path::new("") && self.tree.options.delay_updates {
            self.removal.forget();
        }
        let found = match self.find(path) {
            // An argument that an earlier round has moved.
            Err(e) if e.kind() == io::ErrorKind::NotFound && self.removal.has_removed() => {
                return Err(io::Error::other(ViewError::Hidden));
            }
            found => found.inspect_err(|e| self.tree.errors.note(e))?,
        };
        if self.shows_only_hard_links.load(Ordering::Relaxed)
            && !found.is_dir()
            && found.status.links == 1
        {
            return Err(io::Error::other(ViewError::Hidden));
        }
        if self.is_moving() && !found.is_dir() {
            self.removal.note_listed(path, found.real(self.in_tree(path)), &found.unfollowed);
        }
        let mut status = found.status;
        if found.is_dir()
            && let Some(earlier) = self.removal.earlier_time(&status.attributes)
        {
            status.attributes.modified = earlier;
        }
        if !self.tree.options.hard_links {
            status.links = 1;
        }
        *self.latest.lock() = Some((path.into(), found));
        Ok(status)
    }

    fn extended_attributes(&self, path: &Path) -> io::Result<ExtendedAttributes> {
        let found = self.find_again(path)?;
        let options = &self.tree.options;
        let mut attributes = Vec::new();
        if options.xattrs || options.acls {
            attributes = found.dir.extended_attributes(&found.below)?;
        }
        if path == Path::new("") && !self.tree.has_root() {
            attributes = vec![(NO_SOURCE.into(), Vec::new())];
        }
        if options.remove_source_files && !found.is_dir() {
            removal::identify(&*found.dir, &found.below, &mut attributes)?;
        }
        super::names::describe(options, &found.status, &mut attributes);
        Ok(attributes)
    }

    fn origin(&self, path: &Path) -> Option<PathBuf> {
        let origin = self.find(path).ok()?.canonical_base()?.join(path);
        // Overlapping arguments list a file twice. With one origin, each copy would count as a
        // restart of the other.
        let is_first =
            self.origins.lock().entry(origin.clone()).or_insert_with(|| path.to_owned()) == path;
        is_first.then_some(origin)
    }

    fn created(&self, path: &Path) -> io::Result<Option<Timestamp>> {
        self.find(path).and_then(|found| found.dir.created(&found.below))
    }

    fn list(&self, path: &Path) -> io::Result<Names> {
        let Some((new, _)) = self.renamed.get() else {
            return self.tree.list(path);
        };
        Ok((path == Path::new("")).then(|| new.clone()).into_iter().collect())
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        Ok(VfsDir::list(self, path)?.collect())
    }

    fn open(&self, path: &Path, _: OpenMode) -> io::Result<FileHandle> {
        self.tree.open(self.in_tree(path))
    }

    fn read_link(&self, path: &Path) -> io::Result<OsString> {
        self.find_again(path).and_then(|found| found.dir.read_link(&found.below))
    }

    read_only! {
        create_dir(&Path) create_link(&Path, &OsStr) rename(&Path, &Path, bool) remove_file(&Path)
        set_attributes(&Path, u32, Option<Timestamp>) sync_dir(&Path) sync_file_system()
    }
}

#[cfg(test)]
mod tests;
