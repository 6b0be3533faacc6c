//! References to an older version that the receiver has.
//!
//! The receiver lists the pieces of its version while it reads it. [`refer_all`] finds them in the blocks to send.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use octopii_transport::Executor;
use tokio::sync::{mpsc, watch};

use crate::TransferError;
use crate::protocol::blocks::references::{MAX_PIECES, Part, Piece, PieceCutter, decode_pieces};
use crate::sender::encoding::Block;

/// Blocks per call on a blocking thread.
const STEP: usize = 2;

/// The list must be this number of bytes ahead of the content. It then covers the same content after a removal.
const LEAD: u64 = 8 << 20;

/// If the receiver has no piece of the first bytes of this number, the versions have nothing in common.
const PATIENCE: u64 = 16 << 20;

/// Maximum distance between the sent and the verified content, in bytes. If the older version changes, all
/// references behind the verified content are damaged. The receiver can request
/// [`MAX_REPAIRS`](crate::protocol::MAX_REPAIRS) blocks again.
const MAX_AHEAD: u64 = 192 << 20;

/// The same limit after such a change. The receiver stores this content until it has the damaged blocks again.
const MAX_AHEAD_OF_REPAIRS: u64 = 32 << 20;

/// Pieces of the older version, as far as the receiver has listed them.
#[derive(Debug)]
pub(crate) struct OlderPieces {
    known: Mutex<KnownPieces>,
    /// End of the listed pieces. `u64::MAX` if no more pieces are listed or needed.
    listed: watch::Sender<u64>,
    has_changed: AtomicBool,
}

#[derive(Debug, Default)]
struct KnownPieces {
    offsets: BTreeMap<Piece, u64>,
    /// Number of listed pieces. Equal ones count too, so that every list ends.
    count: usize,
    is_complete: bool,
}

impl OlderPieces {
    pub(crate) fn new() -> Self {
        Self { known: Mutex::default(), listed: watch::Sender::new(0), has_changed: AtomicBool::new(false) }
    }

    /// Adds pieces that the receiver has listed.
    pub(crate) fn add(&self, body: &[u8]) -> Result<(), TransferError> {
        let (mut offset, listed) = decode_pieces(body)?;
        let is_end = listed.is_empty();
        let mut known = self.known();
        if std::mem::replace(&mut known.is_complete, is_end) {
            return Err(TransferError::Protocol("the receiver continues a complete list of pieces"));
        }
        known.count += listed.len();
        if known.count > MAX_PIECES {
            return Err(TransferError::Protocol("the receiver lists too many pieces"));
        }
        for piece in listed {
            known.offsets.entry(piece).or_insert(offset);
            offset += u64::from(piece.len);
        }
        drop(known);
        self.listed.send_modify(|end| *end = if is_end { u64::MAX } else { offset.max(*end) });
        Ok(())
    }

    /// Ends the use of references, after the receiver has got a damaged block.
    pub(crate) fn end(&self) {
        self.has_changed.store(true, Ordering::Relaxed);
        self.listed.send_replace(u64::MAX);
    }

    fn has_changed(&self) -> bool {
        self.has_changed.load(Ordering::Relaxed)
    }

    /// Returns the maximum distance between the sent and the verified content, in bytes.
    pub(crate) fn max_ahead(&self) -> u64 {
        if self.has_changed() { MAX_AHEAD_OF_REPAIRS } else { MAX_AHEAD }
    }

    fn known(&self) -> MutexGuard<'_, KnownPieces> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Replaces parts of the blocks by references, between the source and the network.
///
/// The first block begins at `from`. Waits for the list of the receiver. After the first blocks without a known
/// piece, passes all others on unchanged.
pub(crate) async fn refer_all(
    executor: Executor,
    older: Arc<OlderPieces>,
    from: u64,
    mut blocks: mpsc::Receiver<Block>,
    shorter: mpsc::Sender<Block>,
) {
    let mut matcher = Matcher::new(older, from);
    let mut step = Vec::new();
    loop {
        let is_last = blocks.recv_many(&mut step, STEP).await == 0;
        if matcher.is_useful() {
            let needed = matcher.needed(&step);
            // The list always ends, or the transfer stalls.
            let _ = matcher.older.listed.subscribe().wait_for(|listed| *listed >= needed).await;
            let matching = move || {
                let ready = matcher.push(step, is_last);
                (matcher, ready)
            };
            (matcher, step) = executor.blocking(matching).await;
        } else {
            step.splice(..0, matcher.open.drain(..));
        }
        for block in step.drain(..) {
            if shorter.send(block).await.is_err() {
                return;
            }
        }
        if is_last {
            return;
        }
    }
}

/// Finds the pieces of the older version in a sequence of blocks.
struct Matcher {
    older: Arc<OlderPieces>,
    cutter: PieceCutter,
    from: u64,
    /// End of the pieces that were compared.
    at: u64,
    /// Largest distance from a piece to its later offset in the older version. `None` before the first match.
    distance: Option<u64>,
    /// Blocks with a piece that ends in the next block.
    open: VecDeque<Block>,
    /// Parts of these blocks.
    parts: VecDeque<Part>,
}

impl Matcher {
    fn new(older: Arc<OlderPieces>, from: u64) -> Self {
        Self {
            older,
            cutter: PieceCutter::default(),
            from,
            at: from,
            distance: None,
            open: VecDeque::new(),
            parts: VecDeque::new(),
        }
    }

    /// Returns whether the rest of the content can have references.
    fn is_useful(&self) -> bool {
        !self.older.has_changed() && (self.distance.is_some() || self.at - self.from < PATIENCE)
    }

    /// Returns the end of the pieces that must be listed before these blocks are compared.
    fn needed(&self, blocks: &[Block]) -> u64 {
        let end = blocks.last().map_or(self.at, Block::end);
        end.saturating_add(self.distance.unwrap_or(0)).saturating_add(LEAD)
    }

    /// Compares blocks. Returns all blocks without an open end, with their references.
    fn push(&mut self, blocks: Vec<Block>, is_last: bool) -> Vec<Block> {
        for block in blocks {
            let pieces = self.cutter.push(&block.content);
            self.open.push_back(block);
            self.find(pieces);
        }
        if is_last {
            let pieces = self.cutter.finish();
            self.find(pieces);
        }
        let mut ready = Vec::new();
        while let Some(mut block) = self.open.pop_front_if(|block| block.end() <= self.at) {
            block.refer(self.take_parts(block.content.len() as u32));
            ready.push(block);
        }
        ready
    }

    fn find(&mut self, pieces: Vec<Piece>) {
        let known = self.older.known();
        for piece in pieces {
            let older = known.offsets.get(&piece).copied();
            if let Some(older) = older {
                self.distance = self.distance.max(Some(older.saturating_sub(self.at)));
            }
            self.parts.push_back(Part { older, len: piece.len });
            self.at += u64::from(piece.len);
        }
    }

    /// Removes and returns the parts of the next `missing` bytes.
    fn take_parts(&mut self, mut missing: u32) -> Vec<Part> {
        let mut taken: Vec<Part> = Vec::new();
        while missing > 0
            && let Some(mut part) = self.parts.pop_front()
        {
            if let Some(rest) = part.split_off(missing) {
                self.parts.push_front(rest);
            }
            missing -= part.len;
            if !taken.last_mut().is_some_and(|last| last.join(part)) {
                taken.push(part);
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::blocks::references::pieces;
    use crate::protocol::framing::HEADER_LEN;

    /// Otherwise, a receiver could keep a transfer open forever.
    #[test]
    fn endless_list_is_refused() {
        let older = OlderPieces::new();
        let message = pieces(0, &[Piece { fingerprint: 1, len: 1 }; 1024]);
        for _ in 0..MAX_PIECES / 1024 {
            older.add(&message[HEADER_LEN..]).unwrap();
        }
        older.add(&message[HEADER_LEN..]).unwrap_err();
        assert_eq!(older.known().offsets.len(), 1);
    }
}
