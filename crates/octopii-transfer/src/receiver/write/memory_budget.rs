//! Memory limit for all chunks that are received into memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// A limit, and the bytes that are reserved.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    limit: u64,
    used: AtomicU64,
    /// Signals the end of each reservation.
    pub(crate) freed: Notify,
}

/// A share of the budget. Dropping it releases the bytes.
#[derive(Debug)]
pub(crate) struct MemoryReservation {
    budget: Arc<MemoryBudget>,
    bytes: u64,
}

impl MemoryBudget {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, used: AtomicU64::new(0), freed: Notify::new() })
    }

    /// Reserves `bytes`. Returns `None` if fewer bytes are free.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: u64) -> Option<MemoryReservation> {
        let take = |used: u64| used.checked_add(bytes).filter(|&sum| sum <= self.limit);
        self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, take).ok()?;
        Some(MemoryReservation { budget: Arc::clone(self), bytes })
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
        self.budget.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_more_than_the_limit() {
        let budget = MemoryBudget::new(10);
        let a = budget.reserve(6).unwrap();
        assert!(budget.reserve(5).is_none());
        assert!(budget.reserve(u64::MAX).is_none());
        let _b = budget.reserve(4).unwrap();
        drop(a);
        assert!(budget.reserve(6).is_some());
    }
}
