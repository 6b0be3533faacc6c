//! Limits the content between the sender and the disk of the receiver.
//!
//! The window of a stream suits long paths. Without this limit, each transfer to a slow disk would
//! fill it, and with it the memory of the receiver.
//!
//! Inside quinn, the content would take new memory and be copied again. A directory has no messages
//! about progress, so it uses the reports of the transport
//! (`octopii-transport/src/connection/credit.rs`).

use std::collections::VecDeque;

use octopii_transport::Connection;
use tokio::sync::watch;

/// Content that a receiver can hold while it verifies and writes.
const AT_RECEIVER: u64 = 8 << 20;

/// [`AT_RECEIVER`] covers reports at this distance. More content would not fit the receiver's
/// queue, and wait inside quinn.
const USUAL_STEP: u64 = 2 << 20;

/// Blocks that were sent, but that the receiver has not reported as verified.
#[derive(Debug)]
pub(crate) struct BlocksInTransit {
    verified: watch::Receiver<u64>,
    /// End of each block in the content, and its length as sent.
    blocks: VecDeque<(u64, u64)>,
    bytes: u64,
    /// Bytes that the latest report with progress covered.
    step: u64,
}

impl BlocksInTransit {
    /// `verified` is the end of the content that the receiver has verified.
    pub(crate) fn new(verified: watch::Receiver<u64>) -> Self {
        Self { verified, blocks: VecDeque::new(), bytes: 0, step: 0 }
    }

    /// Adds a block that ends at `end` in the content, and that is sent in `len` bytes.
    pub(crate) fn add(&mut self, end: u64, len: u64) {
        self.blocks.push_back((end, len));
        self.bytes += len;
    }

    /// Waits until the block at `offset` can be sent, and at most `share` bytes are in transit.
    /// Cancel-safe.
    pub(crate) async fn room(&mut self, offset: u64, share: u64, connection: &Connection) {
        // The receiver has dropped blocks that it requests again.
        while let Some((_, len)) = self.blocks.pop_back_if(|(end, _)| *end > offset) {
            self.bytes -= len;
        }
        loop {
            self.remove_verified();
            // One window is in flight, and another one waits to be sent. A receiver that reports
            // rarely needs enough content until its next report.
            let fits_path = self.bytes <= AT_RECEIVER
                || self.bytes <= self.limit(connection.stats().congestion_window);
            if (fits_path && self.bytes <= share) || self.verified.changed().await.is_err() {
                return;
            }
        }
    }

    fn limit(&self, congestion_window: u64) -> u64 {
        AT_RECEIVER + 2 * congestion_window + 2 * self.step.saturating_sub(USUAL_STEP)
    }

    fn remove_verified(&mut self) {
        let verified = *self.verified.borrow_and_update();
        let before = self.bytes;
        while let Some((_, len)) = self.blocks.pop_front_if(|(end, _)| *end <= verified) {
            self.bytes -= len;
        }
        if self.bytes < before {
            self.step = before - self.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn limit_covers_the_content_between_two_reports() {
        let verified = watch::Sender::new(0);
        let mut transit = BlocksInTransit::new(verified.subscribe());
        // Compressed blocks count with their length on the wire.
        (1..=100).for_each(|n| transit.add(n * MIB, MIB / 2));
        transit.remove_verified();
        assert_eq!((transit.bytes, transit.limit(MIB)), (50 * MIB, AT_RECEIVER + 2 * MIB));
        verified.send_replace(40 * MIB + 1);
        transit.remove_verified();
        assert_eq!((transit.bytes, transit.limit(MIB)), (30 * MIB, AT_RECEIVER + 38 * MIB));
        // A report without progress changes nothing.
        transit.remove_verified();
        assert_eq!(transit.step, 20 * MIB);
        verified.send_replace(44 * MIB);
        transit.remove_verified();
        assert_eq!(transit.limit(MIB), AT_RECEIVER + 2 * MIB);
    }
}
