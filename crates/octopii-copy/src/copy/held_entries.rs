//! Holds back the changed entries of directories that are transferred at the same time.
//!
//! The line for an entry does not name its directory, so it must stand directly above the outcome
//! of that directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::outcome_queue::OutputPosition;
use crate::event::{Event, Events};

/// The entries of the items without a reported outcome. Dropping it reports them, so that a stopped
/// job still names what it has changed.
pub(super) struct HeldEntries {
    events: Events,
    held: Arc<Mutex<BTreeMap<OutputPosition, Vec<Event>>>>,
}

impl HeldEntries {
    pub(super) fn new(events: &Events) -> Self {
        Self { events: Arc::clone(events), held: Arc::default() }
    }

    /// Returns the observer for the transfer of one item. It passes all other events on.
    pub(super) fn holding(&self, position: OutputPosition) -> Events {
        let events = Arc::clone(&self.events);
        let held = Arc::clone(&self.held);
        Arc::new(move |event| match event {
            Event::Entry(_) => held.lock().entry(position).or_default().push(event),
            _ => events(event),
        })
    }

    /// Forgets the entries of one item, because its next transfer lists them again.
    pub(super) fn discard(&self, position: OutputPosition) {
        self.held.lock().remove(&position);
    }

    /// Reports the entries of one item.
    pub(super) fn report(&self, position: OutputPosition) {
        let entries = self.held.lock().remove(&position);
        entries.into_iter().flatten().for_each(&*self.events);
    }
}

impl Drop for HeldEntries {
    fn drop(&mut self) {
        let held = std::mem::take(&mut *self.held.lock());
        held.into_values().flatten().for_each(&*self.events);
    }
}
