//! The first pass over the new version, with long pieces.
//!
//! The search follows the *shift* of its latest match, and requests the pieces of the older version
//! around it. After a long miss, it *probes*: it compares about 1 MiB of a batch with short samples
//! from all of the older version. A hit gives a new shift. Without hits, the search is *lost*, and
//! only probes. A file without matches therefore costs little, and a match is still found after any
//! length of new content.

use std::ops::{Range, RangeInclusive};

use octopii_transport::Executor;

use super::batch::{BlockBatch, cut};
use super::index::{ContentMatch, LazyPieceIndex};
use super::requests::SignatureRequests;
use crate::protocol::blocks::signatures::{Piece, PieceCutter, PieceSize};
use crate::sender::encoding::Block;

/// Average number of pieces in one request.
const PIECES_AT_ONCE: u64 = 128;

/// The search waits for the pieces up to this number of bytes behind the expected ones.
const LEAD: u64 = 8 << 20;

/// It requests further pieces without waiting, to hide the round trip and to find content that has
/// moved. The distance grows with the matched content, between these limits.
const AHEAD: RangeInclusive<u64> = 16 << 20..=512 << 20;

/// Bytes without a match after which the search probes.
const LONG_MISS: u64 = 2 << 20;

/// Bytes without a match after which the search can be lost. They grow with the matched content,
/// between these limits.
const PATIENCE: RangeInclusive<u64> = 6 << 20..=256 << 20;

/// Length of a sample, and distance between two samples, in bytes. A probe is long enough to
/// contain one.
const SAMPLE: u64 = 32 << 10;
const STRIDE: u64 = 1 << 20;

/// Each probe requests the samples of one more region of this length.
const REGION: u64 = 256 << 20;

/// Number of regions that are sampled in each direction.
const HORIZON: u64 = 64;

/// Finds long pieces of the older version in consecutive blocks.
pub(super) struct PieceSearch<'a> {
    executor: &'a Executor,
    requests: &'a SignatureRequests,
    size: PieceSize,
    pieces: LazyPieceIndex,
    samples: LazyPieceIndex,
    /// Region of the latest request for samples.
    sampled: Option<u64>,
    /// `None` while the search is lost.
    cutter: Option<PieceCutter>,
    /// End of the blocks so far.
    end: u64,
    /// Blocks with a piece that ends in a later block, and their matches.
    open: Vec<Block>,
    matches: Vec<ContentMatch>,
    position: SearchPosition,
}

#[derive(Debug, Clone, Copy, Default)]
struct SearchPosition {
    shift: i64,
    /// End of the latest match in the older version.
    anchor: u64,
    /// Bytes since the latest match, without zeroes.
    missed: u64,
    /// Bytes of all matches.
    matched: u64,
}

impl<'a> PieceSearch<'a> {
    /// Requests the first pieces, for blocks that begin at `from`.
    pub(super) async fn start(
        executor: &'a Executor,
        requests: &'a SignatureRequests,
        from: u64,
    ) -> Self {
        let size = PieceSize::for_file(requests.older_len);
        let mut search = Self {
            executor,
            requests,
            size,
            pieces: LazyPieceIndex::default(),
            samples: LazyPieceIndex::default(),
            sampled: None,
            cutter: Some(PieceCutter::new(size, from)),
            end: from,
            open: Vec::new(),
            matches: Vec::new(),
            position: SearchPosition { anchor: from, ..SearchPosition::default() },
        };
        search.request_pieces(&(from..from), 0).await;
        search
    }

    /// Compares the next blocks. Returns all blocks without an open end.
    pub(super) async fn push(&mut self, mut blocks: Vec<Block>, is_last: bool) -> BlockBatch {
        let start = self.end;
        let range = start..blocks.last().map_or(start, Block::end);
        self.end = range.end;
        let first_shift = self.position.shift;
        let mut hit = if self.is_lost() { self.probe(&blocks).await } else { None };
        let cutter = self.cutter.take().or_else(|| hit.map(|_| PieceCutter::new(self.size, start)));
        let cutter = if self.requests.is_stopped() { None } else { cutter };
        let Some(cutter) = cutter else {
            blocks.splice(..0, self.open.drain(..));
            return BlockBatch { blocks, matches: Vec::new(), shifts: None };
        };
        self.pieces.limit();
        let needed = self.request_pieces(&range, hit.unwrap_or(first_shift)).await;
        let (cutter, pieces) = self.cut(cutter, blocks.clone(), is_last).await;
        self.pieces.wait_for(needed).await;
        let (mut matches, mut position) = self.find(&pieces);
        if hit.is_none() && position.missed >= LONG_MISS {
            hit = self.probe(&blocks).await;
            if let Some(shift) = hit {
                let needed = self.request_pieces(&range, shift).await;
                self.pieces.wait_for(needed).await;
                (matches, position) = self.find(&pieces);
            }
        }
        if position.missed >= LONG_MISS {
            position.shift = hit.unwrap_or(position.shift);
        }
        self.position = position;
        self.open.append(&mut blocks);
        self.matches.append(&mut matches);
        let is_lost = hit.is_none()
            && position.missed >= within(position.matched.saturating_mul(8), PATIENCE);
        self.cutter = if is_lost { None } else { Some(cutter) };
        self.take_batch([first_shift, position.shift])
    }

    pub(super) fn is_lost(&self) -> bool {
        self.cutter.is_none()
    }

    /// Continues a lost search, because shorter pieces have matched this number of bytes in the
    /// latest batch.
    pub(super) fn resume(&mut self, matched: u64) {
        self.position =
            SearchPosition { missed: 0, matched: self.position.matched + matched, ..self.position };
        self.cutter = Some(PieceCutter::new(self.size, self.end));
    }

    fn take_batch(&mut self, shifts: [i64; 2]) -> BlockBatch {
        let compared = self.cutter.as_ref().map_or(u64::MAX, PieceCutter::at);
        let blocks: Vec<_> = self.open.extract_if(.., |block| block.end() <= compared).collect();
        let end = blocks.last().map_or(0, Block::end);
        let matches = self.matches.iter().take_while(|found| found.at < end).copied().collect();
        self.matches.retain(|found| found.end() > end);
        BlockBatch { blocks, matches, shifts: Some(shifts) }
    }

    async fn cut(
        &self,
        mut cutter: PieceCutter,
        blocks: Vec<Block>,
        is_last: bool,
    ) -> (PieceCutter, Vec<Piece>) {
        let seed = self.requests.seed;
        let cutting = move || {
            let mut pieces = Vec::new();
            let mut found = |at, bytes: &[u8]| pieces.push(Piece::of(at, bytes, seed));
            blocks.iter().for_each(|block| cutter.push(&block.content, &mut found));
            if is_last {
                cutter.finish(found);
            }
            (cutter, pieces)
        };
        self.executor.blocking(cutting).await
    }

    /// Returns the matches of the next pieces, and the position behind them.
    fn find(&self, pieces: &[Piece]) -> (Vec<ContentMatch>, SearchPosition) {
        let mut matches = Vec::new();
        let mut position = self.position;
        for &piece in pieces {
            let Some(found) = self.pieces.index.find(piece, position.shift) else {
                position.missed += u64::from(piece.len);
                continue;
            };
            if let Some(shift) = found.shift() {
                let anchor = found.end().saturating_add_signed(shift);
                position = SearchPosition {
                    shift,
                    anchor,
                    missed: 0,
                    matched: position.matched + found.len,
                };
            }
            matches.push(found);
        }
        (matches, position)
    }

    /// Requests the pieces for a range of the new version at this shift. Returns the regions to
    /// wait for.
    async fn request_pieces(&mut self, range: &Range<u64>, shift: i64) -> Range<u64> {
        let len = PIECES_AT_ONCE * self.size.average();
        let older_len = self.requests.older_len;
        let start = range.start.saturating_add_signed(shift);
        let end = range.end.saturating_add_signed(shift);
        let regions = |lead: u64| (end + lead).min(older_len).div_ceil(len);
        let needed = start / len..regions(LEAD);
        let is_new = |region: &u64| !self.pieces.has_requested(*region);
        // The receiver answers in order, so more would delay the refinement.
        let ahead =
            (needed.end..regions(within(self.position.matched, AHEAD))).filter(is_new).take(2);
        for region in needed.clone().filter(is_new).chain(ahead).collect::<Vec<_>>() {
            let ranges = std::iter::once(region * len..(region + 1) * len).collect();
            self.pieces.expect(region, self.requests.sign(self.size, ranges, true).await);
        }
        needed
    }

    /// Searches the samples in a part of these blocks. Returns the shift of a hit.
    async fn probe(&mut self, blocks: &[Block]) -> Option<i64> {
        if self.requests.is_stopped() {
            return None;
        }
        // Pages of zeroes cannot hit.
        let end = blocks.iter().max_by_key(|block| block.sent_len())?.end();
        let range = end.saturating_sub(STRIDE + SAMPLE).max(blocks[0].offset)..end;
        let shift = self.position.shift;
        let blocks = blocks.to_vec();
        let seed = self.requests.seed;
        let needed = self.request_samples(end.saturating_add_signed(shift).saturating_sub(1)).await;
        let pieces =
            self.executor.blocking(move || cut(&blocks, range, PieceSize::MEDIUM, seed)).await;
        self.samples.wait_for(needed.into_iter().flatten()).await;
        let hits =
            pieces.into_iter().filter_map(|piece| self.samples.index.find(piece, shift)?.shift());
        hits.min_by_key(|hit| hit.abs_diff(shift))
    }

    /// Requests the samples of the nearest region that has none. New content can be inserted at the
    /// latest match, or replace the content up to the `expected` offset. Returns the regions to
    /// wait for.
    async fn request_samples(&mut self, expected: u64) -> [Option<u64>; 3] {
        self.samples.limit();
        let last = self.requests.older_len.saturating_sub(1) / REGION;
        let [anchor, expected] = [self.position.anchor, expected].map(|at| last.min(at / REGION));
        let near = (0..HORIZON).flat_map(|n| [anchor + n, expected + n, anchor.saturating_sub(n)]);
        let next = near
            .filter(|region| *region <= last)
            .find(|region| !self.samples.has_requested(*region));
        if let Some(region) = next {
            let starts = (region * REGION..(region + 1) * REGION).step_by(STRIDE as usize);
            let ranges = starts.map(|at| at..at + SAMPLE).collect();
            self.samples.expect(region, self.requests.sign(PieceSize::MEDIUM, ranges, false).await);
        }
        [Some(anchor), Some(expected), std::mem::replace(&mut self.sampled, next)]
    }
}

fn within(value: u64, limits: RangeInclusive<u64>) -> u64 {
    value.clamp(*limits.start(), *limits.end())
}
