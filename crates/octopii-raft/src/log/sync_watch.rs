//! Watches how long the syncs of the log take. The log itself has no clock.

use std::time::Duration;

use octopii_transport::Histogram;
use tokio::time::Instant;

/// An election is paused for this many times the duration of a vote's sync. It takes five syncs in
/// a row: the candidate and then the voters store the vote, the winner and then its followers store
/// the result, and all store the first entry.
const SYNCS_PER_ELECTION: u32 = 6;

/// Longest time that an election gets. Without a limit, a disk that hangs once would keep its node
/// out of the elections for minutes afterwards.
pub(crate) const LONGEST_ELECTION: Duration = Duration::from_secs(10);

/// A disk hangs if writes have waited for this long without any sync ending.
pub const DISK_HANGS: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct SyncWatch {
    /// Durations of the syncs of entries.
    pub(super) appends: Histogram,
    /// Number of writes that wait for their sync.
    waiting: usize,
    /// The later one of the end of the last sync, and the start of the wait.
    progressed_at: Option<Instant>,
    /// Duration of the latest sync.
    latest: Duration,
    election_end: Option<Instant>,
}

impl SyncWatch {
    /// Records that a write waits for its sync, and returns the current time.
    pub(super) fn begin(&mut self) -> Instant {
        let now = Instant::now();
        if self.waiting == 0 {
            self.progressed_at = Some(now);
        }
        self.waiting += 1;
        now
    }

    pub(super) fn end_append(&mut self, begun: Instant) {
        self.end(begun);
        self.appends.record(self.latest, 1);
        // The vote may have met a single stall of a disk that is fast again.
        self.election_end = self.election_end.min(Some(self.end_of_new_election()));
    }

    pub(super) fn end_vote(&mut self, begun: Instant) {
        self.end(begun);
        self.expect_election();
    }

    pub(super) fn expect_election(&mut self) {
        self.election_end = Some(self.end_of_new_election());
    }

    fn end_of_new_election(&self) -> Instant {
        Instant::now() + self.latest.saturating_mul(SYNCS_PER_ELECTION).min(LONGEST_ELECTION)
    }

    fn end(&mut self, begun: Instant) {
        let now = Instant::now();
        self.waiting -= 1;
        self.progressed_at = Some(now);
        self.latest = now - begun;
    }

    /// Returns how long writes have waited without any sync ending.
    pub(super) fn stall(&self) -> Duration {
        if self.waiting == 0 {
            return Duration::ZERO;
        }
        self.progressed_at.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(super) fn is_electing(&self) -> bool {
        self.election_end.is_some_and(|end| Instant::now() < end)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_busy_disk_is_no_stalled_one() {
        let mut watch = SyncWatch::default();
        let first = watch.begin();
        advance(SECOND).await;
        let second = watch.begin();
        assert_eq!(watch.stall(), SECOND);

        watch.end_append(first);
        advance(3 * SECOND).await;
        assert_eq!(watch.stall(), 3 * SECOND);

        watch.end_append(second);
        advance(SECOND).await;
        assert_eq!(watch.stall(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_has_hung_delays_elections_only_briefly() {
        let mut watch = SyncWatch::default();
        let begun = watch.begin();
        advance(600 * SECOND).await;
        watch.end_vote(begun);
        assert!(watch.is_electing());
        advance(LONGEST_ELECTION).await;
        assert!(!watch.is_electing());

        watch.expect_election();
        let fast = watch.begin();
        watch.end_append(fast);
        assert!(!watch.is_electing());
    }
}
