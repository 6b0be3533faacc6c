//! Requests for signatures. The receiver answers them in order.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::TransferError;
use crate::protocol::blocks::signatures::{Piece, PieceSize, SignRequest, decode_signatures};

/// Requests that wait for the network.
const QUEUE: usize = 16;

/// The answer to a request. It fails if the request was empty, or if the conversation has ended.
pub(super) type SignatureAnswer = oneshot::Receiver<Vec<Piece>>;

/// The requests to one receiver.
#[derive(Debug)]
pub(super) struct SignatureRequests {
    pub(super) older_len: u64,
    pub(super) seed: u64,
    messages: mpsc::Sender<Vec<u8>>,
    state: Mutex<SignatureRequestState>,
}

#[derive(Debug, Default)]
struct SignatureRequestState {
    /// Maximum number of pieces in each expected answer, and the step that waits for it.
    unanswered: VecDeque<(usize, Option<oneshot::Sender<Vec<Piece>>>)>,
    is_stopped: bool,
}

impl SignatureRequests {
    pub(super) fn new(older_len: u64) -> (Self, mpsc::Receiver<Vec<u8>>) {
        let (messages, queue) = mpsc::channel(QUEUE);
        (Self { older_len, seed: rand::random(), messages, state: Mutex::default() }, queue)
    }

    /// Requests the signatures of any ranges. Waits only for room in the queue.
    pub(super) async fn sign(
        &self,
        size: PieceSize,
        ranges: Vec<Range<u64>>,
        is_open: bool,
    ) -> SignatureAnswer {
        let request =
            SignRequest { is_open, ..SignRequest::new(self.seed, size, ranges, self.older_len) };
        let (waiting, answer) = oneshot::channel();
        if !request.ranges.is_empty()
            && let Ok(permit) = self.messages.reserve().await
        {
            // The lock keeps both queues in the same order.
            let mut state = self.state.lock();
            if !state.is_stopped {
                state.unanswered.push_back((request.max_pieces(), Some(waiting)));
                permit.send(request.encode());
            }
        }
        answer
    }

    pub(super) fn answer(&self, body: &[u8]) -> Result<(), TransferError> {
        let next = self.state.lock().unanswered.pop_front();
        let (most, waiting) =
            next.ok_or(TransferError::Protocol("the receiver sent unrequested signatures"))?;
        let pieces = decode_signatures(body, most, self.older_len)?;
        // An error means that the search has ended without this answer.
        let _ = waiting.map(|waiting| waiting.send(pieces));
        Ok(())
    }

    /// Fails all answers, also those of later requests.
    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        state.unanswered.iter_mut().for_each(|(_, waiting)| *waiting = None);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, a receiver could keep a transfer open forever.
    #[tokio::test]
    async fn each_request_has_one_answer() {
        let (requests, _messages) = SignatureRequests::new(1 << 20);
        let answer = requests.sign(PieceSize::FINE, vec![0..9, 20..29], false).await;
        requests.answer(&[]).unwrap();
        assert_eq!(answer.await, Ok(Vec::new()));
        requests.answer(&[]).unwrap_err();
    }
}
