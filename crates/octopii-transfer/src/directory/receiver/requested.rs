//! Files that the receiver has requested.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii_vfs::{DirHandle, FileHandle, Timestamp};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::metadata::Metadata;
use crate::Digest;
use crate::directory::protocol::chunk::{LARGE_AT_ONCE, is_small};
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
    /// Sizes of the large ones that the sender has offered.
    offered: Mutex<BTreeMap<u64, u64>>,
    /// Entries of the files that have arrived.
    arrived: Mutex<BTreeSet<u64>>,
    /// Permits for large files. They replace the permits of the service, because the directory
    /// already has one.
    places: Arc<Semaphore>,
}

impl RequestedFiles {
    pub(crate) fn new() -> Self {
        Self {
            files: Mutex::default(),
            requested_bytes: AtomicU64::default(),
            missing_bytes: AtomicU64::default(),
            offered: Mutex::default(),
            arrived: Mutex::default(),
            places: Arc::new(Semaphore::new(LARGE_AT_ONCE)),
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

    /// Records the offer of a large file, and returns the permits for it.
    pub(crate) fn offer(&self, entry: u64) -> Arc<Semaphore> {
        let files = self.files.lock();
        self.offered.lock().extend(files.get(&entry).map(|file| (entry, file.size)));
        Arc::clone(&self.places)
    }

    /// Returns the size of the largest file that can be running beside this one, which has its
    /// permit.
    pub(crate) fn offered_beside(&self, entry: u64) -> u64 {
        let is_alone = self.places.available_permits() + 1 >= LARGE_AT_ONCE;
        let offered = self.offered.lock();
        offered
            .iter()
            .filter(|(other, _)| !is_alone && **other != entry)
            .map(|(_, size)| *size)
            .max()
            .unwrap_or(0)
    }

    /// Takes a file that has arrived. It is in progress until [`settle`](Self::settle) or
    /// [`add`](Self::add).
    pub(crate) fn take(&self, entry: u64) -> Option<RequestedFile> {
        let wanted = self.files.lock().remove(&entry)?;
        self.missing_bytes.fetch_sub(wanted.size, Ordering::Relaxed);
        self.requested_bytes
            .fetch_sub(if is_small(wanted.size) { wanted.size } else { 0 }, Ordering::Relaxed);
        self.offered.lock().remove(&entry);
        self.arrived.lock().insert(entry);
        Some(wanted)
    }

    /// Records that an entry has its outcome.
    pub(crate) fn settle(&self, entry: u64) {
        self.arrived.lock().remove(&entry);
    }

    /// Returns whether files are on the disk beside the older versions that they will replace.
    pub(crate) fn are_in_progress(&self) -> bool {
        // In this order, because a large file arrives before it returns its permit.
        self.places.available_permits() < LARGE_AT_ONCE || !self.arrived.lock().is_empty()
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
