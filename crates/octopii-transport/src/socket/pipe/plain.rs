//! Plain frames: bulk connections inside a pipe whose stream is encrypted already, as that of ssh is.
//!
//! Their content bypasses QUIC, with its packets and its second cipher. A frame has the id of its
//! connection, and then content. A frame without content ends the connection.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::frame::encode_parts;
use super::{BUFFER, FrameKind, Pipe};

/// Maximum number of bytes of content in a frame.
const MAX_CONTENT: usize = 60 << 10;

/// Maximum memory of the frames that wait for the reader of one connection, in bytes. That is twice
/// the window of its sender.
const MAX_WAITING: usize = 8 << 20;

/// Memory of a waiting frame besides its content, in bytes.
const FRAME_COST: usize = 64;

/// Tells the connections of a pipe apart.
pub(crate) type PlainId = [u8; 8];

/// The connections that this side of a pipe reads.
#[derive(Debug, Default)]
pub(super) struct PlainQueues(Mutex<BTreeMap<PlainId, PlainQueue>>);

#[derive(Debug)]
struct PlainQueue {
    frames: mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>,
    /// The rest of [`MAX_WAITING`].
    room: Arc<Semaphore>,
}

/// The receiving end of a connection.
#[derive(Debug)]
pub(crate) struct PlainReader(mpsc::UnboundedReceiver<(Bytes, OwnedSemaphorePermit)>);

/// The sending end of a connection.
#[derive(Debug)]
pub(crate) struct PlainWriter {
    pipe: Arc<Pipe>,
    id: PlainId,
    /// The content for the next flush.
    content: Vec<u8>,
    /// Whether the next flush ends the connection.
    ends: bool,
}

impl Pipe {
    /// Returns the content of the connection `id`, from now on.
    pub(crate) fn read_plain(&self, id: PlainId) -> PlainReader {
        let (frames, reader) = mpsc::unbounded_channel();
        let mut queues = self.plain.0.lock();
        queues.retain(|_, earlier| !earlier.frames.is_closed());
        queues.insert(id, PlainQueue { frames, room: Arc::new(Semaphore::new(MAX_WAITING)) });
        PlainReader(reader)
    }
}

impl PlainReader {
    /// Returns at least one byte, or `None` at the end. Cancel-safe.
    pub(crate) async fn read(&mut self) -> Option<Bytes> {
        self.0.recv().await.map(|(content, _room)| content)
    }
}

impl PlainQueue {
    /// Returns whether the queue has taken the `content`.
    fn offer(&self, content: Bytes) -> bool {
        let cost = (content.len() + FRAME_COST) as u32;
        let Ok(room) = Arc::clone(&self.room).try_acquire_many_owned(cost) else { return false };
        // A short frame must not keep the whole buffer of its read alive.
        let content =
            if content.len() < MAX_CONTENT { Bytes::copy_from_slice(&content) } else { content };
        self.frames.send((content, room)).is_ok()
    }
}

impl PlainQueues {
    /// Passes a frame to the reader of its connection.
    ///
    /// This must not wait, because the datagrams of QUIC follow in the same stream. So a full queue
    /// ends its connection. The sender then repeats the rest over QUIC.
    pub(super) fn deliver(&self, mut body: Bytes) -> io::Result<()> {
        let mut id = PlainId::default();
        body.try_copy_to_slice(&mut id)?;
        let mut queues = self.0.lock();
        if body.is_empty() || queues.get(&id).is_some_and(|queue| !queue.offer(body)) {
            queues.remove(&id);
        }
        Ok(())
    }

    /// Ends all connections, so that none continues after a gap.
    pub(super) fn end_all(&self) {
        self.0.lock().clear();
    }
}

impl PlainWriter {
    pub(crate) fn new(pipe: Arc<Pipe>, id: PlainId) -> Self {
        Self { pipe, id, content: Vec::new(), ends: false }
    }

    pub(crate) fn push(&mut self, piece: &[u8]) {
        self.content.extend_from_slice(piece);
    }

    pub(crate) fn push_end(&mut self) {
        self.ends = true;
    }

    pub(crate) fn needs_flush(&self) -> bool {
        !self.content.is_empty() || self.ends
    }

    /// Waits until the queue of the pipe is short, and then adds the frames. So they are never
    /// dropped, and datagrams wait behind few of them. Cancel-safe.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        loop {
            let has_room = self.pipe.has_room.notified();
            if self.try_queue()? {
                break;
            }
            has_room.await;
        }
        self.content.clear();
        self.ends = false;
        Ok(())
    }

    /// Returns whether the pipe had room for the frames.
    fn try_queue(&self) -> io::Result<bool> {
        let mut outgoing = self.pipe.outgoing.lock();
        let outgoing = outgoing.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        if outgoing.len() >= BUFFER {
            return Ok(false);
        }
        let end = self.ends.then_some(&[][..]);
        for content in self.content.chunks(MAX_CONTENT).chain(end) {
            encode_parts(FrameKind::Plain, &[&self.id, content], outgoing)?;
        }
        self.pipe.has_outgoing.notify_one();
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const ID: PlainId = [7; 8];

    fn frame(id: PlainId, content: &[u8]) -> Bytes {
        [&id, content].concat().into()
    }

    #[test]
    fn sender_beyond_its_window_loses_only_its_own_connection() {
        let pipe = Pipe::default();
        let mut flooded = pipe.read_plain(ID);
        let mut other = pipe.read_plain([8; 8]);
        let early = [1; 1024 - FRAME_COST];
        let fitting = MAX_WAITING / 1024;
        for _ in 0..=fitting {
            pipe.plain.deliver(frame(ID, &early)).unwrap();
        }
        // With room again, a later frame would follow a gap.
        flooded.read().now_or_never().unwrap();
        pipe.plain.deliver(frame(ID, b"late")).unwrap();
        pipe.plain.deliver(frame([8; 8], b"other")).unwrap();

        let rest: Vec<_> = std::iter::from_fn(|| flooded.read().now_or_never().unwrap()).collect();
        assert!(rest == vec![&early[..]; fitting - 1]);
        assert_eq!(other.read().now_or_never().unwrap().unwrap(), &b"other"[..]);
        pipe.plain.deliver(Bytes::from_static(b"no id")).unwrap_err();
    }

    #[test]
    fn writer_waits_for_a_full_pipe_and_fails_without_a_stream() {
        let pipe = Arc::new(Pipe::default());
        let mut writer = PlainWriter::new(Arc::clone(&pipe), ID);
        writer.push(&vec![1; BUFFER]);
        writer.flush().now_or_never().unwrap().unwrap_err();

        pipe.restart();
        writer.flush().now_or_never().unwrap().unwrap();
        writer.push(b"more");
        assert!(writer.flush().now_or_never().is_none());
        assert!(writer.needs_flush());
    }
}
