//! How a large file of a directory takes disk space until it has its name.

use std::sync::Arc;
use std::{fmt, io};

use octopii_vfs::FileHandle;

use crate::Digest;
use crate::protocol::ResumeKey;

/// What the hidden file of a large entry stores.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum StagedFileLayout {
    /// The content, with holes if the source has some.
    #[default]
    OfSource,
    /// The content without its pages of zeroes.
    Sparse,
    /// What the overlay passes on. Nothing else can read such a file, so only another overlay
    /// continues it.
    Behind(Arc<dyn Overlay>),
}

/// Stands between the receiver and a hidden file.
pub trait Overlay: Send + Sync + fmt::Debug {
    /// Returns bytes that no other overlay has, for the name of the file.
    fn key(&self) -> &[u8];

    /// Returns the handle that gets all the content, zeroes too. Each offer has its own file.
    /// Blocks.
    ///
    /// The file is empty, or an earlier overlay has written it. The receiver then continues within
    /// the length of the handle, and requests the blocks again that it cannot read.
    fn cover(&self, hidden: FileHandle) -> io::Result<FileHandle>;
}

impl StagedFileLayout {
    pub(crate) fn key(&self) -> &[u8] {
        match self {
            Self::Behind(overlay) => overlay.key(),
            Self::OfSource | Self::Sparse => &[],
        }
    }

    /// Returns the key of the partial file for content that is offered with `key`.
    pub(crate) fn resume_key(&self, mut key: ResumeKey) -> ResumeKey {
        if let Self::Behind(_) = self {
            let digest = Digest::of(&[&b"octopii overlay"[..], &key.0].concat());
            key.0.copy_from_slice(&digest.0[..16]);
        }
        key
    }

    /// Returns the handle through which the receiver uses a hidden file. Blocks.
    pub(crate) fn cover(&self, hidden: FileHandle) -> io::Result<FileHandle> {
        match self {
            Self::Behind(overlay) => overlay.cover(hidden),
            Self::OfSource | Self::Sparse => Ok(hidden),
        }
    }
}
