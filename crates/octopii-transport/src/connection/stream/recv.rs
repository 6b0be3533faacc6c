//! The receiving half of a stream.

use std::pin::pin;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::detours::{DetourReader, DetourRegistry, ReadOutcome};
use super::{StreamError, read_error};
use crate::arrival::{
    ARRIVAL_PERIOD, MAX_PERIODS_IN_QUEUE, keep_arriving_together, keeps_arriving,
};
use crate::congestion::link_shares::SMALL_WRITE;
use crate::connection::activity::ActivityGuard;
use crate::connection::credit::RecvAccount;

/// Length of a frame header in bytes.
const HEADER: usize = 4;

/// Maximum length of frames that are copied out of the received data. Otherwise, a small frame
/// would keep 64 KiB of datagrams in memory.
const COPIED: usize = 16 << 10;

/// Maximum number of bytes per read from quinn, which locks the connection meanwhile.
const READ_STEP: usize = 64 << 10;

/// Memory that the announced length of a frame can take. It holds 64 KiB with their head.
const FIRST_ROOM: usize = 72 << 10;

/// Maximum length of a frame whose buffer the stream keeps for the next one.
const MAX_REUSED: usize = 2 << 20;

/// Receiving half of a stream. Dropping it makes the peer stop sending.
#[derive(Debug)]
pub struct RecvStream {
    inner: quinn::RecvStream,
    account: Option<RecvAccount>,
    _in_use: Option<ActivityGuard>,
    // Makes `Endpoint::calls_arrived` wait for this stream.
    pub(crate) arriving: Option<TaskTrackerToken>,
    // Number of bytes read from QUIC.
    offset: u64,
    detours: DetourReader,
    // Bytes received but not read yet, as they arrived. Empty while `partial` contains data.
    ready: Bytes,
    // Start of a frame that arrived in several pieces, and the bytes after it.
    partial: BytesMut,
    // Length of the longest frame for which the buffer of `partial` has grown.
    longest_frame: usize,
}

impl RecvStream {
    pub(crate) fn new(inner: quinn::RecvStream) -> Self {
        Self {
            inner,
            account: None,
            ready: Bytes::new(),
            partial: BytesMut::new(),
            longest_frame: 0,
            _in_use: None,
            arriving: None,
            offset: 0,
            detours: DetourReader::default(),
        }
    }

    /// Counts the stream as open until it is dropped.
    pub(crate) fn counted(self, in_use: ActivityGuard, account: RecvAccount) -> Self {
        Self { _in_use: Some(in_use), account: Some(account), ..self }
    }

    /// Returns the number of streams that the same side has opened before this one.
    pub(crate) fn index(&self) -> u64 {
        self.inner.id().index()
    }

    /// Ends the wait of [`Endpoint::calls_arrived`](crate::Endpoint::calls_arrived) for this
    /// stream.
    #[doc(hidden)]
    pub fn mark_arrived(&mut self) {
        self.arriving = None;
    }

    /// Reports to the peer how far this side has read. The counterpart of
    /// [`SendStream::set_bulk`](crate::SendStream::set_bulk).
    #[doc(hidden)]
    pub fn set_bulk(&mut self) {
        if let Some(account) = &mut self.account {
            account.set_bulk();
        }
    }

    /// Lets the peer continue the stream on a bulk connection.
    pub(crate) fn accept_detours(&mut self, detours: &DetourRegistry) {
        self.detours = detours.register(self.inner.id().into());
    }

    /// Returns the next bytes that arrive. Those of a detour can exceed `max`.
    async fn receive(&mut self, max: usize) -> Result<Option<Bytes>, StreamError> {
        let read = self.detours.or_quic(self.offset, pin!(self.inner.read_chunk(max, true))).await;
        match read {
            ReadOutcome::Detour(bytes) => Ok(Some(bytes)),
            ReadOutcome::Quic(chunk) => {
                let chunk = chunk.map_err(read_error)?;
                Ok(chunk.map(|chunk| chunk.bytes).inspect(|bytes| self.count(bytes.len())))
            }
        }
    }

    fn count(&mut self, bytes: usize) {
        self.offset += bytes as u64;
        if let Some(account) = &mut self.account {
            account.read(bytes);
        }
    }

    /// Returns the next bytes without copying them, at most `max`. Returns `None` at the end of the
    /// stream. Cancel-safe.
    pub async fn read_chunk(&mut self, max: usize) -> Result<Option<Bytes>, StreamError> {
        if !self.partial.is_empty() {
            let n = self.partial.len().min(max);
            return Ok(Some(self.partial.split_to(n).freeze()));
        }
        if self.ready.is_empty() {
            let Some(bytes) = self.receive(max).await? else { return Ok(None) };
            self.ready = bytes;
        }
        let n = self.ready.len().min(max);
        Ok(Some(self.ready.split_to(n)))
    }

    /// Fills `parts` with the buffers that have arrived, in order. Returns the number of filled
    /// parts, or `None` at the end of the stream.
    ///
    /// Waits until it can fill at least one part, unless `parts` is empty. Cheaper per byte than
    /// [`read_chunk`](Self::read_chunk), but the buffers have no maximum length. Cancel-safe.
    pub async fn read_chunks(&mut self, parts: &mut [Bytes]) -> Result<Option<usize>, StreamError> {
        if parts.is_empty() {
            return Ok(Some(0));
        }
        if self.received().is_empty() {
            let read = self.detours.or_quic(self.offset, pin!(self.inner.read_chunks(parts))).await;
            match read {
                ReadOutcome::Detour(bytes) => self.ready = bytes,
                ReadOutcome::Quic(filled) => {
                    let filled = filled.map_err(read_error)?;
                    return Ok(filled.inspect(|filled| {
                        self.count(parts[..*filled].iter().map(Bytes::len).sum());
                    }));
                }
            }
        }
        parts[0] = if self.partial.is_empty() {
            std::mem::take(&mut self.ready)
        } else {
            self.partial.split().freeze()
        };
        Ok(Some(1))
    }

    /// Fills `out`. Fails with [`StreamError::UnexpectedEnd`] if the stream ends before that. Not
    /// cancel-safe.
    pub async fn read_exact(&mut self, mut out: &mut [u8]) -> Result<(), StreamError> {
        while !out.is_empty() {
            self.read_into(&mut out).await?;
        }
        Ok(())
    }

    /// Copies the bytes that have arrived to `out`, which must have room for at least one. Fails at
    /// the end of the stream. Cancel-safe.
    #[doc(hidden)]
    pub async fn read_into(&mut self, out: &mut (dyn BufMut + Send)) -> Result<(), StreamError> {
        if self.received().is_empty() {
            let mut room = out.limit(READ_STEP);
            let read =
                self.detours.or_quic(self.offset, pin!(self.inner.read_buf(&mut room))).await;
            match read {
                ReadOutcome::Detour(bytes) => self.ready = bytes,
                ReadOutcome::Quic(read) => return self.count_copied(read),
            }
        }
        let earlier =
            self.read_chunk(out.remaining_mut()).await?.ok_or(StreamError::UnexpectedEnd)?;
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

    /// Returns the length of the next frame in bytes, without reading the frame. Returns `None` at
    /// the end of the stream. Cancel-safe.
    ///
    /// Fails with [`StreamError::FrameTooLarge`] if the frame is longer than `limit` bytes.
    #[doc(hidden)]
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
                return if self.received().is_empty() {
                    Ok(None)
                } else {
                    Err(StreamError::UnexpectedEnd)
                };
            }
        }
    }

    /// Reads the next frame. Returns `None` at the end of the stream. Cancel-safe: the next call
    /// continues with the bytes that have arrived.
    ///
    /// If the frame is longer than `limit` bytes, fails with [`StreamError::FrameTooLarge`] before
    /// reading its content. Memory grows with the received bytes, and the announced length alone
    /// takes at most 72 KiB.
    pub async fn read_frame(&mut self, limit: usize) -> Result<Option<Bytes>, StreamError> {
        let Some(len) = self.frame_len(limit).await? else { return Ok(None) };
        if len > COPIED && self.longest_frame > 2 * len && self.partial.is_empty() {
            // This frame would reuse the buffer, and keep all of it in memory.
            self.partial = BytesMut::new();
            self.longest_frame = 0;
        }
        self.longest_frame = self.longest_frame.max(len);

        while let missing @ 1.. = (HEADER + len).saturating_sub(self.received().len()) {
            if len > COPIED {
                let step = missing.min(READ_STEP);
                // A buffer that grows copies its content, so it grows in few steps.
                if self.partial.capacity() < self.received().len() + step {
                    let room = missing.min(FIRST_ROOM.max(3 * self.received().len()));
                    self.partial.reserve(self.ready.len() + room);
                }
                self.partial.extend_from_slice(&std::mem::take(&mut self.ready));
                let mut room = (&mut self.partial).limit(step);
                let read =
                    self.detours.or_quic(self.offset, pin!(self.inner.read_buf(&mut room))).await;
                match read {
                    ReadOutcome::Detour(mut bytes) => {
                        self.partial.extend_from_slice(&bytes.split_to(missing.min(bytes.len())));
                        // Bytes remain only behind a complete frame, which empties `partial`.
                        self.ready = bytes;
                    }
                    ReadOutcome::Quic(read) => self.count_copied(read)?,
                }
            } else if !self.fill().await? {
                return Err(StreamError::UnexpectedEnd);
            }
        }
        Ok(Some(self.take_frame(len)))
    }

    /// Reads the next frame like [`read_frame`](Self::read_frame), within the `time` of a setting.
    /// Its default of 10 s repeats while the frame keeps arriving, or the other large frames that
    /// the connection reads in this way: they share a link. Any other time is a total limit.
    #[doc(hidden)]
    pub async fn read_frame_within(
        &mut self,
        limit: usize,
        time: Duration,
    ) -> Result<Result<Option<Bytes>, StreamError>, Elapsed> {
        let mut periods_in_queue = 0;
        loop {
            let own_before = self.received().len();
            let all_before = self.request_bytes();
            let read = timeout(time, self.read_request(limit)).await;
            if read.is_ok() || time != ARRIVAL_PERIOD {
                return read;
            }

            let len = self.received().try_get_u32_le().unwrap_or(0) as usize;
            if keeps_arriving(len, self.received().len() - own_before) {
                continue;
            }
            periods_in_queue += 1;
            let all_arrived = (self.request_bytes() - all_before) as usize;
            let all_len = self.account.as_ref().map_or(0, RecvAccount::awaited_bytes) as usize;
            let is_queued = keep_arriving_together(len, all_len, all_arrived);
            if !is_queued || periods_in_queue > MAX_PERIODS_IN_QUEUE {
                return read;
            }
        }
    }

    /// Reads the next frame. If it is large, its bytes count as the progress of the peer's requests.
    async fn read_request(&mut self, limit: usize) -> Result<Option<Bytes>, StreamError> {
        let large_len = self.frame_len(limit).await?.filter(|len| *len > SMALL_WRITE);
        self.set_request_len(large_len.unwrap_or(0));
        let frame = self.read_frame(limit).await;
        self.set_request_len(0);
        frame
    }

    fn set_request_len(&mut self, len: usize) {
        if let Some(account) = &mut self.account {
            account.set_request_len(len as u64);
        }
    }

    fn request_bytes(&self) -> u64 {
        self.account.as_ref().map_or(0, RecvAccount::request_bytes)
    }

    /// Returns the next frame if it has arrived completely. Never waits.
    ///
    /// Also returns `None` if the frame is too long or the stream has ended.
    /// [`read_frame`](Self::read_frame) reports these cases.
    #[doc(hidden)]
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
        if self.partial.is_empty() {
            // A slice would keep the whole buffer of a read in memory.
            let copied = Bytes::copy_from_slice(&self.ready[HEADER..HEADER + len]);
            self.ready.advance(HEADER + len);
            return copied;
        }
        self.partial.advance(HEADER);
        let frame = self.partial.split_to(len);
        if self.longest_frame > MAX_REUSED {
            self.partial = BytesMut::from(&self.partial[..]);
            self.longest_frame = 0;
        }
        if len <= COPIED { Bytes::copy_from_slice(&frame) } else { frame.freeze() }
    }

    fn received(&self) -> &[u8] {
        if self.partial.is_empty() { &self.ready } else { &self.partial }
    }

    /// Waits for more bytes. Returns `false` at the end of the stream. Copies the new bytes only if
    /// earlier ones are still unread.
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
        self.detours = DetourReader::default();
        // An error means that the stream has already ended.
        let _ = self.inner.stop(code.into());
    }
}
