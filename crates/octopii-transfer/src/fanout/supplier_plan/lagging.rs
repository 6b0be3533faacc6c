//! Finds the receivers that fall far behind the others, so that nobody waits behind them.

use std::time::Duration;

use super::{PlannedSupplier, ReceiverPhase, SupplierPlan, UNREPORTED};

/// A receiver lags if one with more content gets it this many times as fast.
const LAGGING: f64 = 3.0;

impl SupplierPlan {
    /// Returns the receivers that would hold up those behind them: the slow and the silent ones.
    pub(crate) fn stragglers(&self, now: Duration) -> Vec<usize> {
        let is_straggler = |&i: &usize| {
            let is_slow = self.is_limited_by_own_link(i, now) && self.lags_behind_a_head(i, now);
            self.receivers[i].phase == ReceiverPhase::Receiving
                && (is_slow || self.is_silent(i, now))
        };
        // If all are silent, the sender's own link is down.
        let is_heard = |i: usize| match self.receivers[i].phase {
            ReceiverPhase::Receiving => !self.is_silent(i, now),
            phase => phase == ReceiverPhase::Finished,
        };
        if !(0..self.receivers.len()).any(is_heard) {
            return Vec::new();
        }
        (0..self.receivers.len()).filter(is_straggler).collect()
    }

    /// Records whether a receiver is a straggler in this or another distribution.
    pub(crate) fn set_suspect(&mut self, i: usize, is_suspect: bool) {
        self.receivers[i].is_suspect = is_suspect;
    }

    /// Records whether the sender's uplink has room.
    pub(crate) fn set_spare_uplink(&mut self, has_room: bool) {
        self.has_spare_uplink = has_room;
    }

    /// Returns the receivers with which the sender can test its uplink: the relayed ones at the
    /// ends of the chains. After a failed guess, the test would decide nothing.
    pub(crate) fn uplink_witnesses(&self, now: Duration) -> Vec<usize> {
        if !self.has_failed_no_guess() {
            return Vec::new();
        }

        let is_relayed = |i: usize| self.relay_of(i).is_some() && !self.is_silent(i, now);
        // The answers of a relay would wait behind its content.
        let is_last = |&i: &usize| is_relayed(i) && !self.supplied_by(i).any(is_relayed);
        (0..self.receivers.len()).filter(is_last).collect()
    }

    /// Returns whether the chain of `i` begins with a suspect, and `i` has not tried the sender.
    /// Nothing in the chain itself shows that its first receiver is slow. It is a suspect if it is
    /// slow elsewhere, or if it does not fill the sender's uplink.
    pub(super) fn is_behind_suspect(&self, i: usize) -> bool {
        let own = &self.receivers[i];
        let has_suspect_head = self.path(i).last().is_some_and(|head| {
            let head = &self.receivers[head];
            (head.is_suspect || self.has_spare_uplink) && head.phase == ReceiverPhase::Receiving
        });
        has_suspect_head && !own.is_suspect && !own.was_taken_over && self.has_failed_no_guess()
    }

    /// Returns a much faster relay for `i`, if the own link of its `relay` is slow.
    pub(super) fn way_past(
        &self,
        i: usize,
        relay: usize,
        now: Duration,
    ) -> Option<PlannedSupplier> {
        if !self.is_limited_by_own_link(relay, now) {
            return None;
        }
        let faster = (0..self.receivers.len())
            .filter(|&other| !self.receivers[other].is_slow_relay && self.lags(relay, other, now))
            .filter(|&other| self.is_possible_relay(other, i, 0, now));
        faster.min_by_key(|&other| self.rank_as_relay(other, now)).map(PlannedSupplier::Receiver)
    }

    /// Returns whether `i` has less content than `other`, and falls further behind.
    fn lags(&self, i: usize, other: usize, now: Duration) -> bool {
        let rates = self.rate(i, now).zip(self.proven_rate(other, now));
        self.receivers[i].verified + UNREPORTED < self.receivers[other].verified
            && rates.is_some_and(|(own, other)| LAGGING * own < other)
    }

    /// Returns the rate of a receiver. One that has finished keeps its average.
    fn proven_rate(&self, i: usize, now: Duration) -> Option<f64> {
        let own = &self.receivers[i];
        if own.phase != ReceiverPhase::Finished {
            return self.rate(i, now);
        }
        let bytes = self.size.saturating_sub(own.start.verified);
        let time = own.last_progress.saturating_sub(own.start.at);
        (!time.is_zero()).then(|| bytes as f64 / time.as_secs_f64())
    }

    pub(super) fn lags_behind_a_head(&self, i: usize, now: Duration) -> bool {
        self.heads().any(|head| self.lags(i, head, now))
    }

    /// Returns whether `i` has had the time to reach its rate, and does not wait for its supplier.
    ///
    /// A backlog can also mean that its relay uploads slowly or is behind a firewall. So `i` must
    /// get something, and relaying must be much faster elsewhere.
    fn is_limited_by_own_link(&self, i: usize, now: Duration) -> bool {
        let own = &self.receivers[i];
        if now < own.supplier_since + own.slow_start {
            return false;
        }
        if self.relay_of(i).is_none() {
            return true;
        }

        let Some(rate) = self.rate(i, now) else { return false };
        own.has_got_relayed_content()
            && self.backlog(i) > UNREPORTED as f64
            && self.receivers.iter().any(|it| it.relay_rate > LAGGING * rate)
    }
}
