//! Older version of an incoming file. Blocks can refer to it.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use octopii_vfs::{FileHandle, FileKind, OpenMode, Vfs};
use parking_lot::Mutex;

use crate::protocol::blocks::buffer_pool::BufferPool;
use crate::protocol::blocks::difference::{BlockDifference, page_hashes};
use crate::protocol::blocks::signatures::PieceCutter;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{self, MAX_BLOCK, RepairSpan, WORTHWHILE};
use crate::{Digest, TransferError};

/// An older version of an incoming file. The file can change at any time: a block that refers to
/// changed content is damaged.
#[derive(Debug, Clone)]
pub(crate) struct OlderVersion {
    file: FileHandle,
    pub(crate) len: u64,
    /// Bytes of composed blocks that the sender has omitted.
    omitted: Arc<AtomicU64>,
    damaged: Arc<Mutex<Option<DamagedBlock>>>,
    buffers: Arc<BufferPool>,
}

/// The latest damaged block. Most of it is usually right, so its repair refers to it.
#[derive(Debug)]
struct DamagedBlock {
    offset: u64,
    content: Vec<u8>,
    /// Hashes of its pages, until the first request for it.
    pages: Option<Vec<u64>>,
}

impl OlderVersion {
    /// Opens the file that will be replaced. Does not follow links. Blocks the thread.
    pub(crate) fn open(vfs: &dyn Vfs, path: &Path) -> Option<Self> {
        let is_file = vfs.metadata(path).is_ok_and(|found| found.kind == FileKind::File);
        is_file.then(|| vfs.open(path, OpenMode::Read).ok()).flatten().and_then(Self::new)
    }

    /// Returns `None` if the file is too short for references, or unreadable. Blocks the thread.
    pub(crate) fn new(file: FileHandle) -> Option<Self> {
        let len = file.len().ok().filter(|len| *len > WORTHWHILE)?;
        Some(Self {
            file,
            len,
            omitted: Arc::default(),
            damaged: Arc::default(),
            buffers: Arc::default(),
        })
    }

    /// Returns the sample of the file, or `None` if it cannot be read. Blocks the thread.
    pub(crate) fn sample(&self) -> Option<Digest> {
        let read = |offset, len| {
            let mut part = vec![0; len];
            self.file.read_exact_at(&mut part, offset).map(|()| part)
        };
        protocol::sample::sample(self.len, read).ok()
    }

    /// Returns the content of a block, or `None` if the older version cannot be read. Blocks the
    /// thread.
    pub(crate) fn compose(&self, difference: &BlockDifference) -> Option<Bytes> {
        let len = difference.len();
        self.omitted.fetch_add((len - difference.literal_len()) as u64, Ordering::Relaxed);
        let mut block = self.buffers.take_aligned(len);
        difference.compose(block.as_mut_slice(), |out, offset| {
            self.file.read_exact_at(out, offset).ok()
        })?;
        Some(block.freeze())
    }

    /// Returns the number of bytes that the sender has omitted so far.
    pub(crate) fn omitted(&self) -> u64 {
        self.omitted.load(Ordering::Relaxed)
    }

    /// Keeps a damaged block for its repair. Blocks the thread.
    pub(crate) fn keep_damaged(&self, offset: u64, parts: &[Bytes]) {
        let content = parts.concat();
        let pages = Some(page_hashes(&content));
        *self.damaged.lock() = Some(DamagedBlock { offset, content, pages });
    }

    /// Encodes the request for the wrong pages of a kept block. Returns `None` for a second
    /// request, which must be for the whole block.
    pub(crate) fn request_pages(&self, span: RepairSpan) -> Option<Vec<u8>> {
        let pages = self
            .damaged
            .lock()
            .as_mut()
            .filter(|damaged| damaged.offset == span.offset)?
            .pages
            .take()?;
        Some(protocol::pages(span, &pages))
    }

    /// Applies a patch to the kept block. The result is not verified.
    pub(crate) fn patch(&self, offset: u64, body: Bytes) -> Result<Bytes, TransferError> {
        let damaged = self.damaged.lock().take().filter(|damaged| damaged.offset == offset);
        let DamagedBlock { content, .. } =
            damaged.ok_or(TransferError::Protocol("a patch was not requested"))?;
        let patch = BlockDifference::decode(0, body, content.len() as u64)?;
        let mut block = vec![0; patch.len()];
        let read = |out: &mut [u8], at| {
            out.copy_from_slice(content.get(at as usize..)?.get(..out.len())?);
            Some(())
        };
        patch.compose(&mut block, read).ok_or(TransferError::Protocol("a patch lacks content"))?;
        Ok(block.into())
    }

    /// Reads a range, and calls `found` for each piece that it completes. Blocks the thread.
    pub(crate) fn cut(
        &self,
        cutter: &mut PieceCutter,
        range: Range<u64>,
        activity: &TransferActivity,
        mut found: impl FnMut(u64, &[u8]),
    ) -> io::Result<()> {
        let mut buffer = self.buffers.take_aligned(MAX_BLOCK as usize);
        for at in range.clone().step_by(MAX_BLOCK as usize) {
            let bytes =
                &mut buffer.as_mut_slice()[..(range.end - at).min(MAX_BLOCK.into()) as usize];
            self.file.read_exact_at(bytes, at)?;
            cutter.push(bytes, &mut found);
            activity.work();
        }
        Ok(())
    }
}
