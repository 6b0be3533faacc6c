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
    running: Mutex<RunningFiles>,
    further_files: FurtherFiles,
}

/// The large files that are being received.
#[derive(Debug, Default)]
struct RunningFiles {
    files: Vec<RunningFile>,
    /// One for each file beyond [`MIN_LARGE_FILES`].
    permits: Vec<FurtherFile>,
}

#[derive(Debug)]
struct RunningFile {
    entry: u64,
    size: u64,
    /// Whether the file system has set its space aside.
    is_reserved: bool,
}

/// The right of a large file to be received. It replaces a slot of the service, because the
/// directory already has one.
pub(crate) struct LargeFileSlot {
    requested: Arc<RequestedFiles>,
    entry: u64,
}

impl Drop for LargeFileSlot {
    fn drop(&mut self) {
        let RunningFiles { files, permits } = &mut *self.requested.running.lock();
        if let Some(at) = files.iter().position(|file| file.entry == self.entry) {
            files.remove(at);
        }
        permits.truncate(files.len().saturating_sub(MIN_LARGE_FILES));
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
    pub(crate) fn take_slot(self: &Arc<Self>, entry: u64, size: u64) -> Option<LargeFileSlot> {
        let RunningFiles { files, permits } = &mut *self.running.lock();
        let taken: u64 = files.iter().map(|file| weight(file.size)).sum();
        if taken + weight(size) > LARGE_WINDOW {
            return None;
        }
        if files.len() >= MIN_LARGE_FILES {
            permits.push(self.further_files.try_take()?);
        }
        files.push(RunningFile { entry, size, is_reserved: false });
        Some(LargeFileSlot { requested: Arc::clone(self), entry })
    }

    /// Records that the free space of the disk no longer includes that of this running file.
    pub(crate) fn note_reserved(&self, entry: u64) {
        for file in self.running.lock().files.iter_mut().filter(|file| file.entry == entry) {
            file.is_reserved = true;
        }
    }

    /// Returns the free space that the running files beside this one can still take, in bytes.
    pub(crate) fn promised_beside(&self, entry: u64) -> u64 {
        let running = self.running.lock();
        let others = running.files.iter().filter(|file| file.entry != entry && !file.is_reserved);
        others.map(|file| file.size).fold(0, u64::saturating_add)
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
        !self.running.lock().files.is_empty() || !self.arrived.lock().is_empty()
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
            Vec::from_iter((0..).map_while(|entry| files.take_slot(entry, size)))
        };
        let first = directory();
        assert_eq!(fill(&first, u64::MAX).len(), 2);
        assert!(!first.are_in_progress());

        let mut slots = fill(&first, 6 << 20);
        assert_eq!(slots.len(), 4);
        assert_eq!(fill(&directory(), 2 << 20).len(), 3);
        slots.drain(..2);
        assert_eq!(fill(&directory(), 2 << 20).len(), 5);
    }

    #[test]
    fn reserved_space_is_not_promised_again() {
        let files = Arc::new(RequestedFiles::new(FurtherFiles::new(1)));
        let _slots = [(0, 100 << 30), (1, 2 << 20), (2, 3 << 20)]
            .map(|(entry, size)| files.take_slot(entry, size).unwrap());
        assert_eq!(files.promised_beside(2), (100 << 30) + (2 << 20));
        files.note_reserved(0);
        assert_eq!(files.promised_beside(2), 2 << 20);
    }
}
