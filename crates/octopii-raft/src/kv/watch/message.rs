//! Messages of a feed. They travel in bincode, so their fields keep their order.

use serde::{Deserialize, Serialize};

use crate::kv::message::{KeyRange, KvEvent};

/// Changes the subscriptions of a feed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Request {
    /// Ids of subscriptions to end. Unknown ones are ignored.
    pub(super) remove: Vec<u64>,
    pub(super) add: Vec<NewSubscription>,
}

impl Request {
    /// Returns the keys of the new subscriptions.
    pub fn keys(&self) -> impl Iterator<Item = &KeyRange> {
        self.add.iter().map(|new| &new.keys)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NewSubscription {
    /// Higher than all earlier ids of the feed, and than 0.
    pub(super) id: u64,
    pub(super) keys: KeyRange,
    /// First revision to send.
    pub(super) from: u64,
}

/// News for the subscriptions of a feed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Update {
    /// In order for each subscription. Its events of one revision are adjacent, and in one update.
    pub(super) events: Vec<SelectedEvent>,
    /// Subscriptions that have ended, each with the first revision of the history.
    pub(super) compacted: Vec<(u64, u64)>,
    /// Subscriptions that the node has no room for.
    pub(super) refused: Vec<u64>,
    /// The limit of the node, for the message of a refusal.
    pub(super) limit: u64,
    pub(super) progress: Progress,
    /// Whether a quorum has just confirmed that the node is current.
    pub(super) is_confirmed: bool,
}

/// An event, and the ids of the subscriptions that receive it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SelectedEvent<E = KvEvent> {
    pub(super) revision: u64,
    pub(super) event: E,
    pub(super) ids: Vec<u64>,
}

/// The subscriptions up to `last_id` have received all changes before the revision `next`.
#[derive(Debug, Default, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) last_id: u64,
    pub(super) next: u64,
}

/// Returns the approximate memory of a queued event, in bytes.
pub(super) fn event_bytes(event: &KvEvent) -> usize {
    192 + event.key.len() + event.value.as_ref().map_or(0, Vec::len)
}

pub(super) fn range_bytes(keys: &KeyRange) -> usize {
    keys.start.len() + keys.end.as_ref().map_or(0, Vec::len)
}
