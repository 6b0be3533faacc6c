//! Origin of a directory: the machine and the path from which it is sent.
//!
//! If the sender has lost its state directory, as in a fresh container, the source directory must
//! also have the same inode and creation time as before to count as the same origin.
//!
//! On a file system without creation times, the receiver may no longer recognize a copy that other
//! programs have modified. `--delete` then works only with `--existing replace`.

use std::path::Path;

use octopii_vfs::VfsDir;

use crate::Digest;
use crate::protocol::framing::{BodyReader, Malformed};

/// Start of a SHA-256. All zeroes mean that the value is unknown.
pub(crate) type OriginHash = [u8; 16];

/// Origin of a directory. The sender states it, and the receiver records it.
///
/// It is all zeroes if the application has named the source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TreeOrigin {
    /// Machine id and host name.
    pub(crate) host: OriginHash,
    /// Random id in the sender's state directory.
    pub(crate) installation: OriginHash,
    /// Inode and creation time of the directory.
    pub(crate) directory: OriginHash,
    /// Absolute path as the user has typed it, with its symbolic links.
    pub(crate) path: OriginHash,
}

impl TreeOrigin {
    pub(crate) const LEN: usize = 4 * 16;

    pub(crate) fn is_known(&self) -> bool {
        *self != Self::default()
    }

    /// Returns whether both come from one machine. Containers and cloned machines can share id and
    /// host name, so the state directory or the directory itself must be the same too.
    pub(crate) fn is_same_machine(&self, other: &Self) -> bool {
        let unknown = OriginHash::default();
        let is_same_installation = self.installation == other.installation
            || [self.installation, other.installation].contains(&unknown);
        let is_same_directory = self.directory == other.directory && self.directory != unknown;
        self.host == other.host && (is_same_installation || is_same_directory)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend([self.host, self.installation, self.directory, self.path].as_flattened());
    }

    pub(crate) fn read(r: &mut BodyReader<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            host: r.array()?,
            installation: r.array()?,
            directory: r.array()?,
            path: r.array()?,
        })
    }
}

/// Returns `None` without a creation time, because inodes repeat on other machines. Blocks.
pub(crate) fn directory_mark(base: &dyn VfsDir, path: &Path) -> Option<OriginHash> {
    let created = base.created(path).ok()??;
    let inode = base.attributes(path).ok()?.id.1;
    Some(origin_mark(format!("{inode} {} {}", created.seconds, created.nanoseconds).as_bytes()))
}

pub(crate) fn origin_mark(bytes: &[u8]) -> OriginHash {
    let digest = Digest::of(&[b"octopii origin ", bytes].concat());
    std::array::from_fn(|at| digest.0[at])
}
