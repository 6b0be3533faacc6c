//! Detours: parts of a received stream that arrive on a bulk connection.
//!
//! A detour stands between two bytes of the QUIC stream. It takes no byte before the reader has
//! reached that place, and the sender continues on QUIC only after the detour has ended. The reader
//! therefore cannot pass a detour with content.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

/// Chunks that can wait for the reader.
const QUEUE: usize = 2;

/// The streams of a connection that accept detours, by their ids.
#[derive(Debug, Clone, Default)]
pub(crate) struct DetourRegistry(Arc<Mutex<BTreeMap<u64, DetourAnnouncer>>>);

/// Adds detours to one stream.
#[derive(Debug, Clone)]
pub(crate) struct DetourAnnouncer(mpsc::Sender<PendingDetour>);

/// A detour that the reader has not reached yet.
#[derive(Debug)]
struct PendingDetour {
    /// Number of bytes on QUIC before it.
    at: u64,
    reached: oneshot::Sender<mpsc::Sender<Bytes>>,
}

/// The detours of one stream. By default, it has none.
#[derive(Debug, Default)]
pub(super) struct DetourReader(Option<Box<DetourRegistration>>);

#[derive(Debug)]
struct DetourRegistration {
    id: u64,
    all: DetourRegistry,
    announced: mpsc::Receiver<PendingDetour>,
    ahead: Option<PendingDetour>,
    current: Option<mpsc::Receiver<Bytes>>,
}

/// The result of a read, from the path that has the next bytes.
pub(super) enum ReadOutcome<T> {
    Detour(Bytes),
    Quic(T),
}

impl DetourRegistry {
    pub(super) fn register(&self, id: u64) -> DetourReader {
        let (announcer, announced) = mpsc::channel(1);
        self.0.lock().insert(id, DetourAnnouncer(announcer));
        DetourReader(Some(Box::new(DetourRegistration {
            id,
            all: self.clone(),
            announced,
            ahead: None,
            current: None,
        })))
    }

    pub(crate) fn announcer(&self, id: u64) -> Option<DetourAnnouncer> {
        self.0.lock().get(&id).cloned()
    }
}

impl DetourAnnouncer {
    /// Waits until the reader has read `at` bytes from QUIC, and returns the queue from which it
    /// reads next. Dropping the queue ends the detour. Returns `None` if the reader is gone.
    /// Cancel-safe.
    pub(crate) async fn begin(&self, at: u64) -> Option<mpsc::Sender<Bytes>> {
        let (reached, queue) = oneshot::channel();
        self.0.send(PendingDetour { at, reached }).await.ok()?;
        queue.await.ok()
    }
}

impl DetourReader {
    /// Waits for the next bytes of a stream that has read `offset` bytes from QUIC. As cancel-safe
    /// as `quic`.
    pub(super) fn or_quic<F: Future>(
        &mut self,
        offset: u64,
        mut quic: Pin<&mut F>,
    ) -> impl Future<Output = ReadOutcome<F::Output>> {
        poll_fn(move |cx| {
            if let Some(detours) = &mut self.0
                && let Some(bytes) = ready!(detours.poll_next(cx, offset))
            {
                return Poll::Ready(ReadOutcome::Detour(bytes));
            }
            quic.as_mut().poll(cx).map(ReadOutcome::Quic)
        })
    }
}

impl DetourRegistration {
    /// Returns `None` if QUIC has the next bytes. A new detour then still wakes the task.
    fn poll_next(&mut self, cx: &mut Context<'_>, offset: u64) -> Poll<Option<Bytes>> {
        loop {
            if let Some(chunks) = &mut self.current
                && let Some(bytes) = ready!(chunks.poll_recv(cx))
            {
                return Poll::Ready(Some(bytes));
            }
            self.current = None;
            if self.ahead.is_none()
                && let Poll::Ready(detour) = self.announced.poll_recv(cx)
            {
                self.ahead = detour;
            }
            let Some(detour) = self.ahead.take_if(|detour| detour.at <= offset) else {
                return Poll::Ready(None);
            };
            let (queue, chunks) = mpsc::channel(QUEUE);
            if detour.reached.send(queue).is_ok() {
                self.current = Some(chunks);
            }
        }
    }
}

impl Drop for DetourRegistration {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.id);
    }
}
