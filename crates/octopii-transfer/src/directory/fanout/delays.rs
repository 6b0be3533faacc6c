//! Finds the peer that delays a group a little in each of many chunks. Contains decisions only: no
//! clock and no network.
//!
//! In a healthy chain, each peer has a chunk soon after the peer before it. A long *gap* between
//! two peers means that the earlier one uploads slowly, or that the later one receives slowly. Both
//! get the blame, unless earlier chunks clear the later one. A suspect joins the next chains last,
//! so its neighbours change, and the blame adds up only at the slow peer.
//!
//! A slow first peer causes no gap, because all others wait for it. So it is a suspect too, at the
//! start and whenever the chain has become much slower.
//!
//! A peer that keeps delaying the others gets its remaining files directly, which costs the sender
//! another upload of those files.

use std::collections::BTreeMap;
use std::time::Duration;

/// A peer is slow if its gaps add up to more. Two chunks are in transfer at once, so the others
/// have waited about half as long.
const MAX_BLAME: Duration = Duration::from_secs(4);

/// A shorter time is no gap, and a chain that takes less is not slow.
const NOISE: Duration = Duration::from_millis(100);

/// A peer has received a chunk.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    pub(super) peer: usize,
    /// Time since the start of the chunk.
    pub(super) after: Duration,
}

/// The delays that the peers of a group have caused.
#[derive(Debug, Default)]
pub(super) struct DelayLedger {
    peers: BTreeMap<usize, PeerDelays>,
    suspect: Option<usize>,
    /// Shortest time of a first peer since the suspect has changed.
    usual_time: Duration,
}

#[derive(Debug, Clone, Copy, Default)]
struct PeerDelays {
    /// The gaps behind it, less the time by which its receivers were early.
    blame_as_relay: Duration,
    /// The same for the gaps before it.
    blame_as_receiver: Duration,
    /// Time of its latest chunk without a gap before it.
    good_time: Option<Duration>,
    /// Whether another peer has ever followed it without a gap.
    has_relayed_well: bool,
    /// Whether it was the likely cause of a gap behind it.
    is_slow_relay: bool,
}

impl DelayLedger {
    /// Returns whether a peer should be at the end of the next chain.
    pub(super) fn joins_last(&self, peer: usize) -> bool {
        self.suspect == Some(peer) || self.peers.get(&peer).is_some_and(|own| own.is_slow_relay)
    }

    /// Records the arrivals of one chunk, in the order of their times. All peers must have needed
    /// the same bytes. Returns a peer that has proved slow.
    pub(super) fn record(&mut self, arrivals: &[Arrival]) -> Option<usize> {
        let first = *arrivals.first()?;
        self.peer(first.peer).good_time = Some(first.after);

        for &[earlier, later] in arrivals.array_windows() {
            let in_time = earlier.after + earlier.after.max(NOISE);
            if later.after > in_time {
                // The peers behind a gap have only waited, which shows nothing about them.
                self.usual_time = first.after;
                return self.record_gap(earlier.peer, later, in_time);
            }

            let early = in_time - later.after;
            let relay = self.peer(earlier.peer);
            relay.blame_as_relay = relay.blame_as_relay.saturating_sub(early);
            relay.has_relayed_well = true;
            let receiver = self.peer(later.peer);
            receiver.blame_as_receiver = receiver.blame_as_receiver.saturating_sub(early);
            receiver.good_time = Some(later.after);
        }

        if self.suspect == arrivals.last().map(|last| last.peer) {
            // It has kept up at the end of the chain.
            self.suspect = None;
        }
        self.judge_first(first);
        None
    }

    /// Records that `later` has arrived after the time `in_time`. Returns a peer that has proved
    /// slow.
    fn record_gap(&mut self, relay: usize, later: Arrival, in_time: Duration) -> Option<usize> {
        let delay = later.after - in_time;
        let was_fast = self.peer(later.peer).good_time.is_some_and(|time| time <= in_time);
        let is_cleared = was_fast && !self.peer(relay).has_relayed_well;
        self.peer(relay).blame_as_relay += delay;
        if !is_cleared {
            self.peer(later.peer).blame_as_receiver += delay;
        }

        // With equal blame, a slow downlink or disk is the more likely cause.
        let of_relay = self.peer(relay).blame_as_relay;
        let of_receiver = self.peer(later.peer).blame_as_receiver;
        if of_relay > of_receiver {
            self.peer(relay).is_slow_relay = true;
            self.suspect = None;
            return (of_relay > MAX_BLAME).then_some(relay);
        }
        if of_receiver <= MAX_BLAME {
            self.suspect = Some(later.peer);
            return None;
        }

        // The choice can be wrong. At the end of the chain, the relay delays nobody.
        self.suspect = Some(relay);
        // The upload to the slow peer changes the times of the chain.
        self.usual_time = Duration::MAX;
        Some(later.peer)
    }

    /// Judges the first peer of a chain without a gap.
    fn judge_first(&mut self, first: Arrival) {
        if first.after <= NOISE {
            // A peer that joins last would only slow such a chain down.
            self.suspect = None;
        } else if first.after / 2 > self.usual_time {
            self.suspect = Some(first.peer);
            self.usual_time = first.after;
        }
        self.usual_time = self.usual_time.min(first.after);
    }

    fn peer(&mut self, peer: usize) -> &mut PeerDelays {
        self.peers.entry(peer).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a chunk for which the peers, in this order, need these milliseconds.
    fn record(ledger: &mut DelayLedger, chain: [(usize, u64); 3]) -> Option<usize> {
        let arrivals = chain.map(|(peer, ms)| Arrival { peer, after: Duration::from_millis(ms) });
        ledger.record(&arrivals)
    }

    #[test]
    fn slow_first_peer_is_found_at_the_end_of_the_chain() {
        let mut ledger = DelayLedger::default();
        assert_eq!(record(&mut ledger, [(0, 2500), (1, 2510), (2, 2520)]), None);
        assert!(ledger.joins_last(0));
        assert_eq!(record(&mut ledger, [(1, 100), (2, 110), (0, 2500)]), None);
        assert_eq!(record(&mut ledger, [(1, 100), (2, 110), (0, 2500)]), Some(0));
    }

    #[test]
    fn slow_relay_is_found_by_its_second_receiver() {
        let mut ledger = DelayLedger::default();
        assert_eq!(record(&mut ledger, [(0, 100), (1, 2500), (2, 2510)]), None);
        assert!(ledger.joins_last(1));
        assert_eq!(record(&mut ledger, [(0, 100), (2, 2500), (1, 2510)]), Some(0));
    }

    #[test]
    fn peer_that_was_fast_is_not_blamed_behind_a_new_relay() {
        let mut ledger = DelayLedger::default();
        assert_eq!(record(&mut ledger, [(0, 200), (1, 210), (2, 220)]), None);
        assert_eq!(record(&mut ledger, [(1, 200), (2, 210), (0, 2700)]), None);
        assert_eq!(record(&mut ledger, [(1, 200), (2, 210), (0, 2700)]), Some(2));
    }

    #[test]
    fn first_peer_that_keeps_up_at_the_end_is_no_suspect() {
        let mut ledger = DelayLedger::default();
        assert_eq!(record(&mut ledger, [(0, 500), (1, 550), (2, 600)]), None);
        assert!(ledger.joins_last(0));
        assert_eq!(record(&mut ledger, [(1, 500), (2, 550), (0, 600)]), None);
        assert!((0..3).all(|peer| !ledger.joins_last(peer)));
    }

    #[test]
    fn hiccups_do_not_add_up() {
        let mut ledger = DelayLedger::default();
        for _ in 0..10 {
            assert_eq!(record(&mut ledger, [(0, 500), (1, 550), (2, 3000)]), None);
            for _ in 0..5 {
                assert_eq!(record(&mut ledger, [(0, 500), (1, 550), (2, 600)]), None);
            }
        }
    }
}
