//! Remembers what a series of transfers has stored, to tell it from the user's edits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use octopii_vfs::{Attributes, EntryKind, Timestamp};
use parking_lot::Mutex;

use crate::Existing;

/// The files and symlinks that the transfers of one watch have stored, by their paths below the
/// base. Each takes about 100 bytes.
#[derive(Debug)]
pub struct StoredFiles {
    /// Applies to every other file, also to one that the source lacks.
    pub(super) policy: Existing,
    versions: Mutex<BTreeMap<PathBuf, StoredVersion>>,
}

#[derive(Debug, PartialEq, Eq)]
struct StoredVersion {
    kind: EntryKind,
    len: u64,
    modified: Timestamp,
}

impl StoredFiles {
    /// Returns an empty record. The `policy` decides about files that it does not contain.
    pub fn new(policy: Existing) -> Self {
        Self { policy, versions: Mutex::default() }
    }

    pub(super) fn insert(&self, path: &Path, stored: &Attributes) {
        self.versions.lock().insert(path.to_owned(), StoredVersion::of(stored));
    }

    pub(super) fn remove(&self, path: &Path) {
        self.versions.lock().remove(path);
    }

    /// Returns whether replacing or removing the entry `found` would lose the user's work. For a
    /// directory, its content decides.
    pub(super) fn is_edited(&self, path: &Path, found: &Attributes) -> bool {
        found.kind != EntryKind::Directory
            && self.versions.lock().get(path) != Some(&StoredVersion::of(found))
    }
}

impl StoredVersion {
    fn of(attributes: &Attributes) -> Self {
        Self { kind: attributes.kind, len: attributes.len, modified: attributes.modified }
    }
}
