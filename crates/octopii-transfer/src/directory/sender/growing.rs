//! Requested files, which can grow between their entry in the manifest and their transfer.
//!
//! Length and time cannot tell a file that has grown from a longer one that has replaced it. The beginning of the
//! longer one would be a damaged file. The sender therefore announces the new length, and takes a sample. The sample
//! shows whether any further change is growth.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, OpenMode, Timestamp};

use super::walk::{changed, nanoseconds, vanished};
use crate::protocol::MAX_BLOCK;
use crate::protocol::sample::sample;
use crate::sender::checkpoints::Checkpoints;
use crate::sender::source::{BlockReader, DirFile, OpenSource};
use crate::{Digest, EntryError, FailureReason};

/// A file that the receiver has requested.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileRequest {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    pub(crate) mode: u16,
    pub(crate) modified: Timestamp,
    pub(crate) digest: Option<Digest>,
    /// User and group, if the receiver sets them.
    pub(crate) owner: Option<(u32, u32)>,
    /// Sample of the content, if the file is longer than in the manifest. Only such a file can grow further.
    pub(crate) sample: Option<Digest>,
}

impl FileRequest {
    /// Returns the source of the content. `root` is the directory at `root_path`.
    pub(crate) fn source(&self, root: &DirHandle, root_path: &Path) -> DirFile {
        DirFile {
            root: Arc::clone(root),
            root_path: root_path.to_owned(),
            path: self.path.clone(),
            len: self.size,
            modified_ns: nanoseconds(self.modified),
            sample: self.sample,
            is_listed: true,
        }
    }

    /// Returns the request for the file as it is now, if it has become longer for the first time. Blocks.
    pub(crate) fn grown(&self, root: &DirHandle) -> Option<Self> {
        let file = root.open(&self.path, OpenMode::Read).ok()?;
        let now = file.version().ok()?;
        // The receiver sets the listed mode and owner. They must not disclose a private file that has taken the name.
        let has_mode = file.mode().ok()?.is_none_or(|mode| mode & 0o777 == u32::from(self.mode));
        let has_owner = self.owner.is_none() || file.inode().ok()?.status().ok()?.owner == self.owner;
        if self.sample.is_some() || now.len <= self.size || !has_mode || !has_owner {
            return None;
        }
        let read = |offset, len| {
            let mut part = vec![0; len];
            file.read_exact_at(&mut part, offset).map(|()| part)
        };
        let (sample, modified) = (Some(sample(now.len, read).ok()?), Timestamp::from_nanos(now.modified_ns));
        Some(Self { size: now.len, modified, digest: None, sample, ..self.clone() })
    }

    /// Reads a small file into `content`, and returns its digest. Fails if size or time differ from the manifest. Blocks.
    pub(crate) fn read_small(&self, root: &DirHandle, content: &mut Vec<u8>) -> Result<Digest, EntryError> {
        let unreadable = |e: io::Error| match e.kind() {
            io::ErrorKind::NotFound => vanished(),
            _ => EntryError::new(FailureReason::Unreadable, format!("cannot be read: {e}")),
        };
        let file = root.open(&self.path, OpenMode::Read).map_err(unreadable)?;
        content.clear();
        content.resize(self.size as usize, 0);
        file.read_exact_at(content, 0).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => changed(),
            _ => unreadable(e),
        })?;
        let seen = file.version().map_err(unreadable)?;
        if seen.len != self.size || seen.modified_ns != nanoseconds(self.modified) {
            return Err(changed());
        }
        Ok(Digest::of(content))
    }

    /// Reads the announced part of a small file that has grown further into `content`, and returns its digest.
    /// Returns `None` after any other change. Blocks.
    pub(crate) fn read_grown(&self, root: &DirHandle, content: &mut Vec<u8>) -> Option<Digest> {
        self.sample?;
        let source = Arc::new(OpenSource::beneath(&self.source(root, Path::new(""))).ok()?);
        let mut reader = BlockReader::new(source, Arc::new(Checkpoints::in_memory()));
        // The read behind the last block completes the check of the source.
        let blocks = reader.next_blocks(MAX_BLOCK, self.size.div_ceil(MAX_BLOCK.into()) as usize + 1).ok()?;
        content.clear();
        blocks.iter().for_each(|block| content.extend_from_slice(&block.content));
        Some(reader.digest())
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "changes the real thing from beside")]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use octopii_vfs::{RealVfs, Vfs};

    use super::*;

    /// The beginning of a longer version would be a damaged file.
    #[test]
    fn only_growth_follows_the_new_length() {
        let dir = tempfile::tempdir().unwrap();
        let (root, path) = (RealVfs.open_dir(dir.path()).unwrap(), dir.path().join("log"));
        let listed = FileRequest {
            entry: 0,
            path: "log".into(),
            size: 2,
            mode: 0o644,
            modified: Timestamp::default(),
            digest: None,
            owner: None,
            sample: None,
        };
        fs::write(&path, "one").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(listed.grown(&root), None);
        let of_another_user = FileRequest { mode: 0o600, owner: Some((u32::MAX, 0)), ..listed.clone() };
        assert_eq!(of_another_user.grown(&root), None);
        let grown = FileRequest { mode: 0o600, ..listed }.grown(&root).unwrap();
        fs::write(&path, "one two").unwrap();
        let mut content = Vec::new();
        assert_eq!(grown.read_grown(&root, &mut content), Some(Digest::of(b"one")));
        assert_eq!((&content[..], grown.grown(&root)), (&b"one"[..], None));
        fs::write(&path, "another").unwrap();
        assert_eq!(grown.read_grown(&root, &mut content), None);
    }
}
