//! The content of a directory as a value.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use octopii_vfs::{EntryKind, Timestamp};

/// Entries by their paths. The empty path is the root, which can be a file.
pub(super) type Tree = BTreeMap<PathBuf, Entry>;

/// Returns whether the path belongs to the receiver's own files.
pub(super) fn is_hidden(path: &Path) -> bool {
    path.iter().any(|name| name.as_encoded_bytes().starts_with(b".octopii"))
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) kind: EntryKind,
    /// Content of a file, or target of a symbolic link.
    pub(super) content: Vec<u8>,
    pub(super) metadata: Metadata,
    /// Equal for the hard links of one file.
    pub(super) inode: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Metadata {
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) modified: Timestamp,
}

impl Entry {
    pub(super) fn is_dir(&self) -> bool {
        self.kind == EntryKind::Directory
    }

    pub(super) fn has_content_of(&self, other: &Self) -> bool {
        self.kind == other.kind && self.content == other.content
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            content,
            metadata: Metadata { mode, owner: (user, group), modified },
            inode,
        } = self;
        let (len, start, time) =
            (content.len(), &content[..content.len().min(4)], modified.seconds);
        write!(
            f,
            "{kind:?} of {len} B {start:02x?}, mode {mode:o}, owner {user}:{group}, time {time}, inode {inode}"
        )
    }
}
