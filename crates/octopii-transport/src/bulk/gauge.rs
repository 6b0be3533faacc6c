//! Decides whether a bulk connection pays. Contains decisions only: no clock and no network.
//!
//! From the sender, a receiver that lacks CPU time looks like a slow link. So QUIC's figures only
//! rule out the paths on which TCP cannot win. On the others, the stream tries TCP, and returns if
//! the link turns out to be the limit.

use std::time::Duration;

use crate::internal::LinkLoad;

/// A stream moves only if at least this number of bytes is left. A handshake costs about as much as
/// 1 MiB saves.
pub(super) const MUCH_LEFT: u64 = 8 << 20;

/// Bytes of the connection on which a decision to move rests.
pub(super) const SAMPLE: u64 = 2 << 20;

/// Time on which a decision to return rests. It covers a retransmission timeout of TCP, which is
/// 200 ms on Linux.
pub(super) const PERIOD: Duration = Duration::from_millis(500);

/// On a longer path, or with more loss, the congestion control of QUIC does better than that of the
/// kernel.
const MAX_RTT: Duration = Duration::from_millis(2);
const MAX_LOSS: f64 = 0.005;

/// On a longer path, the window of a detour could limit plain frames before the cipher of ssh does.
const MAX_PIPE_RTT: Duration = Duration::from_millis(10);

/// Below this rate, in bytes per second, QUIC keeps no processor busy.
const MIN_RATE: f64 = 30e6;

/// A link with this rate is clearly faster than 1 Gbit/s, which QUIC fills.
pub(super) const FAST_LINK: f64 = 160e6;

/// Bytes from which the load shows the rate of the link, and no longer the first burst that a
/// shaper lets pass.
const KNOWN_LOAD: u64 = 6 << 20;

/// The link is the limit if the sender waits for it during this share of the time.
const SATURATED: f64 = 0.75;

/// On a saturated link, TCP must be this many times as fast as QUIC was.
const GAIN: f64 = 1.15;

/// What QUIC has shown during a [`SAMPLE`].
#[derive(Debug, Clone, Copy)]
pub(super) struct QuicSample {
    /// In bytes per second.
    pub(super) rate: f64,
    pub(super) loss: f64,
    pub(super) min_rtt: Duration,
    pub(super) load: LinkLoad,
    /// A rate that the link has carried for a moment. On busy machines, `load` makes every link
    /// look slow.
    pub(super) proven_rate: f64,
}

/// What a bulk connection has shown during a [`PERIOD`].
#[derive(Debug, Clone, Copy)]
pub(super) struct TcpSample {
    /// Bytes per second to this peer, on all paths.
    pub(super) rate: f64,
    /// Share of the time in which the connection took no bytes, although the reader kept up.
    pub(super) waiting: f64,
    /// Whether bytes from before the period are still unconfirmed.
    pub(super) has_overdue_bytes: bool,
    /// Whether the receiver has waited for its reader.
    pub(super) was_behind: bool,
}

impl QuicSample {
    /// Returns the rate that TCP must reach to stay on a saturated link, or why it is not worth a
    /// try.
    pub(super) fn rate_to_beat(self) -> Result<f64, &'static str> {
        let waits_little = self.link_exceeds(FAST_LINK);
        if self.min_rtt > MAX_RTT {
            Err("the round-trip time is too long")
        } else if self.loss > MAX_LOSS {
            Err("the path loses packets")
        } else if self.rate < MIN_RATE {
            Err("the transfer is slow")
        } else if !waits_little && self.proven_rate <= FAST_LINK {
            Err("the network seems to limit the rate")
        } else {
            Ok(FAST_LINK.max(GAIN * self.rate))
        }
    }

    /// The same for plain frames. They take the same ssh connection as QUIC, so they need not beat
    /// it. On a slow link they would save nothing, and fill its queue.
    pub(super) fn rate_to_keep_in_pipe(self) -> Result<f64, &'static str> {
        if self.min_rtt > MAX_PIPE_RTT {
            Err("the round-trip time is too long")
        } else if self.rate < MIN_RATE || !self.link_exceeds(MIN_RATE) {
            Err("the transfer is slow")
        } else {
            Ok(MIN_RATE / 2.0)
        }
    }

    /// Returns whether the sender has waited less than it would for a link of this `rate`.
    fn link_exceeds(self, rate: f64) -> bool {
        let LinkLoad { delivered, waited } = self.load;
        delivered >= KNOWN_LOAD && delivered as f64 > rate * waited.as_secs_f64()
    }
}

impl TcpSample {
    /// Returns why the stream must return to QUIC, if it must.
    pub(super) fn reason_to_return(self, rate_to_beat: f64) -> Option<&'static str> {
        if self.has_overdue_bytes && !self.was_behind {
            Some("TCP has stalled")
        } else if self.waiting >= SATURATED && self.rate < rate_to_beat {
            Some("the network limits the rate")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_clean_and_fast_paths_try_tcp() {
        // The rates of the transfer and of the link in MB/s, the round trip in µs, and the loss.
        for (case, rate, link, rtt, loss, moves) in [
            ("10 Gbit/s", 260, 400, 100, 0.0, true),
            ("slow processor", 60, 400, 100, 0.0, true),
            ("1 Gbit/s", 117, 125, 100, 0.0, false),
            ("1 Gbit/s and a slow source", 60, 140, 100, 0.0, false),
            ("rate limit", 10, 400, 100, 0.0, false),
            ("long path", 260, 400, 10_000, 0.0, false),
            ("lossy path", 260, 400, 100, 0.01, false),
        ] {
            let load = LinkLoad { delivered: link * 1_000_000, waited: Duration::from_secs(1) };
            let sample = QuicSample {
                rate: f64::from(rate) * 1e6,
                loss,
                min_rtt: Duration::from_micros(rtt),
                load,
                proven_rate: 100e6,
            };
            assert_eq!(sample.rate_to_beat().is_ok(), moves, "{case}");
        }
    }

    #[test]
    fn only_near_and_fast_pipes_get_plain_frames() {
        // The rate into the pipe in MB/s, the MB delivered in a second of waiting, and the round
        // trip in ms.
        for (case, rate, delivered, rtt, moves) in [
            ("limited by the cipher", 100, 100, 1, true),
            ("first window on any link", 900, 1, 1, false),
            ("burst into the queue of 100 Mbit/s", 900, 12, 1, false),
            ("rate limit", 10, 400, 1, false),
            ("long path", 40, 40, 50, false),
        ] {
            let load =
                LinkLoad { delivered: delivered * 1_000_000, waited: Duration::from_secs(1) };
            let sample = QuicSample {
                rate: f64::from(rate) * 1e6,
                loss: 0.0,
                min_rtt: Duration::from_millis(rtt),
                load,
                proven_rate: 0.0,
            };
            assert_eq!(sample.rate_to_keep_in_pipe().is_ok(), moves, "{case}");
        }
    }

    #[test]
    fn one_fast_moment_shows_that_a_busy_machine_is_the_limit() {
        let load = LinkLoad { delivered: 80_000_000, waited: Duration::from_secs(1) };
        let sample =
            QuicSample { rate: 80e6, loss: 0.0, min_rtt: Duration::ZERO, load, proven_rate: 300e6 };
        assert_eq!(sample.rate_to_beat(), Ok(FAST_LINK));
    }

    #[test]
    fn stream_returns_only_if_the_path_holds_it_up() {
        for (case, rate, waiting, has_overdue_bytes, was_behind, returns) in [
            ("faster, up to the link", 1100e6, 0.9, false, false, false),
            ("no faster, at the link", 290e6, 0.9, false, false, true),
            ("slow source", 5e6, 0.1, false, false, false),
            ("at the link, with a hiccup of the disk", 290e6, 0.8, false, true, true),
            ("full pipe", 0.0, 0.0, true, true, false),
            ("stall after the last write", 0.0, 0.0, true, false, true),
        ] {
            let sample = TcpSample { rate, waiting, has_overdue_bytes, was_behind };
            assert_eq!(sample.reason_to_return(330e6).is_some(), returns, "{case}");
        }
    }
}
