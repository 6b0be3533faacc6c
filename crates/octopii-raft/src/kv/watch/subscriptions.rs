//! The watches of a client: their subscriptions and their queues. No I/O and no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Poll, Waker};

use octopii_rpc::{Code, Status};

use crate::kv::keys::KEY_LIMIT;
use crate::kv::message::{KeyRange, KvChange, KvEvent};
use crate::kv::watch::message::{
    NewSubscription, Progress, Request, Update, event_bytes, range_bytes,
};

/// Size after which a request ends, in bytes.
const REQUEST_BYTES: usize = 32 << 10;

/// Maximum number of changes in the queue of a watch.
const MAX_CHANGES: usize = 1024;

/// The watches of a subscription share their changes, and so their buffers, up to this number.
const MAX_SHARED_BUFFERS: usize = 256;

/// The next item for a watch.
#[derive(Debug)]
pub enum WatchDelivery {
    /// The next changes, oldest first.
    Changes(Vec<Arc<KvChange>>),
    /// No node with a quorum has answered. The subscription continues.
    Interrupted(Status),
    /// The feed no longer serves this watch.
    Ended(WatchEndReason),
}

/// The reason why a feed no longer serves a watch.
#[derive(Debug, Clone)]
pub enum WatchEndReason {
    /// The watch is too slow, or the nodes do not push. It continues by polling.
    Poll {
        /// Revision to continue with.
        from: u64,
    },
    /// The node no longer has the next changes.
    Compacted {
        /// First revision that it can return.
        first: u64,
    },
    /// The node is at its limit.
    Refused {
        /// Revision to continue with.
        from: u64,
        /// Whether another node, or an earlier feed, had accepted the watch.
        was_accepted: bool,
        /// The error for the application.
        status: Status,
    },
}

#[derive(Default)]
pub(super) struct ClientSubscriptions {
    /// Bytes that can wait for one watch.
    buffer: usize,
    watches: BTreeMap<u64, WatchQueue>,
    by_id: BTreeMap<u64, ClientSubscription>,
    /// The id of each subscription, by its keys and its next revision.
    by_position: BTreeMap<(Arc<KeyRange>, u64), u64>,
    /// Latest id of a watch or a subscription.
    last_id: u64,
    /// The current feed has been asked for the subscriptions up to this id.
    last_sent: u64,
    /// Subscriptions that the current feed has yet to remove.
    removed: Vec<u64>,
    /// Progress of the current feed. It applies to all subscriptions at once, so idle ones need no
    /// work.
    progress: Progress,
    /// An earlier feed has accepted the subscriptions up to this id.
    last_accepted: u64,
    is_polling: bool,
    is_interrupted: bool,
    /// Tasks to wake after the lock is released.
    pub(super) ready: Vec<Waker>,
}

struct ClientSubscription {
    keys: Arc<KeyRange>,
    /// The feed will deliver every change from this revision on.
    next: u64,
    watches: BTreeSet<u64>,
}

#[derive(Default)]
struct WatchQueue {
    subscription: u64,
    from: u64,
    queue: Vec<Arc<KvChange>>,
    bytes: usize,
    interruption: Option<Status>,
    end: Option<WatchEndReason>,
    waker: Option<Waker>,
}

impl ClientSubscriptions {
    pub(super) fn new(buffer: usize) -> Self {
        Self { buffer, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Adds a watch and returns its id. Returns `None` while watches have to poll.
    pub(super) fn add_watch(&mut self, keys: &KeyRange, from: u64) -> Option<u64> {
        if self.is_polling {
            return None;
        }
        // The rest of a longer bound selects no other keys. It could exceed the limit of a request.
        let bound = |key: &[u8]| key[..key.len().min(KEY_LIMIT + 1)].to_vec();
        let keys = KeyRange { start: bound(&keys.start), end: keys.end.as_deref().map(bound) };
        let id = self.new_id();
        self.watches.insert(id, WatchQueue { from, ..WatchQueue::default() });
        self.subscribe(id, Arc::new(keys), from);
        Some(id)
    }

    pub(super) fn remove_watch(&mut self, id: u64) {
        if let Some(watch) = self.watches.remove(&id) {
            self.unsubscribe(id, watch.subscription);
        }
    }

    pub(super) fn poll_watch(&mut self, id: u64, waker: &Waker) -> Poll<WatchDelivery> {
        let watch = self.watches.get_mut(&id).expect("only its owner removes a watch");
        Poll::Ready(if !watch.queue.is_empty() {
            watch.bytes = 0;
            WatchDelivery::Changes(std::mem::take(&mut watch.queue))
        } else if let Some(end) = &watch.end {
            WatchDelivery::Ended(end.clone())
        } else if let Some(status) = watch.interruption.take() {
            WatchDelivery::Interrupted(status)
        } else {
            watch.waker = Some(waker.clone());
            return Poll::Pending;
        })
    }

    /// Returns the first revision that a watch may not have received. Call it only after
    /// `poll_watch` was pending.
    pub(super) fn idle_position(&self, id: u64) -> u64 {
        self.position(self.watches[&id].subscription)
    }

    /// Returns whether [`next_request`](Self::next_request) has something to send.
    pub(super) fn has_request(&self) -> bool {
        !self.removed.is_empty()
            || self.by_id.last_key_value().is_some_and(|(id, _)| *id > self.last_sent)
    }

    pub(super) fn next_request(&mut self) -> Request {
        let first = self.removed.len().saturating_sub(REQUEST_BYTES / size_of::<u64>());
        let mut request = Request { remove: self.removed.split_off(first), add: Vec::new() };
        let mut bytes = 0;
        for (id, ClientSubscription { keys, next, .. }) in self.by_id.range(self.last_sent + 1..) {
            // All removals come first, because they make room at the node.
            if bytes > REQUEST_BYTES || !self.removed.is_empty() {
                break;
            }
            self.last_sent = *id;
            bytes = bytes + size_of::<NewSubscription>() + range_bytes(keys);
            request.add.push(NewSubscription { id: *id, keys: KeyRange::clone(keys), from: *next });
        }
        request
    }

    pub(super) fn apply(&mut self, update: Update) {
        let mut events = update.events.into_iter().peekable();
        while let Some(revision) = events.peek().map(|first| first.revision) {
            let mut changes = BTreeMap::<u64, Vec<KvEvent>>::new();
            while let Some(selected) = events.next_if(|next| next.revision == revision) {
                let copies = std::iter::repeat_n(selected.event, selected.ids.len());
                for (id, event) in selected.ids.into_iter().zip(copies) {
                    changes.entry(id).or_default().push(event);
                }
            }
            changes
                .into_iter()
                .for_each(|(id, events)| self.deliver(id, KvChange { revision, events }));
        }
        for (id, first) in update.compacted {
            self.end(id, |from| (from < first).then_some(WatchEndReason::Compacted { first }));
        }
        for id in update.refused {
            let message = format!(
                "the node is at its limit of {} watches: watch prefixes instead of single keys, or raise `watches.max`",
                update.limit
            );
            let status = Status::new(Code::ResourceExhausted, message).nested();
            let was_accepted = id <= self.last_accepted;
            self.end(id, |from| {
                Some(WatchEndReason::Refused { from, was_accepted, status: status.clone() })
            });
        }
        // A new subscription in the past lowers the progress, but not that of the older ones.
        if update.progress.next >= self.progress.next {
            self.progress = update.progress;
        }
    }

    /// Prepares for a new feed, which continues where the current one has ended.
    pub(super) fn restart(&mut self) {
        for id in Vec::from_iter(self.by_id.keys().copied()) {
            self.advance(id, self.position(id));
        }
        self.last_accepted = self.last_accepted.max(self.progress.last_id);
        self.last_sent = 0;
        self.removed = Vec::new();
        self.progress = Progress::default();
    }

    /// Sets whether all watches have to poll, including later ones.
    pub(super) fn set_polling(&mut self, is_polling: bool) {
        self.is_polling = is_polling;
        while is_polling && let Some(id) = self.by_id.keys().next() {
            self.end(*id, |from| Some(WatchEndReason::Poll { from }));
        }
    }

    /// Reports an outage to all watches. `None` withdraws the reports that they have not read.
    pub(super) fn set_interruption(&mut self, status: Option<&Status>) {
        if std::mem::replace(&mut self.is_interrupted, status.is_some()) || status.is_some() {
            for watch in self.watches.values_mut() {
                watch.interruption = status.cloned();
                if status.is_some() {
                    self.ready.extend(watch.waker.take());
                }
            }
        }
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the first revision that a subscription may not have received.
    fn position(&self, id: u64) -> u64 {
        self.by_id[&id].next.max(if id <= self.progress.last_id { self.progress.next } else { 0 })
    }

    /// Adds a watch to a subscription that has yet to deliver all changes from the revision `from`
    /// on.
    fn subscribe(&mut self, watch: u64, keys: Arc<KeyRange>, from: u64) {
        let position = (Arc::clone(&keys), from);
        let id = match self.by_position.range(..=&position).next_back() {
            Some(((other, _), id)) if *other == keys => *id,
            _ => {
                let id = self.new_id();
                self.by_position.insert(position, id);
                self.by_id
                    .insert(id, ClientSubscription { keys, next: from, watches: BTreeSet::new() });
                id
            }
        };
        self.assign(watch, id);
    }

    fn assign(&mut self, watch: u64, id: u64) {
        self.watches.entry(watch).and_modify(|watch| watch.subscription = id);
        self.by_id.entry(id).and_modify(|subscription| subscription.watches.extend([watch]));
    }

    fn unsubscribe(&mut self, watch: u64, id: u64) {
        if self
            .by_id
            .get_mut(&id)
            .is_some_and(|it| it.watches.remove(&watch) && it.watches.is_empty())
        {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: u64) -> Option<ClientSubscription> {
        let subscription = self.by_id.remove(&id)?;
        self.by_position.remove(&(Arc::clone(&subscription.keys), subscription.next));
        self.removed.extend((id <= self.last_sent).then_some(id));
        Some(subscription)
    }

    /// Sets the next revision of a subscription. If another one with its keys is there, that one
    /// takes its watches.
    fn advance(&mut self, id: u64, next: u64) {
        let Some(subscription) = self.by_id.get_mut(&id).filter(|it| it.next < next) else {
            return;
        };
        let keys = Arc::clone(&subscription.keys);
        if let Some(&other) = self.by_position.get(&(Arc::clone(&keys), next)) {
            self.remove(id)
                .into_iter()
                .flat_map(|it| it.watches)
                .for_each(|watch| self.assign(watch, other));
        } else {
            self.by_position
                .remove(&(Arc::clone(&keys), std::mem::replace(&mut subscription.next, next)));
            self.by_position.insert((keys, next), id);
        }
    }

    fn deliver(&mut self, id: u64, change: KvChange) {
        // The node may not have received the removal yet.
        let Some(subscription) = self.by_id.get(&id) else { return };
        let limit = self.buffer.saturating_mul(subscription.watches.len().min(MAX_SHARED_BUFFERS));
        let bytes: usize = change.events.iter().map(event_bytes).sum();
        let change = Arc::new(change);
        let mut too_slow = Vec::new();
        for watch_id in &subscription.watches {
            let Some(watch) =
                self.watches.get_mut(watch_id).filter(|it| it.from <= change.revision)
            else {
                continue;
            };
            watch.bytes += bytes;
            match watch.queue.first() {
                Some(oldest) if watch.bytes > limit || watch.queue.len() >= MAX_CHANGES => {
                    watch.end = Some(WatchEndReason::Poll { from: oldest.revision });
                    watch.queue = Vec::new();
                    too_slow.push(*watch_id);
                }
                _ => watch.queue.push(Arc::clone(&change)),
            }
            self.ready.extend(watch.waker.take());
        }
        too_slow.into_iter().for_each(|watch| self.unsubscribe(watch, id));
        self.advance(id, change.revision.saturating_add(1));
    }

    /// Removes a subscription. `reason` gets the next revision of each watch. After `None`, the
    /// watch subscribes again.
    fn end(&mut self, id: u64, reason: impl Fn(u64) -> Option<WatchEndReason>) {
        let position = self.by_id.contains_key(&id).then(|| self.position(id));
        let Some((position, ClientSubscription { keys, watches, .. })) =
            position.zip(self.remove(id))
        else {
            return;
        };
        for watch_id in watches {
            let Some(watch) = self.watches.get_mut(&watch_id) else { continue };
            let from = watch.from.max(position);
            watch.from = from;
            watch.end = reason(from);
            if watch.end.is_some() {
                self.ready.extend(watch.waker.take());
            } else {
                self.subscribe(watch_id, Arc::clone(&keys), from);
            }
        }
    }
}
