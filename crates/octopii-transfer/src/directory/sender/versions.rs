//! Requested files, which can change between their entry in the manifest and their transfer.
//!
//! The sender then opens the file again, and announces the version that it finds. It does so once
//! for each file.
//!
//! Length and time cannot tell a file that has grown from a longer one that has replaced it. The
//! beginning of the longer one would be a damaged file. The sender therefore takes a sample of a
//! longer file. The sample shows whether any further change is growth.
//!
//! A small file travels in its announcement, and a large one stays open, so a further save cannot
//! overtake the round trip.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_sha256::internal::HashCache;
use octopii_transport::Executor;
use octopii_vfs::{DirHandle, FileHandle, OpenMode, Timestamp};

use super::entry_errors::{changed, unreadable, vanished};
use super::walk::nanoseconds;
use crate::TransferPlan;
use crate::directory::hash::hash_file;
use crate::directory::protocol::SavedVersion;
use crate::directory::protocol::chunk::is_small;
use crate::protocol::MAX_BLOCK;
use crate::protocol::inode::Inode;
use crate::protocol::sample::sample;
use crate::sender::block_reader::BlockReader;
use crate::sender::changing::{LOOKS, OnChange, QUIET, backdated};
use crate::sender::source::{DirFile, OpenSource, age, plain_mode, read_available};
use crate::{Digest, EntryError};

/// A file that the receiver has requested.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileRequest {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    pub(crate) mode: u16,
    pub(crate) modified: Timestamp,
    pub(crate) digest: Option<Digest>,
    /// Sample of the content, if the file is longer than in the manifest. Only such a file can grow
    /// further.
    pub(crate) sample: Option<Digest>,
    /// Whether this version has replaced that of the manifest.
    pub(crate) is_announced: bool,
    pub(crate) on_change: OnChange,
}

/// A version of a file that differs from the manifest.
pub(super) struct ChangedFile {
    pub(super) request: FileRequest,
    /// Keeps this version readable if the next one takes its name.
    pub(super) file: FileHandle,
    pub(super) saved: SavedVersion,
}

impl ChangedFile {
    /// Reads a small file. Returns `None` if the file has changed again, other than by growth.
    /// Blocks.
    fn confirm(mut self, root: &DirHandle) -> Option<Self> {
        let source = DirFile {
            opened: Some(Arc::clone(&self.file)),
            ..self.request.source(root, Path::new(""))
        };
        if !is_small(source.len) {
            return OpenSource::beneath(&source, HashCache::default()).is_ok().then_some(self);
        }
        let mut content = Vec::new();
        self.saved.content = Some((read_checked(&source, &mut content)?, content.into()));
        Some(self)
    }

    /// Takes the file although it may change again. A small one is read now, as far as it goes.
    /// Blocks.
    fn take_changing(mut self) -> io::Result<Self> {
        self.request.on_change = OnChange::Continue { inode: self.file.version()?.inode };
        // Whatever its age: the clock of a file server can be behind.
        self.saved.modified = self.saved.modified.min(backdated(self.request.modified));
        if let Some(inode) = &mut self.saved.inode {
            inode.modified = self.saved.modified;
        }
        if is_small(self.request.size) {
            let mut content = vec![0; self.request.size as usize];
            let len = read_available(&*self.file, &mut content, 0)?;
            content.truncate(len);
            self.request.size = len as u64;
            self.saved.content = Some((Digest::of(&content), content.into()));
        }
        Ok(self)
    }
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
            opened: None,
            on_change: self.on_change,
        }
    }

    /// Returns the version for the second and last attempt, or the reason to give the file up.
    pub(super) async fn current(
        &self,
        executor: &Executor,
        root: &DirHandle,
        plan: &TransferPlan,
    ) -> Result<ChangedFile, EntryError> {
        let archive = plan.archive;
        let saved = self.saved_version(executor, root, archive).await;
        let is_read = saved.as_ref().is_some_and(|saved| is_small(saved.request.size));
        if is_read || !plan.takes_changing() {
            return saved.ok_or_else(changed);
        }
        let listed = self.clone();
        let root = Arc::clone(root);
        let taking =
            move || saved.map_or_else(|| listed.reopen(&root, archive), Ok)?.take_changing();
        // The journal of a database changes, and is gone a moment later.
        executor.blocking(taking).await.map_err(not_read)
    }

    /// Returns the version that has replaced the listed one. Returns `None` if the file is
    /// unreadable, or if a program keeps rewriting it.
    async fn saved_version(
        &self,
        executor: &Executor,
        root: &DirHandle,
        archive: bool,
    ) -> Option<ChangedFile> {
        for _ in 0..LOOKS {
            let listed = self.clone();
            let dir = Arc::clone(root);
            let root = Arc::clone(root);
            let found = executor.blocking(move || listed.reopen(&dir, archive)).await.ok()?;
            if found.request.sample.is_none() && age(found.request.modified) < QUIET {
                tokio::time::sleep(QUIET).await;
            }
            if let Some(found) = executor.blocking(move || found.confirm(&root)).await {
                return Some(found);
            }
        }
        None
    }

    /// Opens the file as it is now. Blocks.
    fn reopen(self, root: &DirHandle, archive: bool) -> io::Result<ChangedFile> {
        let file = root.open(&self.path, OpenMode::Read)?;
        let now = file.version()?;
        let mode = plain_mode(&*file)?.unwrap_or(self.mode);
        let read = |offset, len| {
            let mut part = vec![0; len];
            file.read_exact_at(&mut part, offset).map(|()| part)
        };
        // After an error, the file has become shorter, or the next read reports the cause.
        let sample = (now.len > self.size).then(|| sample(now.len, read).ok()).flatten();
        let size = now.len;
        let modified = Timestamp::from_nanos(now.modified_ns);
        // A longer file gets no pause, so a write that follows at once can have its time. With the
        // listed time, the next transfer sends it again. Any other file needs its own time, or it
        // could pass for the listed version.
        let stated = if sample.is_some() { self.modified } else { modified };
        let mut saved = SavedVersion {
            mode,
            modified: stated,
            inode: None,
            is_only_name: false,
            content: None,
        };
        if archive {
            let inode = file.inode()?;
            let status = inode.status()?;
            let attributes = inode.extended_attributes()?;
            let warn = |cause: &str| tracing::warn!("{}: {cause}", crate::display_path(&self.path));
            saved.inode = Some(Inode { modified: stated, ..Inode::new(&status, attributes, warn) });
            saved.is_only_name = status.links <= 1;
        }
        let request =
            Self { size, mode, modified, digest: None, sample, is_announced: true, ..self };
        Ok(ChangedFile { request, file, saved })
    }

    /// Returns the digest of the listed version, or `None` if the file has changed or is
    /// unreadable. Blocks.
    pub(super) fn hash(&self, root: &DirHandle, advance: &dyn Fn() -> bool) -> Option<Digest> {
        let digest =
            self.digest.or_else(|| hash_file(root, &self.path, self.size, advance).ok())?;
        let now = root.attributes(&self.path).ok()?;
        ((now.len, now.modified) == (self.size, self.modified)).then_some(digest)
    }

    /// Reads a small file into `content`. Fails if size or time differ from the manifest. Blocks.
    pub(crate) fn read_small(
        &self,
        root: &DirHandle,
        content: &mut Vec<u8>,
    ) -> Result<(), EntryError> {
        let file = root.open(&self.path, OpenMode::Read).map_err(not_read)?;
        content.resize(self.size as usize, 0);
        file.read_exact_at(content, 0).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => changed(),
            _ => not_read(e),
        })?;
        let seen = file.version().map_err(not_read)?;
        if seen.len != self.size || seen.modified_ns != nanoseconds(self.modified) {
            return Err(changed());
        }
        Ok(())
    }

    /// Reads the announced part of a small file that has grown further into `content`, and returns
    /// its digest. Returns `None` after any other change. Blocks.
    pub(crate) fn read_grown(&self, root: &DirHandle, content: &mut Vec<u8>) -> Option<Digest> {
        self.sample?;
        read_checked(&self.source(root, Path::new("")), content)
    }
}

fn not_read(error: io::Error) -> EntryError {
    match error.kind() {
        io::ErrorKind::NotFound => vanished(),
        _ => unreadable(&error),
    }
}

/// Reads a file into `content`, and returns its digest. Returns `None` after an error, or a change
/// other than growth.
fn read_checked(source: &DirFile, content: &mut Vec<u8>) -> Option<Digest> {
    let opened = Arc::new(OpenSource::beneath(source, HashCache::default()).ok()?);
    let mut reader = BlockReader::new(opened, None);
    // The read behind the last block completes the check of the source.
    let blocks =
        reader.next_blocks(MAX_BLOCK, source.len.div_ceil(MAX_BLOCK.into()) as usize + 1).ok()?;
    content.clear();
    blocks.iter().for_each(|block| content.extend_from_slice(&block.content));
    Some(reader.digest())
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "changes the real thing from beside")]
mod tests {
    use std::fs;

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
            sample: None,
            is_announced: false,
            on_change: OnChange::Fail,
        };
        fs::write(&path, "one").unwrap();
        let grown = listed.reopen(&root, false).unwrap().request;
        fs::write(&path, "one two").unwrap();
        let mut content = Vec::new();
        assert_eq!(grown.read_grown(&root, &mut content), Some(Digest::of(b"one")));
        assert_eq!(content, b"one");
        fs::write(&path, "another").unwrap();
        assert_eq!(grown.read_grown(&root, &mut content), None);
        // A program has truncated the file, and is still writing it.
        fs::write(&path, "a").unwrap();
        let begun = grown.clone().reopen(&root, false).unwrap();
        fs::write(&path, "ab").unwrap();
        assert!(begun.confirm(&root).is_none());
        // The next version takes the name.
        let saved = grown.reopen(&root, false).unwrap();
        fs::remove_file(&path).unwrap();
        fs::write(&path, "next").unwrap();
        assert_eq!(
            saved.confirm(&root).unwrap().saved.content,
            Some((Digest::of(b"ab"), "ab".into()))
        );
    }
}
