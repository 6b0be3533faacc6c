//! The subscriptions of all clients of a node. Queues each applied event for the clients that watch
//! its key.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::apply::state::HistoryObserver;
use crate::kv::keys::split_event;
use crate::kv::message::{KeyRange, KvEvent};
use crate::kv::watch::index::RangeIndex;
use crate::kv::watch::message::{SelectedEvent, event_bytes, range_bytes};
use crate::store::history::next_event;

/// Statistics of the watches that a node pushes changes to. Watches that poll do not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchStats {
    /// Current watches. Watches of one client for the same keys count once.
    pub watches: u64,
    /// Watches that the node has refused since its start, because it was at its limit.
    pub refused: u64,
    /// How often a client has had to catch up from the history since the node started, because its
    /// queue was full.
    pub overflows: u64,
}

pub(super) struct WatchRegistry {
    /// Maximum [`weight`] of all subscriptions.
    pub(super) limit: usize,
    /// Maximum size of the queue of a session.
    pub(super) queue_bytes: usize,
    state: Mutex<RegistryState>,
}

#[derive(Default)]
struct RegistryState {
    /// The latest revision that the queues account for.
    revision: u64,
    /// The values are the ids of a session and of its subscription.
    index: RangeIndex<(u64, u64)>,
    queues: BTreeMap<u64, SessionQueue>,
    last_session: u64,
    weight: usize,
    stats: WatchStats,
    is_closed: bool,
}

struct SessionQueue {
    pending: PendingEvents,
    bytes: usize,
    wake: Arc<Notify>,
}

/// The changes for a session since it last took them.
#[derive(Default)]
pub(super) struct PendingEvents {
    pub(super) events: Vec<SelectedEvent<Arc<KvEvent>>>,
    /// The events from this revision on are only in the history.
    pub(super) missed_from: Option<u64>,
}

/// Returns the share of a subscription in the limit. Long keys count more, so the limit also bounds
/// the memory.
fn weight(keys: &KeyRange) -> usize {
    1 + range_bytes(keys) / 1024
}

impl WatchRegistry {
    pub(super) fn new(limit: usize, queue_bytes: usize) -> Self {
        Self { limit, queue_bytes, state: Mutex::default() }
    }

    pub(super) fn stats(&self) -> WatchStats {
        self.state.lock().stats
    }

    /// Adds a session and returns its id. `wake` is notified when it has pending events.
    pub(super) fn open(&self, wake: Arc<Notify>) -> u64 {
        let mut state = self.state.lock();
        state.last_session += 1;
        let session = state.last_session;
        state
            .queues
            .insert(session, SessionQueue { pending: PendingEvents::default(), bytes: 0, wake });
        session
    }

    /// Drops the queue of a session. The caller still has to remove its subscriptions.
    pub(super) fn end(&self, session: u64) {
        self.state.lock().queues.remove(&session);
    }

    /// Ends all sessions, also later ones.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.queues.values().for_each(|queue| queue.wake.notify_one());
    }

    /// Adds a subscription and returns the first revision that is queued for it. Returns `None` at
    /// the limit.
    pub(super) fn add(&self, session: u64, id: u64, keys: &Arc<KeyRange>) -> Option<u64> {
        let mut state = self.state.lock();
        if state.weight + weight(keys) > self.limit {
            state.stats.refused += 1;
            return None;
        }
        state.weight += weight(keys);
        state.stats.watches += 1;
        state.index.insert(Arc::clone(keys), (session, id));
        Some(state.revision + 1)
    }

    pub(super) fn remove(&self, session: u64, id: u64, keys: &KeyRange) {
        let mut state = self.state.lock();
        state.weight -= weight(keys);
        state.stats.watches -= 1;
        state.index.remove(keys, (session, id));
    }

    /// Returns the events of a session, and the first revision after them. Returns `None` if the
    /// registry is closed.
    pub(super) fn take(&self, session: u64) -> Option<(PendingEvents, u64)> {
        let state = &mut *self.state.lock();
        if state.is_closed {
            return None;
        }
        let queue = state.queues.get_mut(&session)?;
        queue.bytes = 0;
        Some((std::mem::take(&mut queue.pending), state.revision + 1))
    }
}

impl HistoryObserver for WatchRegistry {
    fn applied(&self, revision: u64, mut events: &[u8]) -> io::Result<()> {
        let RegistryState { revision: latest, index, queues, stats, .. } = &mut *self.state.lock();
        *latest = revision;
        while !events.is_empty() && !queues.is_empty() {
            let (revision, event) = next_event(&mut events)?;
            let (key, value) = split_event(event)?;
            let mut shared = None;
            index.find(key, |(session, id)| {
                if let Some(queue) =
                    queues.get_mut(&session).filter(|queue| queue.pending.missed_from.is_none())
                {
                    let event = || {
                        Arc::new(KvEvent { key: key.to_vec(), value: value.map(<[u8]>::to_vec) })
                    };
                    queue.push(revision, shared.get_or_insert_with(event), id);
                    if queue.bytes > self.queue_bytes {
                        stats.overflows += 1;
                        queue.miss_from(revision);
                    }
                }
            });
        }
        Ok(())
    }

    fn reached(&self, revision: u64) {
        let mut state = self.state.lock();
        if revision > state.revision {
            let first_missed = std::mem::replace(&mut state.revision, revision) + 1;
            state.queues.values_mut().for_each(|queue| queue.miss_from(first_missed));
        }
    }
}

impl SessionQueue {
    fn push(&mut self, revision: u64, event: &Arc<KvEvent>, id: u64) {
        self.bytes += size_of_val(&id);
        match self.pending.events.last_mut() {
            Some(last) if Arc::ptr_eq(&last.event, event) => return last.ids.push(id),
            Some(_) => {}
            None => self.wake.notify_one(),
        }
        self.bytes += event_bytes(event);
        self.pending.events.push(SelectedEvent {
            revision,
            event: Arc::clone(event),
            ids: vec![id],
        });
    }

    /// Leaves all events from `revision` on to the history. A revision is never split between both.
    fn miss_from(&mut self, revision: u64) {
        let PendingEvents { events, missed_from } = &mut self.pending;
        events.truncate(events.partition_point(|queued| queued.revision < revision));
        missed_from.get_or_insert(revision);
        self.wake.notify_one();
    }
}
