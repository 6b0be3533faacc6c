//! Older version of an incoming file. Blocks can refer to it.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use octopii_transport::Executor;
use octopii_vfs::{FileHandle, FileKind, OpenMode, Vfs};
use tokio::sync::{mpsc, watch};

use crate::protocol::blocks::buffer_pool::Buffers;
use crate::protocol::blocks::references::{self, MAX_PIECES, Part, Piece, PieceCutter, WORTHWHILE};
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{MAX_BLOCK, PIECES_AT_ONCE};

/// Bytes that are cut into pieces per call on a blocking thread.
const STEP: u64 = 4 << 20;

/// The list begins this number of bytes before the content to send. Inserted content up to this length does not
/// prevent references in a resumed transfer.
const BEFORE: u64 = 64 << 20;

/// Without a reference in the first bytes of this number, the sender needs no list. It gives up earlier.
const PATIENCE: u64 = 32 << 20;

/// An older version of an incoming file. The file can change at any time: a block that refers to changed content
/// is damaged.
#[derive(Debug, Clone)]
pub(crate) struct OlderVersion {
    file: FileHandle,
    pub(crate) len: u64,
    is_used: Arc<AtomicBool>,
    buffers: Arc<Buffers>,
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
        Some(Self { file, len, is_used: Arc::default(), buffers: Arc::default() })
    }

    /// Returns the content of a block of `len` bytes. `sent` contains its parts that are no references. Returns
    /// `None` if the older version cannot be read. Blocks the thread.
    pub(crate) fn compose(&self, parts: &[Part], sent: &[Bytes], len: usize) -> Option<Bytes> {
        self.is_used.store(true, Ordering::Relaxed);
        let sent = sent.concat();
        let mut sent = &sent[..];
        let mut block = self.buffers.take(len);
        let mut rest = block.as_mut_slice();
        for part in parts {
            let (now, later) = rest.split_at_mut_checked(part.len as usize)?;
            rest = later;
            match part.older {
                Some(offset) => self.file.read_exact_at(now, offset).ok()?,
                None => {
                    let (content, later) = sent.split_at_checked(now.len())?;
                    now.copy_from_slice(content);
                    sent = later;
                }
            }
        }
        Some(block.freeze())
    }

    /// Sends the list of pieces to `messages`, for a transfer that begins at `from`. Ends early if the sender does
    /// not use it.
    pub(crate) async fn list(
        self,
        executor: Executor,
        from: u64,
        verified: Arc<watch::Sender<u64>>,
        activity: Arc<TransferActivity>,
        messages: mpsc::Sender<Vec<u8>>,
    ) {
        let (mut cutter, mut listed) = (PieceCutter::default(), 0);
        let mut at = from.saturating_sub(BEFORE).min(self.len);
        let mut start = at;
        let is_needed = || {
            let received = verified.borrow().saturating_sub(from);
            received < PATIENCE || self.is_used.load(Ordering::Relaxed)
        };
        while at < self.len && listed < MAX_PIECES && is_needed() {
            let (file, range) = (FileHandle::clone(&self.file), at..self.len.min(at + STEP));
            at = range.end;
            let is_last = at == self.len;
            let cutting = move || cut(&file, &mut cutter, range, is_last).map(|pieces| (cutter, pieces));
            // The older version can be unreadable or shorter by now. The list then ends here.
            let Ok((returned, mut pieces)) = executor.blocking(cutting).await else { break };
            cutter = returned;
            pieces.truncate(MAX_PIECES - listed);
            listed += pieces.len();
            for pieces in pieces.chunks(PIECES_AT_ONCE) {
                // An error means that the transfer has ended.
                if messages.send(references::pieces(start, pieces)).await.is_err() {
                    return;
                }
                start += pieces.iter().map(|piece| u64::from(piece.len)).sum::<u64>();
            }
            activity.work();
        }
        let _ = messages.send(references::pieces(start, &[])).await;
    }
}

/// Reads a part of the file and returns the pieces that end in it.
fn cut(
    file: &FileHandle,
    cutter: &mut PieceCutter,
    range: Range<u64>,
    is_last: bool,
) -> std::io::Result<Vec<Piece>> {
    let (mut pieces, mut at) = (Vec::new(), range.start);
    let mut piece = vec![0; MAX_BLOCK as usize];
    while at < range.end {
        let len = (range.end - at).min(piece.len() as u64);
        let piece = &mut piece[..len as usize];
        file.read_exact_at(piece, at)?;
        pieces.extend(cutter.push(piece));
        at += len;
    }
    if is_last {
        pieces.extend(cutter.finish());
    }
    Ok(pieces)
}
