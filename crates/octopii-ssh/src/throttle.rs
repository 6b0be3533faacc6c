//! Decides when to compare the speed of UDP with that of the ssh connection.
//!
//! A low rate alone means nothing: the disk, the source or `--limit-rate` can cause it. A network
//! that throttles UDP also drops its packets, or delays them more than those of ssh.
//!
//! The comparison is with padding on the ssh connection, so a link that is slow for both keeps UDP.

use std::ops::Range;
use std::time::Duration;

use octopii::{NodeId, OctopiiNode};
use serde::{Deserialize, Serialize};

/// Rates that can be throttled, in bytes per second. Below them a connection is idle, and above
/// them ssh gains little.
const SLOW: Range<u32> = 4_000..3_000_000;

/// Share of lost packets, and delay beyond twice the round trip of ssh, that are signs of a
/// throttle.
const LOSS: f64 = 0.01;
const DELAY: Duration = Duration::from_millis(10);

/// Number of consecutive checks with such signs before the first comparison.
const FIRST_PATIENCE: u32 = 3;

/// ssh must be this many times as fast as UDP.
const GAIN: u32 = 3;

/// What one side has sent to the other in the last second.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Sending {
    /// Bytes that were not lost.
    pub(super) rate: u32,
    /// Share of the packets that were lost.
    loss: f64,
    rtt_ms: u32,
}

/// Watches the UDP path to one host.
#[derive(Default)]
pub(super) struct Throttle {
    /// Number of consecutive checks with signs of a throttle, and the sum of their rates.
    signs: u32,
    sum: u64,
    comparisons: u32,
}

impl Sending {
    pub(super) fn measure(node: &OctopiiNode, to: NodeId) -> Self {
        let connections = node.connections().into_iter().filter(|stats| stats.peer.node_id == to);
        connections.max_by_key(|stats| stats.send_rate).map_or_else(Self::default, |stats| Self {
            rate: (stats.send_rate as f64 * (1.0 - stats.loss)) as u32,
            loss: stats.loss,
            rtt_ms: stats.rtt.as_millis().try_into().unwrap_or(u32::MAX),
        })
    }
}

impl Throttle {
    /// Records a check, at which a ping over ssh has taken `ping`. If a comparison is due, returns
    /// the number of bytes that ssh must carry in a second to win it.
    pub(super) fn check(&mut self, sending: Sending, ping: Duration) -> Option<u32> {
        let is_delayed = Duration::from_millis(sending.rtt_ms.into()) > 2 * ping + DELAY;
        (self.signs, self.sum) =
            match SLOW.contains(&sending.rate) && (sending.loss > LOSS || is_delayed) {
                true => (self.signs + 1, self.sum + u64::from(sending.rate)),
                false => (0, 0),
            };
        // On a link that is slow for both, each comparison costs some seconds, so they become rare.
        if self.signs < FIRST_PATIENCE.saturating_mul(10u32.saturating_pow(self.comparisons)) {
            return None;
        }
        let rate = (self.sum / u64::from(self.signs)) as u32;
        *self = Self { comparisons: self.comparisons + 1, ..Self::default() };
        Some(GAIN * rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the numbers of the checks that start a comparison, with its size. A ping takes
    /// 20 ms.
    fn comparisons(checks: impl IntoIterator<Item = (u32, f64, u32)>) -> Vec<(u32, u32)> {
        let mut throttle = Throttle::default();
        let check = |(n, (rate, loss, rtt_ms))| {
            Some((n, throttle.check(Sending { rate, loss, rtt_ms }, Duration::from_millis(20))?))
        };
        (1..).zip(checks).filter_map(check).collect()
    }

    #[test]
    fn dropped_or_delayed_udp_is_compared_ever_more_rarely() {
        for throttled in [(100_000, 0.3, 20), (100_000, 0.0, 200)] {
            assert_eq!(
                comparisons([throttled; 400]),
                [(3, 300_000), (33, 300_000), (333, 300_000)]
            );
        }
    }

    #[test]
    fn a_slow_source_an_idle_or_fast_path_and_a_short_disturbance_are_no_throttle() {
        let (healthy, lossy) = ((100_000, 0.0, 45), (100_000, 0.3, 20));
        for checks in [
            [healthy; 3],
            [(200, 0.5, 900); 3],
            [(50_000_000, 0.05, 200); 3],
            [lossy, lossy, healthy],
        ] {
            assert_eq!(comparisons(checks.repeat(10)), []);
        }
    }
}
