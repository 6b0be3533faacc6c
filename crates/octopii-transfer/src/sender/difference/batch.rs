//! Consecutive blocks with their matches, and the refinement of the gaps between these.

use std::ops::Range;

use super::index::{ContentMatch, PieceIndex};
use crate::protocol::blocks::difference::{
    BlockDifference, BlockPart, MAX_DIFFERENCE_PARTS, PartSource, push_part,
};
use crate::protocol::blocks::signatures::{Piece, PieceCutter, PieceSize};
use crate::protocol::blocks::zero_pages::is_zero;
use crate::sender::encoding::Block;

/// Content in a gap can have moved by this number of pieces against the matches beside it.
const SLACK: u64 = 32;

/// Length of each end of a long gap, in bytes. It covers the longest medium piece.
const END: u64 = 16 << 10;

/// Runs of zeroes in literal bytes are omitted in units of this length.
const ZERO_RUN: usize = 128;

/// Consecutive blocks, and the parts of them that need not be sent.
#[derive(Debug)]
pub(super) struct BlockBatch {
    pub(super) blocks: Vec<Block>,
    /// In ascending order. The first and the last one can reach into other batches.
    pub(super) matches: Vec<ContentMatch>,
    /// Probable shifts at the start and at the end. `None` if the blocks are not compared.
    pub(super) shifts: Option<[i64; 2]>,
}

/// Content without a match.
#[derive(Debug, Clone)]
pub(super) struct UnmatchedGap {
    range: Range<u64>,
    sides: [GapNeighbor; 2],
}

/// The nearest match on one side of a gap.
#[derive(Debug, Clone, Copy)]
struct GapNeighbor {
    shift: i64,
    /// Whether the match touches the gap.
    is_adjacent: bool,
}

impl BlockBatch {
    /// Returns the gaps with at least `shortest` bytes.
    pub(super) fn gaps(&self, shortest: u64) -> Vec<UnmatchedGap> {
        let (Some(shifts), Some(first), Some(last)) =
            (self.shifts, self.blocks.first(), self.blocks.last())
        else {
            return Vec::new();
        };
        let [mut before, after] = shifts.map(|shift| GapNeighbor { shift, is_adjacent: false });
        // Both versions begin at the same place, as if a match ended there.
        before.is_adjacent = first.offset == 0;
        let mut gaps = Vec::<UnmatchedGap>::new();
        let mut at = first.offset;
        let mut settled = 0;
        for found in &self.matches {
            if found.at >= at + shortest {
                gaps.push(UnmatchedGap { range: at..found.at, sides: [before, after] });
            }
            at = found.end();
            before.is_adjacent = false;
            if let Some(shift) = found.shift() {
                for gap in &mut gaps[settled..] {
                    gap.sides[1] = GapNeighbor { shift, is_adjacent: gap.range.end == found.at };
                }
                before = GapNeighbor { shift, is_adjacent: true };
                settled = gaps.len();
            }
        }
        if last.end() >= at + shortest {
            gaps.push(UnmatchedGap { range: at..last.end(), sides: [before, after] });
        }
        gaps
    }

    /// Searches pieces of the older version in the gaps. Returns the number of bytes found. Blocks
    /// the thread.
    pub(super) fn refine(
        &mut self,
        gaps: &[UnmatchedGap],
        size: PieceSize,
        seed: u64,
        older: Vec<Piece>,
    ) -> u64 {
        let mut index = PieceIndex::default();
        let mut saved = 0;
        index.extend(older);
        for gap in gaps {
            let mut shift = gap.sides[0].shift;
            for piece in cut(&self.blocks, gap.range.clone(), size, seed) {
                let Some(found) = index.find(piece, shift) else { continue };
                shift = found.shift().unwrap_or(shift);
                saved += found.shift().map_or(0, |_| found.len);
                self.matches.push(found);
            }
        }
        self.matches.sort_by_key(|found| found.at);
        saved
    }

    /// Returns each block, and its difference if that is shorter. Blocks the thread.
    pub(super) fn encode(self) -> Vec<(Block, Option<BlockDifference>)> {
        let encode = |block: Block| {
            let difference = self.shifts.and_then(|_| difference(&block, &self.matches));
            (block, difference)
        };
        self.blocks.into_iter().map(encode).collect()
    }
}

impl UnmatchedGap {
    pub(super) fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns the gap without its middle.
    pub(super) fn ends(self) -> Vec<Self> {
        if self.len() <= 2 * END {
            return vec![self];
        }
        let Range { start, end } = self.range;
        let [before, after] = self.sides;
        vec![
            Self {
                range: start..start + END,
                sides: [before, GapNeighbor { is_adjacent: false, ..before }],
            },
            Self {
                range: end - END..end,
                sides: [GapNeighbor { is_adjacent: false, ..after }, after],
            },
        ]
    }

    /// Returns the ranges of the older version that can have content of the gap: one for each side.
    pub(super) fn older_ranges(&self, size: PieceSize) -> [Range<u64>; 2] {
        let slack = SLACK * size.average();
        let [before, after] = self.sides;
        let shifted = |side: GapNeighbor| {
            self.range.start.saturating_add_signed(side.shift)
                ..self.range.end.saturating_add_signed(side.shift)
        };
        let first = shifted(before);
        let second = shifted(after);
        let start = first.start;
        let end = second.end;
        if before.is_adjacent && after.is_adjacent && start <= end {
            return [
                start..end.min(first.end + slack),
                start.max(second.start.saturating_sub(slack))..end,
            ];
        }
        let outer = |side: GapNeighbor| if side.is_adjacent { 0 } else { slack };
        [
            start.saturating_sub(outer(before))..first.end + slack,
            second.start.saturating_sub(slack)..end + outer(after),
        ]
    }
}

/// Cuts a range of consecutive blocks into pieces. Blocks the thread.
pub(super) fn cut(blocks: &[Block], range: Range<u64>, size: PieceSize, seed: u64) -> Vec<Piece> {
    let mut cutter = PieceCutter::new(size, range.start);
    let mut pieces = Vec::new();
    let mut found = |at, bytes: &[u8]| pieces.push(Piece::of(at, bytes, seed));
    for block in blocks.iter().filter(|block| block.offset < range.end && range.start < block.end())
    {
        let start = range.start.max(block.offset);
        let end = range.end.min(block.end());
        cutter.push(
            &block.content[(start - block.offset) as usize..(end - block.offset) as usize],
            &mut found,
        );
    }
    cutter.finish(found);
    pieces
}

fn difference(block: &Block, matches: &[ContentMatch]) -> Option<BlockDifference> {
    let first = matches.partition_point(|found| found.end() <= block.offset);
    let mut parts = Vec::new();
    let mut at = 0;
    for found in matches[first..].iter().take_while(|found| found.at < block.end()) {
        let start = found.at.max(block.offset);
        let end = found.end().min(block.end());
        push_literal(&mut parts, &block.content[at..(start - block.offset) as usize]);
        push_part(&mut parts, found.source.after(start - found.at), (end - start) as u32);
        at = (end - block.offset) as usize;
    }
    push_literal(&mut parts, &block.content[at..]);
    if parts.len() > MAX_DIFFERENCE_PARTS
        || parts.iter().all(|part| part.source == PartSource::Literal)
    {
        return None;
    }
    let difference = BlockDifference::new(parts, &block.content);
    let len = difference.table(block.offset).len() + difference.literals.len();
    // Even a short block does not travel if the receiver has all of it.
    (difference.literals.is_empty() || len < block.sent_len()).then_some(difference)
}

fn push_literal(parts: &mut Vec<BlockPart>, content: &[u8]) {
    for run in content.chunks(ZERO_RUN) {
        let source = if run.len() == ZERO_RUN && is_zero(run) {
            PartSource::Zeroes
        } else {
            PartSource::Literal
        };
        push_part(parts, source, run.len() as u32);
    }
}
