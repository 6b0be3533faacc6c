//! Samples the statistics of a connection once a second, and detects packet loss.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Latest sample of a connection, and its loss detector.
#[derive(Debug)]
pub(crate) struct ConnectionSampler {
    last: Mutex<ConnectionSample>,
    lossy: LossDetector,
}

/// Detects packet loss that delays data noticeably. Uses atomics, because every small call reads
/// the result.
#[derive(Debug, Default)]
struct LossDetector {
    now: AtomicBool,
    /// Consecutive seconds without a lost packet.
    loss_free: AtomicU32,
}

/// Loss in one second at which a path counts as lossy, as a share and as a number of packets. An
/// occasional queue overflow stays below.
const LOSSY_SHARE: f64 = 0.01;
const LOSSY_PACKETS: u64 = 2;
/// On paths with a shorter round trip, a retransmission causes no noticeable delay.
const LOSSY_MIN_RTT: Duration = Duration::from_millis(2);
/// The path counts as lossy until this number of consecutive seconds without loss.
const LOSS_FREE_SECONDS: u32 = 10;

impl LossDetector {
    /// Records the losses of one second. Only one task may call this.
    fn update(&self, lost: u64, loss: f64, rtt: Duration) {
        if lost >= LOSSY_PACKETS && loss > LOSSY_SHARE && rtt > LOSSY_MIN_RTT {
            self.now.store(true, Ordering::Relaxed);
        }
        let loss_free =
            if lost == 0 { self.loss_free.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
        self.loss_free.store(loss_free, Ordering::Relaxed);
        if loss_free >= LOSS_FREE_SECONDS {
            self.now.store(false, Ordering::Relaxed);
        }
    }
}

/// Counters of a connection at one time, and the rates since the sample before.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionSample {
    at: Instant,
    /// Time of the last sample with new data from the peer.
    pub(crate) last_received: Instant,
    sent: u64,
    pub(crate) received: u64,
    packets: u64,
    lost: u64,
    pub(crate) send_rate: u64,
    pub(crate) receive_rate: u64,
    pub(crate) loss: f64,
}

/// Interval between two samples.
pub(crate) const SAMPLE_EVERY: Duration = Duration::from_secs(1);

impl ConnectionSampler {
    pub(crate) fn new(now: Instant) -> Self {
        let last = Mutex::new(ConnectionSample {
            at: now,
            last_received: now,
            sent: 0,
            received: 0,
            packets: 0,
            lost: 0,
            send_rate: 0,
            receive_rate: 0,
            loss: 0.0,
        });
        Self { last, lossy: LossDetector::default() }
    }

    pub(crate) fn latest(&self) -> ConnectionSample {
        *self.last.lock()
    }

    pub(crate) fn is_lossy(&self) -> bool {
        self.lossy.now.load(Ordering::Relaxed)
    }

    pub(crate) fn update(&self, stats: &quinn::ConnectionStats, now: Instant) {
        let mut sample = self.last.lock();
        let millis =
            u64::try_from(now.duration_since(sample.at).as_millis()).unwrap_or(u64::MAX).max(1);
        let rate = |now: u64, before: u64| now.saturating_sub(before).saturating_mul(1000) / millis;
        let sent = stats.path.sent_packets.saturating_sub(sample.packets);
        let lost = stats.path.lost_packets.saturating_sub(sample.lost);
        // Packets declared lost now may have been sent in an earlier second.
        let loss = if sent == 0 { 0.0 } else { (lost as f64 / sent as f64).min(1.0) };
        self.lossy.update(lost, loss, stats.path.rtt);
        *sample = ConnectionSample {
            at: now,
            last_received: if stats.udp_rx.bytes == sample.received {
                sample.last_received
            } else {
                now
            },
            sent: stats.udp_tx.bytes,
            received: stats.udp_rx.bytes,
            packets: stats.path.sent_packets,
            lost: stats.path.lost_packets,
            send_rate: rate(stats.udp_tx.bytes, sample.sent),
            receive_rate: rate(stats.udp_rx.bytes, sample.received),
            loss,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_lossy_until_ten_seconds_without_loss() {
        let (near, far) = (Duration::from_millis(1), Duration::from_millis(50));
        let lossy = LossDetector::default();
        let is = || lossy.now.load(Ordering::Relaxed);
        // No loss, a single packet, a small share, and a short round trip.
        for (lost, loss, rtt) in [(0, 0.0, far), (1, 0.1, far), (100, 0.001, far), (100, 0.1, near)]
        {
            lossy.update(lost, loss, rtt);
            assert!(!is(), "{lost} {loss} {rtt:?}");
        }
        lossy.update(2, 0.02, far);
        assert!(is());
        // A single loss restarts the count of seconds.
        for _ in 0..2 {
            (1..LOSS_FREE_SECONDS).for_each(|_| lossy.update(0, 0.0, far));
            assert!(is());
            lossy.update(1, 0.001, far);
        }
        (0..LOSS_FREE_SECONDS).for_each(|_| lossy.update(0, 0.0, far));
        assert!(!is());
    }
}
