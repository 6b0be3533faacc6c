//! Queues between a connection and the acceptors of its streams.

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::connection::stream::StreamKind;
use crate::{Connection, RecvStream, SendStream};

/// A stream opened by a peer.
#[derive(Debug)]
pub struct Incoming {
    /// Half that sends to the peer.
    pub send: SendStream,
    /// Half that receives from the peer.
    pub recv: RecvStream,
    /// Connection of the stream.
    pub connection: Connection,
}

/// Receives the incoming streams of one kind, from all peers.
#[derive(Debug)]
pub struct Acceptor(mpsc::Receiver<Incoming>);

impl Acceptor {
    /// Returns the next stream, or `None` after the endpoint was closed. Cancel-safe.
    pub async fn accept(&mut self) -> Option<Incoming> {
        self.0.recv().await
    }
}

/// Error of [`Endpoint::acceptor`](crate::Endpoint::acceptor): the acceptor for this kind was taken
/// before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the acceptor for {0:?} streams has already been taken")]
pub struct AcceptorTaken(pub StreamKind);

/// Queues of incoming streams, one per kind.
#[derive(Debug)]
pub(super) struct AcceptQueues {
    // Empty after the endpoint was closed.
    queues: Mutex<Vec<mpsc::Sender<Incoming>>>,
    acceptors: Mutex<Vec<Option<Acceptor>>>,
}

impl AcceptQueues {
    pub(super) fn new(queue: usize) -> Self {
        let (queues, acceptors) = StreamKind::ALL
            .iter()
            .map(|_| mpsc::channel(queue.max(1)))
            .map(|(s, r)| (s, Some(Acceptor(r))))
            .unzip();
        Self { queues: Mutex::new(queues), acceptors: Mutex::new(acceptors) }
    }

    pub(super) fn take(&self, kind: StreamKind) -> Result<Acceptor, AcceptorTaken> {
        self.acceptors.lock()[kind.index()].take().ok_or(AcceptorTaken(kind))
    }

    pub(super) fn queue(&self, kind: StreamKind) -> Option<mpsc::Sender<Incoming>> {
        // Without an acceptor, the stream is refused at once instead of filling the queue.
        if self.acceptors.lock()[kind.index()].is_some() {
            return None;
        }
        self.queues.lock().get(kind.index()).cloned()
    }

    /// Ends all acceptors.
    pub(super) fn close(&self) {
        self.queues.lock().clear();
    }
}
