//! Decides when the data of a job tries the ssh connection instead of UDP, and which path has won.
//!
//! A low rate alone means nothing, because the link can be slow for both. A network that throttles
//! UDP also drops its packets without a queue, or delays them more than those of ssh. Random loss
//! looks the same, so these signs only start a trial.

use std::time::Duration;

use octopii_transport::internal::SentTotals;
use tokio::time::Instant;

/// Share of the time for which data must have waited for UDP. Otherwise, the disk, the source or
/// `--limit-rate` sets the pace, and the rate says nothing about the path.
const WAITING: f64 = 0.7;

/// Share of dropped bytes above which the path sets the pace in any case. The data then waits for
/// timers, which the time for acknowledgements does not show.
const HEAVY: f64 = 0.25;

/// Fewer dropped bytes are no heavy loss. An idle job sends only a packet or two between checks.
const MIN_HEAVY: u64 = 16 << 10;

/// Share of dropped bytes that is a sign of a throttle.
const DROPPED: f64 = 0.001;

/// UDP is delayed if its round trip exceeds that of ssh by this factor and this time, at two checks
/// in a row. The sender's own queue doubles the round trip, and on a shared link ssh waits in that
/// queue too.
const DELAY_FACTOR: f64 = 1.4;
const DELAY: Duration = Duration::from_millis(5);

/// Bytes that OpenSSH keeps in flight at most. Above this amount per round trip, it cannot win.
const SSH_WINDOW: f64 = (2 << 20) as f64;

/// The stake of a trial is this number of round trips, which covers the slow start of TCP, and at
/// least [`MIN_STAKE`].
const STAKE_ROUND_TRIPS: u32 = 8;
const MIN_STAKE: Duration = Duration::from_millis(250);

/// A trial lasts for at most this number of stakes, and the first one begins after as many. Each
/// later one waits this many times longer, so trials take an ever smaller share of the job.
const PATIENCE: u32 = 8;

/// What both sides have sent up to one check.
#[derive(Debug, Clone, Copy)]
pub(super) struct TrafficSample {
    pub(super) at: Instant,
    /// Round trip of the ssh connection.
    pub(super) ping: Duration,
    pub(super) own: SentTotals,
    pub(super) of_host: SentTotals,
}

/// Watches the UDP path to one host.
pub(super) struct ThrottleDetector {
    /// The end of the latest trial, or the start.
    since: Instant,
    trials: u32,
    previous: Option<TrafficSample>,
    /// Bytes of the busier direction after `since`.
    delivered: u64,
    dropped: u64,
    was_delayed: bool,
    /// Bytes per second before the previous check.
    previous_rate: Option<f64>,
}

/// A race of the ssh connection against the rate that UDP had.
#[derive(Debug, PartialEq)]
pub(super) struct SshTrial {
    /// In bytes per second.
    udp_rate: f64,
    /// A path wins when it is ahead by this time. So a trial delays the job by no more.
    stake: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrialWinner {
    Ssh,
    Udp,
}

impl ThrottleDetector {
    /// Begins with no check, because the totals also count the earlier traffic through ssh.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            trials: 0,
            previous: None,
            delivered: 0,
            dropped: 0,
            was_delayed: false,
            previous_rate: None,
        }
    }

    /// Records a check, and returns a trial if one is due. After a trial, call
    /// [`restart`](Self::restart).
    pub(super) fn check(&mut self, check: TrafficSample) -> Option<SshTrial> {
        let previous = self.previous.replace(check)?;
        let own = increase(previous.own, check.own);
        let of_host = increase(previous.of_host, check.of_host);
        let sent = if of_host.delivered > own.delivered { of_host } else { own };
        self.delivered = self.delivered.saturating_add(sent.delivered);
        self.dropped = self.dropped.saturating_add(sent.dropped);

        let interval = check.at - previous.at;
        let rate = sent.delivered as f64 / interval.as_secs_f64();
        let previous_rate = self.previous_rate.replace(rate);

        let is_delayed = sent.rtt > check.ping.mul_f64(DELAY_FACTOR) + DELAY;
        let was_delayed = std::mem::replace(&mut self.was_delayed, is_delayed);
        let is_dropped = self.dropped as f64 > DROPPED * self.delivered as f64;
        if !(is_dropped || is_delayed && was_delayed) {
            return None;
        }

        // One bad second must not decide against UDP.
        let udp_rate = rate.max(previous_rate?);
        let has_heavy_loss =
            sent.dropped >= MIN_HEAVY && sent.dropped as f64 > HEAVY * sent.delivered as f64;
        let is_path_the_limit = has_heavy_loss || sent.waited > interval.mul_f64(WAITING);
        let can_ssh_win = udp_rate * check.ping.as_secs_f64() < SSH_WINDOW;
        let stake = MIN_STAKE.max(STAKE_ROUND_TRIPS * check.ping);
        let pause = stake.saturating_mul(PATIENCE.saturating_pow(self.trials + 1));
        if !is_path_the_limit || !can_ssh_win || check.at - self.since < pause {
            return None;
        }
        self.trials += 1;
        Some(SshTrial { udp_rate, stake })
    }

    /// Forgets the traffic so far, because the data has just returned to UDP.
    pub(super) fn restart(&mut self, now: Instant) {
        *self = Self { trials: self.trials, ..Self::new(now) };
    }
}

impl SshTrial {
    /// Returns the winner if there is one, after ssh has carried `bytes` in the time `elapsed`.
    pub(super) fn winner(&self, bytes: u64, elapsed: Duration) -> Option<TrialWinner> {
        let lead = bytes as f64 / self.udp_rate - elapsed.as_secs_f64();
        if lead > self.stake.as_secs_f64() {
            Some(TrialWinner::Ssh)
        } else if -lead > self.stake.as_secs_f64() || elapsed > PATIENCE * self.stake {
            Some(TrialWinner::Udp)
        } else {
            None
        }
    }
}

/// Returns the traffic between two checks. The totals of the host need not be honest.
fn increase(earlier: SentTotals, later: SentTotals) -> SentTotals {
    SentTotals {
        delivered: later.delivered.saturating_sub(earlier.delivered),
        dropped: later.dropped.saturating_sub(earlier.dropped),
        waited: later.waited.saturating_sub(earlier.waited),
        rtt: later.rtt,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const PING: Duration = Duration::from_millis(30);

    /// One second of a link that is full, but healthy.
    const HEALTHY: SentTotals =
        SentTotals { delivered: 2_000_000, dropped: 0, waited: SECOND, rtt: PING };

    /// Returns the seconds at which trials begin in a job of 200 s, if each second is like this.
    fn trials(each: SentTotals, is_pull: bool) -> Vec<u32> {
        let start = Instant::now();
        let mut detector = ThrottleDetector::new(start);
        let mut begun = Vec::new();
        for second in 0..200 {
            let total = SentTotals {
                delivered: each.delivered * u64::from(second),
                dropped: each.dropped * u64::from(second),
                waited: each.waited * second,
                rtt: each.rtt,
            };
            let own = if is_pull { SentTotals::default() } else { total };
            let of_host = if is_pull { total } else { SentTotals::default() };
            let at = start + second * SECOND;
            if let Some(trial) = detector.check(TrafficSample { at, ping: PING, own, of_host }) {
                assert_eq!(trial, SshTrial { udp_rate: each.delivered as f64, stake: MIN_STAKE });
                begun.push(second);
                detector.restart(at);
            }
        }
        begun
    }

    #[test]
    fn dropped_or_delayed_udp_is_tried_ever_more_rarely_at_any_rate() {
        for is_pull in [false, true] {
            for delivered in [10_000, 2_000_000, 50_000_000] {
                let dropped = SentTotals { delivered, dropped: delivered / 100, ..HEALTHY };
                assert_eq!(trials(dropped, is_pull), [2, 18, 146]);
                let delayed = SentTotals { delivered, rtt: 2 * PING, ..HEALTHY };
                assert_eq!(trials(delayed, is_pull), [2, 18, 146]);
            }
        }
    }

    #[test]
    fn policer_on_a_short_path_is_tried_although_acknowledgements_are_quick() {
        let policed = SentTotals { dropped: 6_000_000, waited: SECOND / 20, ..HEALTHY };
        assert_eq!(trials(policed, false), [2, 18, 146]);
    }

    #[test]
    fn healthy_link_slow_or_idle_source_and_unbeatable_rate_need_no_trial() {
        let slow_source = SentTotals { dropped: 100_000, waited: SECOND / 2, ..HEALTHY };
        let unbeatable = SentTotals { delivered: 100_000_000, dropped: 1_000_000, ..HEALTHY };
        let idle = SentTotals { delivered: 100, dropped: 100, waited: Duration::ZERO, ..HEALTHY };
        for each in [HEALTHY, slow_source, unbeatable, idle] {
            assert!(trials(each, false).is_empty(), "{each:?}");
        }
    }

    #[test]
    fn trial_ends_as_soon_as_a_path_is_clearly_ahead() {
        let trial = SshTrial { udp_rate: 1e6, stake: MIN_STAKE };
        // Returns the winner and its millisecond, for this number of bytes per millisecond.
        let race = |rate: u64| {
            let winner = |ms| trial.winner(rate * ms, Duration::from_millis(ms));
            (1..).find_map(|ms| Some((winner(ms)?, ms))).unwrap()
        };
        assert_eq!(race(0), (TrialWinner::Udp, 251));
        assert_eq!(race(1_000), (TrialWinner::Udp, 2_001));
        assert_eq!(race(1_300), (TrialWinner::Ssh, 834));
        assert_eq!(race(40_000), (TrialWinner::Ssh, 7));
    }
}
