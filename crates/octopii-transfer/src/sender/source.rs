//! Source of a chunk. It is read and hashed block by block.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::{DirHandle, FileHandle, FileKind, FileVersion, OpenMode, Timestamp, Vfs, VfsFile};

use crate::digest::PrefixHasher;
use crate::protocol::blocks::buffer_pool::Buffers;
use crate::protocol::blocks::zero_pages::zeroes;
use crate::protocol::sample::sample;
use crate::protocol::{CHECKPOINT, Extension, Span};
use crate::sender::checkpoints::Checkpoints;
use crate::sender::encoding::Block;
use crate::{Digest, SourceError, TransferError};

/// Source of a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChunkSource {
    /// A file of any size. It is read during the transfer, and symbolic links are followed. If the file
    /// changes, the transfer fails.
    ///
    /// Holes are not read. If the receiver stores the chunk in a file, that has holes too.
    File(PathBuf),
    /// Bytes in memory. They are never copied.
    Memory(Bytes),
}

impl ChunkSource {
    /// Returns the last component of the path, if it is UTF-8. This is the default name of the chunk.
    pub fn file_name(&self) -> Option<&str> {
        match self {
            Self::File(path) => path.file_name()?.to_str(),
            Self::Memory(_) => None,
        }
    }
}

/// A file in an open directory.
///
/// The sender opens it relative to that directory and follows no links. Renames by other processes therefore
/// cannot redirect the path.
#[derive(Debug, Clone)]
pub(crate) struct DirFile {
    pub(crate) root: DirHandle,
    /// Path of the directory, for messages and for checkpoints.
    pub(crate) root_path: PathBuf,
    /// Path below the directory. It contains only plain names.
    pub(crate) path: PathBuf,
    /// Length and time of modification that the file must have when it is opened.
    pub(crate) len: u64,
    pub(crate) modified_ns: i128,
    /// Whether the manifest of a directory contains the attributes of the file. Its offer then omits them.
    pub(crate) is_listed: bool,
}

/// An opened source. It can be read at any offset and any number of times. All functions block the thread.
#[derive(Debug)]
pub(crate) struct OpenSource {
    content: SourceContent,
    size: u64,
    /// Mode, time and sample for the offer. None of them for a file of a directory.
    pub(crate) extension: Extension,
    buffers: Arc<Buffers>,
}

#[derive(Debug)]
enum SourceContent {
    File {
        path: PathBuf,
        target: PathBuf,
        file: FileHandle,
        version: FileVersion,
        /// Approximate number of bytes outside holes, if the file has holes.
        stored: Option<u64>,
    },
    Memory(Bytes),
}

impl OpenSource {
    pub(crate) fn open(source: &ChunkSource, vfs: &Arc<dyn Vfs>) -> Result<Self, SourceError> {
        let (content, size) = match source {
            ChunkSource::Memory(bytes) => (SourceContent::Memory(bytes.clone()), bytes.len() as u64),
            ChunkSource::File(path) => {
                let unreadable = |error| unreadable(path, error);
                // The target of a link is sent. A pipe must be detected first, because `open`
                // would wait for a writer.
                let target = vfs.canonicalize(path).map_err(unreadable)?;
                match vfs.metadata(&target).map_err(unreadable)?.kind {
                    FileKind::File => {}
                    FileKind::Directory => return Err(SourceError::Directory(path.clone())),
                    FileKind::Other => return Err(SourceError::NotAFile(path.clone())),
                }
                let file = vfs.open(&target, OpenMode::Read).map_err(unreadable)?;
                let version = file.version().map_err(unreadable)?;
                let stored = stored(&*file, version.len).map_err(unreadable)?;
                (SourceContent::File { path: path.clone(), target, file, version, stored }, version.len)
            }
        };
        Self::new(content, size).describe()
    }

    fn new(content: SourceContent, size: u64) -> Self {
        Self { content, size, extension: Extension::default(), buffers: Arc::default() }
    }

    /// Adds mode, time and sample for the offer.
    fn describe(mut self) -> Result<Self, SourceError> {
        if let SourceContent::File { path, file, version, .. } = &self.content {
            // Set-id and sticky bits are not sent.
            let mode =
                file.mode().map_err(|error| unreadable(path, error))?.map(|mode| (mode & 0o777) as u16);
            self.extension.attributes = mode.map(|mode| (mode, Timestamp::from_nanos(version.modified_ns)));
        }
        // An unreadable source fails when it is sent.
        self.extension.sample = sample(self.size, |offset, len| self.content_at(offset, len)).ok();
        Ok(self)
    }

    /// Opens a file, if its length and time of modification are as expected.
    pub(crate) fn beneath(source: &DirFile) -> Result<Self, TransferError> {
        let path = source.root_path.join(&source.path);
        let unreadable = |error| unreadable(&path, error);
        let file = source.root.open(&source.path, OpenMode::Read).map_err(unreadable)?;
        let version = file.version().map_err(unreadable)?;
        if (version.len, version.modified_ns) != (source.len, source.modified_ns) {
            return Err(TransferError::SourceChanged(path));
        }
        let stored = stored(&*file, version.len).map_err(unreadable)?;
        let content = SourceContent::File { target: path.clone(), path, file, version, stored };
        let opened = Self::new(content, version.len);
        if source.is_listed { Ok(opened) } else { Ok(opened.describe()?) }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the approximate number of bytes outside holes, if the file has holes.
    pub(crate) fn stored(&self) -> Option<u64> {
        match &self.content {
            SourceContent::File { stored, .. } => *stored,
            SourceContent::Memory(_) => None,
        }
    }

    /// Returns the canonical path of the file and its version, or `None` for memory.
    pub(crate) fn file(&self) -> Option<(&Path, &FileVersion)> {
        match &self.content {
            SourceContent::File { target, version, .. } => Some((target, version)),
            SourceContent::Memory(_) => None,
        }
    }

    /// Reads a part of the content again. Returns an error if the source has changed since it was opened.
    pub(crate) fn reread(&self, span: Span) -> Result<Bytes, TransferError> {
        if span.offset.checked_add(span.len.into()).is_none_or(|end| end > self.size) {
            return Err(TransferError::Protocol(
                "the receiver requested a block beyond the end of the content",
            ));
        }
        let content = self.content_at(span.offset, span.len as usize)?;
        if let SourceContent::File { path, file, version, .. } = &self.content
            && file.version().map_err(|error| unreadable(path, error))? != *version
        {
            return Err(TransferError::SourceChanged(path.clone()));
        }
        Ok(content)
    }

    /// Reads `len` bytes at `offset`.
    pub(crate) fn content_at(&self, offset: u64, len: usize) -> Result<Bytes, TransferError> {
        match &self.content {
            SourceContent::Memory(bytes) => Ok(bytes.slice(offset as usize..offset as usize + len)),
            SourceContent::File { path, file, stored, .. } => {
                let read = match stored {
                    None => self.read(&**file, offset, len),
                    Some(_) => self.read_between_holes(&**file, offset, len),
                };
                read.map_err(|error| match error.kind() {
                    io::ErrorKind::UnexpectedEof => TransferError::SourceChanged(path.clone()),
                    _ => unreadable(path, error).into(),
                })
            }
        }
    }

    fn read(&self, file: &dyn VfsFile, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut buffer = self.buffers.take(len);
        file.read_exact_at(buffer.as_mut_slice(), offset)?;
        Ok(buffer.freeze())
    }

    /// Reads content without reading the holes in it. If another process fills a hole,
    /// the file counts as changed.
    fn read_between_holes(&self, file: &dyn VfsFile, offset: u64, len: usize) -> io::Result<Bytes> {
        let end = offset + len as u64;
        let mut next = file.next_data_range(offset)?.filter(|stretch| stretch.start < end);
        if next.is_none() {
            return Ok(zeroes(len));
        }
        let mut buffer = self.buffers.take(len);
        let mut rest = buffer.as_mut_slice();
        let mut at = offset;
        while let Some(stretch) = next {
            let (start, stop) = (stretch.start.max(at), stretch.end.min(end));
            let (hole, behind) = rest.split_at_mut((start - at) as usize);
            let (content, behind) = behind.split_at_mut(stop.saturating_sub(start) as usize);
            hole.fill(0);
            file.read_exact_at(content, start)?;
            (at, rest) = (start.max(stop), behind);
            next = match at < end {
                true => file.next_data_range(at)?.filter(|stretch| stretch.start < end),
                false => None,
            };
        }
        rest.fill(0);
        Ok(buffer.freeze())
    }

    /// Checks that the length and the time of modification have not changed. The file can have been renamed.
    fn check_unchanged(&self) -> Result<(), TransferError> {
        let SourceContent::File { path, file, version, .. } = &self.content else { return Ok(()) };
        let now = file.version().map_err(|error| unreadable(path, error))?;
        if (now.len, now.modified_ns) == (version.len, version.modified_ns) {
            Ok(())
        } else {
            Err(TransferError::SourceChanged(path.clone()))
        }
    }
}

/// Reads and hashes a source from an offset to its end. All functions block the thread.
#[derive(Debug)]
pub(crate) struct BlockReader {
    source: Arc<OpenSource>,
    checkpoints: Arc<Checkpoints>,
    offset: u64,
    hasher: PrefixHasher,
}

impl BlockReader {
    /// Starts at the beginning.
    pub(crate) fn new(source: Arc<OpenSource>, checkpoints: Arc<Checkpoints>) -> Self {
        Self { source, checkpoints, offset: 0, hasher: PrefixHasher::default() }
    }

    /// Starts at `offset`. If there is no checkpoint for this offset, hashes the content before it first.
    pub(crate) fn at(
        source: Arc<OpenSource>,
        checkpoints: Arc<Checkpoints>,
        offset: u64,
    ) -> Result<Self, TransferError> {
        let known = checkpoints.at(offset).and_then(|chain| PrefixHasher::after(chain, offset));
        let mut reader = Self::new(source, checkpoints);
        match known {
            Some(hasher) => (reader.offset, reader.hasher) = (offset, hasher),
            None => {
                let step = CHECKPOINT.min(1 << 20);
                while reader.offset < offset {
                    reader.next_block(step.min(offset - reader.offset) as u32)?;
                }
            }
        }
        Ok(reader)
    }

    /// Returns the offset of the next block.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the digest of the content before the next block.
    pub(crate) fn digest(&self) -> Digest {
        self.hasher.prefix()
    }

    /// Reads the next `wanted` blocks. Returns fewer blocks only at the end of the source.
    pub(crate) fn next_blocks(
        &mut self,
        block_size: u32,
        wanted: usize,
    ) -> Result<Vec<Block>, TransferError> {
        let mut blocks = Vec::with_capacity(wanted);
        while blocks.len() < wanted {
            match self.next_block(block_size)? {
                Some(block) => blocks.push(block),
                None => break,
            }
        }
        Ok(blocks)
    }

    /// Reads the next block, or returns `None` at the end. The last block can be shorter than `block_size`.
    fn next_block(&mut self, block_size: u32) -> Result<Option<Block>, TransferError> {
        let offset = self.offset;
        let len = (self.source.size - offset).min(u64::from(block_size)) as usize;
        if len == 0 {
            return self.source.check_unchanged().map(|()| None);
        }
        let content = self.source.content_at(offset, len)?;
        self.hasher.update(&content);
        self.offset += len as u64;
        if self.offset.is_multiple_of(CHECKPOINT)
            && let Some(chain) = self.hasher.chain()
        {
            self.checkpoints.note(self.offset, chain);
        }
        Ok(Some(Block::new(offset, content, self.hasher.prefix())))
    }
}

/// Returns the approximate number of bytes outside holes, or `None` if the file has no holes.
fn stored(file: &dyn VfsFile, len: u64) -> io::Result<Option<u64>> {
    let stored = file.allocated_bytes()?;
    // Some file systems compress files, so a smaller disk space does not prove that there are holes.
    if stored >= len || file.next_data_range(0)? == Some(0..len) {
        return Ok(None);
    }
    Ok(Some(stored))
}

fn unreadable(path: &Path, error: io::Error) -> SourceError {
    match error.kind() {
        io::ErrorKind::NotFound => SourceError::NotFound(path.to_owned()),
        _ => SourceError::Unreadable { path: path.to_owned(), error: Arc::new(error) },
    }
}
