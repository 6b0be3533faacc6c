//! Restores the order of concurrent append requests.
//!
//! A leader sends several append requests before it receives the first response. Each request is a
//! separate RPC, so they can arrive in any order. Out of order, all but the first would conflict
//! with the log. Therefore the leader numbers the requests of a sequence, and the receiver passes
//! them to consensus in this order.

use std::collections::BTreeMap;

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::network::message::AppendPosition;

/// Maximum number of requests per sequence that wait for an earlier one.
const MAX_WAITING: usize = 128;

/// The current sequence of each leader. A new sequence replaces the previous one of the same
/// leader.
#[derive(Debug, Default)]
pub(crate) struct AppendOrder {
    sequences: Mutex<BTreeMap<NodeId, AppendSequence>>,
}

#[derive(Debug)]
struct AppendSequence {
    id: (u64, u64),
    next: u64,
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

/// The request cannot be processed: a new sequence has replaced its sequence, its number is
/// outdated, or too many requests wait.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SequenceClosed;

/// Permission to pass a request to consensus. Dropping it admits the next request of the sequence.
#[derive(Debug)]
pub(crate) struct AppendPermit<'a> {
    order: &'a AppendOrder,
    from: NodeId,
    position: AppendPosition,
}

impl AppendOrder {
    /// Waits until all earlier requests of the sequence have been passed to consensus.
    ///
    /// Cancel-safe. However, the sequence ends with a cancelled request: its later requests never
    /// get a permit.
    pub(crate) async fn wait_for_turn(
        &self,
        from: NodeId,
        position: AppendPosition,
    ) -> Result<AppendPermit<'_>, SequenceClosed> {
        let waiting = {
            let mut sequences = self.sequences.lock();
            let id = position.sequence;
            if sequences.get(&from).is_none_or(|current| current.id < id) {
                sequences.insert(from, AppendSequence { id, next: 0, waiting: BTreeMap::new() });
            }
            let current = sequences
                .get_mut(&from)
                .filter(|current| current.id == id)
                .ok_or(SequenceClosed)?;
            if position.number < current.next || current.waiting.len() >= MAX_WAITING {
                return Err(SequenceClosed);
            }
            (position.number > current.next).then(|| {
                let (wake, woken) = oneshot::channel();
                current.waiting.insert(position.number, wake);
                woken
            })
        };
        if let Some(woken) = waiting {
            woken.await.map_err(|_| SequenceClosed)?;
        }
        Ok(AppendPermit { order: self, from, position })
    }
}

impl Drop for AppendPermit<'_> {
    fn drop(&mut self) {
        let mut sequences = self.order.sequences.lock();
        let current =
            sequences.get_mut(&self.from).filter(|current| current.id == self.position.sequence);
        if let Some(current) = current {
            current.next = self.position.number + 1;
            if let Some(wake) = current.waiting.remove(&current.next) {
                // The send fails if the waiting request was cancelled. The leader then starts a new
                // sequence.
                let _ = wake.send(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn position(sequence: u64, number: u64) -> AppendPosition {
        AppendPosition { sequence: (1, sequence), number }
    }

    #[test]
    fn requests_pass_in_the_order_of_their_numbers() {
        let order = AppendOrder::default();
        let first = order.wait_for_turn(1, position(7, 0)).now_or_never().unwrap().unwrap();
        let mut third = Box::pin(order.wait_for_turn(1, position(7, 2)));
        let mut second = Box::pin(order.wait_for_turn(1, position(7, 1)));
        assert!(
            third.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none()
        );
        drop(first);
        assert!(third.as_mut().now_or_never().is_none());
        drop(second.as_mut().now_or_never().unwrap().unwrap());
        assert!(third.as_mut().now_or_never().is_some());
    }

    #[test]
    fn a_request_can_arrive_before_the_first_of_its_sequence() {
        let order = AppendOrder::default();
        drop(order.wait_for_turn(1, position(6, 0)));
        let mut second = Box::pin(order.wait_for_turn(1, position(7, 1)));
        assert!(second.as_mut().now_or_never().is_none());
        drop(order.wait_for_turn(1, position(7, 0)).now_or_never().unwrap().unwrap());
        assert!(second.as_mut().now_or_never().unwrap().is_ok());
    }

    #[test]
    fn a_new_sequence_closes_the_previous_one() {
        let order = AppendOrder::default();
        let mut stuck = Box::pin(order.wait_for_turn(1, position(7, 1)));
        assert!(stuck.as_mut().now_or_never().is_none());
        let _permit = order.wait_for_turn(1, position(8, 0)).now_or_never().unwrap().unwrap();
        assert_eq!(stuck.as_mut().now_or_never().unwrap().unwrap_err(), SequenceClosed);
        assert!(order.wait_for_turn(1, position(7, 2)).now_or_never().unwrap().is_err());
        assert!(
            order.wait_for_turn(2, position(7, 0)).now_or_never().unwrap().is_ok(),
            "each leader has its own sequence"
        );
    }
}
