//! Activity of both sides of a transfer, and time limits for it.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use octopii_transport::Connection;
use tokio::time::timeout;

use crate::TransferError;
use crate::protocol::MAX_BLOCK;
use crate::protocol::abort::AbortFlag;

/// Time limit for a side that is alive but does not work, in idle timeouts.
const PATIENCE: u32 = 10;

/// Time limit for a receiver that only reports that it works, in idle timeouts. Also, the receiver
/// has the time in which a slow disk reads or writes the content in transfer.
const WORK_PATIENCE: u32 = 20;
/// Rate of a slow disk, in bytes per second.
const SLOW_DISK: u64 = 4 << 20;

/// Content that must arrive in each [`PATIENCE`], unless a block ends. A sender must not keep a
/// transfer open with single bytes.
const MIN_ARRIVAL: u64 = 64 << 10;

/// The longest time that a block can therefore take, in idle timeouts.
const SLOWEST_BLOCK: u64 = PATIENCE as u64 * (MAX_BLOCK as u64 / MIN_ARRIVAL);

/// Returns the time for which a receiver can work on this number of bytes without a result.
pub(crate) fn work_limit(idle: Duration, bytes: u64) -> Duration {
    let disk = Duration::from_secs(bytes / SLOW_DISK);
    idle.saturating_mul(WORK_PATIENCE).saturating_add(disk)
}

/// Activity of both sides, as observed by one of them.
#[derive(Debug, Default)]
pub(crate) struct TransferActivity {
    /// The other side sent or received something.
    heard: Arc<StallDetector>,
    /// Either side worked, or reported that it works.
    moved: Arc<StallDetector>,
    /// The transfer made progress.
    advanced: Arc<StallDetector>,
    /// Bytes of content that this side has read from the network.
    arrived: AtomicU64,
    /// Number of steps of this side's work.
    own: AtomicU64,
    /// Whether the result of this side's work is no longer needed.
    ended: AtomicBool,
    abort: AbortFlag,
}

/// Stops the work of a [`TransferActivity`] when it is dropped.
#[derive(Debug)]
pub(crate) struct EndOnDrop(Arc<TransferActivity>);

impl TransferActivity {
    /// Creates an activity that also ends when `abort` is set.
    pub(crate) fn until(abort: AbortFlag) -> Self {
        Self { abort, ..Self::default() }
    }

    /// Returns whether the transfer has failed or was stopped. Work on blocking threads must then
    /// change nothing more.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed) || self.abort.is_set()
    }

    /// Fails if the transfer [has ended](Self::has_ended).
    pub(crate) fn check_running(&self) -> Result<(), TransferError> {
        if self.has_ended() { Err(TransferError::Cancelled) } else { Ok(()) }
    }

    /// Records that the other side sent or received something, and that the transfer made progress.
    pub(crate) fn advance(&self) {
        self.alive(true);
        self.advanced.tick();
    }

    /// Records that `len` bytes of content have arrived.
    pub(crate) fn received(&self, len: usize) {
        self.arrived.fetch_add(len as u64, Ordering::Relaxed);
        self.advance();
    }

    /// Returns the bytes of content that this side has read from the network.
    pub(crate) fn arrived(&self) -> u64 {
        self.arrived.load(Ordering::Relaxed)
    }

    /// Waits for a `message` whose header has arrived, unless its sender only trickles.
    pub(crate) async fn unless_trickling<T>(
        &self,
        idle: Duration,
        message: impl Future<Output = Result<T, TransferError>>,
    ) -> Result<T, TransferError> {
        let patience = idle.saturating_mul(PATIENCE);
        let mut message = pin!(message);
        loop {
            let before = self.arrived.load(Ordering::Relaxed);
            if let Ok(result) = timeout(patience, &mut message).await {
                return result;
            }
            if self.arrived.load(Ordering::Relaxed) - before < MIN_ARRIVAL {
                return Err(TransferError::Stalled { idle: patience });
            }
        }
    }

    /// Records a progress report from the receiver of a chunk.
    ///
    /// A report without new content counts as work only if the receiver has all content. The
    /// receiver then checks the content of its partial file, and syncs the file.
    pub(crate) fn progress(&self, is_new: bool, is_complete: bool) {
        match is_new {
            true => self.advance(),
            false => self.alive(is_complete),
        }
    }

    /// Records that the other side is alive, and whether it works.
    pub(crate) fn alive(&self, works: bool) {
        self.heard.tick();
        if works {
            self.moved.tick();
        }
    }

    /// Records a step of this side's work. Returns whether to continue.
    pub(crate) fn work(&self) -> bool {
        self.own.fetch_add(1, Ordering::Relaxed);
        self.moved.tick();
        self.advanced.tick();
        !self.has_ended()
    }

    /// Counts this side as working until the returned guards are dropped. Only for work that has a
    /// time limit of its own.
    pub(crate) fn working(&self) -> [StallGuard; 2] {
        self.own.fetch_add(1, Ordering::Relaxed);
        [self.moved.busy(), self.advanced.busy()]
    }

    /// Suppresses all time limits until the returned guards are dropped. Used while this side does
    /// not read messages, because the other side is not silent then.
    pub(crate) fn pause_reading(&self) -> [StallGuard; 3] {
        [self.heard.busy(), self.moved.busy(), self.advanced.busy()]
    }

    /// Stops the work on blocking threads when the returned guard is dropped.
    pub(crate) fn end_on_drop(self: &Arc<Self>) -> EndOnDrop {
        EndOnDrop(Arc::clone(self))
    }

    /// Returns whether this side has worked since the last call with the same `since`, or works
    /// now.
    pub(crate) fn has_worked(&self, since: &mut u64) -> bool {
        let own = self.own.load(Ordering::Relaxed);
        let before = std::mem::replace(since, own);
        own != before || self.moved.is_busy()
    }

    /// Waits until the other side was silent for `idle`, or neither side worked for ten times as
    /// long.
    pub(crate) async fn stalled(&self, idle: Duration) -> TransferError {
        let patience = idle.saturating_mul(PATIENCE);
        tokio::select! {
            () = self.heard.stalled(idle) => TransferError::Stalled { idle },
            () = self.moved.stalled(patience) => TransferError::Stalled { idle: patience },
        }
    }

    /// Waits until neither side worked for `idle`.
    pub(crate) async fn inactive(&self, idle: Duration) -> TransferError {
        self.moved.stalled(idle).await;
        TransferError::Stalled { idle }
    }

    /// Waits like [`inactive`](Self::inactive). A sender without checkpoints hashes the `resumed`
    /// bytes before its first message, so it also has the time in which a slow disk reads them.
    pub(crate) async fn sender_inactive(&self, idle: Duration, resumed: u64) -> TransferError {
        let mut hashing = Duration::from_secs(resumed / SLOW_DISK);
        loop {
            let error = self.inactive(idle).await;
            if self.heard.count() > 0 || hashing.is_zero() {
                return error;
            }
            hashing = hashing.saturating_sub(idle);
        }
    }

    /// Waits like [`stalled`](Self::stalled), with an additional limit for a receiver that only
    /// reports that it works. This limit is twenty times `idle`, plus the time in which a slow disk
    /// reads or writes `under_way` bytes.
    pub(crate) async fn receiver_stalled(
        &self,
        idle: Duration,
        under_way: impl Fn() -> u64,
    ) -> TransferError {
        let without_result = async {
            let mut rounds = 0;
            let mut seen = self.advanced.count();
            loop {
                self.advanced.stalled(idle).await;
                let now = self.advanced.count();
                rounds = if now == seen { rounds + 1 } else { 1 };
                seen = now;
                let patience = work_limit(idle, under_way());
                if idle.saturating_mul(rounds) >= patience {
                    return patience;
                }
            }
        };
        tokio::select! {
            error = self.stalled(idle) => error,
            patience = without_result => TransferError::Stalled { idle: patience },
        }
    }

    /// Counts it as progress that data waits for the link of `connection`, because the receiver
    /// reports only whole blocks. The data can be that of other streams, so this ends after the
    /// time of the slowest block. A silent receiver still ends the transfer.
    pub(crate) async fn follow_link(&self, connection: &Connection, idle: Duration) -> Infallible {
        let mut waited = Duration::ZERO;
        let mut seen = self.advanced.count();
        let mut rounds_without_progress = 0;
        loop {
            tokio::time::sleep(idle).await;
            rounds_without_progress =
                if self.advanced.count() == seen { rounds_without_progress + 1 } else { 0 };

            let waited_before = std::mem::replace(&mut waited, connection.link_load().waited);
            if waited != waited_before && rounds_without_progress < SLOWEST_BLOCK {
                self.moved.tick();
                self.advanced.tick();
            }
            seen = self.advanced.count();
        }
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.ended.store(true, Ordering::Relaxed);
    }
}

/// Counts steps, and detects that none was counted for some time.
#[derive(Debug, Default)]
struct StallDetector {
    count: AtomicU64,
    /// Number of [`StallGuard`] guards. While it is above 0, the transfer is not stalled.
    busy: AtomicUsize,
}

/// Guard that suppresses the detection of stalls.
#[derive(Debug)]
pub(crate) struct StallGuard(Arc<StallDetector>);

/// Checks per idle time. A stall is detected at most one step late.
const STEPS: u32 = 16;

impl StallDetector {
    /// Counts a step.
    fn tick(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of counted steps.
    fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Suppresses the detection of stalls until the returned guard is dropped.
    fn busy(self: &Arc<Self>) -> StallGuard {
        self.busy.fetch_add(1, Ordering::Relaxed);
        StallGuard(Arc::clone(self))
    }

    fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed) > 0
    }

    /// Waits until no step was counted for `idle`. Wakes up [`STEPS`] times per `idle`, which is
    /// cheaper than a timer for each read.
    async fn stalled(&self, idle: Duration) {
        let mut quiet = 0;
        let mut seen = self.count();
        while quiet < STEPS {
            tokio::time::sleep(idle / STEPS).await;
            let now = self.count();
            quiet = if now == seen && !self.is_busy() { quiet + 1 } else { 0 };
            seen = now;
        }
    }
}

impl Drop for StallGuard {
    fn drop(&mut self) {
        self.0.busy.fetch_sub(1, Ordering::Relaxed);
        self.0.tick();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    const IDLE: Duration = Duration::from_secs(8);

    /// Calls `sign` every second, with `under_way` bytes in transfer. Returns the time until the
    /// receiver counts as stalled.
    async fn stall(
        activity: &TransferActivity,
        under_way: u64,
        sign: impl Fn(&TransferActivity),
    ) -> Option<Duration> {
        let begun = Instant::now();
        let living = async {
            loop {
                sleep(Duration::from_secs(1)).await;
                sign(activity);
            }
        };
        tokio::select! {
            error = timeout(100 * IDLE, activity.receiver_stalled(IDLE, || under_way)) => error.ok().map(|_| begun.elapsed()),
            () = living => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn life_without_work_is_not_enough() {
        let activity = TransferActivity::default();
        let begun = Instant::now();
        activity.stalled(IDLE).await;
        assert_eq!(begun.elapsed(), IDLE);
        let patience = IDLE * PATIENCE;
        let waited = stall(&activity, 0, |activity| activity.alive(false)).await.unwrap();
        assert!((patience..=patience * 2).contains(&waited), "{waited:?}");
        let works = |activity: &TransferActivity| {
            activity.alive(false);
            activity.work();
        };
        assert_eq!(stall(&activity, 0, works).await, None);
        let busy = activity.working();
        assert_eq!(stall(&activity, 0, |activity| activity.alive(false)).await, None);
        drop(busy);
        assert!(stall(&activity, 0, |activity| activity.alive(false)).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn work_without_a_result_has_the_time_of_a_slow_disk() {
        let activity = TransferActivity::default();
        assert_eq!(stall(&activity, 0, TransferActivity::advance).await, None);
        for seconds in [0, 200] {
            let patience = IDLE * WORK_PATIENCE + Duration::from_secs(seconds);
            let waited = stall(&activity, seconds * SLOW_DISK, |activity| activity.alive(true))
                .await
                .unwrap();
            assert!((patience..=patience + 2 * IDLE).contains(&waited), "{seconds}: {waited:?}");
        }
    }

    #[test]
    fn it_says_that_it_works_when_it_does() {
        let (activity, mut since) = (TransferActivity::default(), 0);
        assert!(!activity.has_worked(&mut since));
        activity.work();
        assert!(activity.has_worked(&mut since) && !activity.has_worked(&mut since));
        activity.advance();
        assert!(!activity.has_worked(&mut since), "the other side's work is not its own");
        let busy = activity.working();
        assert!(activity.has_worked(&mut since) && activity.has_worked(&mut since));
        drop(busy);
        assert!(!activity.has_worked(&mut since));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_detector_reports_no_stall() {
        let detector = Arc::new(StallDetector::default());
        let idle = Duration::from_secs(8);
        let begun = Instant::now();
        detector.stalled(idle).await;
        assert_eq!(begun.elapsed(), idle);
        let busy = (detector.busy(), detector.busy());
        timeout(100 * idle, detector.stalled(idle)).await.expect_err("it is busy");
        drop(busy.0);
        timeout(100 * idle, detector.stalled(idle)).await.expect_err("it still is");
        drop(busy.1);
        timeout(2 * idle, detector.stalled(idle)).await.expect("not any more");
    }

    #[tokio::test(start_paused = true)]
    async fn sender_can_hash_resumed_content_only_before_its_first_message() {
        let idle = Duration::from_secs(30);
        let waited = async |activity: TransferActivity| {
            let start = Instant::now();
            activity.sender_inactive(idle, 600 * SLOW_DISK).await;
            start.elapsed().as_secs()
        };
        assert!((600..900).contains(&waited(TransferActivity::default()).await));

        let begun = TransferActivity::default();
        begun.advance();
        assert!(waited(begun).await < 60);
    }
}
