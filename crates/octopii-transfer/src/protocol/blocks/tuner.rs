//! Choice of the compression level. Contains decisions only: no clock and no network.
//!
//! All times are seconds per byte. The tuner compares the time that the sender waits for the link
//! with the processor time that it needs to compress. The wait for a core is no cost, because
//! sending more bytes would need a core too. It only keeps the level low.
//!
//! The rate of a transfer would mislead, because a slow receiver lowers it too. The sender
//! compresses a block directly before it sends it, so that a new decision applies at once.

use std::num::NonZeroU64;
use std::time::Duration;

/// Levels, and their typical times as multiples of the first.
const LEVELS: [(i32, f64); 4] = [(1, 1.0), (3, 1.5), (6, 4.0), (9, 7.0)];

/// Compression must save this multiple of its own time. The receiver needs time too, and the
/// processors can be the cause of the waiting.
const MARGIN: f64 = 1.5;

/// A higher level can take this share of the time in which the link carries its result.
const HIDDEN: f64 = 0.5;

/// Share of the link's time for trials, while compression does not pay.
const TRIALS: f64 = 0.01;

/// A new connection counts as slow enough for the first level, until it has delivered this number
/// of bytes. The transport queues several MiB at once, which take long on a slow link.
const UNKNOWN_BYTES: u64 = 2 << 20;
const UNKNOWN_WAIT: f64 = 200e-9;

/// Time of the first level and size of its result, until they are measured.
const USUAL_COST: f64 = 3e-9;
const USUAL_RATIO: f64 = 0.35;

/// Content after which older measurements count half, in bytes.
const MEMORY: f64 = (2 << 20) as f64;

/// Time that the sender waits for the link, for each byte that it sends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LinkWait {
    measured: f64,
    /// At least as long. It differs while the link is unknown.
    feared: f64,
}

impl LinkWait {
    /// `delivered` and `waited` describe the recent traffic. A rate limit counts like a slow link.
    pub(crate) fn new(delivered: u64, waited: Duration, rate_limit: Option<NonZeroU64>) -> Self {
        let limited = rate_limit.map_or(0.0, |rate| 1.0 / rate.get() as f64);
        let measured = limited.max(waited.as_secs_f64() / delivered.max(UNKNOWN_BYTES) as f64);
        let is_known = delivered >= UNKNOWN_BYTES;
        Self { measured, feared: if is_known { measured } else { measured.max(UNKNOWN_WAIT) } }
    }
}

/// The duration of one compression.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkTime {
    pub(crate) processor: Duration,
    /// Includes the waits for a core.
    pub(crate) elapsed: Duration,
}

/// Selects the level for each block of one transfer.
#[derive(Debug)]
pub(crate) struct CompressionTuner {
    /// Recent content in bytes, its compressed size, and the seconds that the first level would
    /// have taken, on a processor and by the clock.
    content: f64,
    compressed: f64,
    seconds: f64,
    elapsed: f64,
    /// Seconds that the link must still earn before the next trial.
    debt: f64,
    is_trial: bool,
}

impl CompressionTuner {
    pub(crate) fn new() -> Self {
        // The first block outweighs the assumptions.
        let content = 64e3;
        let compressed = content * USUAL_RATIO;
        let seconds = content * USUAL_COST;
        // Without a debt, each short file would begin with a trial.
        Self {
            content,
            compressed,
            seconds,
            elapsed: seconds,
            debt: 1e6 * USUAL_COST,
            is_trial: false,
        }
    }

    /// Returns the level for the next `len` bytes, or `None` to send them as they are.
    pub(crate) fn level(
        &mut self,
        len: usize,
        LinkWait { measured: wait, feared }: LinkWait,
    ) -> Option<i32> {
        self.debt = (self.debt - TRIALS * wait * len as f64).max(0.0);
        let cost = self.seconds / self.content;
        let ratio = self.compressed / self.content;
        self.is_trial = MARGIN * cost >= (1.0 - ratio) * feared;
        if self.is_trial {
            return (self.debt == 0.0).then_some(LEVELS[0].0);
        }
        self.debt = 0.0;
        let delay = self.elapsed / self.content;
        let is_hidden = |(_, factor): &(i32, f64)| factor * delay <= HIDDEN * ratio * wait;
        Some(LEVELS.into_iter().rfind(is_hidden).unwrap_or(LEVELS[0]).0)
    }

    /// Records that `level` has turned `len` bytes into `compressed` bytes.
    pub(crate) fn record(&mut self, level: i32, len: usize, compressed: usize, took: WorkTime) {
        let factor =
            LEVELS.iter().find(|(known, _)| *known == level).map_or(1.0, |(_, factor)| *factor);
        // Trials are rare, so the measurements before one are old.
        let kept = 0.5_f64.powf(len as f64 / MEMORY * if self.is_trial { 8.0 } else { 1.0 });
        self.content = kept * self.content + len as f64;
        self.compressed = kept * self.compressed + compressed as f64;
        self.seconds = kept * self.seconds + took.processor.as_secs_f64() / factor;
        self.elapsed = kept * self.elapsed + took.elapsed.as_secs_f64() / factor;
        if self.is_trial {
            self.debt += took.processor.as_secs_f64();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = 1 << 20;

    /// Rate of the first level in MB/s, and the size of its result.
    type ListedKind = (f64, f64);
    const TEXT: ListedKind = (300.0, 0.3);
    const RANDOM: ListedKind = (1500.0, 1.0);

    /// Returns the wait of a busy link with this rate in MB/s.
    fn link(rate: f64) -> LinkWait {
        LinkWait::new((rate * 1e7) as u64, Duration::from_secs(10), None)
    }

    /// Returns the levels of `blocks` blocks, and the seconds for their compression.
    fn run(
        tuner: &mut CompressionTuner,
        blocks: usize,
        wait: LinkWait,
        (rate, ratio): ListedKind,
    ) -> (Vec<Option<i32>>, f64) {
        let mut seconds = 0.0;
        let mut next = || {
            let level = tuner.level(BLOCK, wait)?;
            let factor = LEVELS.iter().find(|(known, _)| *known == level).unwrap().1;
            let took = factor * BLOCK as f64 / (rate * 1e6);
            let time = Duration::from_secs_f64(took);
            let time = WorkTime { processor: time, elapsed: time };
            tuner.record(level, BLOCK, (ratio * BLOCK as f64) as usize, time);
            seconds += took;
            Some(level)
        };
        let levels = (0..blocks).map(|_| next()).collect();
        (levels, seconds)
    }

    #[test]
    fn slower_links_get_higher_levels() {
        for (rate, level) in [(125.0, 1), (25.0, 3), (10.0, 6), (1.0, 9)] {
            let (levels, _) = run(&mut CompressionTuner::new(), 50, link(rate), TEXT);
            assert!(
                levels[0].is_some() && levels[5..].iter().all(|l| *l == Some(level)),
                "{rate}: {levels:?}"
            );
        }
    }

    #[test]
    fn useless_compression_takes_about_one_percent() {
        let cases = [
            (200.0, TEXT),
            (300.0, TEXT),
            (3000.0, TEXT),
            (25.0, RANDOM),
            (125.0, RANDOM),
            (250.0, RANDOM),
        ];
        for (rate, content) in cases {
            let (_, seconds) = run(&mut CompressionTuner::new(), 1000, link(rate), content);
            let share = seconds / (1000.0 * BLOCK as f64 / (rate * 1e6));
            assert!(share < 0.012, "{rate} MB/s, {content:?}: {share}");
        }
        assert_eq!(
            run(&mut CompressionTuner::new(), 10, link(250.0), TEXT).0,
            [None; 10],
            "a short file"
        );
    }

    #[test]
    fn busy_machines_are_no_slow_link() {
        // The receiver's disk limits the rate, so the sender never waits for the link.
        let idle = LinkWait::new(30 << 20, Duration::ZERO, None);
        assert_eq!(run(&mut CompressionTuner::new(), 100, idle, TEXT).0, [None; 100]);
        // A slow processor limits the network and the compression alike.
        let (levels, _) = run(&mut CompressionTuner::new(), 100, link(50.0), (60.0, 0.3));
        assert!(levels.iter().flatten().count() <= 3, "{levels:?}");
    }

    #[test]
    fn wait_for_a_core_lowers_the_level_but_does_not_stop_compression() {
        let mut tuner = CompressionTuner::new();
        let took =
            WorkTime { processor: Duration::from_millis(4), elapsed: Duration::from_millis(80) };
        for _ in 0..50 {
            tuner.record(1, BLOCK, BLOCK * 3 / 10, took);
            assert_eq!(tuner.level(BLOCK, link(25.0)), Some(1));
        }
    }

    #[test]
    fn new_connections_and_rate_limits_compress_at_once() {
        // The first blocks are slow, because caches are cold.
        let unknown = LinkWait::new(300_000, Duration::ZERO, None);
        assert_eq!(run(&mut CompressionTuner::new(), 8, unknown, (30.0, 0.3)).0, [Some(1); 8]);
        let limited = LinkWait::new(30 << 20, Duration::ZERO, NonZeroU64::new(1_000_000));
        assert_eq!(CompressionTuner::new().level(BLOCK, limited), Some(9));
    }

    #[test]
    fn compression_returns_after_random_bytes_and_after_a_stall() {
        let mut tuner = CompressionTuner::new();
        run(&mut tuner, 200, link(25.0), RANDOM);
        assert!(run(&mut tuner, 20, link(25.0), TEXT).0[3..].iter().all(Option::is_some));
        // One block takes 200 ms.
        run(&mut tuner, 1, link(25.0), (7.5, 0.3));
        assert!(run(&mut tuner, 40, link(25.0), TEXT).0[20..].iter().all(Option::is_some));
    }
}
