//! Rate limit for sending.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::{SendStream, StreamError};
use tokio::time::{Instant, sleep_until};

/// Time without data that the sender can make up for.
const BURST: Duration = Duration::from_millis(50);

/// Maximum number of bytes per write.
const WRITE_STEP: usize = 256 << 10;

/// Limits the rate of a transfer.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    rate: Option<NonZeroU64>,
    /// Time at which the next byte is due.
    next: Instant,
}

impl RateLimiter {
    pub(crate) fn new(rate: Option<NonZeroU64>) -> Self {
        Self { rate, next: Instant::now() }
    }

    /// Returns the number of bytes to send between two waits, at most `most`.
    pub(crate) fn step(&self, most: usize) -> usize {
        let tick = |rate: NonZeroU64| usize::try_from(rate.get() / 50).unwrap_or(most);
        self.rate.map_or(most, |rate| tick(rate).clamp(1, most))
    }

    /// Writes content within the rate limit. Calls `written` with the length of each piece.
    pub(crate) async fn write(
        &mut self,
        send: &mut SendStream,
        mut content: Bytes,
        mut written: impl FnMut(u64),
    ) -> Result<(), StreamError> {
        while !content.is_empty() {
            let step = content.split_to(content.len().min(self.step(WRITE_STEP)));
            let len = step.len();
            self.take(len).await;
            send.write_chunk(step).await?;
            written(len as u64);
        }
        Ok(())
    }

    /// Waits until `bytes` more can be sent. Cancel-safe: a cancelled wait does not count.
    pub(crate) async fn take(&mut self, bytes: usize) {
        let Some(rate) = self.rate else { return };
        self.next = self.next.max(Instant::now() - BURST);
        let takes = Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
        sleep_until(self.next + takes).await;
        self.next += takes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rate_limit_spreads_bytes_over_time() {
        for rate in [1000, 1 << 20, 10 << 30] {
            let mut pace = RateLimiter::new(NonZeroU64::new(rate));
            let begun = Instant::now();
            let (mut sent, total) = (0, 10 * rate);
            while sent < total {
                let step = pace.step(256 << 10).min((total - sent) as usize);
                pace.take(step).await;
                sent += step as u64;
            }
            let seconds = begun.elapsed().as_secs_f64();
            assert!((9.99..10.05).contains(&seconds), "{rate}: {seconds}");
            // The sender does not make up for a long pause.
            tokio::time::sleep(Duration::from_secs(100)).await;
            let begun = Instant::now();
            pace.take(rate as usize).await;
            assert!(begun.elapsed() >= Duration::from_millis(940));
        }
        let mut free = RateLimiter::new(None);
        free.take(usize::MAX).await;
        assert_eq!(free.step(7), 7);
    }
}
