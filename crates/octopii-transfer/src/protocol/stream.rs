//! Reader for the messages on a stream.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use octopii_transport::{RecvStream, StreamError};

use crate::TransferError;
use crate::protocol::blocks::buffer_pool::{ALIGNMENT, Buffers};
use crate::protocol::framing::{HEADER_LEN, Malformed};
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{Header, MAX_BLOCK};

/// Maximum number of parts per read. A part is the content of one packet.
const AT_ONCE: usize = 32;

/// Smaller parts are copied into one buffer. Otherwise, a few bytes would keep the memory of a whole packet.
const SMALL_PART: usize = 512;

/// Content of this length is read into a buffer of the pool.
const LARGE_CONTENT: usize = MAX_BLOCK as usize / 2;

/// The receiving half of a stream, with a buffer. Reading many parts at once costs
/// little more than reading one.
#[derive(Debug)]
pub(crate) struct MessageReader {
    recv: RecvStream,
    // Contains no empty parts.
    ahead: VecDeque<Bytes>,
    buffers: Arc<Buffers>,
    has_read_large: bool,
    /// Copy of the current message, as far as it was read.
    copy: Option<Vec<u8>>,
}

impl MessageReader {
    pub(crate) fn new(recv: RecvStream) -> Self {
        Self { recv, ahead: VecDeque::new(), buffers: Arc::default(), has_read_large: false, copy: None }
    }

    /// Starts to copy the message with this header, while the caller reads its body.
    pub(crate) fn start_copy(&mut self, header: Header) {
        self.copy = Some(header.encode().to_vec());
    }

    /// Returns the copied message, and copies no more.
    pub(crate) fn take_copy(&mut self) -> Option<Bytes> {
        self.copy.take().map(|copy| copy.into_boxed_slice().into())
    }

    /// Reads the header of the next message. Not cancel-safe.
    pub(crate) async fn header(&mut self) -> Result<Header, TransferError> {
        let mut bytes = [0; HEADER_LEN];
        self.read_exact(&mut bytes).await?;
        Ok(Header::decode(bytes)?)
    }

    /// Reads the body of a message. Not cancel-safe.
    ///
    /// [`Header::decode`] has checked the length. The largest body that is read in this way has 3 MiB.
    pub(crate) async fn body(&mut self, header: Header) -> Result<Vec<u8>, TransferError> {
        let mut body = vec![0; header.len];
        self.read_exact(&mut body).await?;
        Ok(body)
    }

    /// Fills `out`. Not cancel-safe.
    pub(crate) async fn read_exact(&mut self, out: &mut [u8]) -> Result<(), StreamError> {
        let mut rest = out;
        while !rest.is_empty() {
            let part = self.next(rest.len()).await?;
            let (now, later) = rest.split_at_mut(part.len());
            now.copy_from_slice(&part);
            rest = later;
        }
        Ok(())
    }

    /// Reads the next `len` bytes. Not cancel-safe.
    pub(crate) async fn parts(
        &mut self,
        len: usize,
        activity: &TransferActivity,
    ) -> Result<Vec<Bytes>, StreamError> {
        // A peer gets a buffer for a whole block only after it has sent as much.
        if len >= LARGE_CONTENT && std::mem::replace(&mut self.has_read_large, true) {
            return Ok(vec![self.contiguous(len, activity).await?]);
        }
        let mut parts: Vec<Bytes> = Vec::new();
        let mut small = BytesMut::new();
        let mut missing = len;
        while missing > 0 {
            let part = self.next_active(missing, activity).await?;
            missing -= part.len();
            if part.len() < SMALL_PART {
                small.extend_from_slice(&part);
                continue;
            }
            if !small.is_empty() {
                parts.push(small.split().freeze());
            }
            parts.push(part);
        }
        if !small.is_empty() {
            parts.push(small.freeze());
        }
        Ok(parts)
    }

    /// Reads the next `len` bytes into one aligned buffer.
    ///
    /// A packet is copied while it is in the processor's cache, and the next packet reuses its memory.
    async fn contiguous(&mut self, len: usize, activity: &TransferActivity) -> Result<Bytes, StreamError> {
        let mut buffer = self.buffers.take(len + ALIGNMENT);
        let start = buffer.as_ref().as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        let mut rest = &mut buffer.as_mut_slice()[start..start + len];
        while !rest.is_empty() {
            let part = self.next_active(rest.len(), activity).await?;
            let (now, later) = rest.split_at_mut(part.len());
            now.copy_from_slice(&part);
            rest = later;
        }
        Ok(buffer.freeze().slice(start..start + len))
    }

    /// Discards all data until the stream ends or fails.
    pub(crate) async fn end(&mut self) {
        self.ahead.clear();
        while let Ok(Some(_)) = self.recv.read_chunk(usize::MAX).await {}
    }

    /// Asks the peer to stop sending.
    pub(crate) fn stop(&mut self, code: u32) {
        self.recv.stop(code);
    }

    /// Like [`next`](Self::next), and records that the transfer makes progress.
    async fn next_active(&mut self, max: usize, activity: &TransferActivity) -> Result<Bytes, StreamError> {
        if self.ahead.is_empty() {
            self.fill().await?;
            activity.advance();
        }
        self.next(max).await
    }

    /// Returns the next 1 to `max` bytes.
    async fn next(&mut self, max: usize) -> Result<Bytes, StreamError> {
        let part = self.take(max).await?;
        self.copy.iter_mut().for_each(|copy| copy.extend_from_slice(&part));
        Ok(part)
    }

    async fn take(&mut self, max: usize) -> Result<Bytes, StreamError> {
        loop {
            match self.ahead.front_mut() {
                Some(part) if part.len() > max => return Ok(part.split_to(max)),
                Some(part) if part.has_remaining() => break,
                Some(_) => drop(self.ahead.pop_front()),
                None => self.fill().await?,
            }
        }
        self.ahead.pop_front().ok_or(StreamError::UnexpectedEnd)
    }

    async fn fill(&mut self) -> Result<(), StreamError> {
        let mut parts = [const { Bytes::new() }; AT_ONCE];
        let filled = self.recv.read_chunks(&mut parts).await?.ok_or(StreamError::UnexpectedEnd)?;
        self.ahead.extend(parts.into_iter().take(filled));
        Ok(())
    }
}

impl From<StreamError> for TransferError {
    fn from(e: StreamError) -> Self {
        Self::Lost(e)
    }
}

impl From<Malformed> for TransferError {
    fn from(e: Malformed) -> Self {
        Self::Protocol(e.0)
    }
}
