//! Datagrams in frames on a stream of bytes: an ssh connection, or a TCP connection.

mod frame;
pub(crate) mod plain;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

pub use self::frame::{FrameKind, decode, encode};
use self::plain::PlainQueues;
use super::DatagramSocket;
use super::read_buffers::ReadBuffers;

/// Maximum number of unacknowledged bytes of a connection in a pipe.
pub(super) const WINDOW: usize = 6 << 20;

/// Maximum number of bytes that wait for the stream. The window of a connection stops its sender
/// long before.
const MAX_OUTGOING: usize = 2 * WINDOW;

/// Maximum number of datagrams that wait for the endpoint. Beyond it, the pipe stops reading.
const MAX_INCOMING: usize = 256;

/// Size of the reads from a busy stream.
pub const BUFFER: usize = 256 << 10;

/// Size of the reads from a quiet stream. A node can have thousands of them.
const SMALL_BUFFER: usize = 4 << 10;

/// Number of writes that [`Pipe::gather_first_writes`] delays.
const GATHERED_WRITES: u32 = 16;

/// Such a write waits for one step. If it has only an acknowledgement of QUIC, it waits for up to
/// this number of steps, because an answer usually follows.
const GATHER_STEP: Duration = Duration::from_millis(2);
const MAX_GATHER_STEPS: u32 = 7;

/// A frame of at most this length is probably only an acknowledgement.
const ACK_FRAME: usize = 40;

/// The queues between an endpoint and one peer. They can outlive a stream.
#[derive(Debug)]
pub struct Pipe {
    /// Encoded frames. `None` without a stream.
    outgoing: Mutex<Option<Vec<u8>>>,
    has_outgoing: Notify,
    /// Signals that `outgoing` has been emptied.
    has_room: Notify,
    /// Number of further writes that wait for more frames.
    writes_to_gather: AtomicU32,
    arrived: mpsc::Sender<Bytes>,
    incoming: Mutex<mpsc::Receiver<Bytes>>,
    plain: PlainQueues,
    /// See [`note_peer_was_heard`](Self::note_peer_was_heard).
    heard: Mutex<Option<Instant>>,
    is_loop: bool,
}

/// Reads the frames of a stream.
#[derive(Debug)]
pub struct FrameReader<R> {
    reader: R,
    buffer: BytesMut,
    buffers: ReadBuffers,
    /// Number of bytes in the latest read.
    latest: usize,
}

impl Default for Pipe {
    fn default() -> Self {
        Self::with(MAX_INCOMING, false)
    }
}

impl Pipe {
    /// Stands for the other side, which has no address in a pipe. A tunnel supplies its own.
    pub(crate) const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

    /// Returns a pipe that leads from an endpoint to itself. It holds all datagrams that a window
    /// allows.
    pub fn looped() -> Self {
        Self::with(MAX_OUTGOING >> 10, true)
    }

    fn with(capacity: usize, is_loop: bool) -> Self {
        let (arrived, incoming) = mpsc::channel(capacity);
        Self {
            outgoing: Mutex::default(),
            has_outgoing: Notify::new(),
            has_room: Notify::new(),
            writes_to_gather: AtomicU32::new(0),
            arrived,
            incoming: Mutex::new(incoming),
            plain: PlainQueues::default(),
            heard: Mutex::default(),
            is_loop,
        }
    }

    /// Returns a future that moves frames until the other side closes the stream, or sends nothing
    /// for `silence`. `inspect` sees each received frame. The pipe accepts frames from this call
    /// on, if not since [`restart`](Self::restart).
    pub fn connect(
        &self,
        mut frames: FrameReader<impl AsyncRead + Unpin>,
        mut writer: impl AsyncWrite + Unpin,
        silence: Duration,
        mut inspect: impl FnMut(FrameKind, &[u8]) -> io::Result<()>,
    ) -> impl Future<Output = io::Result<()>> {
        self.outgoing.lock().get_or_insert_default();
        let reading = async move {
            while let Some((kind, body)) = frames.next_while_heard(silence, &self.heard).await? {
                inspect(kind, &body)?;
                match kind {
                    FrameKind::Datagram => {
                        self.arrived.send(body).await.map_err(io::Error::other)?;
                    }
                    FrameKind::Plain => self.plain.deliver(body)?,
                    FrameKind::Message | FrameKind::Padding | FrameKind::Job => {}
                }
            }
            Ok(())
        };
        let writing = async move {
            let mut batch = Vec::new();
            loop {
                self.has_outgoing.notified().await;
                if self.writes_to_gather.load(Relaxed) > 0 && self.waiting_bytes() > 0 {
                    self.writes_to_gather.fetch_sub(1, Relaxed);
                    self.gather().await;
                }
                if let Some(outgoing) = self.outgoing.lock().as_mut() {
                    std::mem::swap(outgoing, &mut batch);
                }
                self.has_room.notify_waiters();
                writer.write_all(&batch).await?;
                let needed = if batch.len() < SMALL_BUFFER { BUFFER } else { MAX_OUTGOING };
                batch.clear();
                batch.shrink_to(needed);
            }
        };
        async move {
            let ended = tokio::select! {
                ended = reading => ended,
                failed = writing => failed,
            };
            self.reset(None);
            ended
        }
    }

    /// Records that the peer has sent something at this `time` or later, on any path. The silence
    /// of the stream does not count before then.
    pub fn note_peer_was_heard(&self, time: Instant) {
        *self.heard.lock() = Some(time);
    }

    /// Lets each of the first writes wait a moment for further frames. For a stream that passes a
    /// socket with Nagle's algorithm, where a second small write waits for a round trip.
    pub fn gather_first_writes(&self) {
        self.writes_to_gather.store(GATHERED_WRITES, Relaxed);
    }

    fn waiting_bytes(&self) -> usize {
        self.outgoing.lock().as_ref().map_or(0, Vec::len)
    }

    async fn gather(&self) {
        for _ in 0..MAX_GATHER_STEPS {
            sleep(GATHER_STEP).await;
            if self.waiting_bytes() > ACK_FRAME {
                return;
            }
        }
    }

    /// Drops the frames for an earlier stream, and accepts frames for the next one.
    pub fn restart(&self) {
        self.reset(Some(Vec::new()));
    }

    fn reset(&self, outgoing: Option<Vec<u8>>) {
        *self.outgoing.lock() = outgoing;
        self.has_room.notify_waiters();
        self.plain.end_all();
    }

    /// Waits for frames after a [`restart`](Self::restart), and takes them. For a caller that
    /// writes them to the stream before [`connect`](Self::connect). Cancel-safe.
    pub async fn take_frames(&self) -> Vec<u8> {
        loop {
            self.has_outgoing.notified().await;
            let frames = self.outgoing.lock().as_mut().map(std::mem::take).unwrap_or_default();
            if !frames.is_empty() {
                return frames;
            }
        }
    }

    /// Queues a frame. Drops it without a stream, or if the queue is full. Other frames leave room
    /// for messages.
    pub fn push(&self, kind: FrameKind, body: &[u8]) -> io::Result<()> {
        let limit = MAX_OUTGOING + if kind == FrameKind::Message { BUFFER } else { 0 };
        if let Some(outgoing) =
            self.outgoing.lock().as_mut().filter(|outgoing| outgoing.len() < limit)
        {
            encode(kind, body, outgoing)?;
            self.has_outgoing.notify_one();
        }
        Ok(())
    }
}

impl DatagramSocket for Pipe {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv4Addr::UNSPECIFIED, 0).into())
    }

    fn try_send(&self, payload: &[u8], _: SocketAddr) -> io::Result<()> {
        if !self.is_loop {
            return self.push(FrameKind::Datagram, payload);
        }
        if let Err(e) = self.arrived.try_send(Bytes::copy_from_slice(payload)) {
            tracing::debug!("a datagram was dropped, so QUIC will retransmit its data: {e}");
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        // The queue never ends, because the pipe holds its sender.
        let Poll::Ready(Some(datagram)) = self.incoming.lock().poll_recv(cx) else {
            return Poll::Pending;
        };
        // Like UDP, cuts a datagram that is too long. QUIC then discards it.
        let len = datagram.len().min(buf.len());
        buf[..len].copy_from_slice(&datagram[..len]);
        Poll::Ready(Ok((len, Self::PEER)))
    }
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Begins before the first frame.
    pub fn new(reader: R) -> Self {
        Self { reader, buffer: BytesMut::new(), buffers: ReadBuffers::default(), latest: 0 }
    }

    /// Returns `None` at the end of the stream. Fails if nothing arrives for `silence`.
    pub async fn next(&mut self, silence: Duration) -> io::Result<Option<(FrameKind, Bytes)>> {
        self.next_while_heard(silence, &Mutex::new(None)).await
    }

    /// Like [`next`](Self::next), but also waits for `silence` after the time in `heard`.
    async fn next_while_heard(
        &mut self,
        silence: Duration,
        heard: &Mutex<Option<Instant>>,
    ) -> io::Result<Option<(FrameKind, Bytes)>> {
        let mut wait = silence;
        loop {
            if let Some(frame) = decode(&mut self.buffer)? {
                return Ok(Some(frame));
            }
            if self.latest >= BUFFER / 4 {
                // quinn copies each datagram. If the streams read these first, the next ones reuse
                // that memory.
                tokio::task::yield_now().await;
            }
            let size = (8 * self.latest).clamp(SMALL_BUFFER, BUFFER);
            self.buffers.make_room(&mut self.buffer, size);
            if size < BUFFER {
                self.buffers.shrink();
            }
            let Ok(read) = timeout(wait, self.reader.read_buf(&mut self.buffer)).await else {
                wait = silence.saturating_sub(heard.lock().map_or(silence, |time| time.elapsed()));
                if wait.is_zero() {
                    let message = format!("no answer for {silence:?}");
                    return Err(io::Error::new(io::ErrorKind::TimedOut, message));
                }
                continue;
            };
            self.latest = read?;
            wait = silence;
            if self.latest == 0 {
                return Ok(None);
            }
        }
    }
}
