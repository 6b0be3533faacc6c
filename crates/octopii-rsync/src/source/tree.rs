//! Finds the real entry behind a path of the file list.
//!
//! Only the arguments are in memory. Everything below them is looked up on demand, so the sender
//! sees a live directory.

mod arguments;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::internal::{ViewError, is_unsafe_link};
use octopii_vfs::{
    Attributes, DirHandle, EntryKind, FileHandle, Names, OpenMode, RealVfs, Status, Timestamp, Vfs,
};
use parking_lot::Mutex;

use super::errors::{SourceErrorReporter, is_left_out};
use crate::error::describe;
use crate::links;
use crate::options::Options;
use crate::selection::filter::{Filter, HideOrProtect};
use crate::selection::lists::RuleFiles;
use crate::selection::scope::PathRole;

/// Maximum number of cached directories. Each can keep descriptors open.
const MAX_CACHED: usize = 64;

pub(super) struct SourceTree {
    pub(super) options: Options,
    /// Number of arguments that are in the list.
    pub(super) arguments: usize,
    /// The arguments and their implied directories, by parent and name. The root has an empty name.
    places: BTreeMap<OsString, BTreeMap<OsString, Vec<Arc<ArgumentPlace>>>>,
    /// For some directories, the real ones that supply their content, each with its own rules
    /// added.
    layers: Mutex<BTreeMap<OsString, Arc<[SourceEntry]>>>,
    /// The latest entry that has kept directories from `-m`.
    content: Mutex<PathBuf>,
    checked: links::CheckedDirs,
    rule_files: RuleFiles,
    pub(super) errors: SourceErrorReporter,
}

/// An argument, or one of its implied directories.
#[derive(Debug, Clone)]
struct ArgumentPlace {
    /// Position among the arguments.
    order: usize,
    base: Arc<Path>,
    role: PathRole,
    /// The rules of the directory above it.
    filter: Filter,
    /// Device and inode at the start, if its content is sent.
    id: Option<(u64, u64)>,
}

/// A real entry.
#[derive(Debug, Clone)]
pub(super) struct SourceEntry {
    pub(super) dir: DirHandle,
    pub(super) below: PathBuf,
    pub(super) status: Status,
    /// Differs from `status` for a link that was followed.
    pub(super) unfollowed: Attributes,
    /// Whether it is a directory that is sent with its content.
    pub(super) has_content: bool,
    /// The latest time among the directories that are merged into it.
    pub(super) newest: Timestamp,
    place: Arc<ArgumentPlace>,
    filter: Filter,
}

impl SourceEntry {
    /// Returns the device and the inode.
    fn file_id(&self) -> (u64, u64) {
        self.status.attributes.id
    }

    pub(super) fn is_dir(&self) -> bool {
        self.status.attributes.kind == EntryKind::Directory
    }

    /// Returns the real path of the entry, which has `path` in the list.
    pub(super) fn real(&self, path: &Path) -> PathBuf {
        self.place.base.join(path)
    }

    /// Returns the root of the transfer for the argument of this entry, without links.
    pub(super) fn canonical_base(&self) -> Option<PathBuf> {
        self.place.base.canonicalize().ok()
    }
}

impl SourceTree {
    fn places(&self, parent: &OsStr, name: &OsStr) -> &[Arc<ArgumentPlace>] {
        self.places.get(parent).and_then(|names| names.get(name)).map_or(&[], Vec::as_slice)
    }

    /// Returns whether an argument stands for the root.
    pub(super) fn has_root(&self) -> bool {
        !self.places(OsStr::new(""), OsStr::new("")).is_empty()
    }

    /// Returns the root of the transfer without links, if all arguments have the same.
    pub(super) fn common_base(&self) -> Option<PathBuf> {
        let mut bases =
            self.places.get(OsStr::new(""))?.values().flatten().map(|place| &place.base);
        bases.next().filter(|first| bases.all(|base| base == *first))?.canonicalize().ok()
    }

    /// Returns the names that arguments put into a directory.
    fn named(&self, dir: &Path) -> impl Iterator<Item = OsString> {
        self.places
            .get(dir.as_os_str())
            .into_iter()
            .flat_map(BTreeMap::keys)
            .filter(|it| !it.is_empty())
            .cloned()
    }

    /// Returns the names in a directory, with those that are [hidden](ViewError::Hidden).
    pub(super) fn list(&self, dir: &Path) -> io::Result<Names> {
        let mut lists = Vec::new();
        for layer in self.layers(dir)?.iter() {
            match layer.dir.list(&layer.below) {
                Ok(names) => lists.push(names),
                Err(e) if e.kind() == ErrorKind::NotFound => return Err(e),
                Err(e) => self.errors.unreadable(&layer.real(dir), &e),
            }
        }
        let only = (lists.len() == 1 && self.named(dir).next().is_none()).then(|| lists.remove(0));
        Ok(only.unwrap_or_else(|| lists.into_iter().flatten().chain(self.named(dir)).collect()))
    }

    /// Returns the entry at `path`.
    pub(super) fn find(&self, path: &Path) -> io::Result<SourceEntry> {
        let found = self.choose(path)?;
        let is_pruned = self.options.prune_empty_dirs && found.is_dir() && !self.has_files(path);
        if is_pruned { Err(io::Error::other(ViewError::Hidden)) } else { Ok(found) }
    }

    /// Opens a listed file. Most files can be in only one place, and need no lookup.
    pub(super) fn open(&self, path: &Path) -> io::Result<FileHandle> {
        let (parent, name) = split(path);
        if let [layer] = &*self.layers(parent.as_ref())?
            && self.places(parent, name).is_empty()
            && let Ok(file) = layer.dir.open(&layer.below.join(name), OpenMode::Read)
        {
            return Ok(file);
        }
        self.find(path).and_then(|found| found.dir.open(&found.below, OpenMode::Read))
    }

    /// Of several entries with one path, rsync sends a directory, and otherwise that of the first
    /// argument.
    fn choose(&self, path: &Path) -> io::Result<SourceEntry> {
        if path == Path::new("") && !self.has_root() {
            let dir = RealVfs.open_dir(Path::new("/"))?;
            let filter = Filter::default();
            let place = ArgumentPlace {
                order: 0,
                base: path.into(),
                role: PathRole::Implied,
                filter,
                id: None,
            };
            let mut root =
                self.look(&dir, PathBuf::new(), &Arc::new(place), &Filter::default(), path)?;
            // No directory of the receiver may pass for this one.
            root.status.attributes.id = (0, 0);
            return Ok(root);
        }
        let all = self.find_all(path)?;
        let has_content = all.iter().any(|found| found.has_content);
        let newest =
            all.iter().map(|found| found.status.attributes.modified).max().unwrap_or_default();
        let first = all.into_iter().min_by_key(|found| (!found.is_dir(), found.place.order));
        Ok(SourceEntry { has_content, newest, ..first.ok_or(ErrorKind::NotFound)? })
    }

    /// Returns the entries that the arguments have at `path`, and at least one.
    fn find_all(&self, path: &Path) -> io::Result<Vec<SourceEntry>> {
        let (parent, name) = split(path);
        let mut all = Vec::new();
        let mut error = None;
        let mut absence = io::Error::from(ErrorKind::NotFound);
        let layers = if name.is_empty() { Arc::default() } else { self.layers(parent.as_ref())? };
        let named = self.places(parent, name).iter().map(|place| {
            let found = self.open_place(place, path);
            // A directory that is being removed appears emptier than the one that has replaced it.
            if place.id.is_some() && place.id != found.as_ref().ok().map(|found| found.file_id()) {
                self.errors.unreadable(
                    &place.base.join(path),
                    &io::Error::other("it was removed or replaced during the transfer"),
                );
            }
            found
        });
        for found in named.chain(layers.iter().map(|layer| self.child(layer, name, path))) {
            match found {
                Ok(found) => all.push(found),
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                Err(e) if is_left_out(&e) => absence = e,
                Err(e) => error = Some(e),
            }
        }
        if all.is_empty() {
            return Err(error.unwrap_or(absence));
        }
        error.inspect(|e| self.errors.unreadable(path, e));
        Ok(all)
    }

    fn open_place(&self, place: &Arc<ArgumentPlace>, path: &Path) -> io::Result<SourceEntry> {
        let (above, name) = if place.role == PathRole::Named {
            split(path)
        } else {
            (path.as_os_str(), OsStr::new(""))
        };
        // With the dot, a base that cannot be searched fails here.
        let dir = self.checked.open(&self.options, &place.base.join(".").join(above))?;
        let found = self.look(&dir, name.into(), place, &place.filter, path)?;
        let is_entered = place.role == PathRole::Content
            || place.role == PathRole::Named && self.options.recursive;
        Ok(SourceEntry { has_content: found.is_dir() && is_entered, ..found })
    }

    fn child(&self, parent: &SourceEntry, name: &OsStr, path: &Path) -> io::Result<SourceEntry> {
        let is_hidden = |is_dir| parent.filter.excludes(HideOrProtect::Hide, path, is_dir);
        let found = match self.look(
            &parent.dir,
            parent.below.join(name),
            &parent.place,
            &parent.filter,
            path,
        ) {
            Err(_) if is_hidden(false) && is_hidden(true) => {
                return Err(io::Error::other(ViewError::Hidden));
            }
            Err(e) if e.get_ref().is_some() => {
                self.errors.unreadable(&parent.real(path), &e);
                return Err(io::Error::other(ViewError::Hidden));
            }
            found => found?,
        };
        let is_mount = found.is_dir() && found.file_id().0 != parent.file_id().0;
        let stops =
            if is_mount && self.options.recursive { self.options.one_file_system } else { 0 };
        if stops > 1 || is_hidden(found.is_dir()) {
            return Err(io::Error::other(ViewError::Hidden));
        }
        Ok(SourceEntry {
            has_content: found.is_dir() && self.options.recursive && stops == 0,
            ..found
        })
    }

    /// Looks an entry up, and follows a link if the options say so.
    fn look(
        &self,
        dir: &DirHandle,
        below: PathBuf,
        place: &Arc<ArgumentPlace>,
        filter: &Filter,
        path: &Path,
    ) -> io::Result<SourceEntry> {
        let status = dir.status(&below)?;
        let dir = Arc::clone(dir);
        let place = Arc::clone(place);
        let filter = filter.clone();
        let unfollowed = status.attributes;
        let found = SourceEntry {
            dir,
            below,
            status,
            unfollowed,
            newest: unfollowed.modified,
            has_content: false,
            place,
            filter,
        };
        let Options { copy_links, copy_dirlinks, copy_unsafe_links, .. } = self.options;
        let follows = status.attributes.kind == EntryKind::Link
            && (copy_links
                || copy_dirlinks && found.real(path).is_dir()
                || copy_unsafe_links
                    && is_unsafe_link(found.dir.read_link(&found.below)?.as_bytes(), path));
        if !follows {
            return Ok(found);
        }
        let target = RealVfs.canonicalize(&found.real(path));
        let target = target.map_err(|e| {
            io::Error::new(e.kind(), format!("the symlink has no referent: {}", describe(&e)))
        })?;
        let below = PathBuf::from(target.file_name().unwrap_or_default());
        let dir = RealVfs.open_dir(target.parent().unwrap_or(&target))?;
        let status = dir.status(&below)?;
        let is_target = |dir: &Path| {
            let is_same = |layer: &SourceEntry| layer.file_id() == status.attributes.id;
            self.layers(dir).is_ok_and(|layers| {
                layers.iter().any(|it| it.place.order == found.place.order && is_same(it))
            })
        };
        if status.attributes.kind == EntryKind::Directory && path.ancestors().skip(1).any(is_target)
        {
            return Err(io::Error::other(
                "the symlink leads to a directory above it, so following it would loop: exclude \
                 the symlink",
            ));
        }
        Ok(SourceEntry { dir, below, status, ..found })
    }

    /// Returns the real directories that supply the content of `dir`.
    fn layers(&self, dir: &Path) -> io::Result<Arc<[SourceEntry]>> {
        let cached = |dir: &Path| self.layers.lock().get(dir.as_os_str()).cloned();
        if let Some(layers) = cached(dir) {
            return Ok(layers);
        }
        // From the top, because a recursion could be 2,000 calls deep.
        let missing: Vec<_> =
            dir.ancestors().take_while(|above| *above == dir || cached(above).is_none()).collect();
        let mut layers = Arc::default();
        for dir in missing.into_iter().rev() {
            let all = if dir == Path::new("") && !self.has_root() {
                Vec::new()
            } else {
                self.find_all(dir)?
            };
            let entered = all.into_iter().filter(|found| found.has_content).filter_map(|found| {
                let filter = found.filter.enter(dir, &|path| self.rule_files.read(path));
                Some(SourceEntry {
                    filter: filter.map_err(|error| self.errors.gap(error.message)).ok()?,
                    ..found
                })
            });
            layers = entered.collect::<Arc<[_]>>();
            let mut cache = self.layers.lock();
            if cache.len() >= MAX_CACHED {
                cache.clear();
            }
            cache.insert(dir.into(), Arc::clone(&layers));
        }
        Ok(layers)
    }

    /// Returns whether `-m` keeps a directory. It always keeps the root.
    fn has_files(&self, dir: &Path) -> bool {
        let mut todo = vec![dir.to_owned()];
        while !self.content.lock().starts_with(dir) {
            let Some(path) = todo.pop() else { return false };
            match self.choose(&path) {
                Ok(found)
                    if found.is_dir()
                        && !found.filter.excludes(HideOrProtect::Protect, &path, true) =>
                {
                    todo.extend(self.list(&path).into_iter().flatten().map(|name| path.join(name)));
                }
                Err(e) if is_left_out(&e) || e.kind() == ErrorKind::NotFound => {}
                _ => {
                    *self.content.lock() = path;
                    break;
                }
            }
        }
        true
    }

    /// Returns whether the source lacks what the list lacks in `dir`. That is unknown after an
    /// error, and for a directory that is sent without its content.
    pub(super) fn is_complete(&self, dir: &Path) -> bool {
        !self.errors.stop_removals() && !self.layers(dir).is_ok_and(|layers| layers.is_empty())
    }

    /// Returns the name of the only entry. As in rsync, duplicates count, and so does what `-m`
    /// leaves out.
    pub(super) fn only_entry(&self) -> Option<OsString> {
        let names =
            self.places.get(OsStr::new("")).filter(|names| names.len() == 1 && self.arguments == 1);
        let path = Path::new(names?.keys().next()?);
        let is_hidden =
            |name: OsString| self.choose(&path.join(name)).is_err_and(|e| is_left_out(&e));
        self.list(path).ok()?.all(is_hidden).then(|| path.into())
    }
}

/// Returns the parent and the name. Both are empty for the root.
fn split(path: &Path) -> (&OsStr, &OsStr) {
    let mut parts =
        path.as_os_str().as_bytes().rsplitn(2, |byte| *byte == b'/').map(OsStr::from_bytes);
    let name = parts.next().unwrap_or_default();
    (parts.next().unwrap_or_default(), name)
}
