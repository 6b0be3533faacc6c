//! Tracks the open views of the store. A compaction keeps the entries and files that they can read.
//!
//! fjall does the same, but updates its result only in the writes that the store does not use.

use std::sync::{Arc, Weak};

use fjall::{Database, Snapshot};
use lsm_tree::SeqNo;
use parking_lot::Mutex;

#[derive(Clone)]
pub(super) struct OpenViews {
    database: Database,
    /// Oldest first.
    open: Arc<Mutex<Vec<Weak<Snapshot>>>>,
}

impl OpenViews {
    pub(super) fn new(database: &Database) -> Self {
        Self { database: database.clone(), open: Arc::default() }
    }

    pub(super) fn open(&self) -> Arc<Snapshot> {
        let mut open = self.open.lock();
        let snapshot = Arc::new(self.database.snapshot());
        open.retain(|view| view.strong_count() > 0);
        open.push(Arc::downgrade(&snapshot));
        snapshot
    }

    /// Returns the lowest sequence number of all views, including those that are opened later.
    pub(super) fn oldest(&self) -> SeqNo {
        let open = self.open.lock();
        open.iter()
            .find_map(Weak::upgrade)
            .map_or_else(|| self.database.visible_seqno(), |view| view.seqno())
    }
}
