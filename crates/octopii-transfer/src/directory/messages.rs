//! Reads and writes the messages of a directory transfer.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use octopii_transport::{RecvStream, SendStream, StreamError};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::protocol::{self, OpenMessage, Tag, TreeHeader};
use crate::protocol::blocks::buffer_pool::BufferPool;
use crate::protocol::framing::HEADER_LEN;
use crate::protocol::transfer_activity::TransferActivity;
use crate::{FailureCode, TransferError};

/// Maximum time without a message. After it, the writer sends an alive message.
const ALIVE: Duration = Duration::from_secs(1);

/// Maximum memory that is allocated for a body before its content arrives, in bytes.
const BODY_STEP: usize = 256 << 10;

/// A received message.
#[derive(Debug)]
pub(crate) struct TreeMessage {
    pub(crate) tag: Tag,
    pub(crate) body: Bytes,
}

/// Reads the version and the open message. Not cancel-safe.
pub(crate) async fn read_opening(recv: &mut RecvStream) -> Result<OpenMessage, TransferError> {
    let mut version = [0];
    recv.read_exact(&mut version).await?;
    if version[0] != protocol::VERSION {
        let message = format!(
            "the receiver supports only version {} of the directory protocol",
            protocol::VERSION
        );
        return Err(TransferError::unacceptable(FailureCode::UnsupportedVersion, message));
    }
    let TreeMessage { tag, body } = read_message(recv).await?;
    match tag {
        Tag::Open => Ok(protocol::decode_open(&body)?),
        _ => Err(TransferError::Protocol(
            "a directory transfer did not begin with its opening request",
        )),
    }
}

/// Reads one message. Checks its length against the limit of its tag. Not cancel-safe.
pub(crate) async fn read_message(recv: &mut RecvStream) -> Result<TreeMessage, TransferError> {
    read_recording_activity(recv, &Arc::default(), &TransferActivity::default()).await
}

async fn read_recording_activity(
    recv: &mut RecvStream,
    buffers: &Arc<BufferPool>,
    activity: &TransferActivity,
) -> Result<TreeMessage, TransferError> {
    let mut header = [0; HEADER_LEN];
    recv.read_exact(&mut header).await?;
    let TreeHeader { tag, len } = TreeHeader::decode(header)?;
    let mut buffer = buffers.take(0);
    let body = buffer.as_mut_vec();
    while let missing @ 1.. = len - body.len() {
        body.reserve(missing.min(BODY_STEP));
        recv.read_into(&mut body.limit(missing)).await?;
        if tag != Tag::Alive {
            activity.advance();
        }
    }
    match tag {
        Tag::Alive => activity.alive(protocol::decode_alive(body)?),
        _ => activity.advance(),
    }
    Ok(TreeMessage { tag, body: buffer.freeze() })
}

/// Reads messages until an error occurs, and returns it. Also ends if the receiver of `messages` is
/// dropped.
pub(crate) async fn read_messages(
    recv: &mut RecvStream,
    messages: mpsc::Sender<TreeMessage>,
    activity: &TransferActivity,
) -> TransferError {
    let buffers = Arc::default();
    loop {
        match read_recording_activity(recv, &buffers, activity).await {
            Ok(message) if message.tag == Tag::Alive => {}
            Ok(message) => {
                // The message waits for this side's disk. The other side must not count as stalled
                // meanwhile.
                let waiting = activity.pause_reading();
                let sent = messages.send(message).await;
                drop(waiting);
                if sent.is_err() {
                    return TransferError::Cancelled;
                }
            }
            // The other side has dropped or reset its stream before the end of the transfer.
            Err(TransferError::Lost(StreamError::Reset(_))) => return TransferError::Cancelled,
            Err(error) => return error,
        }
    }
}

/// Writes queued messages, and alive messages in between.
///
/// When the queue ends, finishes the stream and waits until the other side has received everything.
/// If the future is dropped earlier, the stream is reset.
pub(crate) async fn write_messages(
    mut send: SendStream,
    mut queue: mpsc::Receiver<Bytes>,
    activity: Arc<TransferActivity>,
) -> Result<(), StreamError> {
    let mut since = 0;
    loop {
        match timeout(ALIVE, queue.recv()).await {
            Ok(Some(message)) => send.write_chunk(message).await?,
            Ok(None) => return finish(&mut send).await,
            Err(_) => send.write_chunk(protocol::alive(activity.has_worked(&mut since))).await?,
        }
    }
}

/// Queues the last message. Waits until the other side has received everything, but at most `idle`.
pub(crate) async fn send_last(
    queue: mpsc::Sender<Bytes>,
    last: Bytes,
    mut writing: AbortOnDropHandle<Result<(), StreamError>>,
    idle: Duration,
) {
    let ending = async {
        // After an error, the stream no longer exists, and the message cannot be sent.
        let _ = queue.send(last).await;
        drop(queue);
        let _ = (&mut writing).await;
    };
    let _ = timeout(idle, ending).await;
}

/// Finishes the stream, and waits until the transport of the other side has received everything.
pub(crate) async fn finish(send: &mut SendStream) -> Result<(), StreamError> {
    send.finish()?;
    send.stopped().await.map(|_| ())
}

/// Queues a message. Fails if the stream has ended; its reader returns the cause.
pub(crate) async fn enqueue(
    queue: &mpsc::Sender<Bytes>,
    message: Bytes,
) -> Result<(), TransferError> {
    match queue.send(message).await {
        Ok(()) => Ok(()),
        Err(_) => Err(TransferError::Lost(StreamError::Finished)),
    }
}
