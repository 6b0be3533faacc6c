//! `-H`: which names are one file. As in rsync, the first name that exists at the destination keeps its file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use octopii::transfer::judge::Listed;
use octopii::transfer::{EntryError, FailureReason};
use octopii_vfs::{DirHandle, RealVfs, Status, Vfs};

use super::class;
use super::metadata::Compared;
use crate::rsync::names::{INODE, value};

/// Maximum memory for the names of the prelude, and for those of an attempt, in bytes, and the cost of each beside its paths.
const MAX_NAMES: usize = 256 << 20;
const NAME_COST: usize = 128;
/// Maximum number of files in older snapshots that one source is compared with, beside those of its first name.
const MAX_OLDER: usize = 20;

/// The sources with several names, by their [`link_key`].
#[derive(Debug, Default)]
pub(super) struct HardLinks {
    firsts: BTreeMap<Vec<u8>, First>,
    /// Path, real path and id of the first name that the prelude has found at the destination.
    existing: BTreeMap<Vec<u8>, (PathBuf, PathBuf, Id)>,
    /// The names that the prelude has found in older snapshots, one for each file there.
    older: BTreeMap<Vec<u8>, Vec<(Id, PathBuf)>>,
    first_bytes: usize,
    existing_bytes: usize,
}

type Id = (u64, u64);

/// The first name in the manifest.
#[derive(Debug, Clone)]
pub(super) struct First {
    pub(super) entry: u64,
    pub(super) path: PathBuf,
    /// Its id at the destination, if an existing file stays, or that of the file in an older snapshot that it shares.
    pub(super) id: Option<Id>,
    /// The later name of that file if the first one is new, and what has differed there.
    pub(super) later: Option<Box<(PathBuf, Compared)>>,
}

/// A name that the prelude has found.
pub(super) struct Existing {
    pub(super) path: PathBuf,
    pub(super) real: PathBuf,
    /// The directory `/`. Lookups in it follow no link that has appeared since.
    pub(super) top: DirHandle,
    pub(super) status: Status,
}

impl Existing {
    pub(super) fn below_top(&self) -> &Path {
        self.real.strip_prefix("/").unwrap_or(&self.real)
    }
}

impl HardLinks {
    pub(super) fn first(&self, key: &[u8]) -> Option<First> {
        self.firsts.get(key).cloned()
    }

    /// Returns `None` if no name has existed, or if it leads to another file by now. Blocks.
    pub(super) fn existing(&self, key: &[u8]) -> Option<Existing> {
        let (path, real, id) = self.existing.get(key)?.clone();
        let top = RealVfs.open_dir("/".as_ref()).ok()?;
        let status = top.status(real.strip_prefix("/").ok()?).ok().filter(|it| it.attributes.id == id)?;
        Some(Existing { path, real, top, status })
    }

    pub(super) fn note_first(&mut self, key: Vec<u8>, first: First) -> Result<(), EntryError> {
        count(
            &mut self.first_bytes,
            &key,
            &[&first.path, first.later.as_ref().map_or("".as_ref(), |it| &it.0)],
        )?;
        self.firsts.insert(key, first);
        Ok(())
    }

    pub(super) fn note_existing(
        &mut self,
        key: Vec<u8>,
        path: &Path,
        real: PathBuf,
        id: Id,
    ) -> Result<(), EntryError> {
        if !self.existing.contains_key(&key) {
            count(&mut self.existing_bytes, &key, &[path, &real])?;
            self.existing.insert(key, (path.to_owned(), real, id));
        }
        Ok(())
    }

    pub(super) fn older_names(&self, key: &[u8]) -> Vec<PathBuf> {
        self.older.get(key).into_iter().flatten().map(|(_, path)| path.clone()).collect()
    }

    pub(super) fn note_older(&mut self, key: &[u8], path: &Path, id: Id) -> Result<(), EntryError> {
        let names = self.older.get(key).map_or(&[][..], Vec::as_slice);
        if names.len() < MAX_OLDER && names.iter().all(|(known, _)| *known != id) {
            count(&mut self.existing_bytes, key, &[path])?;
            self.older.entry(key.to_owned()).or_default().push((id, path.to_owned()));
        }
        Ok(())
    }

    /// Ends an attempt.
    pub(super) fn forget_firsts(&mut self) {
        self.firsts = BTreeMap::new();
        self.first_bytes = 0;
    }
}

/// Returns what all names of a source have in common. With the kind and the target, a host cannot smuggle a symbolic
/// link past the options as a further name.
pub(super) fn link_key(listed: &Listed<'_>) -> Option<Vec<u8>> {
    let inode = value(&listed.inode.attributes, INODE).filter(|inode| inode.len() == 16)?;
    Some([inode, &[class(&listed.status) as u8], listed.target].concat())
}

fn count(total: &mut usize, key: &[u8], paths: &[&Path]) -> Result<(), EntryError> {
    *total += NAME_COST + key.len() + paths.iter().map(|path| path.as_os_str().len()).sum::<usize>();
    let error = || EntryError::new(FailureReason::Limit, "too many hard links: split the run");
    if *total > MAX_NAMES { Err(error()) } else { Ok(()) }
}
