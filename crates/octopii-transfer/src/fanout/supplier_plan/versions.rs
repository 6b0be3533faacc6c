//! Chains of the receivers that have the same older version.
//!
//! The sender computes one difference with the first receiver of such a chain, and the others relay
//! it. Receivers without an older version get the whole content, from any other receiver.
//!
//! Peers share a difference if the samples of their older versions are equal. A digest would cost
//! each peer a pass over its file. After a wrong guess, the peer moves to another chain.

use std::ops::Range;
use std::time::Duration;

use super::{PlannedSupplier, ReceiverPhase, SupplierPlan, UNREPORTED};
use crate::Digest;
use crate::protocol::relay::RelayEncodings;

/// Maximum number of differences that the sender computes at once. Each takes an upload and about
/// 50 MiB of memory.
const MAX_DIFFERENCES: usize = 4;

/// Number of times that a receiver can leave its chain for another one. Then it gets the whole
/// content.
const MAX_SPLITS: u32 = 3;

/// A difference is not worth an upload of its own if it has more than this number of new bytes, and
/// saves less than half.
const COSTLY: u64 = 8 << 20;

/// Upper limit of [`SupplierPlan::expansion`].
const MAX_EXPANSION: u64 = 64;

/// Identifies an older version, as far as the sender knows it. Different files can be equal in
/// this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OlderVersionId {
    sample: Digest,
    /// Number of chains whose difference did not fit this file.
    splits: u32,
}

/// Content that the sender has supplied to one receiver, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SuppliedBytes {
    pub(super) content: u64,
    /// The part that was no reference to the older version.
    new: u64,
    /// Offset behind the last block.
    pub(super) end: u64,
}

impl SupplierPlan {
    /// Records what a receiver can decode. `older` is the sample of its older version. The caller
    /// does this before [`accepted`](Self::accepted).
    pub(crate) fn decodes(&mut self, i: usize, decompresses: bool, older: Option<Digest>) {
        self.receivers[i].decompresses = decompresses;
        self.receivers[i].older = older.map(|sample| OlderVersionId { sample, splits: 0 });
    }

    /// Returns the encodings in which `from` can supply `to`.
    pub(crate) fn encodings(&self, from: usize, to: usize) -> RelayEncodings {
        let from = &self.receivers[from];
        let to = &self.receivers[to];
        let references = to.older.is_some() && to.older == from.older;
        RelayEncodings { compressed: from.decompresses && to.decompresses, references }
    }

    /// Records that the sender has supplied a block, of which `new` bytes were no references.
    pub(crate) fn supplied(&mut self, i: usize, block: Range<u64>, new: u64) {
        self.receivers[i].owes_offset = false;
        let supplied = &mut self.receivers[i].supplied;
        supplied.content += block.end - block.start;
        supplied.end = block.end;
        supplied.new += new;
    }

    /// Moves the receivers whose supplier has left their chain. Returns them with their new
    /// suppliers.
    pub(crate) fn regroup(&mut self, now: Duration) -> Vec<(usize, PlannedSupplier)> {
        let mut moves = Vec::new();
        for i in 0..self.receivers.len() {
            let own = &self.receivers[i];
            if let (ReceiverPhase::Receiving, PlannedSupplier::Receiver(from)) =
                (own.phase, own.supply)
                && own.older.is_some_and(|older| Some(older) != self.receivers[from].older)
            {
                moves.push((i, self.change_supplier(i, now)));
            }
        }
        moves
    }

    /// Takes a receiver out of its chain, because a relayed difference has not given the right
    /// block. Returns `false` if it gets no differences.
    ///
    /// Receivers that leave the same chain probably have the same file, so they form the next
    /// chain.
    pub(super) fn split(&mut self, i: usize) -> bool {
        let Some(OlderVersionId { sample, splits }) = self.receivers[i].older else { return false };
        self.receivers[i].older =
            (splits < MAX_SPLITS).then_some(OlderVersionId { sample, splits: splits + 1 });
        true
    }

    /// Returns the supplier of a receiver with an older version: a receiver of its chain that has
    /// about `needed` bytes, or the sender. Returns `None` if the receiver must get the whole
    /// content.
    pub(super) fn supplier_of_difference(
        &mut self,
        i: usize,
        needed: u64,
        now: Duration,
    ) -> Option<PlannedSupplier> {
        self.receivers[i].older?;
        // A short wait for the supplier costs less than another upload.
        let near = needed.saturating_sub(UNREPORTED * self.expansion(i));
        if let Some(from) = self.best(i, needed, now).or_else(|| self.best(i, near, now)) {
            return Some(PlannedSupplier::Receiver(from));
        }
        if self.can_compute_difference(i) {
            return Some(PlannedSupplier::Sender);
        }
        self.receivers[i].older = None;
        None
    }

    /// Returns whether the sender has room for the difference of `i`, or `i` needs none.
    pub(super) fn can_compute_difference(&self, i: usize) -> bool {
        let others = self.heads().filter(|&head| head != i && self.receivers[head].older.is_some());
        self.receivers[i].older.is_none() || others.count() < MAX_DIFFERENCES
    }

    /// Returns the bytes of content for each byte of the difference that `i` gets, or 1. A large
    /// distance between two receivers then means little traffic.
    pub(super) fn expansion(&self, i: usize) -> u64 {
        let Some(own) = self.receivers[i].older else { return 1 };
        let related = self
            .receivers
            .iter()
            .filter(|other| other.older.is_some_and(|older| older.sample == own.sample));
        let (content, new) = related.fold((0, 1), |(content, new), other| {
            (content + other.supplied.content, new + other.supplied.new)
        });
        (content / new).clamp(1, MAX_EXPANSION)
    }

    /// Moves chains that cost most of an upload behind a chain with another version. Returns their
    /// first receivers with their new suppliers.
    pub(super) fn merge_costly(&mut self, now: Duration) -> Vec<(usize, PlannedSupplier)> {
        let mut heads: Vec<_> = self.heads().collect();
        // Small chains move first.
        heads.sort_by_key(|&head| {
            self.receivers.iter().filter(|r| r.older == self.receivers[head].older).count()
        });
        let mut moves = Vec::new();
        for head in heads {
            let own = &self.receivers[head];
            let older = own.older;
            let SuppliedBytes { content, new, .. } = own.supplied;
            if own.stays_with_sender || older.is_some() && new <= COSTLY.max(content / 2) {
                continue;
            }
            let needed = own.verified.saturating_sub(UNREPORTED);
            let others = (0..self.receivers.len()).filter(|&other| {
                self.receivers[other].older != older && self.may_supply(other, head, needed, now)
            });
            let Some(from) = others.min_by_key(|&other| self.supplied_by(other).count()) else {
                continue;
            };
            self.receivers.iter_mut().filter(|r| r.older == older).for_each(|r| r.older = None);
            self.receivers[head].stays_with_sender = true;
            self.supply(head, PlannedSupplier::Receiver(from), now);
            moves.push((head, PlannedSupplier::Receiver(from)));
        }
        moves
    }

    /// Returns the receivers that the sender supplies.
    pub(crate) fn heads(&self) -> impl Iterator<Item = usize> {
        let is_head = |i: &usize| {
            (self.receivers[*i].phase, self.receivers[*i].supply)
                == (ReceiverPhase::Receiving, PlannedSupplier::Sender)
        };
        (0..self.receivers.len()).filter(is_head)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FailureCode;
    use PlannedSupplier::{Receiver, Sender};

    const MIB: u64 = 1 << 20;
    const START: Duration = Duration::ZERO;

    /// Accepts one receiver for each letter, which names its older version. A dash stands for none.
    fn fleet(versions: &str) -> (SupplierPlan, Vec<PlannedSupplier>) {
        let mut plan = SupplierPlan::new(versions.len(), 1000 * MIB, 256 << 10);
        let accept = |(i, version): (usize, u8)| {
            plan.connected(i, i as u64);
            plan.decodes(i, true, (version != b'-').then(|| Digest::of(&[version])));
            plan.accepted(i, true, 0, START)
        };
        let suppliers = versions.bytes().enumerate().map(accept).collect();
        (plan, suppliers)
    }

    #[test]
    fn each_version_has_a_chain() {
        let (plan, suppliers) = fleet("aba-b");
        assert_eq!(suppliers, [Sender, Sender, Receiver(0), Receiver(2), Receiver(1)]);
        assert!(plan.encodings(0, 2).references && !plan.encodings(2, 3).references);
    }

    #[test]
    fn number_of_differences_is_limited() {
        let (plan, suppliers) = fleet("abcdefa");
        assert_eq!(suppliers[3..], [Sender, Receiver(3), Receiver(4), Receiver(0)]);
        assert!(!plan.encodings(3, 4).references);
    }

    #[test]
    fn receivers_with_a_similar_file_form_the_next_chain() {
        let (mut plan, _) = fleet("aaaa");
        assert_eq!(plan.next_supplier(1, FailureCode::DigestMismatch, START), Sender);
        assert_eq!(plan.regroup(START), [(2, Receiver(0))], "the first receiver is not to blame");
        assert_eq!(plan.next_supplier(2, FailureCode::DigestMismatch, START), Receiver(1));
        assert_eq!(plan.regroup(START), [(3, Receiver(0))]);
    }

    #[test]
    fn lost_receivers_are_replaced_within_their_chain() {
        let (mut plan, _) = fleet("aaaab");
        assert_eq!(plan.receiver_lost(2, START), [(3, Receiver(1))]);
        assert_eq!(plan.receiver_lost(0, START), [(1, Sender)]);
    }

    #[test]
    fn small_difference_gets_more_time_before_a_takeover() {
        for (new, moves) in [(5 * MIB, 0), (500 * MIB, 1)] {
            let (mut plan, _) = fleet("aa");
            let now = Duration::from_secs(4);
            plan.supplied(0, 0..500 * MIB, new);
            plan.progress(0, 500 * MIB, now);
            plan.progress(1, 300 * MIB, now / 8);
            assert_eq!(plan.review(now).len(), moves, "{new}");
        }
    }

    #[test]
    fn useless_versions_get_no_upload_of_their_own() {
        let (mut plan, suppliers) = fleet("-abb");
        assert_eq!(suppliers[..3], [Sender; 3]);
        plan.supplied(1, 0..100 * MIB, MIB);
        plan.supplied(2, 0..6 * MIB, 6 * MIB);
        assert_eq!(plan.review(START), [(0, Receiver(1))]);
        plan.supplied(2, 6 * MIB..12 * MIB, 6 * MIB);
        assert_eq!(plan.review(START), [(2, Receiver(0))]);
        assert_eq!(plan.review(START), []);
        // The other receiver is unreachable.
        assert_eq!(plan.next_supplier(0, FailureCode::Stalled, START), Sender);
        assert_eq!(plan.review(START), []);
    }
}
