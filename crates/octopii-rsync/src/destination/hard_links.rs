//! `-H`: which names are one file. The receiver finds that out, so any name can supply the content
//! if the options skip others.
//!
//! The *first name* of a file in the manifest gets a decision of its own, and each further name
//! becomes a link to it. That decision needs the names that the manifest lists later, because the
//! destination or a snapshot can have the file only under one of those. A
//! [scan](super::TransferPass::Scan) therefore collects them before the copy.
//!
//! Say the source has one file under `a`, `b` and `c`, and the destination has it only under `b`.
//! The scan notes `b`. The first name `a` finds it as its *later name*, and becomes a link to it,
//! which makes `b` its *reused name*. Of the *further names*, `b` stays, and `c` becomes a link to
//! `a`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use octopii_transfer::FailureReason;
use octopii_transfer::internal::rules::EntryFailure;
use octopii_vfs::{DirHandle, RealVfs, Status, Vfs};

use super::compare::{ComparedEntry, FileId};
use super::entry::EntryAtDestination;
use crate::names::{INODE, value};

/// Maximum memory for the names of the scan, and for those of an attempt, in bytes, and the cost of
/// each beside its paths.
const MAX_NAMES: usize = 256 << 20;
const NAME_COST: usize = 128;
/// Maximum number of files in snapshots that one source is compared with, beside those of its first
/// name.
const MAX_IN_SNAPSHOTS: usize = 20;

/// What all names of one file at the source have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HardLinkKey(Vec<u8>);

/// The sources with several names.
#[derive(Debug, Default)]
pub(super) struct HardLinks {
    firsts: BTreeMap<HardLinkKey, FirstName>,
    /// The first name that the scan has found at the destination. As in rsync, that one keeps its
    /// file.
    at_destination: BTreeMap<HardLinkKey, ScannedName>,
    /// The names that the scan has found in snapshots, one for each file there.
    in_snapshots: BTreeMap<HardLinkKey, Vec<(FileId, PathBuf)>>,
    first_bytes: usize,
    scanned_bytes: usize,
}

/// The place of an entry among the names of its file.
pub(super) enum HardLinkRole {
    /// Without `-H`, every name counts as the only one.
    Only,
    First(HardLinkKey),
    Further(FirstName),
}

/// The first name of a file in the manifest.
#[derive(Debug, Clone)]
pub(super) struct FirstName {
    pub(super) entry: u64,
    pub(super) path: PathBuf,
    /// The existing file that has this name from now on. `None` if it gets a new one.
    pub(super) file: Option<FileId>,
    /// Set if that file has come from a later name.
    pub(super) reused_name: Option<Box<ReusedName>>,
}

/// A later name whose file the first name has taken, and corrected. Its line of `-i` shows what has
/// differed `before`.
#[derive(Debug, Clone)]
pub(super) struct ReusedName {
    pub(super) path: PathBuf,
    pub(super) before: ComparedEntry,
}

/// A name that the scan has found at the destination.
#[derive(Debug)]
pub(super) struct ScannedName {
    pub(super) path: PathBuf,
    /// The absolute path without links.
    pub(super) real: PathBuf,
    pub(super) id: FileId,
}

/// A [`ScannedName`] that still leads to its file.
pub(super) struct LaterName {
    pub(super) path: PathBuf,
    pub(super) real: PathBuf,
    /// The directory `/`. Lookups in it follow no link that has appeared since the scan.
    pub(super) top: DirHandle,
    pub(super) status: Status,
}

impl HardLinkKey {
    /// Returns `None` for an entry with one name. With the class and the target in the key, a host
    /// cannot smuggle a symbolic link past the options as a further name.
    pub(super) fn of(entry: &EntryAtDestination<'_>) -> Option<Self> {
        let inode = value(&entry.inode.attributes, INODE).filter(|inode| inode.len() == 16)?;
        Some(Self([inode, &[entry.class as u8], entry.target].concat()))
    }
}

impl HardLinkRole {
    pub(super) fn key_if_first(&self) -> Option<&HardLinkKey> {
        match self {
            Self::First(key) => Some(key),
            Self::Only | Self::Further(_) => None,
        }
    }
}

impl LaterName {
    pub(super) fn below_top(&self) -> &Path {
        self.real.strip_prefix("/").unwrap_or(&self.real)
    }
}

impl HardLinks {
    pub(super) fn note_at_destination(
        &mut self,
        key: HardLinkKey,
        name: ScannedName,
    ) -> Result<(), EntryFailure> {
        if !self.at_destination.contains_key(&key) {
            charge_memory(&mut self.scanned_bytes, &key, &[&name.path, &name.real])?;
            self.at_destination.insert(key, name);
        }
        Ok(())
    }

    /// Returns `None` if no name has existed, or if it leads to another file by now. Blocks.
    pub(super) fn name_at_destination(&self, key: &HardLinkKey) -> Option<LaterName> {
        let ScannedName { path, real, id } = self.at_destination.get(key)?;
        let top = RealVfs.open_dir("/".as_ref()).ok()?;
        let status = top.status(real.strip_prefix("/").ok()?).ok()?;
        (status.attributes.id == *id).then(|| LaterName {
            path: path.clone(),
            real: real.clone(),
            top,
            status,
        })
    }

    pub(super) fn note_in_snapshot(
        &mut self,
        key: &HardLinkKey,
        path: &Path,
        id: FileId,
    ) -> Result<(), EntryFailure> {
        let names = self.in_snapshots.get(key).map_or(&[][..], Vec::as_slice);
        if names.len() < MAX_IN_SNAPSHOTS && names.iter().all(|(known, _)| *known != id) {
            charge_memory(&mut self.scanned_bytes, key, &[path])?;
            self.in_snapshots.entry(key.clone()).or_default().push((id, path.to_owned()));
        }
        Ok(())
    }

    pub(super) fn names_in_snapshots(&self, key: &HardLinkKey) -> Vec<&Path> {
        self.in_snapshots.get(key).into_iter().flatten().map(|(_, path)| path.as_path()).collect()
    }

    /// Fails if there is no memory for a first name, before anything has changed for it.
    pub(super) fn reserve_first(
        &mut self,
        key: &HardLinkKey,
        path: &Path,
        later: Option<&LaterName>,
    ) -> Result<(), EntryFailure> {
        charge_memory(
            &mut self.first_bytes,
            key,
            &[path, later.map_or(Path::new(""), |later| &later.path)],
        )
    }

    pub(super) fn note_first(&mut self, key: HardLinkKey, first: FirstName) {
        self.firsts.insert(key, first);
    }

    /// Returns the place of the next entry among the names of its file.
    pub(super) fn classify(&self, key: Option<HardLinkKey>) -> HardLinkRole {
        let Some(key) = key else { return HardLinkRole::Only };
        match self.firsts.get(&key) {
            Some(first) => HardLinkRole::Further(first.clone()),
            None => HardLinkRole::First(key),
        }
    }

    /// Ends an attempt.
    pub(super) fn forget_firsts(&mut self) {
        self.firsts.clear();
        self.first_bytes = 0;
    }
}

fn charge_memory(
    total: &mut usize,
    key: &HardLinkKey,
    paths: &[&Path],
) -> Result<(), EntryFailure> {
    *total +=
        NAME_COST + key.0.len() + paths.iter().map(|path| path.as_os_str().len()).sum::<usize>();
    if *total > MAX_NAMES {
        return Err(EntryFailure::new(
            FailureReason::Limit,
            "too many hard links: split the transfer into several commands",
        ));
    }
    Ok(())
}
