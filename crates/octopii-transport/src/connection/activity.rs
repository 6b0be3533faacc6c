//! Use of a connection, measured by its open streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::connection::credit::FlowCredit;
use crate::connection::slots::StreamSlot;

/// Counts the streams of a connection. Each half of an open stream holds a reference.
#[derive(Debug, Default)]
pub(crate) struct StreamActivity {
    total: AtomicU64,
}

/// Reference that each half of an open stream holds.
#[derive(Debug)]
pub(crate) struct ActivityGuard {
    _counted: Arc<StreamActivity>,
    _opened: Option<Arc<OutgoingStreamGuard>>,
}

/// A stream of the application that this node has opened. It ends when both halves are dropped.
#[derive(Debug)]
pub(crate) struct OutgoingStreamGuard {
    pub(crate) _slot: StreamSlot,
    /// Accounts and id of a bulk stream. A peer that refuses the stream never reports about it.
    pub(crate) bulk: Option<(Arc<FlowCredit>, u64)>,
}

impl Drop for OutgoingStreamGuard {
    fn drop(&mut self) {
        if let Some((credit, id)) = &self.bulk {
            credit.release(*id);
        }
    }
}

impl StreamActivity {
    /// Counts a new stream and returns a reference for each half.
    pub(crate) fn stream(
        self: &Arc<Self>,
        opened: Option<OutgoingStreamGuard>,
    ) -> (ActivityGuard, ActivityGuard) {
        self.total.fetch_add(1, Ordering::Relaxed);
        let opened = opened.map(Arc::new);
        let half = || ActivityGuard { _counted: Arc::clone(self), _opened: opened.clone() };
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
