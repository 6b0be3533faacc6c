//! Several streams of bytes on the ssh connection between the command and its source host.
//!
//! One stream carries the job and its output, and each other one the frames of a destination. A
//! stream has a window of its own, so a paused pager or a stalled destination holds up no other
//! one. `formats/ssh.md` has the bytes.

mod frame;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use octopii_rpc::{Bincode, Codec};
use octopii_transport::internal::pipe::{self, FrameKind, FrameReader};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use self::frame::StreamAction;
use super::channel::{BoxedReader, BoxedWriter, KEEP_ALIVE, MAX_JOB, SshChannel, unexpected};

/// Bytes of a stream that can be unread. OpenSSH has the same window for all of them.
const WINDOW: usize = 2 << 20;

/// Bytes that each piece takes of the window beside its content, because tiny pieces need memory
/// too.
const PIECE_COST: usize = 64;

/// Maximum length of a piece, in bytes.
const PIECE: usize = 32 << 10;

/// Number of frames that wait for the connection. The streams take turns for these places.
const MAX_OUTGOING: usize = 8;

/// The stream that exists from the start.
const JOB: u32 = 0;

/// One end of the connection. Only the source host opens streams. Dropping a stream closes it.
#[derive(Clone)]
pub(crate) struct StreamMultiplexer {
    outgoing: mpsc::Sender<Vec<u8>>,
    state: Arc<Mutex<MultiplexerState>>,
    /// The runtime that carries the streams. Any other one can use them.
    handle: Handle,
}

struct MultiplexerState {
    open: BTreeMap<u32, StreamSlot>,
    latest: u32,
    /// Until [`StreamMultiplexer::carry`] takes it.
    outgoing: Option<mpsc::Receiver<Vec<u8>>>,
    has_ended: bool,
}

/// The part of a stream that the reader of the connection needs. Dropping it ends the stream.
struct StreamSlot {
    arrived: mpsc::UnboundedSender<Vec<u8>>,
    /// What the other side may still send.
    room: Arc<Semaphore>,
    /// What this side may still send.
    credit: Arc<Semaphore>,
}

/// Takes the streams that the other side opens.
pub(crate) struct StreamAcceptor {
    opened: mpsc::Sender<DuplexStream>,
    /// The task of each stream holds one.
    places: Arc<Semaphore>,
}

/// Which side has opened a stream.
enum StreamInitiator {
    Both,
    This,
    Other { _place: OwnedSemaphorePermit },
}

/// Ends all streams with the connection.
struct CloseStreamsGuard(Arc<Mutex<MultiplexerState>>);

impl StreamMultiplexer {
    /// Returns the end, and the stream of the job.
    pub(crate) fn new() -> (Self, DuplexStream) {
        let (outgoing, waiting) = mpsc::channel(MAX_OUTGOING);
        let state = MultiplexerState {
            open: BTreeMap::new(),
            latest: JOB,
            outgoing: Some(waiting),
            has_ended: false,
        };
        let streams =
            Self { outgoing, state: Arc::new(Mutex::new(state)), handle: Handle::current() };
        let job = streams.add(JOB, StreamInitiator::Both);
        (streams, job)
    }

    /// Opens a stream. After the end of the connection, it ends at once.
    pub(crate) fn open(&self) -> DuplexStream {
        let mut state = self.state.lock();
        state.latest = state.latest.wrapping_add(1).max(JOB + 1);
        let id = state.latest;
        drop(state);
        self.add(id, StreamInitiator::This)
    }

    /// Returns a future that carries the streams, until the other side closes the connection or
    /// sends nothing for `silence`. Dropping it ends them.
    pub(crate) fn carry(
        self,
        channel: SshChannel,
        silence: Duration,
        acceptor: Option<StreamAcceptor>,
    ) -> impl Future<Output = io::Result<()>> {
        let guard = CloseStreamsGuard(Arc::clone(&self.state));
        async move {
            let _guard = guard;
            let outgoing = self.state.lock().outgoing.take().ok_or_else(unexpected)?;
            tokio::select! {
                ended = self.read_frames(channel.frames, silence, acceptor) => ended,
                failed = write_frames(channel.writer, outgoing) => failed,
            }
        }
    }

    /// Never waits for a stream, because the windows limit what can arrive.
    async fn read_frames(
        &self,
        mut frames: FrameReader<BoxedReader>,
        silence: Duration,
        acceptor: Option<StreamAcceptor>,
    ) -> io::Result<()> {
        while let Some((kind, body)) = frames.next(silence).await? {
            match (kind, frame::decode(&body)) {
                (FrameKind::Padding, _) => {}
                (FrameKind::Job, Some((id, action))) => {
                    self.handle(id, action, acceptor.as_ref())?;
                }
                _ => return Err(unexpected()),
            }
        }
        Ok(())
    }

    fn handle(
        &self,
        id: u32,
        action: StreamAction<'_>,
        acceptor: Option<&StreamAcceptor>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        match (action, state.open.get(&id)) {
            (StreamAction::Open, Some(_)) => return Err(unexpected()),
            (StreamAction::Open, None) => {
                drop(state);
                return self.accept(id, acceptor.ok_or_else(unexpected)?);
            }
            // This side has closed the stream meanwhile.
            (_, None) => {}
            (StreamAction::Data(piece), Some(slot)) => {
                slot.room.try_acquire_many(cost(piece)).map_err(|_| unexpected())?.forget();
                slot.arrived.send(piece.to_vec()).map_err(io::Error::other)?;
            }
            (StreamAction::Credit(granted), Some(slot)) => {
                if granted as usize > WINDOW - slot.credit.available_permits() {
                    return Err(unexpected());
                }
                slot.credit.add_permits(granted as usize);
            }
            (StreamAction::Close, Some(_)) => drop(state.open.remove(&id)),
        }
        Ok(())
    }

    fn accept(
        &self,
        id: u32,
        StreamAcceptor { opened, places }: &StreamAcceptor,
    ) -> io::Result<()> {
        let place = Arc::clone(places).try_acquire_owned().map_err(|_| unexpected())?;
        opened
            .try_send(self.add(id, StreamInitiator::Other { _place: place }))
            .map_err(|_| unexpected())
    }

    /// Starts the task of a stream, and returns the end for its user.
    fn add(&self, id: u32, opener: StreamInitiator) -> DuplexStream {
        let (user, own) = tokio::io::duplex(2 * PIECE);
        let (arrived, mut arrivals) = mpsc::unbounded_channel();
        let room = Arc::new(Semaphore::new(WINDOW));
        let credit = Arc::new(Semaphore::new(WINDOW));
        let slot = StreamSlot { arrived, room: Arc::clone(&room), credit: Arc::clone(&credit) };

        let mut state = self.state.lock();
        if state.has_ended {
            return user;
        }
        state.open.insert(id, slot);
        drop(state);

        let streams = self.clone();
        self.handle.spawn(async move {
            if matches!(opener, StreamInitiator::This) {
                streams.send(id, StreamAction::Open).await;
            }
            let (from_user, to_user) = tokio::io::split(own);
            tokio::select! {
                () = streams.pass_out(id, from_user, &credit) => {}
                () = streams.pass_in(id, to_user, &mut arrivals, &room) => {}
            }
            if streams.state.lock().open.remove(&id).is_some() {
                streams.send(id, StreamAction::Close).await;
            }
            drop(opener);
        });
        user
    }

    /// Sends what the user writes, until it drops the stream. Discards it after the other side has.
    async fn pass_out(&self, id: u32, mut user: impl AsyncRead + Unpin, credit: &Semaphore) {
        let mut buffer = vec![0; PIECE];
        while let Ok(len @ 1..) = user.read(&mut buffer).await {
            let piece = &buffer[..len];
            if let Ok(taken) = credit.acquire_many(cost(piece)).await {
                taken.forget();
                self.send(id, StreamAction::Data(piece)).await;
            }
        }
    }

    /// Hands the user what arrives, until the other side closes the stream.
    async fn pass_in(
        &self,
        id: u32,
        mut user: impl AsyncWrite + Unpin,
        arrivals: &mut mpsc::UnboundedReceiver<Vec<u8>>,
        room: &Semaphore,
    ) {
        let mut freed = 0;
        let mut has_user = true;
        while let Some(piece) = arrivals.recv().await {
            // The last bytes of a user that has gone can still wait for credit.
            has_user = has_user && user.write_all(&piece).await.is_ok();
            freed += cost(&piece);
            if freed as usize >= WINDOW / 4 {
                room.add_permits(freed as usize);
                self.send(id, StreamAction::Credit(std::mem::take(&mut freed))).await;
            }
        }
    }

    async fn send(&self, id: u32, action: StreamAction<'_>) {
        if self.outgoing.send(frame::encode(id, action)).await.is_err() {
            tracing::debug!(target: "octopii::ssh::streams", "the connection has ended");
        }
    }
}

impl StreamAcceptor {
    /// Returns an acceptor for at most `limit` streams at a time, and the queue of these streams.
    pub(crate) fn new(limit: usize) -> (Self, mpsc::Receiver<DuplexStream>) {
        let (opened, accepted) = mpsc::channel(limit);
        (Self { opened, places: Arc::new(Semaphore::new(limit)) }, accepted)
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        self.credit.close();
    }
}

impl Drop for CloseStreamsGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.has_ended = true;
        state.open.clear();
        state.outgoing = None;
    }
}

fn cost(piece: &[u8]) -> u32 {
    (piece.len() + PIECE_COST) as u32
}

async fn write_frames(
    mut writer: BoxedWriter,
    mut outgoing: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let mut bodies = Vec::new();
    let mut encoded = Vec::new();
    loop {
        match timeout(KEEP_ALIVE, outgoing.recv_many(&mut bodies, MAX_OUTGOING)).await {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            Err(_) => pipe::encode(FrameKind::Padding, &[], &mut encoded)?,
        }
        for body in bodies.drain(..) {
            pipe::encode(FrameKind::Job, &body, &mut encoded)?;
        }
        writer.write_all(&encoded).await?;
        encoded.clear();
    }
}

/// Writes a value to a stream, behind its length. Not cancel-safe.
pub async fn write_value<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    value: &T,
) -> io::Result<()> {
    let encoded = Bincode::encode(value).map_err(io::Error::other)?;
    if encoded.len() > MAX_JOB {
        return Err(io::Error::other(
            "the paths and options of this command take up more than 256 MiB: split the transfer \
             into several commands",
        ));
    }
    stream.write_all(&[&(encoded.len() as u32).to_le_bytes(), &encoded[..]].concat()).await
}

/// Reads the value of a [`write_value`]. Not cancel-safe.
pub async fn read_value<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let len = stream.read_u32_le().await? as usize;
    if len > MAX_JOB {
        return Err(unexpected());
    }

    let mut encoded = Vec::new();
    if stream.take(len as u64).read_to_end(&mut encoded).await? < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Bincode::decode(&encoded).map_err(io::Error::other)
}

#[cfg(test)]
mod tests;
