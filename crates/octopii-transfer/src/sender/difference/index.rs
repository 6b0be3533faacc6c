//! Known pieces of the older version, and their matches in the new one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::sync::oneshot::error::TryRecvError;

use super::requests::SignatureAnswer;
use crate::protocol::blocks::difference::PartSource;
use crate::protocol::blocks::signatures::Piece;

/// Number of pieces at which a catalog begins again. They take about 20 MiB. Unit tests reach a
/// lower limit.
const MAX_PIECES: usize = if cfg!(test) { 1 << 11 } else { 1 << 19 };

/// Content that need not be sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct ContentMatch {
    /// Offset in the new version.
    pub(super) at: u64,
    pub(super) len: u64,
    pub(super) source: PartSource,
}

impl ContentMatch {
    pub(super) fn end(&self) -> u64 {
        self.at + self.len
    }

    /// Returns the *shift*: the offset in the older version, less the offset in the new one.
    pub(super) fn shift(&self) -> Option<i64> {
        let PartSource::Older(older) = self.source else { return None };
        Some(older.cast_signed() - self.at.cast_signed())
    }
}

/// Pieces of the older version, ordered by hash, length and offset.
#[derive(Debug, Default)]
pub(super) struct PieceIndex(BTreeSet<(u64, u32, u64)>);

impl PieceIndex {
    pub(super) fn extend(&mut self, pieces: Vec<Piece>) {
        self.0.extend(
            pieces.into_iter().filter_map(|piece| Some((piece.hash?, piece.len, piece.at))),
        );
    }

    /// Searches a piece of the new version. Of equal pieces, it selects the nearest one to this
    /// shift, so that references to repeated content can be joined.
    pub(super) fn find(&self, piece: Piece, shift: i64) -> Option<ContentMatch> {
        let found = |source| ContentMatch { at: piece.at, len: piece.len.into(), source };
        let Some(hash) = piece.hash else { return Some(found(PartSource::Zeroes)) };
        let expected = piece.at.saturating_add_signed(shift);
        let key = |at| (hash, piece.len, at);
        let before = self.0.range(key(0)..key(expected)).next_back();
        let after = self.0.range(key(expected)..=key(u64::MAX)).next();
        let nearest = before.into_iter().chain(after).min_by_key(|(.., at)| at.abs_diff(expected));
        nearest.map(|&(.., at)| found(PartSource::Older(at)))
    }
}

/// An index that is filled on demand, with one request for each numbered region of the older
/// version.
#[derive(Debug, Default)]
pub(super) struct LazyPieceIndex {
    pub(super) index: PieceIndex,
    /// For each requested region, the number of requests up to and including its own.
    regions: BTreeMap<u64, usize>,
    unanswered: VecDeque<SignatureAnswer>,
    answered: usize,
}

impl LazyPieceIndex {
    /// Drops all known pieces if there are too many. The search then requests the regions again
    /// that it still needs.
    pub(super) fn limit(&mut self) {
        if self.index.0.len() >= MAX_PIECES {
            self.index.0.clear();
            self.regions.retain(|_, number| *number > self.answered);
        }
    }

    pub(super) fn has_requested(&self, region: u64) -> bool {
        self.regions.contains_key(&region)
    }

    pub(super) fn expect(&mut self, region: u64, answer: SignatureAnswer) {
        self.unanswered.push_back(answer);
        self.regions.insert(region, self.answered + self.unanswered.len());
    }

    /// Waits for the pieces of these regions, if they were requested. Also adds all others that
    /// have arrived.
    pub(super) async fn wait_for(&mut self, regions: impl IntoIterator<Item = u64>) {
        let needed =
            regions.into_iter().filter_map(|region| self.regions.get(&region).copied()).max();
        while let Some(answer) = self.unanswered.front_mut() {
            let pieces = match answer.try_recv() {
                Err(TryRecvError::Empty) if Some(self.answered) >= needed => return,
                Err(TryRecvError::Empty) => answer.await.ok(),
                result => result.ok(),
            };
            self.index.extend(pieces.unwrap_or_default());
            self.unanswered.pop_front();
            self.answered += 1;
        }
    }
}
