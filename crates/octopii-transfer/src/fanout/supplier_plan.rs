//! Choice of the supplier of each receiver. Contains decisions only: no clock and no network.
//!
//! The receivers form a chain in the order of acceptance. The sender supplies the first receiver,
//! and each receiver supplies the next one. The last one is therefore about one block per receiver
//! late, and the sender uploads the content once.
//!
//! A receiver that loses its supplier moves to another receiver with more content, or to the
//! sender if there is none. If relaying is slow, the sender helps: see [`takeover`].
//!
//! Receivers with an older version of the file form a chain for each version: see [`versions`].

mod lagging;
mod rate_meter;
mod takeover;
mod versions;

use std::net::SocketAddr;
use std::time::Duration;

use octopii_transport::NodeId;

use self::rate_meter::{RateMeter, RateSample, WINDOW_BLOCKS};
use self::takeover::{MIN_LEASE, TakeoverTrial, TrialHistory};
use self::versions::{OlderVersionId, SuppliedBytes};
use crate::FailureCode;

/// Maximum time without new content from a relay that has more, and without a report from a relay.
/// Receivers report five times a second, and a connection is given up much later.
const STALL: Duration = Duration::from_secs(3);
/// Round trips until a new connection has reached its rate, and the limit of that time.
const SLOW_START_ROUND_TRIPS: u32 = 20;
const MAX_SLOW_START: Duration = Duration::from_secs(6);
/// Time after a move in which a report about the previous supplier can still arrive.
const SETTLE: Duration = Duration::from_secs(3);
/// Number of failed fetches after which a receiver no longer supplies others.
const STRIKES: u32 = 3;

/// Content that a receiver can have got since its last report. Reports of different receivers
/// differ in age.
const UNREPORTED: u64 = 4 << 20;

/// Supplier of a receiver.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum PlannedSupplier {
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
struct PlannedReceiver {
    phase: ReceiverPhase,
    /// Known after the first connection.
    node: Option<NodeId>,
    /// Its instance. A receiver that has dialled the sender tells none, so its source address
    /// stands for it.
    process: Option<Result<u64, SocketAddr>>,
    shares: bool,
    decompresses: bool,
    /// Present if it gets a difference from this version.
    older: Option<OlderVersionId>,
    supplied: SuppliedBytes,
    /// The result of [`SupplierPlan::expansion`] at the last review.
    expansion: u64,
    /// Whether the sender keeps supplying it, even if the chain of another version could.
    stays_with_sender: bool,
    /// Whether it has moved because the sender has lost its supplier. Its own report of that loss
    /// can still arrive.
    may_report_loss: bool,
    verified: u64,
    /// Time at which `verified` last grew or the supplier last changed.
    last_progress: Duration,
    /// Last time at which it had all content of its relay.
    last_caught_up: Duration,
    /// Its state when it accepted the offer.
    start: RateSample,
    /// Time that a new connection to it needs to reach its rate.
    slow_start: Duration,
    /// The result of [`SupplierPlan::patience_with`] at the last review.
    patience: Duration,
    meter: RateMeter,
    /// Time of the last report.
    last_report: Duration,
    supply: PlannedSupplier,
    /// Time of the last change of the supplier.
    supplier_since: Duration,
    /// Verified bytes at that time.
    verified_then: u64,
    /// Number of failed fetches from this receiver.
    failed_fetches: u32,
    /// The highest rate at which another receiver has got content from it, or 0.
    relay_rate: f64,
    /// Minimum time with a relay before it tries another one.
    relay_pause: Duration,
    /// Whether its last relay has given it nothing. A firewall is the likely cause, so it tries
    /// only relays that have worked for others.
    has_missed_relay: bool,
    /// Whether another receiver has become faster by leaving it.
    is_slow_relay: bool,
    /// Whether it has been slow or silent just now, in any distribution.
    is_suspect: bool,
    was_taken_over: bool,
    /// Whether the sender waits for the offset from which to supply it. Until then it must not
    /// return to a relay, because its answer would look like a failure of that relay.
    owes_offset: bool,
    /// Whether relaying has failed in a recent distribution to it.
    starts_direct: bool,
    trial: Option<TakeoverTrial>,
    /// Minimum time for which the sender supplies it.
    lease: Duration,
    /// Time at which its last lease ended. Only a takeover soon after that gets a longer lease.
    lease_ended: Duration,
    /// Its rate with the sender, before it returned to a relay.
    direct_rate: Option<f64>,
}

impl PlannedReceiver {
    fn got_since_move(&self) -> u64 {
        self.verified.saturating_sub(self.verified_then)
    }

    fn average_block_time(&self, block_size: u64) -> Duration {
        let blocks = self.verified.saturating_sub(self.start.verified) / block_size;
        if blocks == 0 {
            return Duration::ZERO;
        }
        self.last_progress.saturating_sub(self.start.at).div_f64(blocks as f64)
    }

    /// Blocks of the sender can still arrive after a move to a relay.
    fn has_got_relayed_content(&self) -> bool {
        self.verified > self.verified_then.max(self.supplied.end)
    }
}

/// All receivers of a distribution, by index. Times count from the start of the distribution.
#[derive(Debug)]
pub(crate) struct SupplierPlan {
    receivers: Vec<PlannedReceiver>,
    size: u64,
    block_size: u64,
    /// End of the chain: the receiver that supplies the next one.
    tail: Option<usize>,
    history: TrialHistory,
    /// Whether the sender's uplink has shown room. The limit of a chain is then its first receiver.
    has_spare_uplink: bool,
}

impl SupplierPlan {
    pub(crate) fn new(receivers: usize, size: u64, block_size: u32) -> Self {
        let receiver = || PlannedReceiver {
            lease: MIN_LEASE,
            expansion: 1,
            patience: STALL,
            ..PlannedReceiver::default()
        };
        Self {
            receivers: std::iter::repeat_with(receiver).take(receivers).collect(),
            size,
            block_size: block_size.into(),
            tail: None,
            history: TrialHistory::default(),
            has_spare_uplink: false,
        }
    }

    /// Lets the sender supply a receiver from the start. It moves to a relay only in a long
    /// transfer.
    pub(crate) fn start_direct(&mut self, i: usize) {
        self.receivers[i].starts_direct = true;
        self.receivers[i].stays_with_sender = true;
    }

    /// Records the process of a receiver, and its distance. A whole fleet can share one node id.
    pub(crate) fn reached(&mut self, i: usize, process: Result<u64, SocketAddr>, rtt: Duration) {
        self.receivers[i].slow_start = (rtt * SLOW_START_ROUND_TRIPS).min(MAX_SLOW_START);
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

    /// Returns whether a receiver has answered the offer, or is lost.
    pub(crate) fn has_answered(&self, i: usize) -> bool {
        self.receivers[i].phase != ReceiverPhase::Offered
    }

    /// Returns the node of a receiver, if it was connected.
    pub(crate) fn node(&self, i: usize) -> Option<NodeId> {
        self.receivers[i].node
    }

    /// Returns the current supplier of a receiver.
    pub(crate) fn supplier(&self, i: usize) -> PlannedSupplier {
        self.receivers[i].supply
    }

    /// Adds a receiver that has accepted the offer. Returns its supplier.
    pub(crate) fn accepted(
        &mut self,
        i: usize,
        shares: bool,
        have: u64,
        now: Duration,
    ) -> PlannedSupplier {
        let receiver = &mut self.receivers[i];
        receiver.phase = ReceiverPhase::Receiving;
        receiver.shares = shares;
        receiver.verified = have;
        receiver.supplied.end = have;
        receiver.direct_rate = None;
        receiver.start = RateSample { at: now, verified: have };
        receiver.last_report = now;
        receiver.supply = PlannedSupplier::Sender;
        let supply = self.first_supplier(i, have, now);
        self.supply(i, supply, now);
        if shares {
            self.tail = Some(i);
        }
        supply
    }

    fn first_supplier(&mut self, i: usize, have: u64, now: Duration) -> PlannedSupplier {
        if self.receivers[i].starts_direct && self.can_compute_difference(i) {
            return PlannedSupplier::Sender;
        }
        self.supplier_of_difference(i, have, now).unwrap_or_else(|| {
            let behind = self.tail.filter(|&tail| self.may_supply(tail, i, have, now));
            behind.map_or(PlannedSupplier::Sender, PlannedSupplier::Receiver)
        })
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
    pub(crate) fn finished(&mut self, i: usize) {
        self.confirm_takeover(i);
        self.stop_supplying(i, ReceiverPhase::Finished);
        self.receivers[i].verified = self.size;
    }

    /// Returns whether the relays were tried, and the sender has had to upload most of the copies.
    pub(crate) fn has_relaying_failed(&self) -> bool {
        let supplied: f64 = self.receivers.iter().map(|it| it.supplied.content as f64).sum();
        let copies = supplied / self.size as f64;
        self.receivers.iter().any(|it| it.was_taken_over)
            && copies >= 0.75 * self.receivers.len() as f64
    }

    /// Records the loss of a receiver. Returns the receivers that it supplied, with their new
    /// suppliers.
    pub(crate) fn receiver_lost(
        &mut self,
        i: usize,
        now: Duration,
    ) -> Vec<(usize, PlannedSupplier)> {
        self.stop_supplying(i, ReceiverPhase::Gone);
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
    pub(crate) fn next_supplier(
        &mut self,
        i: usize,
        why: FailureCode,
        now: Duration,
    ) -> PlannedSupplier {
        // A report names no supplier. If this one is about the new supplier after all, a second one
        // follows.
        let may_report_loss = std::mem::take(&mut self.receivers[i].may_report_loss);
        let may_be_stale = may_report_loss && now < self.receivers[i].supplier_since + SETTLE;
        let is_wrong = matches!(why, FailureCode::DigestMismatch | FailureCode::Protocol);
        if may_be_stale && !is_wrong {
            return self.receivers[i].supply;
        }
        let Some(relay) = self.relay_of(i) else { return PlannedSupplier::Sender };
        self.receivers[i].stays_with_sender = true;
        if why == FailureCode::DigestMismatch && self.split(i) {
            return self.change_supplier(i, now);
        }

        // A relay that sends wrong bytes is not used again.
        self.receivers[relay].failed_fetches += if is_wrong { STRIKES } else { 1 };
        if is_wrong || self.receivers[i].has_got_relayed_content() {
            return self.change_supplier(i, now);
        }
        self.receivers[i].has_missed_relay = true;
        self.leave_dead_relay(i, now)
    }

    /// Reviews all receivers. Returns those that move, with their new suppliers. The caller
    /// does this twice a second.
    pub(crate) fn review(&mut self, now: Duration) -> Vec<(usize, PlannedSupplier)> {
        for i in 0..self.receivers.len() {
            self.measure(i, now);
        }
        let mut moves = self.merge_costly(now);
        moves.extend(self.regroup(now));
        moves.extend(self.balance(now));

        for i in 0..self.receivers.len() {
            let Some(relay) = self.relay_of(i) else { continue };
            if self.receivers[i].verified >= self.size {
                continue;
            }
            if self.is_silent(relay, now) {
                moves.push((i, self.change_supplier(i, now)));
            } else if let Some(faster) = self.way_past(i, relay, now) {
                self.supply(i, faster, now);
                moves.push((i, faster));
            } else if self.is_stalled(i, relay, now) {
                moves.push((i, self.leave_dead_relay(i, now)));
            }
        }
        moves
    }

    fn leave_dead_relay(&mut self, i: usize, now: Duration) -> PlannedSupplier {
        self.try_other_relay(i, 0.0, now).unwrap_or_else(|| self.take_over(i, now))
    }

    /// Updates the rate of a receiver, and what it shows about its relay.
    fn measure(&mut self, i: usize, now: Duration) {
        self.receivers[i].expansion = self.expansion(i);
        self.receivers[i].patience = self.patience_with(i);
        let own = &mut self.receivers[i];
        own.meter.record(RateSample { at: own.last_progress, verified: own.verified });

        let Some(relay) = self.relay_of(i) else { return };
        let available = self.receivers[relay].verified;
        let own = &mut self.receivers[i];
        if own.verified >= available {
            own.last_caught_up = now;
        }
        if own.verified < own.supplied.end {
            // A move to a relay takes effect only behind the blocks that the sender has queued.
            self.restart_meter(i, now);
        } else if own.has_got_relayed_content() {
            own.has_missed_relay = false;
            if own.got_since_move() >= WINDOW_BLOCKS * self.block_size
                && let Some(rate) = own.meter.rate(now)
            {
                self.receivers[relay].relay_rate = self.receivers[relay].relay_rate.max(rate);
            }
        } else if own.verified < available {
            own.has_missed_relay = true;
        }
    }

    fn stop_supplying(&mut self, i: usize, phase: ReceiverPhase) {
        if self.heads().any(|head| head == i) {
            self.capacity_freed();
        }
        self.receivers[i].phase = phase;
    }

    /// Returns whether `i` has waited too long for content that its relay has.
    fn is_stalled(&self, i: usize, relay: usize, now: Duration) -> bool {
        let own = &self.receivers[i];
        let waited = now.saturating_sub(own.last_progress.max(own.last_caught_up));
        waited > self.scale(i, self.receivers[relay].patience)
    }

    /// On a slow link, a block takes long, and reports wait behind the relayed content.
    fn patience_with(&self, i: usize) -> Duration {
        let upstream = self.relay_of(i).map_or(STALL, |relay| self.receivers[relay].patience);
        upstream.max(self.receivers[i].average_block_time(self.block_size) * WINDOW_BLOCKS as u32)
    }

    /// Extends a time for a distant receiver, and for the receiver of a small difference, whose
    /// disk makes its progress uneven.
    fn scale(&self, i: usize, time: Duration) -> Duration {
        time * self.receivers[i].expansion.min(3) as u32 + self.receivers[i].slow_start
    }

    fn restart_meter(&mut self, i: usize, now: Duration) {
        let start = RateSample { at: now, verified: self.receivers[i].verified };
        self.receivers[i].meter = RateMeter::new(start, self.block_size);
    }

    /// Returns whether a receiver has stopped reporting before it has finished.
    fn is_silent(&self, from: usize, now: Duration) -> bool {
        self.receivers[from].phase == ReceiverPhase::Receiving
            && now > self.receivers[from].last_report + self.receivers[from].patience
    }

    /// Returns the recent rate of a receiver, in bytes per second.
    fn rate(&self, i: usize, now: Duration) -> Option<f64> {
        self.receivers[i].meter.rate(now)
    }

    /// Moves a receiver to another supplier that has the content it needs, or will probably have it
    /// soon.
    fn change_supplier(&mut self, i: usize, now: Duration) -> PlannedSupplier {
        let has = self.receivers[i].verified;
        let needed =
            if self.best(i, has, now).is_some() { has } else { has.saturating_sub(UNREPORTED) };
        let supply = self.supplier_of_difference(i, needed, now);
        let supply = supply.unwrap_or_else(|| {
            self.best(i, needed, now).map_or(PlannedSupplier::Sender, PlannedSupplier::Receiver)
        });
        self.supply(i, supply, now);
        supply
    }

    fn supply(&mut self, i: usize, supply: PlannedSupplier, now: Duration) {
        let receiver = &mut self.receivers[i];
        receiver.supply = supply;
        receiver.owes_offset = supply == PlannedSupplier::Sender;
        receiver.trial = None;
        receiver.supplier_since = now;
        receiver.last_progress = now;
        receiver.verified_then = receiver.verified;

        // The move also changes the rates of the receivers behind this one.
        let mut affected = vec![i];
        while let Some(next) = affected.pop() {
            self.restart_meter(next, now);
            affected.extend(self.supplied_by(next));
        }
    }

    /// Returns the best other relay with at least `needed` bytes.
    fn best(&self, i: usize, needed: u64, now: Duration) -> Option<usize> {
        self.possible_relays(i, needed, now).min_by_key(|&relay| self.rank_as_relay(relay, now))
    }

    /// Returns the other relays with at least `needed` bytes. For a difference, they have the same
    /// older version.
    fn possible_relays(&self, i: usize, needed: u64, now: Duration) -> impl Iterator<Item = usize> {
        (0..self.receivers.len())
            .filter(move |&relay| self.is_possible_relay(relay, i, needed, now))
    }

    fn is_possible_relay(&self, relay: usize, i: usize, needed: u64, now: Duration) -> bool {
        let own = &self.receivers[i];
        own.supply != PlannedSupplier::Receiver(relay)
            && (own.older.is_none() || own.older == self.receivers[relay].older)
            && self.may_supply(relay, i, needed, now)
    }

    /// Prefers a relay that is not slow or lagging, then the one with the lowest upload rate, then
    /// the one with the most content.
    fn rank_as_relay(&self, relay: usize, now: Duration) -> impl Ord + use<> {
        // A receiver without a measured rate counts as very fast.
        let rate = |i| self.rate(i, now).map_or(u32::MAX, |rate| rate as u32);
        let load: u64 = self.supplied_by(relay).map(rate).map(u64::from).sum();
        let is_lagging = self.lags_behind_a_head(relay, now);
        let relay = &self.receivers[relay];
        (relay.is_slow_relay || is_lagging, load, std::cmp::Reverse(relay.verified))
    }

    fn may_supply(&self, from: usize, to: usize, needed: u64, now: Duration) -> bool {
        let candidate = &self.receivers[from];
        matches!(candidate.phase, ReceiverPhase::Receiving | ReceiverPhase::Finished)
            && candidate.shares
            && candidate.failed_fetches < STRIKES
            && (candidate.relay_rate > 0.0 || !self.receivers[to].has_missed_relay)
            && !self.is_silent(from, now)
            && candidate.verified >= needed
            && !self.can_be_same(from, to)
            && !self.depends_on(from, to)
    }

    /// Returns whether `i` gets its content from `on`, directly or through others.
    fn depends_on(&self, i: usize, on: usize) -> bool {
        self.path(i).any(|hop| hop == on)
    }

    /// Returns `i`, its relay, the relay of that relay, and so on. No receiver depends on itself,
    /// so the path ends.
    fn path(&self, i: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(i), |&hop| self.relay_of(hop))
    }

    /// Returns the receiver from which `i` is getting content.
    fn relay_of(&self, i: usize) -> Option<usize> {
        match (self.receivers[i].phase, self.receivers[i].supply) {
            (ReceiverPhase::Receiving, PlannedSupplier::Receiver(relay)) => Some(relay),
            _ => None,
        }
    }

    fn supplied_by(&self, i: usize) -> impl Iterator<Item = usize> {
        (0..self.receivers.len()).filter(move |&other| self.relay_of(other) == Some(i))
    }
}

#[cfg(test)]
mod tests;
