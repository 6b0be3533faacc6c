//! Queue of received chunks for the application.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use octopii_transfer::{InboxPolicy, Offer, ReceivedChunk};
use octopii_transport::{ConnectError, NodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Purpose of chunks and directories for a node's inbox, and the default of every transfer.
pub const INBOX: &str = octopii_transfer::INBOX;

#[derive(Debug)]
pub(crate) struct Inbox {
    received: Mutex<VecDeque<ReceivedChunk>>,
    /// For each sender, the chunks that the limit has removed and the application has not heard of.
    displaced: Mutex<BTreeMap<NodeId, DisplacedChunks>>,
    arrived: Notify,
    limit: usize,
}

#[derive(Debug)]
struct DisplacedChunks {
    first: Offer,
    count: u64,
}

impl Inbox {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            received: Mutex::default(),
            displaced: Mutex::default(),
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
            let first = received.remove(oldest).expect("the position is in the queue").offer;
            let mut displaced = self.displaced.lock();
            displaced
                .entry(first.peer.node_id)
                .or_insert(DisplacedChunks { first, count: 0 })
                .count += 1;
        }
        drop(received);
        self.arrived.notify_waiters();
    }

    /// Waits for the oldest chunk of `node`. Cancel-safe.
    pub(crate) async fn take_from(&self, node: NodeId) -> Result<ReceivedChunk, ConnectError> {
        loop {
            let arrived = self.arrived.notified();
            if let Some(chunk) = self.try_take(|offer| offer.peer.node_id == node) {
                return chunk;
            }
            arrived.await;
        }
    }

    /// Returns the oldest chunk with a wanted offer, if one waits. Fails once after the limit has
    /// removed such chunks.
    pub(crate) fn try_take(
        &self,
        is_wanted: impl Fn(&Offer) -> bool,
    ) -> Option<Result<ReceivedChunk, ConnectError>> {
        let mut received = self.received.lock();
        let missed = self.displaced.lock().extract_if(.., |_, it| is_wanted(&it.first)).next();
        if let Some((_, DisplacedChunks { count, .. })) = missed {
            return Some(Err(ConnectError::ChunksSkipped(count)));
        }
        let at = received.iter().position(|chunk| is_wanted(&chunk.offer))?;
        received.remove(at).map(Ok)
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
