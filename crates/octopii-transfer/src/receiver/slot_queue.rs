//! The slots of one class of work, and the offers that wait for them.
//!
//! Senders take turns in the order of their arrival, and each turn admits the oldest offer of one
//! sender. A sender with thousands of offers thus delays another one by a single transfer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::{FailureCode, Refusal};

/// Maximum number of waiting offers of one sender.
const MAX_OF_SENDER: usize = 128;

/// Beyond this number of waiting offers, only a sender without one can join the queue.
const MAX_OF_ALL: usize = 4096;

/// Time for which a sender keeps its position without an offer. A refused sender repeats its offer
/// within this time.
const POSITION_KEPT: Duration = Duration::from_secs(10);

pub(crate) struct SlotQueue(Mutex<QueueState>);

struct QueueState {
    /// Above 0 only if no offer waits.
    free: usize,
    senders: VecDeque<WaitingSender>,
    is_closed: bool,
}

struct WaitingSender {
    node: NodeId,
    offers: VecDeque<oneshot::Sender<Slot>>,
    /// The last time at which the queue had an offer of this sender.
    seen: Instant,
}

/// One slot. Dropping it admits the next offer.
pub(crate) struct Slot(Arc<SlotQueue>);

impl SlotQueue {
    pub(crate) fn new(slots: usize) -> Arc<Self> {
        let state = QueueState { free: slots, senders: VecDeque::new(), is_closed: false };
        Arc::new(Self(Mutex::new(state)))
    }

    /// Takes a slot if one is free.
    pub(crate) fn try_take(self: &Arc<Self>) -> Option<Slot> {
        self.0.lock().take_free().then(|| Slot(Arc::clone(self)))
    }

    /// Waits for a slot. Returns `None` if the queue is full, or at the time `until`. Cancel-safe.
    pub(crate) async fn take(
        self: &Arc<Self>,
        sender: NodeId,
        until: Instant,
    ) -> Result<Option<Slot>, Refusal> {
        let shutting_down =
            || Refusal::new(FailureCode::ShuttingDown, "the receiver is shutting down");
        let (offer, admission) = oneshot::channel();
        {
            let mut state = self.0.lock();
            if state.is_closed {
                return Err(shutting_down());
            }
            if state.take_free() {
                return Ok(Some(Slot(Arc::clone(self))));
            }
            if !state.push(sender, offer) {
                return Ok(None);
            }
        }
        timeout_at(until, admission).await.ok().transpose().map_err(|_| shutting_down())
    }

    /// Refuses the offers that wait, and all that would have to.
    pub(crate) fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.senders.clear();
    }
}

impl QueueState {
    fn take_free(&mut self) -> bool {
        let has_free = self.free > 0;
        self.free -= usize::from(has_free);
        has_free
    }

    /// Adds an offer. Returns false if the queue has no room for it.
    fn push(&mut self, node: NodeId, offer: oneshot::Sender<Slot>) -> bool {
        self.remove_abandoned();
        let all: usize = self.senders.iter().map(|sender| sender.offers.len()).sum();
        let Some(sender) = self.senders.iter_mut().find(|sender| sender.node == node) else {
            let offers = VecDeque::from([offer]);
            self.senders.push_back(WaitingSender { node, offers, seen: Instant::now() });
            return true;
        };

        let own = sender.offers.len();
        let has_room = own == 0 || (own < MAX_OF_SENDER && all < MAX_OF_ALL);
        if has_room {
            sender.offers.push_back(offer);
        }
        has_room
    }

    /// Removes the offer whose turn it is.
    fn pop(&mut self) -> Option<oneshot::Sender<Slot>> {
        self.remove_abandoned();
        let first = self.senders.iter().position(|sender| !sender.offers.is_empty())?;
        let mut sender = self.senders.remove(first)?;
        let offer = sender.offers.pop_front();
        if !sender.offers.is_empty() {
            self.senders.push_back(sender);
        }
        offer
    }

    fn remove_abandoned(&mut self) {
        let now = Instant::now();
        self.senders.retain_mut(|sender| {
            if !sender.offers.is_empty() {
                sender.seen = now;
            }
            sender.offers.retain(|offer| !offer.is_closed());
            now < sender.seen + POSITION_KEPT
        });
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        let Some(offer) = state.pop() else {
            state.free += 1;
            return;
        };
        drop(state);
        // If the offer has just ended, this drops the slot again, which admits the next one.
        drop(offer.send(Self(Arc::clone(&self.0))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_queue_has_room_for_the_first_offer_of_each_sender() {
        let queue = SlotQueue::new(0);
        let mut waiting = Vec::new();
        let mut fill = |node| {
            let before = waiting.len();
            loop {
                let (offer, admission) = oneshot::channel();
                if !queue.0.lock().push(node, offer) {
                    return waiting.len() - before;
                }
                waiting.push(admission);
            }
        };
        let counts = Vec::from_iter((0..34).map(&mut fill));
        assert_eq!(counts, [&[MAX_OF_SENDER; 32][..], &[1, 1]].concat());

        drop(waiting);
        queue.0.lock().remove_abandoned();
        tokio::time::advance(POSITION_KEPT).await;
        queue.0.lock().remove_abandoned();
        assert!(queue.0.lock().senders.is_empty());
    }
}
