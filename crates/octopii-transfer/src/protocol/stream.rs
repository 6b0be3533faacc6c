//! Reader for the messages on a stream.

use std::sync::Arc;

use bytes::Bytes;
use octopii_transport::{RecvStream, StreamError};

use crate::TransferError;
use crate::protocol::blocks::buffer_pool::BufferPool;
use crate::protocol::framing::{HEADER_LEN, Malformed};
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{ChunkHeader, MAX_BLOCK};

/// Content of this length is read into a buffer of the pool. The first such content of a stream
/// arrives in parts of this length instead, so that its announcement alone takes little memory.
const LARGE_CONTENT: usize = MAX_BLOCK as usize / 4;

/// The receiving half of a stream, with buffers for its content.
#[derive(Debug)]
pub(crate) struct MessageReader {
    recv: RecvStream,
    buffers: Arc<BufferPool>,
    has_read_large: bool,
    /// Copy of the current message, as far as it was read.
    copy: Option<Vec<u8>>,
}

impl MessageReader {
    pub(crate) fn new(recv: RecvStream) -> Self {
        Self { recv, buffers: Arc::default(), has_read_large: false, copy: None }
    }

    /// Starts to copy the message with this header, while the caller reads its body.
    pub(crate) fn start_copy(&mut self, header: ChunkHeader) {
        self.copy = Some(header.encode().to_vec());
    }

    /// Returns the copied message, and copies no more.
    pub(crate) fn take_copy(&mut self) -> Option<Bytes> {
        self.copy.take().map(|copy| copy.into_boxed_slice().into())
    }

    /// Reads the header of the next message. Not cancel-safe.
    pub(crate) async fn header(&mut self) -> Result<ChunkHeader, TransferError> {
        let mut bytes = [0; HEADER_LEN];
        self.read_exact(&mut bytes).await?;
        Ok(ChunkHeader::decode(bytes)?)
    }

    /// Reads the body of a message. Not cancel-safe.
    ///
    /// [`ChunkHeader::decode`] has checked the length. The largest body that is read in this way
    /// has 3 MiB.
    pub(crate) async fn body(&mut self, header: ChunkHeader) -> Result<Vec<u8>, TransferError> {
        let mut body = vec![0; header.len];
        self.read_exact(&mut body).await?;
        Ok(body)
    }

    /// Fills `out`. Not cancel-safe.
    pub(crate) async fn read_exact(&mut self, out: &mut [u8]) -> Result<(), StreamError> {
        self.fill(out, |_| ()).await
    }

    /// Reads the next `len` bytes. Not cancel-safe.
    pub(crate) async fn parts(
        &mut self,
        len: usize,
        activity: &TransferActivity,
    ) -> Result<Vec<Bytes>, StreamError> {
        if len >= LARGE_CONTENT && std::mem::replace(&mut self.has_read_large, true) {
            let mut buffer = self.buffers.take_aligned(len);
            self.fill(buffer.as_mut_slice(), |len| activity.received(len)).await?;
            return Ok(vec![buffer.freeze()]);
        }
        let mut parts = Vec::new();
        for at in (0..len).step_by(LARGE_CONTENT) {
            let mut part = vec![0; LARGE_CONTENT.min(len - at)];
            self.fill(&mut part, |len| activity.received(len)).await?;
            parts.push(part.into());
        }
        Ok(parts)
    }

    /// Discards all data until the stream ends or fails.
    pub(crate) async fn end(&mut self) {
        while let Ok(Some(_)) = self.recv.read_chunk(usize::MAX).await {}
    }

    /// Asks the peer to stop sending.
    pub(crate) fn stop(&mut self, code: u32) {
        self.recv.stop(code);
    }

    /// Fills `out`, and calls `arrived` with the length of each part of it.
    ///
    /// A packet is copied while it is in the processor's cache, and the next packet reuses its
    /// memory.
    async fn fill(&mut self, out: &mut [u8], arrived: impl Fn(usize)) -> Result<(), StreamError> {
        let mut rest = &mut *out;
        while !rest.is_empty() {
            let missing = rest.len();
            self.recv.read_into(&mut rest).await?;
            arrived(missing - rest.len());
        }
        self.copy.iter_mut().for_each(|copy| copy.extend_from_slice(out));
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
