//! Queue of received chunks for the application.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii_transfer::{InboxPolicy, Offer, ReceivedChunk};
use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Purpose of chunks and directories for a node's inbox, and the default of every transfer.
pub const INBOX: &str = octopii_transfer::INBOX;

#[derive(Debug)]
pub(crate) struct Inbox {
    received: Mutex<VecDeque<ReceivedChunk>>,
    /// Number of chunks that the limit has removed since the application last asked for one.
    displaced: AtomicU64,
    arrived: Notify,
    limit: usize,
}

impl Inbox {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            received: Mutex::default(),
            displaced: AtomicU64::new(0),
            arrived: Notify::new(),
            limit,
        }
    }

    pub(crate) fn policy(self: &Arc<Self>, dir: PathBuf) -> InboxPolicy {
        let inbox = Arc::clone(self);
        InboxPolicy::new(dir).on_received(move |chunk| inbox.push(chunk))
    }

    fn push(&self, chunk: ReceivedChunk) {
        let mut received = self.received.lock();
        received.push_back(chunk);
        // Some applications never read this queue, so it has a limit. The sender with the most
        // chunks gives way, so that it cannot displace those of another one.
        if received.len() > self.limit {
            let oldest = oldest_of_busiest_sender(&received);
            received.remove(oldest);
            self.displaced.fetch_add(1, Ordering::Relaxed);
        }
        drop(received);
        self.arrived.notify_waiters();
    }

    /// Waits for the oldest chunk of `node`. Cancel-safe.
    pub(crate) async fn take_from(&self, node: NodeId) -> ReceivedChunk {
        loop {
            let arrived = self.arrived.notified();
            if let Some(chunk) = self.try_take(|offer| offer.peer.node_id == node) {
                return chunk;
            }
            arrived.await;
        }
    }

    /// Returns the oldest chunk with a wanted offer, if one waits.
    pub(crate) fn try_take(&self, is_wanted: impl Fn(&Offer) -> bool) -> Option<ReceivedChunk> {
        let displaced = self.displaced.swap(0, Ordering::Relaxed);
        // Not logged on arrival, because an application that never asks for chunks misses nothing.
        if displaced > 0 {
            tracing::warn!(
                "`recv_chunk_verified` skips {displaced} received transfers, because more than {} \
                 were waiting. Their files are still in the inbox: call `recv_chunk_verified` more \
                 often, or raise chunk_queue",
                self.limit
            );
        }
        let mut received = self.received.lock();
        let at = received.iter().position(|chunk| is_wanted(&chunk.offer))?;
        received.remove(at)
    }
}

/// Returns the position of the oldest chunk of the sender with the most chunks. `received` is not
/// empty.
fn oldest_of_busiest_sender(received: &VecDeque<ReceivedChunk>) -> usize {
    let mut counts = BTreeMap::<NodeId, usize>::new();
    for chunk in received {
        *counts.entry(chunk.offer.peer.node_id).or_default() += 1;
    }

    let most = counts.values().max();
    let oldest = received.iter().position(|chunk| counts.get(&chunk.offer.peer.node_id) == most);
    oldest.expect("some sender has the most chunks")
}
