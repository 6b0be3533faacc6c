//! Storage for the blocks of an incoming chunk: a partial file, memory or a pipe. All functions
//! block the thread.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::{Timestamp, Vfs, VfsFile};

use crate::error::lack_of_space;
use crate::protocol::RepairSpan;
use crate::protocol::abort::AbortFlag;
use crate::protocol::blocks::buffer_pool::ALIGNMENT;
use crate::protocol::blocks::difference::BlockDifference;
use crate::protocol::blocks::zero_pages::{PageRun, ZeroPageMap};
use crate::protocol::queued::Queued;
use crate::protocol::relay::RelayEncodings;
use crate::receiver::inodes::spare_inodes;
use crate::receiver::partial::identity::{PartialIdentity, PartialNaming, for_any_sender};
use crate::receiver::partial::journal::JournalHeader;
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::partial_file::PartialFile;
use crate::receiver::partial::shared_syncs::SyncMember;
use crate::receiver::pipe::OpenPipe;
use crate::receiver::policy::file_name::LatestNumbers;
use crate::receiver::write::layout::StagedFileLayout;
use crate::receiver::write::memory_budget::{MemoryBudget, MemoryReservation};
use crate::{Digest, Existing, FailureCode, ReceivePolicy, Refusal, TransferError};

/// Limits for the growth of a buffer in memory. Between them, the buffer doubles, because moving a
/// large buffer is more expensive than its memory.
const MEMORY_STEP: usize = 1 << 20;
const MAX_MEMORY_STEP: usize = 64 << 20;

/// Bytes per write into the page cache.
const PIECE: usize = 64 << 10;

/// A block from the network.
#[derive(Debug)]
pub(crate) struct IncomingBlock {
    pub(crate) offset: u64,
    pub(crate) parts: Vec<Bytes>,
    /// Length of the content in bytes, uncompressed.
    pub(crate) len: usize,
    pub(crate) encoding: ReceivedEncoding,
    /// Content bytes as received: compressed, or without pages of zeroes and references.
    pub(crate) wire_len: usize,
    /// Digest of the whole content up to the end of this block, as stated by the sender.
    pub(crate) prefix: Digest,
    /// The message with this block, and the encodings in it. Present if this node can relay it.
    pub(crate) message: Option<(RelayEncodings, Bytes)>,
}

/// Encoding of the parts of a block. The verifier decodes them.
#[derive(Debug, Default)]
pub(crate) enum ReceivedEncoding {
    #[default]
    Plain,
    Compressed,
    /// Some parts of the block are in the older version of the file. The block has no other
    /// content.
    Difference(BlockDifference),
}

/// An item from the network. Blocks come first, then the end. Repairs can come in between and after
/// the end.
#[derive(Debug)]
pub(crate) enum ReceivedItem {
    Block(IncomingBlock),
    Repair {
        offset: u64,
        parts: Vec<Bytes>,
    },
    /// Digest of the whole content, as stated by the sender.
    Done(Digest),
}

/// Properties of the content, as stated by the sender.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AnnouncedContent {
    pub(crate) size: Option<u64>,
    /// Approximate number of bytes outside holes, if the source has holes.
    pub(crate) stored: Option<u64>,
    pub(crate) block_size: u32,
    /// Permission bits and modification time of the source.
    pub(crate) attributes: Option<(u16, Timestamp)>,
}

/// Resources and limits of a receiver.
#[derive(Debug, Clone)]
pub(crate) struct StorageResources {
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) latest_numbers: Arc<LatestNumbers>,
    /// Makes the other small files of the sender expect this chunk at their syncs.
    pub(crate) sync_member: Option<Arc<SyncMember>>,
    /// Minimum free space on the disk, in bytes.
    pub(crate) min_free_space: u64,
    /// Bytes that other running chunks can still take. Not every file system reserves them.
    pub(crate) promised_space: u64,
    /// Maximum size of a file with holes that would not fit on the disk without them, in bytes.
    pub(crate) max_sparse_size: u64,
    pub(crate) layout: StagedFileLayout,
    /// Whether the chunk belongs to a directory, which has counted its inode.
    pub(crate) has_parent: bool,
    /// For a resumable file of a directory, its path from the parent of its staging directory.
    pub(crate) staged_file: Option<PathBuf>,
    /// Whether every sender is the receiving user, as over ssh.
    pub(crate) has_one_user: bool,
    pub(crate) abort: AbortFlag,
}

impl StorageResources {
    /// Applies the reserve of disk space that `policy` asks for. The policy can block.
    pub(crate) fn apply_reserve_of(&mut self, policy: &dyn ReceivePolicy) {
        self.min_free_space = policy.min_free_space().unwrap_or(self.min_free_space);
    }

    /// Returns the partial file for the content that goes to `name`.
    pub(crate) fn partial_identity(&self, offered: JournalHeader, name: &Path) -> PartialIdentity {
        let is_for_any_sender = self.has_one_user;
        let mut header = if is_for_any_sender { for_any_sender(offered) } else { offered };
        header.key = self.layout.resume_key(header.key);

        let (name, naming) = match (&self.staged_file, is_for_any_sender) {
            (Some(file), _) => (PartialName::of_destination(file), PartialNaming::Staging),
            (None, true) => (PartialName::of_destination(name), PartialNaming::Destination),
            (None, false) => (PartialName::of_key(header.key), PartialNaming::Secret),
        };
        PartialIdentity { name, naming, header, is_for_any_sender }
    }
}

/// Storage of one chunk.
#[derive(Debug)]
pub(crate) struct ChunkStorage {
    pub(crate) target: StorageTarget,
    /// Whether the content stays in the page cache, because it will be read again soon.
    pub(crate) cached: bool,
    /// Number of written bytes, without omitted pages of zeroes.
    pub(crate) written: u64,
}

#[derive(Debug)]
pub(crate) enum StorageTarget {
    File {
        temporary: Box<PartialFile>,
        name: OsString,
        existing: Existing,
        latest_numbers: Arc<LatestNumbers>,
        /// Permission bits and modification time, if the sender has stated them.
        attributes: Option<(u16, Timestamp)>,
        scratch: Vec<u8>,
        crcs: BTreeMap<u64, u32>,
        /// Minimum free space on the disk, if no space could be reserved for the file.
        min_free_space: Option<u64>,
        /// Current length of the file, if the source has holes. Pages of zeroes are then omitted.
        sparse_len: Option<u64>,
    },
    Memory {
        buffer: Vec<u8>,
        limit: u64,
        announced: Option<u64>,
        reservation: MemoryReservation,
    },
    Pipe {
        pipe: Box<OpenPipe>,
        limit: u64,
    },
}

impl ChunkStorage {
    /// Returns whether the file system has set aside the space for the whole content.
    pub(crate) fn has_reserved_space(&self) -> bool {
        matches!(self.target, StorageTarget::File { min_free_space: None, .. })
    }

    /// Returns the partial file, or `None` for memory.
    pub(crate) fn file(&self) -> Option<&PartialFile> {
        match &self.target {
            StorageTarget::File { temporary, .. } => Some(temporary),
            StorageTarget::Memory { .. } | StorageTarget::Pipe { .. } => None,
        }
    }

    pub(crate) fn pipe(&mut self) -> Option<&mut OpenPipe> {
        match &mut self.target {
            StorageTarget::Pipe { pipe, .. } => Some(pipe),
            StorageTarget::File { .. } | StorageTarget::Memory { .. } => None,
        }
    }

    /// Keeps the content in the page cache, because other receivers will read it soon.
    pub(crate) fn expect_readers(&mut self) {
        self.cached = true;
    }

    /// Sets whether the partial file is kept when this value is dropped.
    pub(crate) fn set_keep(&mut self, keep: bool) {
        if let StorageTarget::File { temporary, .. } = &mut self.target {
            temporary.set_keep(keep);
        }
    }

    /// Writes each block at its offset.
    pub(crate) fn write(&mut self, blocks: &[IncomingBlock]) -> Result<(), TransferError> {
        blocks.iter().try_for_each(|block| self.write_at(block.offset, &block.parts))
    }

    pub(crate) fn write_at(&mut self, offset: u64, parts: &[Bytes]) -> Result<(), TransferError> {
        let len = parts.iter().map(Bytes::len).sum::<usize>();
        match &mut self.target {
            StorageTarget::File {
                temporary, scratch, crcs, min_free_space, sparse_len, ..
            } => {
                let content = match parts {
                    // Avoids a large buffer for a small file.
                    [only] if only.len() < ALIGNMENT => &only[..],
                    [only] if only.as_ptr().addr().is_multiple_of(ALIGNMENT) => &only[..],
                    parts => gather(scratch, parts, len),
                };
                let pages = sparse_len.and_then(|_| ZeroPageMap::of(content));
                let needed = pages.map_or(len, |pages| pages.content_len()) as u64;
                // Applies to blocks of zeroes too, because some file systems have no holes.
                if let Some(min_free_space) = *min_free_space
                    && temporary.free_space()? < min_free_space.saturating_add(needed)
                {
                    let reserve = if min_free_space > 0 {
                        format!(", because {min_free_space} bytes must stay free")
                    } else {
                        String::new()
                    };
                    return Err(TransferError::storage_full(format!(
                        "only {offset} bytes fit at the receiver{reserve}: free some space there"
                    )));
                }
                self.written += needed;
                if temporary.is_resumable() {
                    crcs.insert(offset, crc32c::crc32c(content));
                }
                let file = &**temporary.file();
                let cached = self.cached;
                let written = match (sparse_len, pages) {
                    (Some(end), Some(pages)) => {
                        write_around_holes(file, content, offset, cached, &pages, end)
                    }
                    (end, _) => {
                        end.iter_mut()
                            .for_each(|end| *end = offset.saturating_add(len as u64).max(*end));
                        write(file, content, offset, cached)
                    }
                };
                written.map_err(|e| TransferError::store("writing", temporary.path(), e))?;
            }
            StorageTarget::Pipe { limit, .. } if offset.saturating_add(len as u64) > *limit => {
                return Err(too_large(*limit));
            }
            StorageTarget::Pipe { pipe, .. } => pipe.hold(offset, parts)?,
            StorageTarget::Memory { buffer, limit, announced, .. } => {
                let start = usize::try_from(offset).map_err(|_| too_large(*limit))?;
                let end = start.saturating_add(len) as u64;
                if end > *limit {
                    return Err(too_large(*limit));
                }
                if end > buffer.capacity() as u64 {
                    // Grow with the received content. The announced size alone must not reserve
                    // memory.
                    let step = buffer.len().clamp(MEMORY_STEP, MAX_MEMORY_STEP) as u64;
                    let wanted =
                        (end + step).min(announced.unwrap_or(u64::MAX)).min(*limit).max(end);
                    buffer.reserve_exact(wanted as usize - buffer.len());
                }
                if start == buffer.len() {
                    parts.iter().for_each(|part| buffer.extend_from_slice(part));
                } else {
                    // A block behind a damaged one, or a repair.
                    buffer.resize(buffer.len().max(end as usize), 0);
                    let mut at = start;
                    for part in parts {
                        buffer[at..at + part.len()].copy_from_slice(part);
                        at += part.len();
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads stored content.
    pub(crate) fn read_at(&self, span: RepairSpan) -> Result<Vec<u8>, TransferError> {
        let len = span.len as usize;
        match &self.target {
            StorageTarget::File { temporary, .. } => {
                let mut content = vec![0; len];
                temporary
                    .file()
                    .read_exact_at(&mut content, span.offset)
                    .map_err(|e| TransferError::store("reading", temporary.path(), e))?;
                Ok(content)
            }
            StorageTarget::Pipe { pipe, .. } => Ok(pipe.held(span)),
            StorageTarget::Memory { buffer, limit, .. } => {
                let start = usize::try_from(span.offset).map_err(|_| too_large(*limit))?;
                Ok(buffer.get(start..start + len).map(<[u8]>::to_vec).unwrap_or_default())
            }
        }
    }
}

fn write(file: &dyn VfsFile, content: &[u8], offset: u64, cached: bool) -> io::Result<()> {
    match cached {
        true => write_in_pieces(file, content, offset),
        // Received content is rarely read at once, and copying it into the page cache
        // takes as long as hashing it.
        false => file.write_all_at_uncached(content, offset),
    }
}

/// Writes a block without its pages of zeroes. `end` is the current length of the file.
///
/// A repair can replace other content before `end`. Its pages of zeroes then become holes.
fn write_around_holes(
    file: &dyn VfsFile,
    content: &[u8],
    offset: u64,
    cached: bool,
    pages: &ZeroPageMap,
    end: &mut u64,
) -> io::Result<()> {
    for PageRun { range, has_content } in pages.runs() {
        let at = offset + range.start as u64;
        if has_content {
            // A few pages do not justify a separate write to the disk.
            let cached = cached || range.len() < PIECE;
            write(file, &content[range.clone()], at, cached)?;
            *end = (at + range.len() as u64).max(*end);
        } else if at < *end {
            file.punch_hole(at, range.len() as u64)?;
        }
    }
    let behind = offset + content.len() as u64;
    if *end < behind {
        file.set_len(behind)?;
        *end = behind;
    }
    Ok(())
}

/// Writes into the page cache. There, one large write takes several times as long as many small
/// ones.
fn write_in_pieces(file: &dyn VfsFile, content: &[u8], offset: u64) -> io::Result<()> {
    let pieces = content.chunks(PIECE).zip((offset..).step_by(PIECE));
    pieces.into_iter().try_for_each(|(piece, at)| file.write_all_at(piece, at))
}

/// Copies all parts into one buffer with the required alignment.
fn gather<'a>(scratch: &'a mut Vec<u8>, parts: &[Bytes], len: usize) -> &'a [u8] {
    if scratch.len() < len + ALIGNMENT {
        *scratch = vec![0; len + ALIGNMENT];
    }
    let start = scratch.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
    let mut end = start;
    for part in parts {
        scratch[end..end + part.len()].copy_from_slice(part);
        end += part.len();
    }
    &scratch[start..end]
}

/// Checks the free space and reserves the space for the content, if the file system supports that.
///
/// Returns whether the space is reserved. Files with holes have no reservation, because the
/// positions of the holes are unknown.
pub(crate) fn reserve_space(
    with: &StorageResources,
    temporary: &PartialFile,
    announced: AnnouncedContent,
    have: u64,
) -> Result<bool, TransferError> {
    if !with.has_parent {
        spare_inodes(&*with.vfs, temporary.dir(), with.min_free_space, 0)
            .map_err(TransferError::storage_full)?;
    }
    let AnnouncedContent { size: Some(size), stored, .. } = announced else { return Ok(false) };
    if size == 0 {
        return Ok(true);
    }
    let room = temporary.free_space()?.saturating_sub(with.min_free_space);
    if stored.is_some() && size > room && size > with.max_sparse_size {
        let message = format!(
            "the sparse file is too large: it has {size} bytes including its holes, which exceeds \
             both the receiver's free space ({room}) and its limit for sparse files ({})",
            with.max_sparse_size
        );
        return Err(TransferError::unacceptable(FailureCode::TooLarge, message));
    }
    let missing = match stored {
        None => size.saturating_sub(have),
        Some(stored) => stored.saturating_sub(temporary.stored()?),
    };
    if missing > room.saturating_sub(with.promised_space) {
        return Err(TransferError::storage_full(lack_of_space(missing, room, with.min_free_space)));
    }
    if stored.is_some() {
        return Ok(false);
    }
    let allocated = temporary.file().allocate(size);
    allocated.map_err(|e| TransferError::store("reserving space in", temporary.dir(), e))?;
    Ok(temporary.stored()? >= size)
}

pub(crate) fn too_large(limit: u64) -> TransferError {
    let message = format!(
        "the receiver accepts at most {limit} bytes in memory; send less data per transfer"
    );
    TransferError::unacceptable(FailureCode::TooLarge, message)
}

pub(crate) fn no_memory(bytes: u64, memory: &MemoryBudget) -> TransferError {
    let refusal = if bytes > memory.limit() {
        let message = format!(
            "the data exceeds the receiver's total of {} bytes for transfers into memory",
            memory.limit()
        );
        Refusal::new(FailureCode::TooLarge, message)
    } else {
        Queued { slots: 0, lacks_memory: true, is_still_storing: false }.to_refusal()
    };
    TransferError::Unacceptable(refusal)
}
