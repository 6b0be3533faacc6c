//! Source of a chunk: opens it, reads it at any offset, and notices changes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use octopii_sha256::internal::HashCache;
use octopii_vfs::internal::mode_within_acl;
use octopii_vfs::{
    DirHandle, FileHandle, FileKind, FileVersion, OpenMode, Timestamp, Vfs, VfsFile,
};

use super::changing::{ChangeTolerance, MARGIN, OnChange, backdated};
use crate::brief_work::BRIEF_LEN;
use crate::protocol::blocks::buffer_pool::BufferPool;
use crate::protocol::blocks::zero_pages::zeroes;
use crate::protocol::inode::Inode;
use crate::protocol::sample::cached_sample;
use crate::protocol::{CHECKPOINT, OfferExtension, RepairSpan};
use crate::{Digest, SourceError, TransferError};

/// Longest interval between two times that a file system can store. FAT has it.
pub(crate) const COARSE_TIME: Duration = Duration::from_secs(2);

/// A listed file above this length gets a sample when it is opened, so that it can grow during its
/// transfer. A smaller one is sent again if it grows, which costs less than a sample of each.
const SAMPLED: u64 = 4 << 20;

/// Source of a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChunkSource {
    /// A file of any size. It is read during the transfer, and symbolic links are followed. A file
    /// that grows meanwhile arrives up to its length at the start. After any other change, the
    /// transfer fails.
    ///
    /// Holes are not read. If the receiver stores the chunk in a file, that file has holes too.
    File(PathBuf),
    /// Bytes in memory. They are never copied.
    Memory(Bytes),
}

impl ChunkSource {
    /// Returns the last component of the path, if it is UTF-8.
    pub fn file_name(&self) -> Option<&str> {
        match self {
            Self::File(path) => path.file_name()?.to_str(),
            Self::Memory(_) => None,
        }
    }
}

/// A file in an open directory.
///
/// The sender opens it relative to that directory and follows no links. Renames by other processes
/// therefore cannot redirect the path.
#[derive(Debug, Clone)]
pub(crate) struct DirFile {
    pub(crate) root: DirHandle,
    /// Path of the directory, for messages and for checkpoints.
    pub(crate) root_path: PathBuf,
    /// Path below the directory. It contains only plain names.
    pub(crate) path: PathBuf,
    /// Length and time of modification in the manifest.
    pub(crate) len: u64,
    pub(crate) modified_ns: i128,
    /// Sample of the content that the receiver expects. Without it, a listed file must not have
    /// grown yet.
    pub(crate) sample: Option<Digest>,
    /// Whether the manifest of a directory contains the attributes of the file. Its offer then
    /// omits them.
    pub(crate) is_listed: bool,
    /// The file, if it is open already. Another one can have its name by now.
    pub(crate) opened: Option<FileHandle>,
    pub(crate) on_change: OnChange,
}

/// An opened source. It can be read at any offset and any number of times. All functions block the
/// thread.
#[derive(Debug)]
pub(crate) struct OpenSource {
    content: SourceContent,
    size: u64,
    /// Mode, time and sample for the offer. None of them for a file of a directory.
    pub(crate) extension: OfferExtension,
    /// Metadata for the offer, in an archive transfer.
    pub(crate) inode: Option<Inode>,
    /// Sample of the content at the start. It tells a file that has grown from a longer one that
    /// has replaced it.
    pub(super) sample: Option<Digest>,
    /// Whether a change can leave the time of the file as it is.
    has_coarse_time: bool,
    pub(super) fails_early: bool,
    pub(super) tolerance: Option<ChangeTolerance>,
    pub(super) hash_cache: HashCache,
    buffers: Arc<BufferPool>,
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
    pub(crate) fn open(
        source: &ChunkSource,
        vfs: &Arc<dyn Vfs>,
        hash_cache: HashCache,
    ) -> Result<Self, SourceError> {
        let (content, size) = match source {
            ChunkSource::Memory(bytes) => {
                (SourceContent::Memory(bytes.clone()), bytes.len() as u64)
            }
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
                (
                    SourceContent::File { path: path.clone(), target, file, version, stored },
                    version.len,
                )
            }
        };
        Self::new(content, size, hash_cache).describe()
    }

    fn new(content: SourceContent, size: u64, hash_cache: HashCache) -> Self {
        let has_coarse_time = matches!(&content, SourceContent::File { version, .. } if {
            let modified = Timestamp::from_nanos(version.modified_ns);
            modified.nanoseconds == 0 && age(modified) <= COARSE_TIME
        });
        let extension = OfferExtension::default();
        Self {
            content,
            size,
            extension,
            inode: None,
            sample: None,
            has_coarse_time,
            fails_early: false,
            tolerance: None,
            hash_cache,
            buffers: Arc::default(),
        }
    }

    /// Adds mode, time and sample for the offer.
    fn describe(mut self) -> Result<Self, SourceError> {
        if let SourceContent::File { path, file, version, .. } = &self.content {
            let mode = plain_mode(&**file).map_err(|error| unreadable(path, error))?;
            self.extension.attributes =
                mode.map(|mode| (mode, Timestamp::from_nanos(version.modified_ns)));
        }
        // An unreadable source fails when it is sent.
        self.sample = self.read_sample().ok();
        self.extension.sample = self.sample;
        Ok(self)
    }

    /// Adds the owner and the extended attributes of a file for the offer.
    pub(crate) fn with_inode(mut self) -> Result<Self, SourceError> {
        if let SourceContent::File { path, file, version, .. } = &self.content {
            let read =
                file.inode().and_then(|inode| Ok((inode.status()?, inode.extended_attributes()?)));
            let (status, attributes) = read.map_err(|error| unreadable(path, error))?;
            let warn = |cause: &str| tracing::warn!("{}: {cause}", crate::display_path(path));
            let modified = Timestamp::from_nanos(version.modified_ns);
            self.inode = Some(Inode { modified, ..Inode::new(&status, attributes, warn) });
        }
        Ok(self)
    }

    /// Lets the file change while it is read.
    pub(crate) fn tolerate(&mut self, tolerance: ChangeTolerance) {
        self.tolerance = Some(tolerance);
        let plain = self.extension.attributes.as_mut().map(|(_, modified)| modified);
        let archived = self.inode.as_mut().map(|inode| &mut inode.modified);
        for modified in
            plain.into_iter().chain(archived).filter(|modified| age(**modified) < MARGIN)
        {
            *modified = backdated(*modified);
        }
    }

    /// Reports a change, or fails.
    pub(super) fn accept_change(&self) -> Result<(), TransferError> {
        let (Some(tolerance), SourceContent::File { path, .. }) = (&self.tolerance, &self.content)
        else {
            return Err(self.changed());
        };
        tolerance.report(path);
        Ok(())
    }

    pub(super) fn read_sample(&self) -> Result<Digest, TransferError> {
        cached_sample(&self.hash_cache, self.size, |offset, len| self.content_at(offset, len))
    }

    /// Opens a file. A listed one must still have the content of the manifest, and can have more
    /// behind it.
    pub(crate) fn beneath(source: &DirFile, hash_cache: HashCache) -> Result<Self, TransferError> {
        let path = source.root_path.join(&source.path);
        let unreadable = |error| unreadable(&path, error);
        let open = || source.root.open(&source.path, OpenMode::Read).map_err(unreadable);
        let file = source.opened.clone().map_or_else(open, Ok)?;
        let mut version = file.version().map_err(unreadable)?;
        let continues = source.on_change == OnChange::Continue { inode: version.inode };
        if continues {
            // A change since the announcement counts too.
            version.modified_ns = source.modified_ns;
        }
        let size = if source.is_listed { source.len } else { version.len };
        let stored = stored(&*file, size).map_err(unreadable)?;
        // The checkpoints of a file must not depend on the other sources of a view.
        let is_composed = source.root_path.as_os_str().is_empty();
        let origin =
            if is_composed && size > CHECKPOINT { source.root.origin(&source.path) } else { None };
        let target = origin.unwrap_or_else(|| path.clone());
        let content = SourceContent::File { target, path, file, version, stored };
        let fails_early = source.on_change == OnChange::FailEarly;
        let mut opened =
            Self { sample: source.sample, fails_early, ..Self::new(content, size, hash_cache) };
        if !source.is_listed {
            return Ok(opened.describe()?);
        }
        if continues {
            return Ok(opened);
        }
        let is_same = (version.len, version.modified_ns) == (source.len, source.modified_ns);
        if is_same && size > SAMPLED && opened.sample.is_none() {
            let sample = opened.read_sample()?;
            // Without a sample, this fails after any change. The sample is therefore of the listed
            // content.
            opened.needs_second_read()?;
            opened.sample = Some(sample);
        }
        if is_same || version.len > size && source.sample == Some(opened.read_sample()?) {
            Ok(opened)
        } else {
            Err(opened.changed())
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether reading and hashing need no blocking thread.
    pub(super) fn is_brief(&self) -> bool {
        matches!(&self.content, SourceContent::Memory(bytes) if bytes.len() <= BRIEF_LEN)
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

    /// Reads a part of the content again. Returns an error if the source has changed since it was
    /// opened, unless it has grown. The receiver checks the part with the digest of the first read.
    pub(crate) fn reread(&self, span: RepairSpan) -> Result<Bytes, TransferError> {
        if span.offset.checked_add(span.len.into()).is_none_or(|end| end > self.size) {
            return Err(TransferError::Protocol(
                "the receiver requested a block beyond the end of the content",
            ));
        }
        let content = self.content_at(span.offset, span.len as usize)?;
        if let SourceContent::File { path, file, version, .. } = &self.content
            && let now = file.version().map_err(|error| unreadable(path, error))?
            && now != *version
            && now.len <= self.size
        {
            self.accept_change()?;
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
        self.fill(file, buffer.as_mut_slice(), offset)?;
        Ok(buffer.freeze())
    }

    /// Reads a whole buffer. If the file may change and has shrunk, zeroes stand for its lost end,
    /// because the receiver expects the offered length.
    fn fill(&self, file: &dyn VfsFile, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let len = read_available(file, buffer, offset)?;
        if len < buffer.len() {
            self.accept_change().map_err(|_| io::ErrorKind::UnexpectedEof)?;
            buffer[len..].fill(0);
        }
        Ok(())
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
            let start = stretch.start.max(at);
            let stop = stretch.end.min(end);
            let (hole, behind) = rest.split_at_mut((start - at) as usize);
            let (content, behind) = behind.split_at_mut(stop.saturating_sub(start) as usize);
            hole.fill(0);
            self.fill(file, content, start)?;
            at = start.max(stop);
            rest = behind;
            next = match at < end {
                true => file.next_data_range(at)?.filter(|stretch| stretch.start < end),
                false => None,
            };
        }
        rest.fill(0);
        Ok(buffer.freeze())
    }

    /// Returns whether only a second read can show that the content is unchanged. Fails if length
    /// and time show a change other than growth. The file can have been renamed.
    pub(super) fn needs_second_read(&self) -> Result<bool, TransferError> {
        let SourceContent::File { path, file, version, .. } = &self.content else {
            return Ok(false);
        };
        let now = file.version().map_err(|error| unreadable(path, error))?;
        if now.len > self.size && self.sample.is_some() {
            Ok(true)
        } else if (now.len, now.modified_ns) == (self.size, version.modified_ns) {
            Ok(self.has_coarse_time)
        } else {
            Err(self.changed())
        }
    }

    pub(super) fn changed(&self) -> TransferError {
        TransferError::SourceChanged(match &self.content {
            SourceContent::File { path, .. } => path.clone(),
            SourceContent::Memory(_) => PathBuf::new(),
        })
    }
}

/// Returns the permission bits with which a copy without an ACL grants nobody more than `file`.
/// Set-id and sticky bits are not sent.
pub(crate) fn plain_mode(file: &dyn VfsFile) -> io::Result<Option<u16>> {
    let Some(mode) = file.mode()? else { return Ok(None) };
    let acl = file.acl()?.unwrap_or_default();
    Ok(Some((mode_within_acl(mode, &acl) & 0o777) as u16))
}

/// Reads until the buffer is full or the file ends. Returns the number of bytes.
pub(crate) fn read_available(
    file: &dyn VfsFile,
    buffer: &mut [u8],
    offset: u64,
) -> io::Result<usize> {
    let mut len = 0;
    while len < buffer.len() {
        match file.read_at(&mut buffer[len..], offset + len as u64) {
            Ok(0) => break,
            Ok(read) => len += read,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(len)
}

/// Returns the time since a modification. It is zero for a time in the future.
pub(crate) fn age(modified: Timestamp) -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(Duration::new(
        modified.seconds.try_into().unwrap_or(0),
        modified.nanoseconds,
    ))
}

/// Returns the approximate number of bytes outside holes, or `None` if the file has no holes.
fn stored(file: &dyn VfsFile, len: u64) -> io::Result<Option<u64>> {
    let stored = file.allocated_bytes()?;
    // Some file systems compress files, so a smaller disk space does not prove that there are
    // holes.
    if stored >= len
        || file.next_data_range(0)?.is_some_and(|data| data.start == 0 && data.end >= len)
    {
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
