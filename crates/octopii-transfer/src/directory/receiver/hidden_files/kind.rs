//! The ways in which a transfer can hold its directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use octopii_vfs::DirHandle;

/// How the receiver opens the root of a transfer.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum RootKind {
    /// The transfer locks the root, and a new root gets a record of its source.
    #[default]
    Recorded,
    /// The same without a record. Each version of a release would leave one behind.
    Unrecorded,
    /// The root is the directory of the destination itself. It has no lock and no record, because
    /// it can be `/tmp`, and `xargs -P` starts many runs. Each transfer locks only its staging
    /// directory.
    Shared(Arc<dyn SharedRoot>),
}

/// A root that the application has created. All methods can block.
pub trait SharedRoot: Send + Sync + fmt::Debug {
    /// Returns whether the directory is new. In a dry run, it is then missing, and another one
    /// stands for it.
    fn is_new(&self) -> bool;

    /// Returns a number that a later transfer of the same source has too. That transfer removes the
    /// hidden files at once.
    fn key(&self) -> u32;

    /// Returns whether the transfer requests files. If it only prepares another transfer, all
    /// partial files stay.
    fn requests_files(&self) -> bool;

    /// Returns the view through which an attempt reaches `base`, which has the real path `dir`.
    fn open(&self, base: DirHandle, dir: &Path) -> io::Result<DirHandle>;

    /// Returns the absolute path without links, if the view leads `path` elsewhere.
    fn behind_link(&self, path: &Path) -> Option<PathBuf>;
}

impl RootKind {
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self, Self::Shared(_))
    }
}
