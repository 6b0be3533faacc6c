//! Typed streams, and length-prefixed frames on them.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::AsyncReadExt;

use crate::connection::activity::InUse;
use crate::connection::credit::{RecvAccount, SendAccount};

/// Kind of a stream, sent as its first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum StreamKind {
    /// Messages with an acknowledgement.
    Message = 1,
    /// Calls of the application.
    Rpc = 2,
    /// Chunk transfers.
    Transfer = 3,
    /// Consensus. Separate from the calls of the application, so that neither delays the other.
    Raft = 4,
    /// Transfers of directories, with many files on one stream.
    Tree = 5,
}

impl StreamKind {
    /// All kinds, in the order of their bytes.
    pub const ALL: [Self; 5] = [Self::Message, Self::Rpc, Self::Transfer, Self::Raft, Self::Tree];

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|k| *k as u8 == byte)
    }

    /// Returns the index of this kind in [`ALL`](Self::ALL).
    pub(crate) fn index(self) -> usize {
        self as usize - 1
    }

    /// Returns the send priority of this kind. On a busy connection, Raft comes first and bulk data last.
    ///
    /// Calls have quinn's default priority 0, so that most streams need no change of priority.
    pub(crate) fn priority(self) -> i32 {
        match self {
            Self::Raft => 1,
            Self::Rpc | Self::Message => DEFAULT_PRIORITY,
            Self::Transfer | Self::Tree => -1,
        }
    }
}

/// Error of a stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The connection is lost. Open a new connection and try again.
    #[error("the connection was lost: {0}")]
    ConnectionLost(String),
    /// The peer reset the stream with this code.
    #[error("the peer reset the stream (code {0})")]
    Reset(u32),
    /// The peer stopped reading with this code.
    #[error("the peer stopped reading the stream (code {0})")]
    Stopped(u32),
    /// A frame exceeds the limit of the reader.
    #[error("a frame of {len} bytes exceeds the limit of {limit}")]
    FrameTooLarge {
        /// Length of the frame in bytes.
        len: u64,
        /// Limit in bytes.
        limit: usize,
    },
    /// The stream ended before all expected bytes arrived.
    #[error("the stream ended in the middle of a frame")]
    UnexpectedEnd,
    /// This side has already finished or reset the stream.
    #[error("the stream is already finished on this side")]
    Finished,
    /// The connection has no room for another call with a stream. Nothing was sent.
    #[error(
        "the connection has reached its limit of {limit} open streams and unacknowledged messages: end some of them, or raise \
         limits.streams_per_connection at the peer"
    )]
    TooMany {
        /// Maximum number of calls with streams.
        limit: usize,
    },
}

/// Sending half of a stream.
///
/// If it is dropped before [`finish`](Self::finish), the stream is reset. The peer then receives an error,
/// not a truncated message that looks complete.
#[derive(Debug)]
pub struct SendStream {
    inner: quinn::SendStream,
    done: bool,
    account: Option<SendAccount>,
    _in_use: Option<InUse>,
}

/// Receiving half of a stream. Dropping it makes the peer stop sending.
#[derive(Debug)]
pub struct RecvStream {
    inner: quinn::RecvStream,
    account: Option<RecvAccount>,
    _in_use: Option<InUse>,
    // Bytes received but not read yet, as they arrived. Empty while `partial` contains data.
    ready: Bytes,
    // Start of a frame that arrived in several pieces, and the bytes after it.
    partial: BytesMut,
}

const DEFAULT_PRIORITY: i32 = 0;

/// Error code of a stream that was dropped before it was finished.
const ABANDONED: u32 = 0;

/// Length of a frame header in bytes.
const HEADER: usize = 4;

/// Maximum length of frames that are copied out of the received data. Otherwise, a small frame would keep 64
/// KiB of datagrams in memory.
const COPIED: usize = 16 << 10;

/// Maximum number of bytes per read from quinn, which locks the connection meanwhile.
const READ_STEP: usize = 64 << 10;

impl SendStream {
    pub(crate) fn new(inner: quinn::SendStream) -> Self {
        Self { inner, done: false, account: None, _in_use: None }
    }

    pub(crate) fn with_account(mut self, account: SendAccount) -> Self {
        self.account = Some(account);
        self
    }

    /// Declares that the peer can leave the following bytes unread for a long time. They then leave a part of
    /// the connection's windows to consensus and unary calls. The peer must call [`RecvStream::set_bulk`]
    /// before it reads them.
    ///
    /// Streams of messages and transfers are bulk streams from their start.
    pub fn set_bulk(&mut self) {
        if let Some(account) = &mut self.account {
            account.set_bulk();
        }
    }

    /// Makes the writes of a bulk stream wait while the peer has more unread bytes than a short path needs.
    /// For a slow reader, they would only take memory on both sides.
    #[doc(hidden)]
    pub fn limit_backlog(&mut self) {
        if let Some(account) = &mut self.account {
            account.has_short_backlog = true;
        }
    }

    /// Sets a high priority, and permits the whole send window.
    pub(crate) fn set_urgent(&mut self, priority: i32) {
        self.set_priority(priority);
        if let Some(account) = &mut self.account {
            account.set_urgent();
        }
    }

    /// Counts the stream as open until it is dropped.
    pub(crate) fn counted(self, in_use: InUse) -> Self {
        // `SendStream` implements `Drop`, so its fields cannot be moved.
        let mut counted = self;
        counted._in_use = Some(in_use);
        counted
    }

    /// Writes all of `data`, and waits for flow control. Not cancel-safe: a dropped call may have written a
    /// part.
    pub async fn write_all(&mut self, data: &[u8]) -> Result<(), StreamError> {
        self.write_chunk(Bytes::copy_from_slice(data)).await
    }

    /// Writes a buffer without copying it. Not cancel-safe.
    pub async fn write_chunk(&mut self, data: Bytes) -> Result<(), StreamError> {
        self.write_chunks(&mut [data]).await
    }

    /// Writes several buffers in order without copying them. Not cancel-safe.
    pub async fn write_chunks(&mut self, data: &mut [Bytes]) -> Result<(), StreamError> {
        while data.iter().any(|part| !part.is_empty()) {
            match poll_fn(|cx| self.poll_write(cx, data)).await {
                Ok(0) => self.wait_for_room().await?,
                Ok(written) => self.account.iter_mut().for_each(|account| account.wrote(written)),
                Err(error) => {
                    self.discarded();
                    return Err(write_error(error));
                }
            }
        }
        Ok(())
    }

    /// Writes the start of `data` and removes it there. Returns its length, or 0 if the account has no room.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        data: &mut [Bytes],
    ) -> Poll<Result<usize, quinn::WriteError>> {
        let mut write =
            |parts: &mut [Bytes]| pin!(self.inner.write_chunks(parts)).poll(cx).map_ok(|w| w.bytes);
        let Some(account) = &self.account else { return write(data) };
        match account.room() {
            None => match write(data) {
                Poll::Pending => account.with_reserve(|| write(data)),
                written => written,
            },
            Some(0) => Poll::Ready(Ok(0)),
            Some(room) if data.iter().map(|part| part.len() as u64).sum::<u64>() <= room => write(data),
            Some(room) => {
                let first = data.iter_mut().find(|part| !part.is_empty()).expect("data exceeds the room");
                let written = ready!(write(&mut [first.slice(..room.min(first.len() as u64) as usize)]))?;
                first.advance(written);
                Poll::Ready(Ok(written))
            }
        }
    }

    /// Waits until the account of a bulk stream has room, or until writing is useless.
    async fn wait_for_room(&mut self) -> Result<(), StreamError> {
        let Some(account) = &self.account else { return Ok(()) };
        tokio::select! {
            biased;
            () = account.wait_for_room() => return Ok(()),
            _ = self.inner.stopped() => {}
        }
        Err(self.stopped().await?.map_or(StreamError::Finished, StreamError::Stopped))
    }

    fn discarded(&self) {
        if let Some(account) = &self.account {
            account.discarded();
        }
    }

    /// Writes a frame: its length as a little-endian `u32`, then its bytes. Not cancel-safe.
    pub async fn write_frame(&mut self, frame: &[u8]) -> Result<(), StreamError> {
        let len = u32::try_from(frame.len())
            .map_err(|_| StreamError::FrameTooLarge { len: frame.len() as u64, limit: u32::MAX as usize })?;
        let mut whole = BytesMut::with_capacity(4 + frame.len());
        whole.put_u32_le(len);
        whole.put_slice(frame);
        self.write_chunk(whole.freeze()).await
    }

    /// Ends the stream. The peer still receives all data written before.
    pub fn finish(&mut self) -> Result<(), StreamError> {
        self.done = true;
        self.inner.finish().map_err(|_| StreamError::Finished)
    }

    /// Aborts the stream. The peer receives [`StreamError::Reset`] with this code.
    pub fn reset(&mut self, code: u32) {
        self.done = true;
        // An error means that the stream is already finished or reset.
        if self.inner.reset(code.into()).is_ok() {
            self.discarded();
        }
    }

    /// Sets the priority on a busy connection. Streams with higher values send first. Raft starts with 1,
    /// calls and messages with 0, transfers with -1.
    pub fn set_priority(&self, priority: i32) {
        // An error means that the stream is closed.
        let _ = self.inner.set_priority(priority);
    }

    /// Sets the priority of a stream of this kind, and the share of the windows for both halves.
    pub(crate) fn set_kind(&mut self, recv: &mut RecvStream, kind: StreamKind) {
        match kind {
            StreamKind::Rpc => {}
            StreamKind::Raft => self.set_urgent(kind.priority()),
            StreamKind::Message | StreamKind::Transfer | StreamKind::Tree => {
                if kind.priority() != DEFAULT_PRIORITY {
                    self.set_priority(kind.priority());
                }
                if let Some(account) = self.account.as_mut().filter(|_| kind != StreamKind::Message) {
                    account.set_transfer();
                }
                self.set_bulk();
                recv.set_bulk();
            }
        }
    }

    /// Waits until the peer's transport has received everything up to [`finish`](Self::finish), then returns
    /// `None`. If the peer stops reading before that, returns its error code.
    ///
    /// The application of the peer may not have read the data yet. Cancel-safe.
    pub async fn stopped(&mut self) -> Result<Option<u32>, StreamError> {
        match self.inner.stopped().await {
            Ok(code) => Ok(code.map(code_of).inspect(|_| self.discarded())),
            Err(quinn::StoppedError::ConnectionLost(e)) => Err(lost(&e)),
            Err(quinn::StoppedError::ZeroRttRejected) => {
                Err(StreamError::ConnectionLost("0-RTT rejected".into()))
            }
        }
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        // quinn would finish the stream, and a truncated message would look complete.
        if !self.done {
            self.reset(ABANDONED);
        }
    }
}

impl RecvStream {
    pub(crate) fn new(inner: quinn::RecvStream) -> Self {
        Self { inner, account: None, ready: Bytes::new(), partial: BytesMut::new(), _in_use: None }
    }

    /// Counts the stream as open until it is dropped.
    pub(crate) fn counted(self, in_use: InUse, account: RecvAccount) -> Self {
        Self { _in_use: Some(in_use), account: Some(account), ..self }
    }

    /// Reports to the peer how far this side has read. The counterpart of [`SendStream::set_bulk`].
    pub fn set_bulk(&mut self) {
        if let Some(account) = &mut self.account {
            account.set_bulk();
        }
    }

    /// Takes the next bytes out of the connection's window.
    async fn receive(&mut self, max: usize) -> Result<Option<Bytes>, StreamError> {
        let chunk = self.inner.read_chunk(max, true).await.map_err(read_error)?;
        Ok(chunk.map(|chunk| chunk.bytes).inspect(|bytes| self.count(bytes.len())))
    }

    fn count(&mut self, bytes: usize) {
        if let Some(account) = &mut self.account {
            account.read(bytes);
        }
    }

    /// Returns the next bytes without copying them, at most `max`. Returns `None` at the end of the stream.
    /// Cancel-safe.
    pub async fn read_chunk(&mut self, max: usize) -> Result<Option<Bytes>, StreamError> {
        if !self.partial.is_empty() {
            let n = self.partial.len().min(max);
            return Ok(Some(self.partial.split_to(n).freeze()));
        }
        if !self.ready.is_empty() {
            let n = self.ready.len().min(max);
            return Ok(Some(self.ready.split_to(n)));
        }
        self.receive(max).await
    }

    /// Fills `parts` with the buffers that have arrived, in order. Returns the number of filled parts, or
    /// `None` at the end of the stream.
    ///
    /// Waits until it can fill at least one part, unless `parts` is empty. Cheaper per byte than
    /// [`read_chunk`](Self::read_chunk), but the buffers have no maximum length. Cancel-safe.
    pub async fn read_chunks(&mut self, parts: &mut [Bytes]) -> Result<Option<usize>, StreamError> {
        match parts.first_mut() {
            Some(first) if !self.received().is_empty() => {
                *first = if self.partial.is_empty() {
                    std::mem::take(&mut self.ready)
                } else {
                    self.partial.split().freeze()
                };
                Ok(Some(1))
            }
            _ => {
                let filled = self.inner.read_chunks(parts).await.map_err(read_error)?;
                Ok(filled.inspect(|filled| self.count(parts[..*filled].iter().map(Bytes::len).sum())))
            }
        }
    }

    /// Fills `out`. Fails with [`StreamError::UnexpectedEnd`] if the stream ends before that. Not
    /// cancel-safe.
    pub async fn read_exact(&mut self, mut out: &mut [u8]) -> Result<(), StreamError> {
        while !out.is_empty() {
            self.read_into(&mut out).await?;
        }
        Ok(())
    }

    /// Copies the bytes that have arrived to `out`, which must have room for at least one. Fails at the end of the stream.
    /// Cancel-safe.
    #[doc(hidden)]
    pub async fn read_into(&mut self, out: &mut (dyn BufMut + Send)) -> Result<(), StreamError> {
        if self.received().is_empty() {
            let read = self.inner.read_buf(&mut out.limit(READ_STEP)).await;
            return self.count_copied(read);
        }
        let earlier = self.read_chunk(out.remaining_mut()).await?.ok_or(StreamError::UnexpectedEnd)?;
        out.put_slice(&earlier);
        Ok(())
    }

    /// Takes the result of a read that copies many packets under one lock of the connection.
    fn count_copied(&mut self, read: std::io::Result<usize>) -> Result<(), StreamError> {
        let other = |e: std::io::Error| StreamError::ConnectionLost(e.to_string());
        let len = read.map_err(|e| e.downcast().map_or_else(other, read_error))?;
        self.count(len);
        if len == 0 { Err(StreamError::UnexpectedEnd) } else { Ok(()) }
    }

    /// Returns the length of the next frame in bytes, without reading the frame. Returns `None` at the end of
    /// the stream. Cancel-safe.
    ///
    /// Fails with [`StreamError::FrameTooLarge`] if the frame is longer than `limit` bytes.
    pub async fn frame_len(&mut self, limit: usize) -> Result<Option<usize>, StreamError> {
        loop {
            let mut received = self.received();
            if received.len() >= HEADER {
                let len = received.get_u32_le() as usize;
                return if len > limit {
                    Err(StreamError::FrameTooLarge { len: len as u64, limit })
                } else {
                    Ok(Some(len))
                };
            }
            if !self.fill().await? {
                return if self.received().is_empty() { Ok(None) } else { Err(StreamError::UnexpectedEnd) };
            }
        }
    }

    /// Reads the next frame. Returns `None` at the end of the stream. Cancel-safe: the next call continues
    /// with the bytes that have arrived.
    ///
    /// If the frame is longer than `limit` bytes, fails with [`StreamError::FrameTooLarge`] before reading
    /// its content. Memory grows with the received bytes, and the announced length alone takes at most 64 KiB.
    pub async fn read_frame(&mut self, limit: usize) -> Result<Option<Bytes>, StreamError> {
        let Some(len) = self.frame_len(limit).await? else { return Ok(None) };
        while let missing @ 1.. = (HEADER + len).saturating_sub(self.received().len()) {
            if len > COPIED {
                let step = missing.min(READ_STEP);
                // Room for a whole step saves the copies of a buffer that grows with each packet.
                self.partial.reserve(self.ready.len() + step);
                self.partial.extend_from_slice(&std::mem::take(&mut self.ready));
                let read = self.inner.read_buf(&mut (&mut self.partial).limit(step)).await;
                self.count_copied(read)?;
            } else if !self.fill().await? {
                return Err(StreamError::UnexpectedEnd);
            }
        }
        Ok(Some(self.take_frame(len)))
    }

    /// Returns the next frame if it has arrived completely. Never waits.
    ///
    /// Also returns `None` if the frame is too long or the stream has ended. [`read_frame`](Self::read_frame)
    /// reports these cases.
    pub fn received_frame(&mut self, limit: usize) -> Option<Bytes> {
        let mut received = self.received();
        let len = received.try_get_u32_le().ok()? as usize;
        if len > limit || received.len() < len {
            return None;
        }
        Some(self.take_frame(len))
    }

    /// Removes the next frame, which has arrived completely, from the received bytes.
    fn take_frame(&mut self, len: usize) -> Bytes {
        if len <= COPIED {
            let copied = Bytes::copy_from_slice(&self.received()[HEADER..HEADER + len]);
            if self.partial.is_empty() {
                self.ready.advance(HEADER + len);
            } else {
                self.partial.advance(HEADER + len);
            }
            return copied;
        }
        if self.partial.is_empty() {
            self.ready.advance(HEADER);
            self.ready.split_to(len)
        } else {
            self.partial.advance(HEADER);
            self.partial.split_to(len).freeze()
        }
    }

    fn received(&self) -> &[u8] {
        if self.partial.is_empty() { &self.ready } else { &self.partial }
    }

    /// Waits for more bytes. Returns `false` at the end of the stream. Copies the new bytes only if earlier
    /// ones are still unread.
    async fn fill(&mut self) -> Result<bool, StreamError> {
        let Some(chunk) = self.receive(READ_STEP).await? else { return Ok(false) };
        if self.received().is_empty() {
            self.ready = chunk;
        } else {
            let ready = std::mem::take(&mut self.ready);
            self.partial.extend_from_slice(&ready);
            self.partial.extend_from_slice(&chunk);
        }
        Ok(true)
    }

    /// Makes the peer stop sending. The peer receives [`StreamError::Stopped`] with this code.
    pub fn stop(&mut self, code: u32) {
        // An error means that the stream has already ended.
        let _ = self.inner.stop(code.into());
    }
}

pub(crate) fn lost(e: &quinn::ConnectionError) -> StreamError {
    StreamError::ConnectionLost(e.to_string())
}

fn code_of(code: quinn::VarInt) -> u32 {
    u32::try_from(code.into_inner()).unwrap_or(u32::MAX)
}

fn write_error(e: quinn::WriteError) -> StreamError {
    match e {
        quinn::WriteError::Stopped(code) => StreamError::Stopped(code_of(code)),
        quinn::WriteError::ConnectionLost(e) => lost(&e),
        quinn::WriteError::ClosedStream => StreamError::Finished,
        quinn::WriteError::ZeroRttRejected => StreamError::ConnectionLost("0-RTT rejected".into()),
    }
}

fn read_error(e: quinn::ReadError) -> StreamError {
    match e {
        quinn::ReadError::Reset(code) => StreamError::Reset(code_of(code)),
        quinn::ReadError::ConnectionLost(e) => lost(&e),
        quinn::ReadError::ClosedStream | quinn::ReadError::IllegalOrderedRead => StreamError::Finished,
        quinn::ReadError::ZeroRttRejected => StreamError::ConnectionLost("0-RTT rejected".into()),
    }
}
