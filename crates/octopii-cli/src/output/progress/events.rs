//! The progress of transfers as JSON objects, for `--progress-events`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use octopii::transfer::{Phase, Progress};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::rate_estimator::RateEstimator;
use crate::output::{Output, WithFileName};

/// Minimum time between two events for one peer, apart from the last one of a transfer.
const INTERVAL: Duration = Duration::from_millis(500);

/// The limit is for the whole command, because thousands of small files are as many transfers.
static THROTTLE: Mutex<EventThrottle> = Mutex::new(EventThrottle(BTreeMap::new()));

/// Prints the progress of one file, stream or directory at each of its peers.
pub(super) struct ProgressEventPrinter {
    output: Output,
    path: PathBuf,
    labels: BTreeMap<SocketAddr, String>,
    peers: Mutex<BTreeMap<SocketAddr, PeerProgress>>,
}

struct PeerProgress {
    latest: Progress,
    rate_estimator: RateEstimator,
    has_printed: bool,
}

/// The times of the recent events, by peer.
struct EventThrottle(BTreeMap<SocketAddr, Instant>);

impl ProgressEventPrinter {
    pub(super) fn new(output: Output, path: &Path, peers: &[(String, SocketAddr)]) -> Self {
        let labels = peers.iter().map(|(label, addr)| (*addr, label.clone())).collect();
        Self { output, path: path.to_owned(), labels, peers: Mutex::default() }
    }

    /// Prints an event if one is due. Runs on the threads of the transfer, so it waits for no
    /// reader.
    pub(super) fn update(&self, now: &Progress) {
        let mut peers = self.peers.lock();
        let first = || PeerProgress {
            latest: *now,
            rate_estimator: RateEstimator::starting_at(now.verified),
            has_printed: false,
        };
        let state = peers.entry(now.peer).or_insert_with(first);
        // What the receiver has from an earlier attempt does not count for the rate.
        if state.latest.verified < now.resumed && now.tree.is_none() {
            state.rate_estimator = RateEstimator::starting_at(now.verified);
        }
        state.latest = *now;

        if THROTTLE.lock().admits(now.peer, Instant::now()) && self.output.has_room() {
            state.has_printed = true;
            self.output.object(&self.describe(state));
        }
    }

    /// Prints the last event of a successful transfer, if it had earlier ones. A file has the
    /// `size` of its receipt.
    pub(super) fn finish(&self, peer: SocketAddr, size: u64) {
        let Some(mut state) = self.peers.lock().remove(&peer) else { return };
        if !state.has_printed {
            return;
        }
        if state.latest.tree.is_none() {
            state.latest.verified = size;
            state.latest.total = Some(size);
        }
        let mut object = self.describe(&mut state);
        object["phase"] = json!("done");
        self.output.object(&object);
    }

    fn describe(&self, state: &mut PeerProgress) -> Value {
        let Progress { peer, phase, verified, total, tree, .. } = state.latest;
        let phase = match phase {
            Phase::Connecting => "connecting",
            Phase::Waiting => "reconnecting",
            Phase::Queued => "queued",
            Phase::Finishing => "syncing",
            _ => "sending",
        };
        let object = json!({
            "event": "progress",
            "peer": self.labels.get(&peer).cloned().unwrap_or_else(|| peer.to_string()),
            "phase": phase,
            "bytes": verified,
            "total": tree.map(|tree| tree.found_bytes.max(verified)).or(total),
            "total_can_grow": tree.is_some_and(|tree| !tree.complete),
            "bytes_per_second": state.rate_estimator.rate(verified) as u64,
            "files": tree.map(|tree| tree.settled),
            "total_files": tree.map(|tree| tree.found),
        });
        object.with_name("path", &self.path)
    }
}

impl EventThrottle {
    fn admits(&mut self, peer: SocketAddr, now: Instant) -> bool {
        self.0.retain(|_, printed| now.duration_since(*printed) < INTERVAL);
        let is_due = !self.0.contains_key(&peer);
        self.0.entry(peer).or_insert(now);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_peer_gets_two_events_a_second() {
        let start = Instant::now();
        let mut throttle = EventThrottle(BTreeMap::new());
        let mut admitted = Vec::new();
        for millis in 0..1000 {
            for port in [1, 2] {
                if throttle
                    .admits(([127, 0, 0, 1], port).into(), start + Duration::from_millis(millis))
                {
                    admitted.push((millis, port));
                }
            }
        }
        assert_eq!(admitted, [(0, 1), (0, 2), (500, 1), (500, 2)]);
    }
}
