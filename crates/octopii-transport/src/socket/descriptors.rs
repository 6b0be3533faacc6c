//! The file descriptors that accepted connections and background work can take.
//!
//! A store that cannot open a file stalls its node. All listeners of a process therefore share one
//! budget, which leaves the rest of the limit of open files to the disk.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use rustix::process::{Resource, getrlimit};

/// Descriptors for the 256 open tables of the store, and for the log, snapshots and transfers.
const RESERVE: usize = 448;

static TAKEN: AtomicUsize = AtomicUsize::new(0);

/// The place of one accepted connection, or of one file. Dropping it frees the place.
#[derive(Debug)]
pub struct DescriptorPermit(());

impl DescriptorPermit {
    /// Takes a place, unless the whole [`budget`](Self::budget) is taken.
    pub fn try_acquire() -> Option<Self> {
        Self::try_acquire_within(Self::budget())
    }

    /// Takes a place for background work, which leaves a quarter of the budget to connections.
    pub fn try_acquire_spare() -> Option<Self> {
        Self::try_acquire_within(Self::budget() / 4 * 3)
    }

    /// Takes a place for a push if this number of places stays `free`, beside an eighth of the
    /// budget for connections.
    pub fn try_acquire_leaving(free: usize) -> Option<Self> {
        Self::try_acquire_within((Self::budget() / 8 * 7).saturating_sub(free))
    }

    fn try_acquire_within(budget: usize) -> Option<Self> {
        let taken = TAKEN.fetch_add(1, Relaxed);
        let permit = Self(());
        (taken < budget).then_some(permit)
    }

    /// Returns the number of places in this process.
    pub fn budget() -> usize {
        budget_for(Self::open_file_limit())
    }

    /// Returns the number of files that this process can have open.
    pub fn open_file_limit() -> usize {
        getrlimit(Resource::Nofile)
            .current
            .and_then(|limit| limit.try_into().ok())
            .unwrap_or(usize::MAX)
    }
}

impl Drop for DescriptorPermit {
    fn drop(&mut self) {
        TAKEN.fetch_sub(1, Relaxed);
    }
}

/// Under a low limit, a node with a small store must still serve some clients.
fn budget_for(limit: usize) -> usize {
    limit.saturating_sub(RESERVE).max(limit / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_limit_has_room_for_the_default_of_http() {
        assert_eq!([256, 512, 1024, 65_536].map(budget_for), [64, 128, 576, 65_088]);
    }
}
