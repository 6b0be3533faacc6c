//! Files that the receiver has requested.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii_vfs::{DirHandle, FileHandle, Timestamp};
use parking_lot::Mutex;

use super::metadata::Metadata;
use crate::Digest;
use crate::directory::protocol::chunk::{LARGE_WINDOW, MIN_LARGE_FILES, is_small, weight};
use crate::further_files::{FurtherFile, FurtherFiles};
use crate::receiver::write::layout::StagedFileLayout;

/// Length of the part of a [hidden name](RequestedFile::hidden_name) that all versions of a file
/// share.
pub(crate) const HIDDEN_NAME_START: usize = 17;

/// A requested file.
#[derive(Debug, Clone)]
pub(crate) struct RequestedFile {
    /// Path below the base of the destination.
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    pub(crate) metadata: Metadata,
    pub(crate) digest: Option<Digest>,
    /// Whether `size` is a new length. A file gets only one, because each can leave a hidden file.
    pub(crate) has_grown: bool,
    pub(crate) layout: StagedFileLayout,
    pub(crate) basis: Option<BasisFile>,
}

/// A file at another place of the receiver, which can supply the content or parts of it.
#[derive(Debug, Clone)]
pub struct BasisFile {
    pub(crate) dir: DirHandle,
    pub(crate) path: PathBuf,
    /// Whether it is worth a comparison of the digests.
    pub(crate) may_be_equal: bool,
    /// The open file, if this transfer can replace it before its copy, and a token that counts such
    /// files.
    pub(crate) held: Option<(FileHandle, Arc<()>)>,
    /// The older version of the wanted file, if this basis is only a guess at a moved file.
    pub(crate) fallback: Option<Box<Self>>,
    /// Whether this is the source of a local copy. It can change, so a difference must not refer to
    /// it.
    pub(crate) is_source: bool,
    /// Whether the transfer is known to give its name to another file.
    pub(crate) is_replaced: bool,
}

impl BasisFile {
    /// Names a file by its directory and path. If it `may_be_equal`, the receiver first compares
    /// the digests.
    pub fn new(dir: DirHandle, path: PathBuf, may_be_equal: bool) -> Self {
        Self {
            dir,
            path,
            may_be_equal,
            held: None,
            fallback: None,
            is_source: false,
            is_replaced: false,
        }
    }

    /// Returns the file to which a difference can refer.
    pub(crate) fn older_version(&self) -> Option<&Self> {
        if self.is_source { self.fallback.as_deref() } else { Some(self) }
    }
}

impl RequestedFile {
    /// Returns the name of a large file before its rename.
    ///
    /// The name is unique for each version of a file. A chunk from an earlier attempt can thus
    /// arrive while the next attempt sends a newer version.
    pub(crate) fn hidden_name(&self) -> String {
        let Timestamp { seconds, nanoseconds } = self.metadata.modified;
        let version = [
            &self.size.to_le_bytes()[..],
            &seconds.to_le_bytes(),
            &nanoseconds.to_le_bytes(),
            &self.digest.map_or([0; 32], |digest| digest.0),
            self.layout.key(),
        ]
        .concat();
        let path = Digest::of(self.path.as_os_str().as_bytes()).to_string();
        format!("l{}{}", &path[..HIDDEN_NAME_START - 1], &Digest::of(&version).to_string()[..16])
    }
}

/// Requested files without an outcome. Shared with the receive policy for large files.
#[derive(Debug)]
pub(crate) struct RequestedFiles {
    /// The files that have not arrived.
    files: Mutex<BTreeMap<u64, RequestedFile>>,
    /// Total size of the small ones among these files, in bytes.
    pub(crate) requested_bytes: AtomicU64,
    /// That of all these files.
    missing_bytes: AtomicU64,
    /// Entries of the files that have arrived.
    arrived: Mutex<BTreeSet<u64>>,
    /// Sizes of the large files that are being received.
    running: Mutex<Vec<u64>>,
    further_files: FurtherFiles,
}

/// The right of a large file to be received. It replaces a slot of the service, because the
/// directory already has one.
pub(crate) struct LargeFileSlot {
    files: Arc<RequestedFiles>,
    size: u64,
    _further: Option<FurtherFile>,
}

impl Drop for LargeFileSlot {
    fn drop(&mut self) {
        let mut running = self.files.running.lock();
        if let Some(at) = running.iter().position(|size| *size == self.size) {
            running.swap_remove(at);
        }
    }
}

impl RequestedFiles {
    pub(crate) fn new(further_files: FurtherFiles) -> Self {
        Self {
            files: Mutex::default(),
            requested_bytes: AtomicU64::default(),
            missing_bytes: AtomicU64::default(),
            arrived: Mutex::default(),
            running: Mutex::default(),
            further_files,
        }
    }

    /// Returns the number of files that have not arrived.
    pub(crate) fn count(&self) -> usize {
        self.files.lock().len()
    }

    pub(crate) fn get(&self, entry: u64) -> Option<RequestedFile> {
        self.files.lock().get(&entry).cloned()
    }

    /// Returns the paths of the large files that have not arrived.
    pub(crate) fn large_paths(&self) -> Vec<PathBuf> {
        self.files
            .lock()
            .values()
            .filter(|file| !is_small(file.size))
            .map(|file| file.path.clone())
            .collect()
    }

    pub(crate) fn set_basis(&self, entry: u64, basis: Option<BasisFile>) {
        self.files.lock().entry(entry).and_modify(|file| file.basis = basis);
    }

    /// Returns a slot for a large file, if it fits beside the running ones.
    pub(crate) fn take_slot(self: &Arc<Self>, size: u64) -> Option<LargeFileSlot> {
        let mut running = self.running.lock();
        let taken: u64 = running.iter().copied().map(weight).sum();
        if taken + weight(size) > LARGE_WINDOW {
            return None;
        }
        let further = if running.len() < MIN_LARGE_FILES {
            None
        } else {
            Some(self.further_files.try_take()?)
        };
        running.push(size);
        Some(LargeFileSlot { files: Arc::clone(self), size, _further: further })
    }

    /// Returns the total size of the large files that have a slot.
    pub(crate) fn running_bytes(&self) -> u64 {
        self.running.lock().iter().copied().fold(0, u64::saturating_add)
    }

    /// Takes a file that has arrived. It is in progress until [`settle`](Self::settle) or
    /// [`add`](Self::add).
    pub(crate) fn take(&self, entry: u64) -> Option<RequestedFile> {
        let wanted = self.files.lock().remove(&entry)?;
        self.missing_bytes.fetch_sub(wanted.size, Ordering::Relaxed);
        self.requested_bytes
            .fetch_sub(if is_small(wanted.size) { wanted.size } else { 0 }, Ordering::Relaxed);
        self.arrived.lock().insert(entry);
        Some(wanted)
    }

    /// Records that an entry has its outcome.
    pub(crate) fn settle(&self, entry: u64) {
        self.arrived.lock().remove(&entry);
    }

    /// Returns whether files are on the disk beside the older versions that they will replace.
    pub(crate) fn are_in_progress(&self) -> bool {
        // In this order, because a large file arrives before it returns its slot.
        !self.running.lock().is_empty() || !self.arrived.lock().is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.lock().is_empty()
    }

    pub(crate) fn missing_bytes(&self) -> u64 {
        self.missing_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, entry: u64, wanted: RequestedFile) {
        self.settle(entry);
        self.requested_bytes
            .fetch_add(if is_small(wanted.size) { wanted.size } else { 0 }, Ordering::Relaxed);
        self.missing_bytes.fetch_add(wanted.size, Ordering::Relaxed);
        self.files.lock().insert(entry, wanted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_files_are_limited_by_their_sizes_and_by_other_directories() {
        let further_files = FurtherFiles::new(3);
        let directory = || Arc::new(RequestedFiles::new(further_files.clone()));
        let fill = |files: &Arc<RequestedFiles>, size| {
            Vec::from_iter(std::iter::from_fn(|| files.take_slot(size)))
        };
        let first = directory();
        assert_eq!(fill(&first, u64::MAX).len(), 2);
        assert!(!first.are_in_progress());

        let slots = fill(&first, 6 << 20);
        assert_eq!(slots.len(), 4);
        assert_eq!(first.running_bytes(), 24 << 20);
        assert_eq!(fill(&directory(), 2 << 20).len(), 3);
    }
}
