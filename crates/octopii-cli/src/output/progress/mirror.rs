//! Shows the progress bars of a source host on the user's terminal.
//!
//! The host keeps its bars without drawing them, and sends what they would show. Only the user's
//! machine writes the terminal's control sequences.

use octopii_copy::internal::BarState;
use parking_lot::Mutex;

use super::{Bar, ProgressBars, describe_rate};
use crate::exit::one_line;
use crate::output::Output;

/// The bars of the running transfers, on a source host.
static PUBLISHED: Mutex<Vec<Bar>> = Mutex::new(Vec::new());

/// The copies of the bars on the user's machine. Dropping it removes them.
pub(crate) struct MirroredBars {
    output: Output,
    bars: Vec<(String, Bar)>,
}

pub(super) fn publish(bars: Vec<Bar>) {
    let mut published = PUBLISHED.lock();
    published.retain(|bar| !bar.bar.is_finished());
    published.extend(bars);
}

/// Returns what the bars of this source host show now.
pub(crate) fn snapshot() -> Vec<BarState> {
    let bars = PUBLISHED.lock().clone();
    bars.iter().filter(|bar| !bar.bar.is_finished()).map(Bar::state).collect()
}

impl Bar {
    fn state(&self) -> BarState {
        let position = self.bar.position();
        let total = self.bar.length().unwrap_or(0);
        let mut status = self.text.lock().clone();
        if status.is_empty() {
            let fraction = (position as f32 / total.max(1) as f32).min(1.0);
            status = describe_rate(fraction, self.bar.per_sec(), Some(self.bar.eta()));
        }

        let label = self.bar.prefix();
        let files = self.files.lock();
        let counts = files.counts.clone();
        let current = files.current.clone();
        BarState { label, position, total, status, counts, current }
    }
}

impl MirroredBars {
    pub(crate) fn new(output: Output) -> Self {
        Self { output, bars: Vec::new() }
    }

    /// Replaces what the bars show.
    pub(crate) fn show(&mut self, states: &[BarState]) {
        let labels = states.iter().map(|state| &state.label);
        if !labels.clone().eq(self.bars.iter().map(|(label, _)| label)) {
            self.clear();
            let all = ProgressBars::new(self.output);
            self.bars = labels.map(|label| (label.clone(), all.add(label))).collect();
        }

        for (state, (_, bar)) in states.iter().zip(&self.bars) {
            bar.set(state.position, state.total, one_line(&state.status));
            let mut files = bar.files.lock();
            files.counts = one_line(&state.counts);
            files.current = one_line(&state.current);
            bar.show_files(&files);
        }
    }

    fn clear(&mut self) {
        for (_, bar) in self.bars.drain(..) {
            bar.clear();
        }
    }
}

impl Drop for MirroredBars {
    fn drop(&mut self) {
        self.clear();
    }
}
