//! Messages from the receiver to the sender during a transfer.

use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{Executor, SendStream, StreamError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::protocol::relay::SupplierChangeRequest;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{self, MAX_REPAIRS, RepairSpan};
use crate::receiver::admission::ReceiveSession;
use crate::receiver::pipe::Pipe;
use crate::receiver::policy::notify;
use crate::receiver::write::older_version::OlderVersion;

/// Maximum interval between progress messages.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);

/// Verified bytes after which a progress message is sent at once. The sender limits the content
/// between both sides, so it needs recent values.
const PROGRESS_STEP: u64 = 2 << 20;

/// Bytes from an older version that delay such a message, at most. They take no room between both
/// sides.
const OMITTED_STEP: u64 = 62 << 20;

/// Blocks in the queue between network and disk. With the blocks that are read, verified or
/// written, a transfer holds up to 13 blocks.
pub(crate) const QUEUE: usize = 8;

/// The task that writes to the sender.
pub(crate) type ReplyTask = AbortOnDropHandle<Result<(), StreamError>>;

/// Queues of the requests to the sender.
pub(crate) struct ReplyQueues {
    pub(crate) needs: mpsc::Sender<SupplierChangeRequest>,
    pub(crate) again: mpsc::Sender<RepairSpan>,
    /// Messages with the signatures of an older version.
    pub(crate) signatures: mpsc::Sender<Vec<u8>>,
}

/// Starts a task that sends the acceptance, then progress and requests, and at last the result from
/// the returned channel. If there is no result, it resets the stream.
pub(crate) fn respond(
    executor: &Executor,
    mut send: SendStream,
    acceptance: Vec<u8>,
    session: &ReceiveSession,
    older: Option<OlderVersion>,
    activity: Arc<TransferActivity>,
) -> (ReplyTask, ReplyQueues, oneshot::Sender<Vec<u8>>) {
    let (result, mut last) = oneshot::channel::<Vec<u8>>();
    let (needs, mut needed) = mpsc::channel(1);
    let (again, mut wanted) = mpsc::channel(MAX_REPAIRS);
    let (signatures, mut signed) = mpsc::channel::<Vec<u8>>(QUEUE);
    let policy = Arc::clone(&session.policy);
    let offer = Arc::clone(&session.offer);
    let verified = Arc::clone(session.registration.verified());
    let pipe = policy.pipe(&offer);
    let tracked = Arc::clone(&session.tracked);
    let reply_task = executor.spawn(async move {
        send.write_all(&acceptance).await?;
        let mut next_progress = Instant::now() + PROGRESS_PERIOD;
        let mut progress = verified.subscribe();
        let mut reported = *progress.borrow();
        let omitted = || older.as_ref().map_or(0, OlderVersion::omitted);
        let mut omitted_before = 0;
        let mut arrived_before = 0;
        loop {
            let advanced = async {
                let step = || PROGRESS_STEP + OMITTED_STEP.min(omitted() - omitted_before);
                // Cannot fail, because this task holds the sender.
                let _ = progress.wait_for(|verified| *verified >= reported + step()).await;
            };
            tokio::select! {
                biased;
                message = &mut last => {
                    let Ok(message) = message else { return Ok(()) };
                    // A replaced file keeps its disk space while it is open.
                    drop(older);
                    answer_and_finish(&mut send, &message).await?;
                    // The transfer has ended when the sender has the result. `Transfer::drain`
                    // waits for that.
                    return send.stopped().await.map(|_| ());
                }
                Some(need) = needed.recv() => send.write_all(&protocol::relay::need(&need)).await?,
                Some(span) = wanted.recv() => {
                    let pages = older.as_ref().and_then(|older| older.request_pages(span));
                    send.write_all(&pages.unwrap_or_else(|| protocol::again(span))).await?;
                }
                _ = timeout_at(next_progress, advanced) => {
                    let before = std::mem::replace(&mut reported, *verified.borrow());
                    omitted_before = omitted();
                    notify(|| policy.progress(&offer, reported));
                    if reported != before {
                        arrived_before = activity.arrived();
                    }
                    // On a slow link, a block takes many seconds. The metrics count it as it arrives.
                    let position = reported + (activity.arrived() - arrived_before);
                    tracked.advance(position.min(offer.size.unwrap_or(u64::MAX)), 0);
                    send.write_all(&protocol::progress(reported)).await?;
                    if reported == before && pipe.as_ref().is_some_and(Pipe::is_writing) {
                        // A report of 0 after a higher one tells the sender to wait without a time
                        // limit.
                        send.write_all(&protocol::progress(0)).await?;
                    }
                    next_progress = Instant::now() + PROGRESS_PERIOD;
                }
                Some(message) = signed.recv() => send.write_all(&message).await?,
            }
        }
    });
    (AbortOnDropHandle::new(reply_task), ReplyQueues { needs, again, signatures }, result)
}

pub(crate) async fn answer_and_finish(
    send: &mut SendStream,
    answer: &[u8],
) -> Result<(), StreamError> {
    send.write_all(answer).await?;
    send.finish()
}
