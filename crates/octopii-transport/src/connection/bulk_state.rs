//! What the bulk connections beside one QUIC connection have in common.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connection::stream::detours::DetourRegistry;
use crate::internal::{Backoff, LinkLoad};

/// Time after the latest report of a bulk connection at which the load of QUIC counts again.
const LOAD_LASTS: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct BulkState {
    pub(crate) detours: DetourRegistry,
    pub(crate) sent: AtomicU64,
    pub(crate) received: AtomicU64,
    /// Each bulk connection holds a clone.
    pub(crate) open: Arc<()>,
    /// While bulk connections send, QUIC learns nothing about the link.
    load: Mutex<Option<LinkLoadSnapshot>>,
    failures: Mutex<BulkFailures>,
}

/// The load of the link, and the time up to which it is counted.
#[derive(Debug, Clone, Copy)]
struct LinkLoadSnapshot {
    load: LinkLoad,
    until: Instant,
}

#[derive(Debug, Default)]
struct BulkFailures {
    in_a_row: u32,
    paused_until: Option<Instant>,
}

impl BulkState {
    /// Adds the bytes of the bulk connections to the figures of QUIC.
    pub(crate) fn add_to(&self, stats: &mut quinn::ConnectionStats) {
        stats.udp_tx.bytes += self.sent.load(Relaxed);
        stats.udp_rx.bytes += self.received.load(Relaxed);
    }

    /// Returns the recent traffic, if a bulk connection sends.
    pub(crate) fn load(&self) -> Option<LinkLoad> {
        let latest = *self.load.lock();
        let recent = latest.filter(|counted| counted.until.elapsed() < LOAD_LASTS)?;
        Some(recent.load)
    }

    /// Adds a report to `so_far`. If several connections have waited at the same time, that time
    /// counts once.
    pub(crate) fn add_load(&self, mut so_far: LinkLoad, delivered: u64, waited: Duration) {
        let mut load = self.load.lock();
        let uncounted = load.map_or(waited, |counted| counted.until.elapsed());
        so_far.add(delivered, waited.min(uncounted));
        *load = Some(LinkLoadSnapshot { load: so_far, until: Instant::now() });
    }

    /// Returns whether a recent failure keeps the streams on QUIC.
    pub(crate) fn is_paused(&self, now: Instant) -> bool {
        self.failures.lock().paused_until.is_some_and(|until| now < until)
    }

    pub(crate) fn failed(&self, backoff: Backoff, now: Instant) {
        // Several streams fail for one cause.
        if self.is_paused(now) {
            return;
        }
        let mut failures = self.failures.lock();
        failures.in_a_row = failures.in_a_row.saturating_add(1);
        failures.paused_until = Some(now + backoff.pause(failures.in_a_row));
    }

    pub(crate) fn succeeded(&self) {
        self.failures.lock().in_a_row = 0;
    }
}
