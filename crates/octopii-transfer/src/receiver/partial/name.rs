//! Names of partial files and of their journals.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use octopii_vfs::internal::staging_name;
use octopii_vfs::{FileKind, LockGuard, Vfs};

use crate::Digest;
use crate::protocol::ResumeKey;
use crate::protocol::name::TEMPORARY_PREFIX;

const FILE_SUFFIX: &str = ".part";
const JOURNAL_SUFFIX: &str = ".journal";

/// The part that the names of a partial file and of its journal have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartialName(String);

impl PartialName {
    /// Returns a name for content that cannot be resumed.
    pub(crate) fn random() -> Self {
        Self(format!("{TEMPORARY_PREFIX}{:032x}", rand::random::<u128>()))
    }

    /// Returns the name for a single file of a peer. Several senders can have partial files for one
    /// name in an inbox.
    pub(crate) fn of_key(key: ResumeKey) -> Self {
        Self::of_digest(Digest::of(&[&b"octopii partial"[..], &key.0].concat()))
    }

    /// Returns the name for a file of a directory, or for a single file that this user receives
    /// from itself. A new version of the file thus replaces the partial file of the old one.
    ///
    /// `file` is the file's name, or its path from the parent of a staging directory further up.
    /// Each user has other names.
    pub(crate) fn of_destination(file: &Path) -> Self {
        let path = Path::new(&staging_name()).join(file);
        Self::of_digest(Digest::of(&[b"octopii destination", path.as_os_str().as_bytes()].concat()))
    }

    pub(super) fn of_digest(digest: Digest) -> Self {
        Self(format!("{TEMPORARY_PREFIX}{}", HEXLOWER.encode(&digest.0[..16])))
    }

    /// Returns `None` unless `name` is that of a partial file or of a journal.
    pub(crate) fn parse(name: &OsStr) -> Option<Self> {
        let name = name.to_str()?;
        let stem = name.strip_suffix(FILE_SUFFIX).or_else(|| name.strip_suffix(JOURNAL_SUFFIX))?;
        let id = stem.strip_prefix(TEMPORARY_PREFIX)?;
        let is_valid = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        is_valid.then(|| Self(stem.to_owned()))
    }

    pub(crate) fn file_in(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}{FILE_SUFFIX}", self.0))
    }

    pub(crate) fn journal_in(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}{JOURNAL_SUFFIX}", self.0))
    }

    /// Returns whether a running transfer has the partial file in `dir`. Blocks.
    pub(crate) fn is_in_use(&self, vfs: &dyn Vfs, dir: &Path) -> bool {
        self.lock_in(vfs, dir).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock)
    }

    /// Returns whether `path` is a partial file or a journal of a running transfer. Blocks.
    pub(crate) fn is_in_use_at(vfs: &dyn Vfs, path: &Path) -> bool {
        let name = path.file_name().and_then(Self::parse);
        name.is_some_and(|name| name.is_in_use(vfs, path.parent().unwrap_or(path)))
    }

    /// Locks the partial file in `dir`. Fails with `WouldBlock` if a transfer is using it, and with
    /// `NotFound` if it is missing. Blocks.
    pub(crate) fn lock_in(&self, vfs: &dyn Vfs, dir: &Path) -> io::Result<Box<dyn LockGuard>> {
        let path = self.file_in(dir);
        // The lock would create a missing file.
        if vfs.metadata(&path)?.kind != FileKind::File {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (_, lock) = vfs.open_locked(&path)?;
        Ok(lock)
    }
}

/// Returns whether this user gives `name` to staging directories.
pub(super) fn is_staging_name(name: &OsStr) -> bool {
    matches!(name.as_bytes().strip_prefix(staging_name().as_bytes()), Some([] | [b'-', ..]))
}
