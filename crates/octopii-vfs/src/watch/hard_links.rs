//! Finds the other names of changed files. An event names only one hard link, and a new link causes
//! no event for the first name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{ChangedDirs, IgnoreFilter, is_missing};
use crate::{EntryKind, RealVfs, Vfs};

/// Device and inode.
type InodeId = (u64, u64);

/// Number of removed files that can stay known, beyond one for each existing file.
const SPARE_FILES: usize = 1 << 16;

/// The files below a root, at about 40 bytes each. Only those with several names have their paths
/// here.
#[derive(Default)]
pub(super) struct HardLinkIndex {
    /// The directory in which each file was last seen. Removed files stay until there are
    /// `max_homes` files.
    homes: BTreeMap<InodeId, Arc<PathBuf>>,
    max_homes: usize,
    ids: BTreeMap<PathBuf, InodeId>,
    names: BTreeSet<(InodeId, PathBuf)>,
    /// Changed files, and directories that have appeared or gone, since the last update.
    pub(super) noted: BTreeSet<PathBuf>,
}

impl HardLinkIndex {
    /// Adds the directories with other names of the noted files to `changed`. The first call reads
    /// all directories.
    pub(super) fn update(
        &mut self,
        root: &Path,
        ignored: &IgnoreFilter,
        changed: &mut ChangedDirs,
    ) -> io::Result<()> {
        // For each changed file, whether it can have other content with the same size and time.
        let noted = std::mem::take(&mut self.noted);
        let mut files = BTreeMap::new();
        // A name can be gone before the watcher reads the event of a write through it.
        for path in &noted {
            let below =
                self.ids.range(path.clone()..).take_while(|(name, _)| name.starts_with(path));
            for (name, id) in below.map(|(name, id)| (name.clone(), *id)).collect::<Vec<_>>() {
                self.ids.remove(&name);
                self.names.remove(&(id, name));
                files.insert(id, false);
            }
        }
        let mut todo: Vec<_> = noted.into_iter().map(|path| (path, true)).collect();
        let is_renewed = self.homes.len() >= self.max_homes;
        let dir = match RealVfs.open_dir(root) {
            Err(e) if is_missing(&e) => return Ok(()),
            dir => dir?,
        };
        // After an error, the entry is gone, or reading it for a transfer reports the cause.
        let entries = |at: &Path, is_changed| -> Vec<_> {
            dir.list(at).into_iter().flatten().map(|name| (at.join(name), is_changed)).collect()
        };
        if is_renewed {
            self.homes.clear();
            todo.extend(entries(Path::new(""), false));
        }
        let mut home = Arc::<PathBuf>::default();
        let mut searched = BTreeSet::new();
        while let Some((path, is_changed)) = todo.pop() {
            let Ok(found) = dir.status(&path) else { continue };
            let id = found.attributes.id;
            let is_directory = found.attributes.kind == EntryKind::Directory;
            if path.parent().is_some() && ignored(&path, is_directory) {
                continue;
            }
            let parent = if is_directory { None } else { path.parent() };
            let Some(parent) = parent else {
                if is_changed || is_renewed {
                    todo.extend(entries(&path, is_changed));
                }
                continue;
            };
            if *home != parent {
                home = Arc::new(parent.to_owned());
            }
            let earlier = self.homes.insert(id, Arc::clone(&home));
            if found.links > 1 {
                // The file had only one name so far, and the directory of that name has had no
                // event.
                let is_new =
                    is_changed && !files.contains_key(&id) && self.names_of(id).next().is_none();
                let first = earlier.filter(|first| is_new && searched.insert(Arc::clone(first)));
                todo.extend(first.iter().flat_map(|first| entries(first, false)));
                if is_changed {
                    *files.entry(id).or_default() |= changed.is_replaced(&path);
                }
                if let Some(replaced) = self.ids.insert(path.clone(), id) {
                    self.names.remove(&(replaced, path.clone()));
                }
                self.names.insert((id, path));
            }
        }
        if is_renewed {
            self.max_homes = 2 * self.homes.len() + SPARE_FILES;
        }
        for (id, is_replaced) in files {
            for name in self.names_of(id) {
                changed.add(name.parent().unwrap_or(name));
                if is_replaced {
                    changed.add_replaced(name);
                }
            }
        }
        Ok(())
    }

    fn names_of(&self, id: InodeId) -> impl Iterator<Item = &Path> {
        self.names
            .range((id, PathBuf::new())..)
            .take_while(move |(other, _)| *other == id)
            .map(|(_, name)| &**name)
    }
}
