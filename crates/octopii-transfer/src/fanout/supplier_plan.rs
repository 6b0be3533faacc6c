//! Choice of the supplier of each receiver. Contains decisions only: no clock and no network.
//!
//! The receivers form a chain in the order of acceptance. The sender supplies the first receiver,
//! and each receiver supplies the next one. The last one is therefore about one block per receiver
//! late, and the sender uploads the content once.
//!
//! A receiver that loses its supplier moves to another receiver with more content, or to the
//! sender if there is none.
//!
//! Receivers with an older version of the file form a chain for each version: see [`versions`].

mod versions;

use std::net::SocketAddr;
use std::time::Duration;

use octopii_transport::NodeId;

use self::versions::{Supplied, Version};
use crate::FailureCode;

/// Maximum time without new content from a supplier that has more. Then the receiver moves.
const STALL: Duration = Duration::from_secs(3);
/// Maximum time without a report from a supplier. Receivers report five times a second, and the
/// connection is given up much later.
const SILENT: Duration = Duration::from_secs(3);
/// Time after a move before the new supplier is judged.
const SETTLE: Duration = Duration::from_secs(3);
/// Distance at which a supplier is too far behind another receiver. Then the receivers behind it
/// move. Long chains allow more, because every receiver adds some distance.
const CRAWL: u64 = 16 << 20;
const CRAWL_PER_RECEIVER: u64 = 4;
/// Minimum rate of a receiver that the sender supplies, in bytes per second. Below it, the sender
/// also supplies the next receiver, which may be faster.
const SLOW: u64 = 1 << 20;
/// Time after which this rate is judged.
const SLOW_FOR: Duration = Duration::from_secs(5);
/// Maximum number of moves for a receiver that lags behind its suppliers. After that, its
/// own link is the slow one, unless a supplier that it has left overtakes it.
const TRIES: u32 = 2;
/// Number of failed fetches after which a receiver no longer supplies others.
const STRIKES: u32 = 3;

/// Content that a receiver can have got since its last report. Reports of different receivers
/// differ in age.
const UNREPORTED: u64 = 4 << 20;

/// Supplier of a receiver.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Upstream {
    #[default]
    Sender,
    /// The receiver with this index.
    Receiver(usize),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ReceiverPhase {
    /// The receiver has not answered the offer.
    #[default]
    Offered,
    Receiving,
    Finished,
    Gone,
}

#[derive(Debug, Default)]
struct Receiver {
    phase: ReceiverPhase,
    /// Known after the first connection.
    node: Option<NodeId>,
    /// Its instance. A receiver that has dialled the sender tells none, so its source address
    /// stands for it.
    process: Option<Result<u64, SocketAddr>>,
    shares: bool,
    decompresses: bool,
    /// Present if it gets a difference from this version.
    older: Option<Version>,
    supplied: Supplied,
    /// Whether the sender keeps supplying it, even if another chain could.
    stays_with_sender: bool,
    /// Whether it has moved because the sender has lost its supplier. Its own report of that loss
    /// can still arrive.
    may_report_loss: bool,
    verified: u64,
    /// Time at which `verified` last grew or the supplier last changed.
    last_progress: Duration,
    /// Time of the last report.
    last_report: Duration,
    supply: Upstream,
    /// Time of the last change of the supplier.
    supplier_since: Duration,
    /// Verified bytes at that time.
    verified_then: u64,
    /// Distance to the supplier at that time, in bytes.
    behind_then: u64,
    /// Number of failed fetches from this receiver.
    failed_fetches: u32,
    /// Number of moves because it lagged behind its supplier.
    lag_moves: u32,
    /// The supplier that it has left for being slow, if that was its last move.
    left_as_slow: Option<usize>,
}

/// All receivers of a distribution, by index. Times count from the start of the distribution.
#[derive(Debug)]
pub(crate) struct SupplierPlan {
    receivers: Vec<Receiver>,
    block_size: u64,
    /// End of the chain: the receiver that supplies the next one.
    tail: Option<usize>,
}

impl SupplierPlan {
    pub(crate) fn new(receivers: usize, block_size: u32) -> Self {
        let receivers = std::iter::repeat_with(Receiver::default).take(receivers).collect();
        Self { receivers, block_size: block_size.into(), tail: None }
    }

    /// Records the process of a receiver. A whole fleet can share one node id.
    pub(crate) fn reached(&mut self, i: usize, process: Result<u64, SocketAddr>) {
        self.receivers[i].process = Some(process);
    }

    /// Returns whether two receivers can be one process under two addresses.
    fn can_be_same(&self, a: usize, b: usize) -> bool {
        let a = &self.receivers[a];
        let b = &self.receivers[b];
        a.node == b.node
            && a.process.zip(b.process).is_none_or(|(a, b)| a == b || a.is_ok() != b.is_ok())
    }

    /// Records the node of a receiver. Returns whether no other receiver can be the same process.
    pub(crate) fn connected(&mut self, i: usize, node: NodeId) -> bool {
        self.receivers[i].node = Some(node);
        (0..self.receivers.len()).all(|other| other == i || !self.can_be_same(i, other))
    }

    /// Returns the node of a receiver, if it was connected.
    pub(crate) fn node(&self, i: usize) -> Option<NodeId> {
        self.receivers[i].node
    }

    /// Returns the current supplier of a receiver.
    pub(crate) fn supplier(&self, i: usize) -> Upstream {
        self.receivers[i].supply
    }

    /// Adds a receiver that has accepted the offer. Returns its supplier.
    pub(crate) fn accepted(
        &mut self,
        i: usize,
        shares: bool,
        have: u64,
        now: Duration,
    ) -> Upstream {
        let receiver = &mut self.receivers[i];
        receiver.phase = ReceiverPhase::Receiving;
        receiver.shares = shares;
        receiver.verified = have;
        receiver.last_report = now;
        receiver.supply = Upstream::Sender;
        let supply = self.supplier_of_difference(i, have, now).unwrap_or_else(|| {
            let behind = self.tail.filter(|&tail| self.may_supply(tail, i, have, now));
            behind.map_or(Upstream::Sender, Upstream::Receiver)
        });
        self.supply(i, supply, now);
        if shares {
            self.tail = Some(i);
        }
        supply
    }

    /// Records the verified bytes that a receiver reports.
    pub(crate) fn progress(&mut self, i: usize, verified: u64, now: Duration) {
        let receiver = &mut self.receivers[i];
        receiver.last_report = now;
        if verified > receiver.verified {
            receiver.verified = verified;
            receiver.last_progress = now;
        }
    }

    /// Records that a receiver has all content.
    pub(crate) fn finished(&mut self, i: usize, size: u64) {
        self.receivers[i].phase = ReceiverPhase::Finished;
        self.receivers[i].verified = size;
    }

    /// Records the loss of a receiver. Returns the receivers that it supplied, with their new
    /// suppliers.
    pub(crate) fn receiver_lost(&mut self, i: usize, now: Duration) -> Vec<(usize, Upstream)> {
        self.receivers[i].phase = ReceiverPhase::Gone;
        if self.tail == Some(i) {
            self.tail = None;
        }
        let orphans: Vec<_> = self.supplied_by(i).collect();
        let mut moves = Vec::new();
        for orphan in orphans {
            moves.push((orphan, self.change_supplier(orphan, now)));
            self.receivers[orphan].may_report_loss = true;
        }
        moves
    }

    /// Records that a receiver needs another supplier. Returns the new one.
    pub(crate) fn next_supplier(&mut self, i: usize, why: FailureCode, now: Duration) -> Upstream {
        // A report names no supplier. If this one is about the new supplier after all, a second one
        // follows.
        let may_report_loss = std::mem::take(&mut self.receivers[i].may_report_loss);
        let may_be_stale = may_report_loss && now < self.receivers[i].supplier_since + SETTLE;
        if may_be_stale && !matches!(why, FailureCode::DigestMismatch | FailureCode::Protocol) {
            return self.receivers[i].supply;
        }
        if let Upstream::Receiver(from) = self.receivers[i].supply {
            self.receivers[i].stays_with_sender = true;
            if why == FailureCode::DigestMismatch && self.split(i) {
                return self.change_supplier(i, now);
            }
            self.receivers[from].failed_fetches += match why {
                // A relay that sends wrong bytes is not used again.
                FailureCode::DigestMismatch | FailureCode::Protocol => STRIKES,
                _ => 1,
            };
            return self.change_supplier(i, now);
        }
        Upstream::Sender
    }

    /// Reviews all receivers. Returns those that move, with their new suppliers. The caller
    /// does this twice a second.
    pub(crate) fn review(&mut self, now: Duration) -> Vec<(usize, Upstream)> {
        let mut moves = self.merge_costly(now);
        moves.extend(self.regroup(now));
        // Receivers with a bad supplier come first. Their move also helps the receivers behind
        // them.
        for i in 0..self.receivers.len() {
            let Some(from) = self.settled_supplier(i, now) else { continue };
            if self.is_starved(i, from, now) || self.is_silent(from, now) {
                self.receivers[from].failed_fetches += 1;
                moves.push((i, self.change_supplier(i, now)));
            } else if self.is_left_behind(i, from) {
                self.receivers[from].failed_fetches += 1;
                self.receivers[i].lag_moves += 1;
                moves.push((i, self.move_ahead(i, now)));
            }
        }
        for i in 0..self.receivers.len() {
            let Some(from) = self.settled_supplier(i, now) else { continue };
            let is_settled = self.receivers[from].supplier_since + SETTLE <= now;
            if is_settled && self.is_held_up(i, from, now) {
                moves.push((i, self.move_ahead(i, now)));
                self.receivers[i].left_as_slow = Some(from);
            } else if is_settled && self.is_behind_a_slow_head(i, from, now) {
                self.receivers[i].stays_with_sender = true;
                self.supply(i, Upstream::Sender, now);
                moves.push((i, Upstream::Sender));
            }
        }
        moves
    }

    /// Returns the receiver that supplies `i`, if the last move is old enough to judge it.
    fn settled_supplier(&self, i: usize, now: Duration) -> Option<usize> {
        let receiver = &self.receivers[i];
        match receiver.supply {
            Upstream::Receiver(from)
                if receiver.phase == ReceiverPhase::Receiving
                    && receiver.supplier_since + SETTLE <= now =>
            {
                Some(from)
            }
            _ => None,
        }
    }

    /// Returns whether `i` gets no content although its supplier has more.
    fn is_starved(&self, i: usize, from: usize, now: Duration) -> bool {
        let own = &self.receivers[i];
        let supplier = &self.receivers[from];
        // With a small difference, the disk of the receiver is the more likely cause.
        let stall = STALL * self.expansion(i).min(3) as u32;
        now > own.last_progress + stall && supplier.verified > own.verified
    }

    /// Returns whether a receiver has stopped reporting before it has finished.
    fn is_silent(&self, from: usize, now: Duration) -> bool {
        self.receivers[from].phase == ReceiverPhase::Receiving
            && now > self.receivers[from].last_report + SILENT
    }

    /// Returns whether `i` has nearly all content of its supplier, and another receiver is far
    /// ahead of both.
    fn is_held_up(&self, i: usize, from: usize, now: Duration) -> bool {
        let own = self.receivers[i].verified;
        let supplier = self.receivers[from].verified;
        supplier.saturating_sub(own) <= CRAWL / 2
            && self.best(i, supplier + self.far(i), now).is_some()
    }

    fn far(&self, i: usize) -> u64 {
        (CRAWL + CRAWL_PER_RECEIVER * self.block_size * self.receivers.len() as u64)
            * self.expansion(i)
    }

    /// Returns whether `i` has fallen far behind its supplier, and can still try others.
    fn is_left_behind(&self, i: usize, from: usize) -> bool {
        let own = &self.receivers[i];
        let supplier = &self.receivers[from];
        let far_ahead = own.verified + self.far(i);
        // The distance to a supplier that has finished cannot grow, however slowly it sends.
        let is_overtaken =
            own.left_as_slow.is_some_and(|left| self.receivers[left].verified > far_ahead);
        let tolerated = if is_overtaken { 0 } else { own.behind_then };
        // A return counts as a try, but is allowed without one: the strikes of the supplier limit
        // the returns.
        (is_overtaken || own.lag_moves < TRIES) && supplier.verified > far_ahead + tolerated
    }

    /// Returns whether the supplier of `i` is slow although it gets content from the sender, and
    /// the sender can supply one more receiver.
    fn is_behind_a_slow_head(&self, i: usize, from: usize, now: Duration) -> bool {
        let head = &self.receivers[from];
        let time = now.saturating_sub(head.supplier_since.max(self.receivers[i].supplier_since));
        head.supply == Upstream::Sender
            && head.phase == ReceiverPhase::Receiving
            && time >= SLOW_FOR
            && head.verified.saturating_sub(head.verified_then)
                < (SLOW as f64 * now.saturating_sub(head.supplier_since).as_secs_f64()) as u64
            && head.verified.saturating_sub(self.receivers[i].verified) <= CRAWL / 2
            && self.heads().count() < 2
    }

    /// Moves a receiver to another supplier that has the content it needs, or will probably have it
    /// soon.
    fn change_supplier(&mut self, i: usize, now: Duration) -> Upstream {
        let has = self.receivers[i].verified;
        let needed =
            if self.best(i, has, now).is_some() { has } else { has.saturating_sub(UNREPORTED) };
        self.move_to(i, needed, now)
    }

    /// Moves a receiver to another supplier that is far ahead.
    fn move_ahead(&mut self, i: usize, now: Duration) -> Upstream {
        self.move_to(i, self.receivers[i].verified + self.far(i), now)
    }

    fn move_to(&mut self, i: usize, needed: u64, now: Duration) -> Upstream {
        let supply = self.supplier_of_difference(i, needed, now);
        let supply = supply.unwrap_or_else(|| {
            self.best(i, needed, now).map_or(Upstream::Sender, Upstream::Receiver)
        });
        self.supply(i, supply, now);
        supply
    }

    fn supply(&mut self, i: usize, supply: Upstream, now: Duration) {
        let ahead = match supply {
            Upstream::Sender => 0,
            Upstream::Receiver(from) => self.receivers[from].verified,
        };
        let receiver = &mut self.receivers[i];
        receiver.supply = supply;
        receiver.left_as_slow = None;
        receiver.supplier_since = now;
        receiver.last_progress = now;
        receiver.verified_then = receiver.verified;
        receiver.behind_then = ahead.saturating_sub(receiver.verified);
    }

    /// Returns the best other supplier with at least `needed` bytes. It supplies the fewest
    /// receivers and, among equals, has the most content. For a difference, it has the same older
    /// version.
    fn best(&self, i: usize, needed: u64, now: Duration) -> Option<usize> {
        let own = &self.receivers[i];
        (0..self.receivers.len())
            .filter(|&c| own.supply != Upstream::Receiver(c) && self.may_supply(c, i, needed, now))
            .filter(|&c| own.older.is_none() || own.older == self.receivers[c].older)
            .min_by_key(|&c| {
                (
                    self.supplied_by(c).filter(|&s| s != i).count(),
                    std::cmp::Reverse(self.receivers[c].verified),
                )
            })
    }

    fn may_supply(&self, from: usize, to: usize, needed: u64, now: Duration) -> bool {
        let candidate = &self.receivers[from];
        matches!(candidate.phase, ReceiverPhase::Receiving | ReceiverPhase::Finished)
            && candidate.shares
            && candidate.failed_fetches < STRIKES
            && !self.is_silent(from, now)
            && candidate.verified >= needed
            && !self.can_be_same(from, to)
            && !self.depends_on(from, to)
    }

    /// Returns whether `i` gets its content from `on`, directly or through others.
    fn depends_on(&self, i: usize, on: usize) -> bool {
        let mut at = i;
        // No receiver depends on itself, so the loop ends.
        loop {
            if at == on {
                return true;
            }
            match self.receivers[at].supply {
                // A finished receiver depends on no other.
                Upstream::Receiver(from)
                    if self.receivers[at].phase == ReceiverPhase::Receiving =>
                {
                    at = from;
                }
                _ => return false,
            }
        }
    }

    fn supplied_by(&self, i: usize) -> impl Iterator<Item = usize> {
        let supplied = move |r: &Receiver| {
            r.phase == ReceiverPhase::Receiving && r.supply == Upstream::Receiver(i)
        };
        self.receivers.iter().enumerate().filter(move |(_, r)| supplied(r)).map(|(n, _)| n)
    }
}

#[cfg(test)]
mod tests;
