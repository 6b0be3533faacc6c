//! A sender with spare capacity takes over the receiver that would finish last.
//!
//! Progress alone does not show whether the sender has spare capacity, or whether a relay or its
//! receiver has the slow link. So each takeover begins as a *trial*. If the receiver does not get
//! faster, it returns to a relay at once. Otherwise it returns after its *lease*, and only in a
//! long transfer: a relay's hiccup must not halve the sender's rate for hours.
//!
//! If relaying is fast elsewhere in the fleet, a late receiver first tries another relay.
//!
//! Guesses and returns can waste time. Both back off, so that they take a small share of a transfer
//! at any rate.

use std::cmp::Reverse;
use std::time::Duration;

use super::rate_meter::{WINDOW, WINDOW_BLOCKS};
use super::{PlannedSupplier, ReceiverPhase, SupplierPlan};

/// Rates and times that differ by less than this factor count as equal.
const NOISE: f64 = 1.25;

/// A trial can end early if the rate has grown by this factor.
const CLEAR_GAIN: f64 = 2.0;

/// Factor by which each failed guess raises the remaining time that the next guess needs, and each
/// failed return extends the lease.
const BACKOFF: u32 = 4;

/// Without any sign that a move would help, the remaining time must be this many times its cost.
const GUESS: f64 = 10.0;

/// A lag that takes this many measurements to build up is no noise.
const FAR_BEHIND: f64 = 3.0;

/// Longest trial of a guess. On a slow link, a wrong guess then costs only two blocks.
const MAX_GUESS: Duration = Duration::from_secs(4);

/// The first lease. It is about the time that a return to a bad relay wastes.
pub(super) const MIN_LEASE: Duration = Duration::from_secs(4);

/// Longest time for which a returning receiver waits until its relay has caught up. It must stay
/// well below the idle timeout.
const MAX_CATCH_UP: Duration = Duration::from_secs(8);

/// A takeover whose effect is not known yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct TakeoverTrial {
    /// The relay that the receiver has left.
    relay: usize,
    /// Whether a success shows that this relay is slow.
    suspects_relay: bool,
    rate_before: f64,
    /// Bytes that the receiver would have got from its relay during the trial.
    bytes: u64,
    /// Total rate of the sender's other receivers before the trial.
    others_before: f64,
    /// Whether the takeover can help only if the sender has spare capacity.
    is_guess: bool,
}

/// Rates of the receivers that the sender supplies.
#[derive(Debug, Clone, Copy)]
struct SenderLoad {
    total: f64,
    fastest: f64,
    /// The rate that one more receiver can expect even on a full uplink. It is infinite if the
    /// sender is idle.
    fair_share: f64,
}

/// Results of the trials so far.
#[derive(Debug, Default)]
pub(super) struct TrialHistory {
    successes_in_a_row: usize,
    failed_guesses: u32,
    /// Total rate of the sender at the last of them. They say nothing once it is much lower.
    total_at_failed_guess: f64,
}

impl SupplierPlan {
    /// Returns how many bytes the sender may send beyond those that `i` has verified. An order to
    /// return to a relay waits behind them, so a takeover must not fill the buffers.
    pub(crate) fn max_unverified(&self, i: usize, now: Duration) -> u64 {
        let own = &self.receivers[i];
        if !own.was_taken_over {
            return u64::MAX;
        }
        let window = self.scale(i, WINDOW).as_secs_f64();
        let recent = self.rate(i, now).map_or(own.got_since_move(), |rate| (rate * window) as u64);
        let initial = own.trial.map_or(WINDOW_BLOCKS * self.block_size, |trial| trial.bytes);
        recent.max(initial / 2).saturating_mul(own.expansion)
    }

    /// Ends and begins trials, and returns receivers to relays. Returns the moves.
    pub(super) fn balance(&mut self, now: Duration) -> Vec<(usize, PlannedSupplier)> {
        for i in 0..self.receivers.len() {
            // A trial of a dead receiver shows nothing.
            if self.is_silent(i, now) {
                self.receivers[i].trial = None;
            }
        }

        let verdicts: Vec<_> =
            self.heads().filter_map(|i| Some((i, self.has_trial_helped(i, now)?))).collect();
        let mut moves = Vec::new();
        for (i, has_helped) in verdicts {
            if has_helped {
                self.confirm_takeover(i);
            } else {
                moves.extend(self.undo_takeover(i, now));
            }
        }
        if !moves.is_empty() {
            // The trials have slowed the others. Beside those rates, the next would seem to help.
            self.restart_meters_of_heads(now);
        }

        if self.heads().any(|i| self.has_running_trial(i, now)) {
            return moves;
        }
        let Some(load) = self.sender_load(now) else { return moves };
        // A trial itself halves the rate of another receiver for a while, and its queued blocks do
        // so after its end.
        let has_slowed = NOISE * CLEAR_GAIN * load.total < self.history.total_at_failed_guess;
        if has_slowed && self.has_settled(now) {
            self.history.failed_guesses = 0;
        }
        moves.extend(self.reroute_late_receivers(load, now));
        moves.extend(self.end_one_lease(now));
        moves.extend(self.begin_trials(load, now));
        moves
    }

    /// Lets the sender supply a receiver for the time of a lease.
    pub(super) fn take_over(&mut self, i: usize, now: Duration) -> PlannedSupplier {
        let own = &mut self.receivers[i];
        if now > own.lease_ended + MIN_LEASE.mul_f64(GUESS) {
            own.lease = MIN_LEASE;
        }
        own.was_taken_over = true;
        own.stays_with_sender = true;
        self.supply(i, PlannedSupplier::Sender, now);
        PlannedSupplier::Sender
    }

    /// Forgets the rates of failed trials, because the sender has more capacity now.
    pub(super) fn capacity_freed(&mut self) {
        for receiver in &mut self.receivers {
            receiver.direct_rate = None;
        }
    }

    /// Any other move would disturb a running trial. But the receivers behind a hanging one must
    /// not wait for the end of its trial.
    fn has_running_trial(&self, i: usize, now: Duration) -> bool {
        let own = &self.receivers[i];
        let hangs = own.got_since_move() == 0 && now > own.supplier_since + MAX_GUESS;
        own.trial.is_some() && !hangs
    }

    fn sender_load(&self, now: Duration) -> Option<SenderLoad> {
        let rates: Vec<f64> =
            self.heads().map(|head| self.rate(head, now)).collect::<Option<_>>()?;
        let total: f64 = rates.iter().sum();
        let Some(fastest) = rates.into_iter().reduce(f64::max) else {
            return Some(SenderLoad { total, fastest: 0.0, fair_share: f64::INFINITY });
        };
        // A slow receiver counts as a fraction of a fast one.
        Some(SenderLoad { total, fastest, fair_share: total / (total / fastest + 1.0) })
    }

    /// Returns the rate that a move could give to `i`. Congestion often halves a rate for seconds,
    /// so only a receiver that has fallen far behind is compared with the fastest one.
    fn expected_rate(&self, i: usize, load: SenderLoad) -> f64 {
        let lag = self.backlog(i) / load.fair_share;
        let is_far_behind = lag > FAR_BEHIND * self.seconds_to_measure(i, load.fair_share);
        if is_far_behind { load.fastest } else { load.fair_share }
    }

    fn reroute_late_receivers(
        &mut self,
        load: SenderLoad,
        now: Duration,
    ) -> Vec<(usize, PlannedSupplier)> {
        let mut relayed: Vec<_> =
            (0..self.receivers.len()).filter(|&i| self.can_judge_relay(i, now)).collect();
        // After a move, the receivers behind it have no estimate, and stay where they are.
        relayed.sort_by_cached_key(|&i| self.path(i).count());

        let mut moves = Vec::new();
        for i in relayed {
            let Some(seconds_left) = self.seconds_left(i, now) else { continue };
            let expected = self.expected_rate(i, load);
            if self.gain(i, seconds_left, expected) > self.seconds_to_measure(i, expected) {
                let rate = self.bytes_left(i) / seconds_left;
                moves.extend(self.try_other_relay(i, rate, now).map(|relay| (i, relay)));
            }
        }
        moves
    }

    fn begin_trials(&mut self, load: SenderLoad, now: Duration) -> Vec<(usize, PlannedSupplier)> {
        let mut candidates: Vec<_> = (0..self.receivers.len())
            .filter(|&i| self.can_judge_relay(i, now))
            .filter_map(|i| Some((i, self.plan_trial(i, load, now)?)))
            .collect();
        // Receivers behind the same bottleneck finish together. A takeover of the first helps all.
        candidates.sort_by_cached_key(|&(i, trial)| {
            let seconds = self.seconds_left(i, now).map(|seconds| seconds as u64);
            let is_repeated_guess = trial.is_guess && self.receivers[i].was_taken_over;
            (trial.is_guess, is_repeated_guess, Reverse(seconds), self.path(i).count())
        });

        // As in TCP's slow start, a fleet of slow relays takes only a few rounds.
        let max_moves = 1 + 2 * self.history.successes_in_a_row;
        let mut moves = Vec::new();
        for (i, trial) in candidates {
            let is_due = moves.len() < max_moves && (!trial.is_guess || self.may_guess(i, now));
            if is_due && self.can_compute_difference(i) {
                moves.push((i, self.take_over(i, now)));
                self.receivers[i].trial = Some(trial);
            }
        }
        if !moves.is_empty() {
            self.restart_meters_of_heads(now);
        }
        moves
    }

    fn restart_meters_of_heads(&mut self, now: Duration) {
        let heads: Vec<_> = self.heads().collect();
        for head in heads {
            self.restart_meter(head, now);
        }
    }

    /// Moves `i` to another relay, if relaying is much faster elsewhere in the fleet. One bad relay
    /// then costs the sender no second upload.
    pub(super) fn try_other_relay(
        &mut self,
        i: usize,
        rate: f64,
        now: Duration,
    ) -> Option<PlannedSupplier> {
        let own = &self.receivers[i];
        let works_elsewhere = self.receivers.iter().any(|it| it.relay_rate > NOISE * NOISE * rate);
        if !works_elsewhere || now.saturating_sub(own.supplier_since) < own.relay_pause {
            return None;
        }

        let relay = self.best(i, own.verified + 1, now)?;
        // If it had the same rate with the sender, its own link is the limit. The move would then
        // only slow down the relay's other receivers.
        let same_rates = rate / NOISE..=rate * NOISE;
        let has_slow_link = own.direct_rate.is_some_and(|direct| same_rates.contains(&direct));
        if has_slow_link && self.supplied_by(relay).next().is_some() {
            return None;
        }

        self.receivers[i].relay_pause = own.relay_pause.max(WINDOW).saturating_mul(BACKOFF);
        self.supply(i, PlannedSupplier::Receiver(relay), now);
        Some(PlannedSupplier::Receiver(relay))
    }

    /// Returns a trial for a relayed receiver, if it can save more time than it takes.
    fn plan_trial(&self, i: usize, load: SenderLoad, now: Duration) -> Option<TakeoverTrial> {
        let relay = self.relay_of(i)?;
        let own = &self.receivers[i];
        let seconds_left = self.seconds_left(i, now)?;
        let expected_rate = own.direct_rate.unwrap_or_else(|| self.expected_rate(i, load));
        let gain = self.gain(i, seconds_left, expected_rate);
        let cost = self.seconds_to_measure(i, expected_rate);
        let is_guess = gain <= 0.0;
        let is_worthwhile = if is_guess && own.direct_rate.is_none() {
            let backoff = f64::from(BACKOFF.saturating_pow(self.history.failed_guesses));
            let odds = if self.is_behind_suspect(i) { CLEAR_GAIN } else { GUESS };
            seconds_left > odds * cost.min(self.longest_guess(i)) * backoff
        } else {
            gain > cost
        };

        let rate_before = self.bytes_left(i) / seconds_left;
        let bytes = (rate_before * self.seconds_to_measure(i, rate_before)).round() as u64;
        // If it was slow with several relays, it has probably had a hiccup of its own.
        let suspects_relay = own.relay_pause.is_zero() && !self.keeps_up(i, rate_before, now);
        is_worthwhile.then_some(TakeoverTrial {
            relay,
            suspects_relay,
            rate_before,
            bytes,
            others_before: load.total,
            is_guess,
        })
    }

    /// Returns `None` unless `i` has a trial that is decided.
    fn has_trial_helped(&self, i: usize, now: Duration) -> Option<bool> {
        let own = &self.receivers[i];
        // The receiver can have died.
        let trial = own.trial.filter(|_| now < own.last_report + WINDOW / 2)?;
        let rate = self.rate(i, now)?;
        let seconds = now.saturating_sub(own.supplier_since).as_secs_f64();
        let full_length = self.seconds_to_measure(i, trial.rate_before);
        let gain = rate / trial.rate_before;
        if own.owes_offset && seconds < MAX_CATCH_UP.as_secs_f64() {
            return None;
        }
        if !trial.is_guess {
            let is_clear = own.got_since_move() >= trial.bytes && gain > CLEAR_GAIN;
            return (is_clear || seconds >= full_length).then_some(gain > NOISE);
        }

        // The capacity was spare if the sender now uploads more in total.
        let was_spare = self.sender_load(now)?.total > NOISE * trial.others_before;
        let is_faster = own.got_since_move() >= trial.bytes / 2 && gain > NOISE;
        (seconds >= full_length.min(self.longest_guess(i))).then_some(is_faster && was_spare)
    }

    /// Ends the trial of `i` as a success, if it has one.
    pub(super) fn confirm_takeover(&mut self, i: usize) {
        let Some(trial) = self.receivers[i].trial.take() else { return };
        self.receivers[trial.relay].is_slow_relay |= trial.suspects_relay;
        self.history.successes_in_a_row += 1;
    }

    /// Ends the trial of `i` as a failure. Returns its move, unless its relay is no longer usable.
    fn undo_takeover(&mut self, i: usize, now: Duration) -> Option<(usize, PlannedSupplier)> {
        let trial = self.receivers[i].trial.take()?;
        self.history.successes_in_a_row = 0;
        if trial.is_guess {
            self.history.failed_guesses += 1;
            // On a slow link, a rate can drop that much between two blocks.
            let is_exact = self.receivers[i].got_since_move() >= trial.bytes / 2;
            self.history.total_at_failed_guess = if is_exact { trial.others_before } else { 0.0 };
        }

        // The sender has done no better, so no firewall was in the way.
        self.receivers[i].has_missed_relay = false;
        let rate = self.rate(i, now)?;
        let relay = self.relays_for_return(i, rate, now).find(|&relay| relay == trial.relay)?;
        // The trial of a guess can be too short for a rate.
        self.receivers[i].direct_rate = (!trial.is_guess).then_some(rate.min(trial.rate_before));
        self.supply(i, PlannedSupplier::Receiver(relay), now);
        Some((i, PlannedSupplier::Receiver(relay)))
    }

    /// Returns one of the sender's receivers to a relay.
    fn end_one_lease(&mut self, now: Duration) -> Option<(usize, PlannedSupplier)> {
        if !self.has_settled(now) || self.heads().count() < 2 {
            return None;
        }
        let ranks: Vec<_> = (0..self.receivers.len()).map(|i| self.rank_as_relay(i, now)).collect();
        let returns =
            self.heads().filter_map(|i| Some((i, self.relay_after_lease(i, &ranks, now)?)));
        let (i, relay) = returns.min_by_key(|&(_, relay)| &ranks[relay])?;

        self.receivers[i].direct_rate = self.rate(i, now);
        self.receivers[i].lease_ended = now;
        self.receivers[i].lease = self.receivers[i].lease.saturating_mul(BACKOFF);
        self.supply(i, PlannedSupplier::Receiver(relay), now);
        Some((i, PlannedSupplier::Receiver(relay)))
    }

    /// Returns a relay that would not delay `i`, if its lease has expired and a return is worth the
    /// risk.
    fn relay_after_lease(&self, i: usize, ranks: &[impl Ord], now: Duration) -> Option<usize> {
        let own = &self.receivers[i];
        let rate = self.rate(i, now)?;
        let seconds_left = self.bytes_left(i) / rate;
        let risk = own.lease.div_duration_f64(WINDOW) * self.seconds_to_measure(i, rate);
        if now.saturating_sub(own.supplier_since) < own.lease {
            return None;
        }

        let has_slow_relays = self.receivers.iter().any(|it| it.is_slow_relay || it.starts_direct);
        let is_worth_it = |&relay: &usize| {
            let is_promising = !has_slow_relays || self.receivers[relay].relay_rate > NOISE * rate;
            seconds_left > risk * if is_promising { CLEAR_GAIN } else { GUESS }
        };
        let is_in_time = |&relay: &usize| {
            self.seconds_left(relay, now).is_some_and(|left| left <= NOISE * seconds_left)
        };
        let relays = self.relays_for_return(i, rate, now).filter(is_worth_it).filter(is_in_time);
        relays.min_by_key(|&relay| &ranks[relay])
    }

    /// The first guess does not wait, because the first receiver can be the slow one.
    fn may_guess(&self, i: usize, now: Duration) -> bool {
        let has_had_trial = |i: usize| self.receivers[i].was_taken_over && !self.is_silent(i, now);
        let is_first = !(0..self.receivers.len()).any(has_had_trial);
        is_first || self.is_behind_suspect(i) || self.has_settled(now)
    }

    pub(crate) fn has_failed_no_guess(&self) -> bool {
        self.history.failed_guesses == 0
    }

    /// Returns whether the effects of all moves have had time to show. Only then is a guess made.
    fn has_settled(&self, now: Duration) -> bool {
        self.receivers.iter().all(|it| it.supplier_since + MIN_LEASE <= now)
    }

    fn relays_for_return(&self, i: usize, rate: f64, now: Duration) -> impl Iterator<Item = usize> {
        let lead = self.block_size.max((rate * MAX_CATCH_UP.as_secs_f64()) as u64);
        let own = &self.receivers[i];
        let relays = self.possible_relays(i, own.verified.saturating_sub(lead), now);
        (!own.owes_offset).then_some(relays).into_iter().flatten()
    }

    /// Estimates the seconds until a receiver has all content, from the slowest link on its path.
    /// Returns `None` shortly after a move on that path.
    fn seconds_left(&self, i: usize, now: Duration) -> Option<f64> {
        let mut longest = 0.0;
        for hop in self.path(i).filter(|&hop| self.receivers[hop].phase == ReceiverPhase::Receiving)
        {
            let rate = self.rate(hop, now)?;
            if !self.keeps_up(hop, rate, now) {
                longest = f64::max(longest, self.bytes_left(hop) / rate);
            }
        }
        Some(longest)
    }

    /// Returns whether `i` waits for its relay to get more. Its rate then says nothing of its link.
    fn keeps_up(&self, i: usize, rate: f64, now: Duration) -> bool {
        if self.relay_of(i).is_none() {
            return false;
        }
        let is_starting = now < self.receivers[i].last_caught_up + self.receivers[i].slow_start;
        is_starting || self.backlog(i) / rate <= self.seconds_to_measure(i, rate)
    }

    /// Returns the time below which buffers, whole blocks and late reports hide a rate.
    fn seconds_to_measure(&self, i: usize, rate: f64) -> f64 {
        let blocks = (WINDOW_BLOCKS * self.block_size) as f64 / rate;
        blocks.max(self.scale(i, WINDOW).as_secs_f64())
    }

    /// Returns whether `i` has had the time to connect to its relay and to reach its rate.
    fn can_judge_relay(&self, i: usize, now: Duration) -> bool {
        self.relay_of(i).is_some()
            && !self.is_silent(i, now)
            && now >= self.receivers[i].supplier_since + self.scale(i, WINDOW)
    }

    /// Returns the seconds that `i` would certainly save at another rate.
    fn gain(&self, i: usize, seconds_left: f64, rate: f64) -> f64 {
        seconds_left - NOISE * self.bytes_left(i) / rate
    }

    fn longest_guess(&self, i: usize) -> f64 {
        self.scale(i, MAX_GUESS).as_secs_f64()
    }

    /// Returns the bytes that the relay of `i` has, and `i` lacks.
    pub(super) fn backlog(&self, i: usize) -> f64 {
        let available = self.relay_of(i).map_or(0, |relay| self.receivers[relay].verified);
        available.saturating_sub(self.receivers[i].verified) as f64
    }

    fn bytes_left(&self, i: usize) -> f64 {
        self.size.saturating_sub(self.receivers[i].verified) as f64
    }
}
