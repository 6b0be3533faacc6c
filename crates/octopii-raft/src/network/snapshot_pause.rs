//! Delays the next snapshot for a member that had no room for the previous one.
//!
//! The size of a store on disk includes garbage, so only an attempt shows whether a snapshot fits.

use std::time::Duration;

use octopii_rpc::Status;
use octopii_rpc::internal::Cause;
use octopii_transport::NodeId;
use tokio::time::Instant;

/// Shortest and longest pause after a member had no room for a snapshot.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// Gain of room that ends such a pause.
const MORE_ROOM: i64 = 8 << 20;

#[derive(Default)]
pub(super) struct SnapshotPause {
    /// Time of the refusal.
    since: Option<Instant>,
    length: Duration,
    /// The most room that was not enough.
    room: Option<i64>,
}

impl SnapshotPause {
    /// Returns whether the next attempt may begin, now that the member has this `room`.
    pub(super) fn is_over(&mut self, room: Option<i64>) -> bool {
        let Some(waited) = self.since.map(|since| since.elapsed()) else { return true };
        // Until then, a report can still count the files of the attempt.
        if waited > Duration::from_secs(1) {
            self.room = self.room.or(room);
        }
        waited >= self.length
            || self
                .room
                .zip(room)
                .is_some_and(|(before, now)| now > before.saturating_add(MORE_ROOM))
    }

    /// Begins a pause if an attempt has failed for lack of space. It has `begun` when the member
    /// had this `room`.
    pub(super) fn record(
        &mut self,
        member: NodeId,
        begun: Instant,
        room: Option<i64>,
        error: &Status,
    ) {
        if error.cause == Some(Cause::NoSpace) {
            // The first shortage may have been brief. After that, even a large store is in transit
            // only a tenth of the time.
            let least = self.since.map_or(FIRST_PAUSE, |_| 10 * begun.elapsed());
            self.length = (3 * self.length).min(LONGEST_PAUSE).max(least);
            self.since = Some(Instant::now());
            self.room = self.room.max(room);
            let reason = &error.message;
            let seconds = self.length.as_secs();
            tracing::warn!(
                "node {member} is behind, and has no room for a snapshot ({reason}); the next attempt follows within {seconds} s"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;
    use crate::error::failed_snapshot;

    #[test]
    fn only_a_lack_of_space_begins_a_pause() {
        let pauses = |kind, message: &str| {
            let mut pause = SnapshotPause::default();
            pause.record(2, Instant::now(), None, &failed_snapshot(kind, message.to_owned()));
            pause.since.is_some()
        };
        assert!(pauses(ErrorKind::StorageFull, "") && pauses(ErrorKind::QuotaExceeded, ""));
        assert!(!pauses(ErrorKind::NotFound, "cannot read /mnt/disk space/state"));
    }
}
