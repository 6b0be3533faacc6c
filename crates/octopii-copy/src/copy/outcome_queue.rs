//! Holds results back for a moment, so that those of healthy destinations are reported in the order
//! of the command line.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Longest wait of a result for those before it.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// The place of a result in the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OutputPosition {
    pub(super) item: usize,
    pub(super) destination: usize,
}

pub(super) struct OutcomeQueue<T> {
    held: BTreeMap<OutputPosition, T>,
    /// When all results are due. `None` if the queue is empty.
    deadline: Option<Instant>,
}

impl<T> OutcomeQueue<T> {
    pub(super) fn new() -> Self {
        Self { held: BTreeMap::new(), deadline: None }
    }

    pub(super) fn push(&mut self, position: OutputPosition, result: T) {
        self.held.insert(position, result);
        self.deadline.get_or_insert_with(|| Instant::now() + LONGEST_WAIT);
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Removes the results before the `first_missing` one, or else all.
    pub(super) fn take(
        &mut self,
        first_missing: Option<OutputPosition>,
    ) -> BTreeMap<OutputPosition, T> {
        let later = first_missing.map(|first| self.held.split_off(&first)).unwrap_or_default();
        if later.is_empty() {
            self.deadline = None;
        }
        std::mem::replace(&mut self.held, later)
    }
}
