//! Files that the receiver has requested.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii_vfs::Timestamp;
use parking_lot::Mutex;

use crate::Digest;
use crate::receiver::write::archived::Archived;

/// A requested file.
#[derive(Debug, Clone)]
pub(crate) struct RequestedFile {
    /// Path below the base of the destination.
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    pub(crate) mode: u32,
    pub(crate) modified: Timestamp,
    pub(crate) digest: Option<Digest>,
    /// Further metadata, in an archive transfer.
    pub(crate) archived: Option<Arc<Archived>>,
    /// Whether `size` is a new length. A file gets only one, because each can leave a hidden file.
    pub(crate) has_grown: bool,
}

impl RequestedFile {
    /// Returns the name of a large file before its rename.
    ///
    /// The name is unique for each version of a file. A chunk from an earlier attempt can thus arrive while
    /// the next attempt sends a newer version.
    pub(crate) fn hidden_name(&self) -> String {
        let Timestamp { seconds, nanoseconds } = self.modified;
        let version = [
            &self.size.to_le_bytes()[..],
            &seconds.to_le_bytes(),
            &nanoseconds.to_le_bytes(),
            &self.digest.map_or([0; 32], |digest| digest.0),
            self.path.as_os_str().as_bytes(),
        ]
        .concat();
        format!("l{}", &Digest::of(&version).to_string()[..32])
    }
}

/// Requested files that have not arrived. Shared with the receive policy for large files.
#[derive(Debug, Default)]
pub(crate) struct RequestedFiles {
    files: Mutex<BTreeMap<u64, RequestedFile>>,
    /// Total size of these files, in bytes.
    pub(crate) requested_bytes: AtomicU64,
}

impl RequestedFiles {
    pub(crate) fn get(&self, entry: u64) -> Option<RequestedFile> {
        self.files.lock().get(&entry).cloned()
    }

    pub(crate) fn take(&self, entry: u64) -> Option<RequestedFile> {
        let wanted = self.files.lock().remove(&entry)?;
        self.requested_bytes.fetch_sub(wanted.size, Ordering::Relaxed);
        Some(wanted)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.lock().is_empty()
    }

    pub(crate) fn add(&self, entry: u64, wanted: RequestedFile) {
        self.requested_bytes.fetch_add(wanted.size, Ordering::Relaxed);
        self.files.lock().insert(entry, wanted);
    }
}
