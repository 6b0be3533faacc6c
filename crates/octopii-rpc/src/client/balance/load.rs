//! The cost of one more call at a server.
//!
//! The number of calls in flight alone gives one call in twenty to a server that is ten times as
//! slow as two others, and so leaves the 99th percentile as it was. Latency alone sends a single
//! caller to one server for ever. So latency counts only if it is clearly worse than the best, and
//! then squared.
//!
//! An error is a fast answer, and a failed stream is no longer open, so a broken server always
//! looks idle. If it fails clearly more often than another, it must therefore wait for its turn.

/// Differences of latency below this are noise, in seconds.
const NOISE: f32 = 0.000_2;
/// The first calls of a connection also exchange types, so they prove nothing.
const WARM_UP: u8 = 4;
const MAX_LATENCY: f32 = 3600.0;
/// Number of calls over which a mean is taken.
const MEMORY: u8 = 16;
/// Smaller differences in the share of errors are chance.
const CLEARLY_MORE_ERRORS: f32 = 1.0 / 3.0;

/// The latency of one method at one server, in seconds.
///
/// A server counts as slow if even its shortest calls take longer than the usual ones of another
/// server. Jobs of very different lengths therefore make no server look slow, and one good trial
/// lets a server return.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LatencyEstimate {
    /// Falls at once, and rises slowly.
    shortest: f32,
    mean: f32,
    samples: u8,
}

impl LatencyEstimate {
    pub(super) fn is_known(&self) -> bool {
        self.samples >= WARM_UP
    }

    /// Returns whether this is clearly longer than the calls so far.
    pub(super) fn is_exceeded_by(&self, seconds: f32) -> bool {
        seconds > 2.0 * self.mean
    }

    pub(super) fn record(&mut self, seconds: f32) {
        let sample = seconds + NOISE;
        self.shortest = if self.samples == 0 { sample } else { sample.min(1.1 * self.shortest) };
        self.samples = self.samples.saturating_add(1);
        self.mean += (sample - self.mean) / f32::from(self.samples.min(MEMORY));
    }

    /// Records a call that has ended without an answer, which would have taken longer.
    pub(super) fn record_at_least(&mut self, seconds: f32) {
        if seconds > self.mean {
            self.record(seconds);
        }
    }

    /// A server that fails at once has no calls in flight, so it would attract all of them.
    pub(super) fn record_failure(&mut self) {
        if self.samples == 0 {
            self.record(0.0);
        }
        self.samples = self.samples.saturating_add(1);
        self.shortest = (2.0 * self.shortest).min(MAX_LATENCY);
    }
}

/// The share of the latest calls of one method at one server that have failed, with any code.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ErrorRate {
    share: f32,
    samples: u8,
}

impl ErrorRate {
    pub(super) fn record(&mut self, has_failed: bool) {
        self.samples = MEMORY.min(self.samples + 1);
        self.share += (f32::from(has_failed) - self.share) / f32::from(self.samples);
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ServerLoad {
    pub(super) in_flight: u32,
    pub(super) errors: ErrorRate,
    pub(super) is_ejected: bool,
    /// Whether its latest calls have all failed, or were cancelled after an unusually long wait.
    pub(super) is_failing: bool,
    /// Number of the turn in which the server has last got a call of the method, or 0.
    pub(super) latest_turn: u64,
    /// `None` if it is unknown or outdated, so that the server gets a trial.
    pub(super) latency: Option<LatencyEstimate>,
}

/// Returns the position of the first of the cheapest loads.
pub(super) fn cheapest(loads: &[ServerLoad]) -> Option<usize> {
    let usual = |latency: LatencyEstimate| latency.mean.max(latency.shortest);
    let best = loads.iter().filter_map(|load| load.latency).map(usual).fold(MAX_LATENCY, f32::min);
    let cost = |load: &ServerLoad| {
        let slowness =
            load.latency.map(|latency| latency.shortest / best).filter(|slowness| *slowness > 2.0);
        (load.in_flight + 1) as f32 * slowness.unwrap_or(1.0).powi(2)
    };

    let fewest_errors = loads.iter().map(|load| load.errors.share).fold(1.0, f32::min);
    let oldest_turn = loads.iter().map(|load| load.latest_turn).min()?;
    let may_be_chosen = |load: &ServerLoad| {
        load.errors.share - fewest_errors < CLEARLY_MORE_ERRORS || load.latest_turn == oldest_turn
    };
    loads
        .iter()
        .enumerate()
        .filter(|(_, load)| may_be_chosen(load))
        .map(|(position, load)| (position, cost(load)))
        .min_by(|one, other| one.1.total_cmp(&other.1))
        .map(|(position, _)| position)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(in_flight: u32, samples: &[f32]) -> ServerLoad {
        let mut latency = LatencyEstimate::default();
        samples.iter().for_each(|seconds| latency.record(*seconds));
        ServerLoad { in_flight, latency: Some(latency), ..ServerLoad::default() }
    }

    #[test]
    fn latency_counts_only_if_it_is_clearly_worse() {
        assert_eq!(cheapest(&[load(2, &[1.0]), load(1, &[1.9])]), Some(1));
        assert_eq!(cheapest(&[load(0, &[10.0]), load(64, &[1.0])]), Some(1));
        assert_eq!(cheapest(&[load(0, &[10.0]), load(200, &[1.0])]), Some(0));
    }

    #[test]
    fn single_calls_neither_attract_nor_repel() {
        assert_eq!(
            cheapest(&[load(2, &[1.0, 1.0, 1.0, 0.001]), load(1, &[1.0, 1.0, 1.0, 500.0])]),
            Some(1)
        );
    }

    #[test]
    fn a_failing_server_is_avoided_until_a_trial_succeeds() {
        let mut failing = LatencyEstimate::default();
        (0..30).for_each(|_| failing.record_failure());
        assert_eq!(
            cheapest(&[
                ServerLoad { latency: Some(failing), ..ServerLoad::default() },
                load(9, &[1.0])
            ]),
            Some(1)
        );
        failing.record(1.0);
        assert_eq!(
            cheapest(&[
                ServerLoad { latency: Some(failing), ..ServerLoad::default() },
                load(9, &[1.0])
            ]),
            Some(0)
        );
    }
}
