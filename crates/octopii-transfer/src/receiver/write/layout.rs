//! How a large file of a directory takes disk space until it has its name.

use std::fmt;
use std::sync::Arc;

use octopii_vfs::FileHandle;

/// What the hidden file of a large entry stores.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum Layout {
    /// The content, with holes if the source has some.
    #[default]
    OfSource,
    /// The content without its pages of zeroes.
    Sparse,
    /// What the overlay passes on. Nothing else can read such a file, so no later attempt continues it.
    Behind(Arc<dyn Overlay>),
}

/// Stands between the receiver and a hidden file.
pub trait Overlay: Send + Sync + fmt::Debug {
    /// Returns bytes that no other overlay has, for the name of the file.
    fn key(&self) -> &[u8];

    /// Returns the handle that gets all the content of an empty file, zeroes too. Each offer has its own file. Blocks.
    fn cover(&self, hidden: FileHandle) -> FileHandle;
}

impl Layout {
    pub(crate) fn key(&self) -> &[u8] {
        match self {
            Self::Behind(overlay) => overlay.key(),
            Self::OfSource | Self::Sparse => &[],
        }
    }
}
