//! Remembers the revision after each recent log entry, so that members can compare their states at
//! the same index.

use std::collections::VecDeque;

/// Number of entries that are remembered. A member that lags by more is compared when it has come
/// closer.
const CAPACITY: usize = 16_384;

/// The revision of this node after an entry at which a majority of the voters has had another one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Divergence {
    pub(crate) index: u64,
    pub(crate) revision: u64,
}

impl Divergence {
    /// Takes the place of the revision when a snapshot has replaced the state.
    pub(super) const REPLACED: u64 = u64::MAX;

    /// The node has applied entries that a leader lacks. No comparison reaches this index, so none
    /// can end the divergence.
    pub(crate) const LOST_WRITES: Self = Self { index: u64::MAX, revision: 0 };
}

/// The revisions of one state, from its start or its latest snapshot on.
#[derive(Debug)]
pub(crate) struct RecentRevisions {
    /// Random id of this state. Every start and every installed snapshot begins a new epoch.
    pub(crate) epoch: u64,
    /// Index of the entry after the last one in `revisions`.
    next_index: u64,
    revisions: VecDeque<u64>,
}

impl RecentRevisions {
    /// Begins an epoch with a state that has applied the log up to `index`.
    pub(super) fn new(index: Option<u64>, revision: u64) -> Self {
        Self {
            epoch: rand::random(),
            next_index: index.map_or(0, |index| index + 1),
            revisions: index.map(|_| revision).into_iter().collect(),
        }
    }

    /// Records the revision after the entry `index`, which follows the previous one.
    pub(super) fn push(&mut self, index: u64, revision: u64) {
        if self.revisions.len() == CAPACITY {
            self.revisions.pop_front();
        }
        self.revisions.push_back(revision);
        self.next_index = index + 1;
    }

    /// Returns the revision after the entry `index`, if it is remembered.
    pub(crate) fn at(&self, index: u64) -> Option<u64> {
        let first_index = self.next_index - self.revisions.len() as u64;
        let position = usize::try_from(index.checked_sub(first_index)?).ok()?;
        self.revisions.get(position).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_entries_have_a_revision() {
        assert_eq!(RecentRevisions::new(None, 1).at(0), None);

        let mut recent = RecentRevisions::new(Some(9), 90);
        recent.push(10, 100);
        assert_eq!([8, 9, 10, 11].map(|index| recent.at(index)), [None, Some(90), Some(100), None]);

        let last = 9 + CAPACITY as u64;
        (11..=last).for_each(|index| recent.push(index, 10 * index));
        assert_eq!([9, 10, last].map(|index| recent.at(index)), [None, Some(100), Some(10 * last)]);
    }
}
