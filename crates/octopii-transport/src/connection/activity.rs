//! Use of a connection, measured by its open streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::connection::credit::Credit;
use crate::connection::slots::Slot;

/// Counts the streams of a connection. Each half of an open stream holds a reference.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    total: AtomicU64,
}

/// Reference that each half of an open stream holds.
#[derive(Debug)]
pub(crate) struct InUse {
    _counted: Arc<Activity>,
    _opened: Option<Arc<Opened>>,
}

/// A stream of the application that this node has opened. It ends when both halves are dropped.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) _slot: Slot,
    /// Accounts and id of a bulk stream. A peer that refuses the stream never reports about it.
    pub(crate) bulk: Option<(Arc<Credit>, u64)>,
}

impl Drop for Opened {
    fn drop(&mut self) {
        if let Some((credit, id)) = &self.bulk {
            credit.release(*id);
        }
    }
}

impl Activity {
    /// Counts a new stream and returns a reference for each half.
    pub(crate) fn stream(self: &Arc<Self>, opened: Option<Opened>) -> (InUse, InUse) {
        self.total.fetch_add(1, Ordering::Relaxed);
        let opened = opened.map(Arc::new);
        let half = || InUse { _counted: Arc::clone(self), _opened: opened.clone() };
        (half(), half())
    }

    /// Returns the number of streams opened so far.
    pub(crate) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Returns the number of open streams. A stream is open until both halves are dropped. The
    /// connection itself holds one more reference.
    pub(crate) fn open(self: &Arc<Self>) -> usize {
        Arc::strong_count(self).saturating_sub(1).div_ceil(2)
    }
}
