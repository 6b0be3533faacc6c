//! Histograms of durations. They contain no atomics: each one is behind a lock that its layer takes
//! anyway, or once for a whole batch.

use std::time::Duration;

use tokio::time::Instant;

/// Upper bounds of the buckets in microseconds.
const BOUNDS: [u64; 18] = [
    25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

/// Number of operations per second that a [`Sampler`] measures without exception.
const EXACT_PER_SECOND: u32 = 1000;

/// Beyond that, it measures one in this many. A prime does not select the same position in every
/// batch.
const STRIDE: u32 = 31;

/// Counts durations in buckets from 25 µs to 10 s.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram {
    /// The last count is for durations beyond all bounds.
    counts: [u64; BOUNDS.len() + 1],
    sum_nanos: u128,
}

impl Histogram {
    /// Adds a duration `times` times.
    #[doc(hidden)]
    #[inline]
    pub fn record(&mut self, duration: Duration, times: u32) {
        let nanos = duration.as_nanos();
        self.counts[BOUNDS.partition_point(|bound| u128::from(bound * 1000) < nanos)] +=
            u64::from(times);
        self.sum_nanos += nanos * u128::from(times);
    }

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all durations.
    pub fn sum(&self) -> Duration {
        Duration::new(
            (self.sum_nanos / 1_000_000_000) as u64,
            (self.sum_nanos % 1_000_000_000) as u32,
        )
    }

    /// Returns the upper bound of each bucket, with the number of all durations up to that bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        BOUNDS.into_iter().zip(self.counts).scan(0, |total, (bound, count)| {
            *total += count;
            Some((Duration::from_micros(bound), *total))
        })
    }
}

/// Selects the operations to measure, because reading the clock twice would slow down a small call.
///
/// It selects the first 1,000 operations of each second, and then one in 31. That one also stands
/// for the next 30.
#[derive(Debug, Default)]
pub struct Sampler {
    skipped: u32,
    second: Option<Instant>,
    selected: u32,
}

/// An operation that a [`Sampler`] has selected.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    begun: Instant,
    weight: u32,
}

impl Sampler {
    /// Begins an operation. Reads the clock only if it selects the operation.
    #[inline]
    pub fn begin(&mut self) -> Option<Sample> {
        if self.skipped > 0 {
            self.skipped -= 1;
            return None;
        }
        let begun = Instant::now();
        if self.second.is_none_or(|second| begun.duration_since(second) >= Duration::from_secs(1)) {
            self.second = Some(begun);
            self.selected = 0;
        }
        self.selected = self.selected.saturating_add(1);
        let weight = if self.selected > EXACT_PER_SECOND { STRIDE } else { 1 };
        self.skipped = weight - 1;
        Some(Sample { begun, weight })
    }
}

impl Sample {
    /// Ends the operation, and adds its duration to `histogram`.
    pub fn end(self, histogram: &mut Histogram) {
        histogram.record(self.begun.elapsed(), self.weight);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_include_their_bound_and_all_shorter_durations() {
        let mut histogram = Histogram::default();
        let millisecond = Duration::from_millis(1);
        histogram.record(Duration::ZERO, 1);
        histogram.record(millisecond, 2);
        histogram.record(millisecond + Duration::from_nanos(1), 4);
        histogram.record(Duration::from_secs(3600), 8);
        let up_to =
            |micros| histogram.buckets().find(|(bound, _)| bound.as_micros() == micros).unwrap().1;
        assert_eq!([25, 500, 1_000, 2_500, 10_000_000].map(up_to), [1, 1, 3, 7, 7]);
        assert_eq!((histogram.count(), histogram.sum()), (15, Duration::new(8 * 3600, 6_000_004)));
    }

    #[tokio::test(start_paused = true)]
    async fn sampling_is_exact_for_few_operations_and_keeps_the_count_of_many() {
        let (mut sampler, mut histogram) = (Sampler::default(), Histogram::default());
        let mut run = |operations| {
            let selected: Vec<_> = (0..operations).filter_map(|_| sampler.begin()).collect();
            selected.iter().for_each(|sample| sample.end(&mut histogram));
            (selected.len(), histogram.count())
        };
        assert_eq!(run(1000), (1000, 1000));
        assert_eq!(run(310_000), (10_000, 311_000));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(run(5), (5, 311_005));
    }
}
