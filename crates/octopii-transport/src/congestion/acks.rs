//! Lets acknowledgements and small calls pass a full congestion window.
//!
//! While data waits for the window, quinn sends nothing, not even acknowledgements. If both sides
//! of a connection fill their windows at the same time, each waits for the other until a timeout of
//! 25 ms or more.
//!
//! [`AckWindowBypass`] permits one more packet after datagrams have arrived. That packet carries
//! the acknowledgements. A small call gets such a packet too, or it would wait for the
//! acknowledgement that makes room for a transfer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of such packets beyond the window.
const MAX_PACKETS: u64 = 4;

/// After this many full datagrams, as many more can pass. Only every eleventh arrival needs
/// an acknowledgement (`ACK_THRESHOLD`), so the first packets have often gone without one.
const RESERVE_AFTER: u64 = 3;

/// Counts the bytes that the socket of an endpoint has returned. quinn does not report them to a
/// controller.
#[derive(Debug, Clone, Default)]
pub(crate) struct ArrivalCounter(Arc<AtomicU64>);

impl ArrivalCounter {
    pub(crate) fn count(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Decides when a packet with acknowledgements passes a full window.
#[derive(Debug, Clone)]
pub(super) struct AckWindowBypass {
    arrivals: ArrivalCounter,
    /// The arrivals before the latest packet was sent.
    answered: u64,
    /// The count of small calls at that time.
    sent_calls: u32,
}

impl AckWindowBypass {
    pub(super) fn new(arrivals: ArrivalCounter) -> Self {
        Self { answered: arrivals.total(), arrivals, sent_calls: 0 }
    }

    pub(super) fn sent(&mut self, calls: u32) {
        self.answered = self.arrivals.total();
        self.sent_calls = calls;
    }

    /// Returns the window with room for one packet, if that may have something to acknowledge, or
    /// if the count of small `calls` has changed.
    pub(super) fn extend(&self, window: u64, in_flight: u64, mtu: u64, calls: u32) -> u64 {
        let unanswered = self.arrivals.total() - self.answered;
        if unanswered == 0 && calls == self.sent_calls {
            return window;
        }
        // Acknowledgements count as arrivals too, so on a slow link, all of this room stays in use.
        let mut room = (window / 4).clamp(mtu, MAX_PACKETS * mtu);
        if unanswered >= RESERVE_AFTER * mtu {
            room += MAX_PACKETS * mtu;
        }
        // quinn sends a datagram only if it ends below the window.
        (in_flight + 2 * mtu).clamp(window, window.saturating_add(room))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_arrival_lets_one_packet_pass_up_to_a_limit() {
        let mtu = 1_400;
        let window = 28_000;
        let arrivals = ArrivalCounter::default();
        let mut room = AckWindowBypass::new(arrivals.clone());
        let mut in_flight = 0;
        // Returns the number of packets that quinn would send.
        let mut fill = || {
            let before = in_flight;
            while in_flight + mtu < room.extend(window, in_flight, mtu, 0) {
                in_flight += mtu;
                room.sent(0);
            }
            (in_flight - before) / mtu
        };
        assert_eq!([fill(), fill()], [19, 0]);
        let mut fill_after = |bytes| {
            arrivals.count(bytes);
            fill()
        };
        assert_eq!([50; 6].map(&mut fill_after), [1, 1, 1, 1, 0, 0]);
        let after_data = [mtu; 15].map(fill_after);
        assert_eq!(after_data, [0, 0, 1, 0, 0, 1, 0, 0, 1, 0, 0, 1, 0, 0, 0]);
    }
}
