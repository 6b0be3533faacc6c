//! Answers the requests of a sender for signatures of the older version.

use std::sync::Arc;

use octopii_transport::Executor;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::TransferError;
use crate::protocol::blocks::signatures::{Piece, PieceCutter, SignRequest, signatures};
use crate::protocol::transfer_activity::TransferActivity;
use crate::receiver::write::older_version::OlderVersion;

/// Requests that wait for their answer. More stop the reading of the stream.
const QUEUE: usize = 16;

/// A transfer can have this number of requests, and one more for each [`BYTES_PER_REQUEST`] of its
/// content. Otherwise, a sender could keep the disk busy forever.
const FREE_REQUESTS: u64 = 64;
const BYTES_PER_REQUEST: u64 = 256 << 10;

/// A task that answers requests in order.
#[derive(Debug)]
pub(crate) struct PieceSignatureTask {
    requests: mpsc::Sender<SignRequest>,
    older_len: u64,
    allowed: u64,
    _task: AbortOnDropHandle<()>,
}

impl PieceSignatureTask {
    /// Starts the task for a transfer of `size` bytes. It sends its answers to `replies`.
    pub(crate) fn start(
        executor: &Executor,
        older: OlderVersion,
        size: u64,
        activity: Arc<TransferActivity>,
        replies: mpsc::Sender<Vec<u8>>,
    ) -> Self {
        let (requests, mut queue) = mpsc::channel(QUEUE);
        let on = executor.clone();
        let older_len = older.len;
        let task = executor.spawn(async move {
            let mut open = None;
            while let Some(request) = queue.recv().await {
                let older = older.clone();
                let activity = Arc::clone(&activity);
                let signing =
                    move || (signatures(&sign(&older, &request, &mut open, &activity)), open);
                let answer;
                (answer, open) = on.blocking(signing).await;
                // An error means that the transfer has ended.
                if replies.send(answer).await.is_err() {
                    return;
                }
            }
        });
        let allowed = FREE_REQUESTS + size / BYTES_PER_REQUEST;
        Self { requests, older_len, allowed, _task: AbortOnDropHandle::new(task) }
    }

    /// Queues a request. Waits while the queue is full.
    pub(crate) async fn request(&mut self, body: &[u8]) -> Result<(), TransferError> {
        let request = SignRequest::decode(body, self.older_len)?;
        let left = self.allowed.checked_sub(1);
        self.allowed =
            left.ok_or(TransferError::Protocol("the sender requests too many signatures"))?;
        // An error means that the stream to the sender has failed. The reader of the stream notices
        // that too.
        let _ = self.requests.send(request).await;
        Ok(())
    }
}

/// Returns the pieces for a request. `open` holds the end of the latest open request. Blocks the
/// thread.
fn sign(
    older: &OlderVersion,
    request: &SignRequest,
    open: &mut Option<PieceCutter>,
    activity: &TransferActivity,
) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut found = |at, bytes: &[u8]| pieces.push(Piece::of(at, bytes, request.seed));
    for (n, range) in request.ranges.iter().enumerate() {
        let continued = open
            .take_if(|open| request.is_open && n == 0 && open.continues(request.size, range.start));
        let mut cutter = continued.unwrap_or_else(|| PieceCutter::new(request.size, range.start));
        // The older version can be unreadable or shorter by now. The sender then sends this
        // content.
        if older.cut(&mut cutter, range.clone(), activity, &mut found).is_err() {
            continue;
        }
        if request.is_open && n + 1 == request.ranges.len() && range.end < older.len {
            *open = Some(cutter);
        } else {
            cutter.finish(&mut found);
        }
    }
    pieces
}
