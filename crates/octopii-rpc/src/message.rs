//! One-way messages. The receiver acknowledges a message after its application has taken it.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_transport::internal::ARRIVAL_PERIOD;
use octopii_transport::{
    AcceptorTaken, Endpoint, Incoming, NodeId, PeerIdentity, Right, StreamError, StreamKind,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::status::dial_status;
use crate::wire::{REFUSED, RESPONSE_OVERHEAD, ResponseFrame, failure_frame, response_head};
use crate::{Code, Status};

/// Limits of a [`Messenger`].
#[derive(Debug, Clone)]
pub struct MessengerOptions {
    /// Maximum number of received messages that the application has not taken yet. Beyond it,
    /// senders wait until their deadline, and their messages are not read. Default: 1,024.
    ///
    /// Each further peer adds one place that only it can use, so unread messages never block
    /// another peer.
    pub queue: usize,
    /// Maximum length of a message in bytes. Together with `queue`, it limits the memory of the
    /// inbox. Default: 1 MiB.
    pub max_message: usize,
    /// Timeout for receiving a message, and for delivering its acknowledgement. The default of 10 s
    /// starts again while the message keeps arriving, like that of
    /// [`ServerOptions::request_timeout`](crate::ServerOptions::request_timeout).
    pub receive_timeout: Duration,
}

impl Default for MessengerOptions {
    fn default() -> Self {
        Self { queue: 1024, max_message: 1 << 20, receive_timeout: ARRIVAL_PERIOD }
    }
}

/// A received message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Identity of the sender, from its verified certificate.
    pub peer: PeerIdentity,
    /// Address of the sender.
    pub remote_addr: SocketAddr,
    /// Content of the message.
    pub payload: Bytes,
}

/// Sends and receives one-way messages. Clones are handles to the same inbox.
///
/// Dropping the last handle refuses all messages that were not taken.
#[derive(Debug, Clone)]
pub struct Messenger {
    endpoint: Endpoint,
    inbox: Arc<MessageInbox>,
    _open: Arc<CloseOnDrop>,
}

#[derive(Debug)]
struct MessageInbox {
    waiting: Mutex<VecDeque<QueuedMessage>>,
    arrived: Notify,
    /// The places that all peers share.
    room: Semaphore,
    options: MessengerOptions,
}

#[derive(Debug)]
struct QueuedMessage {
    id: u64,
    message: Message,
    taken: oneshot::Sender<()>,
}

#[derive(Debug)]
struct CloseOnDrop {
    accepting: AbortHandle,
    inbox: Arc<MessageInbox>,
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.accepting.abort();
        // Comes before the queue is cleared, because messages enter the queue only while the
        // semaphore is open.
        self.inbox.room.close();
        self.inbox.waiting.lock().clear();
    }
}

impl Messenger {
    /// Starts to receive messages from peers.
    pub fn start(endpoint: &Endpoint, options: MessengerOptions) -> Result<Self, AcceptorTaken> {
        let mut acceptor = endpoint.acceptor(StreamKind::Message)?;
        let inbox = Arc::new(MessageInbox {
            waiting: Mutex::default(),
            arrived: Notify::new(),
            room: Semaphore::new(options.queue.saturating_sub(1)),
            options,
        });
        let executor = endpoint.executor().clone();
        let accepting = {
            let inbox = Arc::clone(&inbox);
            executor.clone().spawn(async move {
                let mut id = 0;
                let mut places = BTreeMap::<NodeId, Arc<Semaphore>>::new();
                while let Some(incoming) = acceptor.accept().await {
                    id += 1;
                    let peer = incoming.connection.peer().node_id;
                    if !places.contains_key(&peer) {
                        places.retain(|_, place| Arc::strong_count(place) > 1);
                    }
                    let own = places.entry(peer).or_insert_with(|| Arc::new(Semaphore::new(1)));
                    executor.spawn(receive(Arc::clone(&inbox), Arc::clone(own), incoming, id));
                }
            })
        };
        let open = CloseOnDrop { accepting: accepting.abort_handle(), inbox: Arc::clone(&inbox) };
        Ok(Self { endpoint: endpoint.clone(), inbox, _open: Arc::new(open) })
    }

    /// Sends a message and waits until the application at `addr` has taken it.
    ///
    /// With [`Code::Unavailable`], the application has certainly not received the message. With
    /// [`Code::Unknown`] and [`Code::DeadlineExceeded`], it may have. Dropping the future withdraws
    /// a message that was not taken yet.
    #[compile_once]
    pub async fn send(
        &self,
        addr: SocketAddr,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<(), Status> {
        let exchange = async {
            let unsent = |e: &dyn std::fmt::Display| Status::new(Code::Unavailable, e.to_string());
            let connection =
                self.endpoint.connect(addr).await.map_err(|e| dial_status(&self.endpoint, &e))?;
            let (mut send, mut recv) =
                connection.open(StreamKind::Message).await.map_err(|e| unsent(&e))?;
            // If the write fails, the answer contains the reason, or is missing.
            if send.write_frame(&payload).await.is_ok() {
                let _ = send.finish();
            }
            match recv.read_frame(RESPONSE_OVERHEAD).await {
                Ok(Some(frame)) => ResponseFrame::decode(frame).single().map(|_| ()),
                Ok(None) => {
                    Err(Status::new(Code::Unknown, "the peer did not acknowledge the message"))
                }
                Err(StreamError::Reset(REFUSED)) => {
                    Err(Status::new(Code::Unavailable, "the peer is not accepting messages"))
                }
                Err(e) => Err(Status::new(Code::Unknown, e.to_string())),
            }
        };
        let outcome = self.endpoint.executor().timeout(deadline, exchange).await;
        outcome.map(|sent| sent.map_err(Status::nested)).unwrap_or_else(|| {
            Err(Status::new(
                Code::DeadlineExceeded,
                format!("{addr} did not accept the message within {deadline:?}"),
            ))
        })
    }

    /// Takes the oldest message from any peer. Waits if there is none. Cancel-safe.
    pub async fn recv(&self) -> Message {
        self.take(|_| true).await
    }

    /// Takes the oldest message from one peer. Waits if there is none. Cancel-safe.
    pub async fn recv_from(&self, node: NodeId) -> Message {
        self.take(|message| message.peer.node_id == node).await
    }

    async fn take(&self, wanted: impl Fn(&Message) -> bool) -> Message {
        loop {
            let mut arrived = std::pin::pin!(self.inbox.arrived.notified());
            arrived.as_mut().enable();
            if let Some(message) = self.inbox.pop(&wanted) {
                return message;
            }
            arrived.await;
        }
    }
}

impl MessageInbox {
    fn pop(&self, wanted: impl Fn(&Message) -> bool) -> Option<Message> {
        let mut waiting = self.waiting.lock();
        loop {
            let at = waiting.iter().position(|w| wanted(&w.message))?;
            let QueuedMessage { message, taken, .. } = waiting.remove(at)?;
            // Skips a message if its sender has given up, because the sender reports it as not
            // delivered.
            if taken.send(()).is_ok() {
                return Some(message);
            }
        }
    }
}

/// Receives one message. `own` is the place that is reserved for its sender.
async fn receive(inbox: Arc<MessageInbox>, own: Arc<Semaphore>, mut incoming: Incoming, id: u64) {
    if let Err(denied) = incoming.connection.rights().check(Right::Call) {
        return answer(incoming, Err(denied.into()), inbox.options.receive_timeout).await;
    }
    // Reads the message only after there is room for it.
    let room = tokio::select! {
        biased;
        _ = incoming.send.stopped() => return,
        room = own.acquire() => room,
        room = inbox.room.acquire() => room,
    };
    let Ok(room) = room else { return incoming.send.reset(REFUSED) };
    let limit = inbox.options.max_message;
    let time = inbox.options.receive_timeout;
    let result = match incoming.recv.read_frame_within(limit, time).await {
        Ok(Ok(Some(payload))) => match wait_until_taken(&inbox, &mut incoming, id, payload).await {
            DeliveryOutcome::Taken => Ok(()),
            DeliveryOutcome::Withdrawn => return,
            DeliveryOutcome::Closed => return incoming.send.reset(REFUSED),
        },
        Ok(Err(StreamError::FrameTooLarge { len, limit })) => {
            let message = format!(
                "a message of {len} bytes exceeds the limit of {limit}: send the data as a file \
                 transfer"
            );
            Err(Status::new(Code::InvalidArgument, message))
        }
        Ok(Ok(None) | Err(_)) | Err(_) => return incoming.send.reset(REFUSED),
    };
    // The message has left the inbox. The acknowledgement can take longer and must not occupy its
    // room.
    drop(room);
    answer(incoming, result, time).await;
}

async fn answer(mut incoming: Incoming, result: Result<(), Status>, time: Duration) {
    let reply = match result.and_then(|()| response_head(true, 0)) {
        Ok(head) => Bytes::copy_from_slice(&head),
        Err(status) => failure_frame(&status),
    };
    // An error means that the sender is gone or does not read. Its call then ends with an unknown
    // outcome.
    if let Ok(Ok(())) = timeout(time, incoming.send.write_chunk(reply)).await {
        let _ = incoming.send.finish();
    }
}

enum DeliveryOutcome {
    Taken,
    /// The sender has given up.
    Withdrawn,
    /// The inbox is closed.
    Closed,
}

async fn wait_until_taken(
    inbox: &MessageInbox,
    incoming: &mut Incoming,
    id: u64,
    payload: Bytes,
) -> DeliveryOutcome {
    let (taken, mut was_taken) = oneshot::channel();
    let message = Message {
        peer: *incoming.connection.peer(),
        remote_addr: incoming.connection.remote_addr(),
        payload,
    };
    {
        let mut waiting = inbox.waiting.lock();
        if inbox.room.is_closed() {
            return DeliveryOutcome::Closed;
        }
        waiting.push_back(QueuedMessage { id, message, taken });
    }
    inbox.arrived.notify_waiters();
    tokio::select! {
        biased;
        outcome = &mut was_taken => if outcome.is_ok() { DeliveryOutcome::Taken } else { DeliveryOutcome::Closed },
        _ = incoming.send.stopped() => {
            drop(was_taken);
            inbox.waiting.lock().retain(|w| w.id != id);
            DeliveryOutcome::Withdrawn
        }
    }
}
