//! Progress of transfers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

/// Progress of the transfer to one peer.
///
/// For a directory, `sent` and `verified` count the files with an outcome, and the verified parts
/// of large ones. `total` is known when the sender has read the whole directory.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// Address of the receiver.
    pub peer: SocketAddr,
    /// Current phase.
    pub phase: Phase,
    /// Content bytes that were passed to the network, or that the receiver already had.
    /// Some can still be in flight.
    pub sent: u64,
    /// Content bytes that the receiver has verified and written, as of its last report. It
    /// reports five times a second.
    pub verified: u64,
    /// Content bytes that the receiver had from an earlier attempt.
    pub resumed: u64,
    /// Size of the content in bytes, if it is known.
    pub total: Option<u64>,
    /// Rate at which content is passed to the network, over about the last second.
    pub bytes_per_second: f64,
    /// Number and size of the files of a directory. `None` for a file or memory.
    pub tree: Option<TreeProgress>,
}

impl Progress {
    /// Returns [`tree`](Self::tree) for a display: its `settled_bytes` include the verified parts
    /// of large files.
    #[doc(hidden)]
    pub fn shown_tree(&self) -> Option<TreeProgress> {
        self.tree.map(|tree| TreeProgress { settled_bytes: self.verified, ..tree })
    }
}

/// Files of a directory in transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeProgress {
    /// Number of files found so far. It can grow until [`TreeProgress::complete`] is set.
    pub found: u64,
    /// Total size of the found files, in bytes.
    pub found_bytes: u64,
    /// Number of files with an outcome: durable at the receiver, unchanged or failed.
    pub settled: u64,
    /// Total size of these files, in bytes.
    pub settled_bytes: u64,
    /// Whether the sender has read the whole directory.
    pub complete: bool,
}

/// Phase of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Phase {
    /// Connecting to the peer, and waiting for its answer to the offer.
    Connecting,
    /// Sending content.
    Sending,
    /// All content was sent. The receiver verifies and stores the rest.
    Finishing,
    /// The transfer was interrupted, and waits for the next attempt.
    Waiting,
    /// The receiver is busy with other transfers, and the sender waits.
    Queued,
}

/// Callback for the progress of a transfer. It runs on Octopii's threads and must return quickly.
pub type ProgressFn = Arc<dyn Fn(Progress) + Send + Sync>;

/// Stream of progress updates. It ends with the transfer.
#[derive(Debug)]
pub struct ProgressStream(watch::Receiver<Option<Progress>>);

impl ProgressStream {
    /// Creates a stream, and the callback for a transfer that feeds it.
    pub fn new() -> (impl Fn(Progress) + Send + Sync + 'static, Self) {
        let (tx, rx) = watch::channel(None);
        let progress = move |progress| {
            tx.send_replace(Some(progress));
        };
        (progress, Self(rx))
    }

    /// Waits for the next update. Returns `None` after the end of the transfer. Cancel-safe.
    ///
    /// A slow reader skips older updates, but always gets the last one.
    pub async fn next(&mut self) -> Option<Progress> {
        loop {
            self.0.changed().await.ok()?;
            let latest = *self.0.borrow_and_update();
            if latest.is_some() {
                return latest;
            }
        }
    }
}

/// Measures the rate of a transfer.
#[derive(Debug, Default)]
pub(crate) struct ProgressMeter(Mutex<Option<ProgressSample>>);

#[derive(Debug, Clone, Copy)]
struct ProgressSample {
    at: Instant,
    bytes: u64,
    rate: f64,
}

/// Minimum duration of a sample.
const SAMPLE: Duration = Duration::from_millis(500);

impl ProgressMeter {
    /// Returns the rate in bytes per second, given that `bytes` have been sent by now.
    pub(crate) fn rate(&self, bytes: u64) -> f64 {
        let now = Instant::now();
        let mut place = self.0.lock();
        match *place {
            // A new attempt can start at a lower offset.
            Some(last) if bytes >= last.bytes => {
                let elapsed = now - last.at;
                let measured = (bytes - last.bytes) as f64 / elapsed.as_secs_f64().max(0.001);
                if elapsed >= SAMPLE {
                    let rate =
                        if last.rate == 0.0 { measured } else { (last.rate + measured) / 2.0 };
                    *place = Some(ProgressSample { at: now, bytes, rate });
                    return rate;
                }
                if last.rate == 0.0 { measured } else { last.rate }
            }
            _ => {
                *place = Some(ProgressSample { at: now, bytes, rate: 0.0 });
                0.0
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn meter_follows_rate() {
        let meter = ProgressMeter::default();
        let mut bytes = 1_000_000;
        assert_eq!(meter.rate(bytes), 0.0);
        for rate in [1_000, 5_000] {
            let mut measured = 0.0;
            for _ in 0..100 {
                tokio::time::advance(Duration::from_millis(100)).await;
                bytes += rate / 10;
                measured = meter.rate(bytes);
            }
            let expected = rate as f64;
            assert!((expected * 0.99..expected * 1.01).contains(&measured), "{measured} of {rate}");
        }
        assert_eq!(meter.rate(0), 0.0, "it begins anew");
    }
}
