//! The sending half of a stream.

use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use octopii_macros::compile_once;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::backlog::{self, BacklogChannels, BacklogWriter, DetourStatus, SendBacklog};
use super::quic_send::{LinkWait, QuicSend};
use super::{RecvStream, StreamError, StreamKind};
use crate::connection::activity::ActivityGuard;
use crate::connection::credit::SendAccount;

/// Reports come before all other streams except revocations.
const REPORT_PRIORITY: i32 = 2;

/// Sending half of a stream.
///
/// If it is dropped before [`finish`](Self::finish), the stream is reset. The peer then receives an
/// error, not a truncated message that looks complete.
#[derive(Debug)]
pub struct SendStream {
    route: SendRoute,
    diverter: Option<Box<dyn BulkDiverter>>,
}

#[derive(Debug)]
enum SendRoute {
    Quic(QuicSend),
    /// A task owns the QUIC stream. If a bulk connection breaks, it can repeat bytes while nobody
    /// writes.
    Task(BacklogWriter),
}

/// Moves one stream to a bulk connection.
pub(crate) trait BulkDiverter: fmt::Debug + Send + Sync {
    /// Notes that the stream will end at about this offset.
    fn expect_end(&mut self, end: u64);

    /// Returns whether a bulk connection can pay for a stream with this rate, in bytes per second.
    fn pays_at(&self, rate: u64) -> bool;

    /// Measures the path, for a stream that reaches `offset` with its next write. Returns whether
    /// to try a bulk connection.
    fn check_path(&mut self, offset: u64) -> bool;

    /// Starts the task that sends the rest of the stream.
    fn take_over(self: Box<Self>, quic: QuicSend, backlog: SendBacklog, owner: BacklogChannels);
}

/// Measures a path while many short streams use it. It shows when one long stream on a bulk
/// connection would be cheaper.
#[derive(Debug)]
pub struct BulkGauge {
    pub(crate) diverter: Box<dyn BulkDiverter>,
}

impl BulkGauge {
    /// Returns whether to try a bulk connection, now that the streams have sent `total` bytes.
    pub fn admits(&mut self, total: u64) -> bool {
        self.diverter.check_path(total)
    }
}

impl SendStream {
    pub(crate) fn new(inner: quinn::SendStream) -> Self {
        Self { route: SendRoute::Quic(QuicSend::new(inner, None, None)), diverter: None }
    }

    /// With `in_use`, the stream counts as open until it is dropped.
    pub(crate) fn with_account(
        inner: quinn::SendStream,
        account: SendAccount,
        in_use: Option<ActivityGuard>,
    ) -> Self {
        Self { route: SendRoute::Quic(QuicSend::new(inner, Some(account), in_use)), diverter: None }
    }

    fn account(&mut self) -> Option<&mut SendAccount> {
        match &mut self.route {
            SendRoute::Quic(quic) => quic.account.as_mut(),
            SendRoute::Task(_) => None,
        }
    }

    /// Declares that the peer can leave the following bytes unread for a long time. They then leave
    /// a part of the connection's windows to consensus and unary calls. The peer must call
    /// [`RecvStream::set_bulk`] before it reads them.
    ///
    /// Streams of messages and transfers are bulk streams from their start.
    #[doc(hidden)]
    pub fn set_bulk(&mut self) {
        if let Some(account) = self.account() {
            account.set_bulk();
        }
    }

    /// Makes the writes of a bulk stream wait while the peer has more unread bytes than a short
    /// path needs. For a slow reader, they would only take memory on both sides. Call this before
    /// the content.
    #[doc(hidden)]
    pub fn limit_backlog(&mut self) {
        if let Some(account) = self.account() {
            account.has_short_backlog = true;
        }
    }

    /// Marks a stream with reports about other streams. They are urgent, but no sign of calls
    /// beside a transfer.
    pub(crate) fn set_reporting(&mut self) {
        self.set_priority(REPORT_PRIORITY);
        if let Some(account) = self.account() {
            account.is_urgent = true;
            account.is_reporting = true;
        }
    }

    pub(crate) fn set_diverter(&mut self, diverter: Box<dyn BulkDiverter>) {
        self.diverter = Some(diverter);
    }

    /// States the rate limit of the content, in bytes per second. With a low one, the stream stays
    /// on QUIC.
    #[doc(hidden)]
    pub fn expect_rate(&mut self, limit: Option<NonZeroU64>) {
        if let Some(limit) = limit {
            self.diverter.take_if(|diverter| !diverter.pays_at(limit.get()));
        }
    }

    /// States that about `len` more bytes will follow. A short stream then does not dial a bulk
    /// connection.
    #[doc(hidden)]
    pub fn expect_bytes(&mut self, len: u64) {
        if let (SendRoute::Quic(quic), Some(diverter)) = (&self.route, &mut self.diverter) {
            diverter.expect_end(quic.written().saturating_add(len));
        }
    }

    /// Writes all of `data`, and waits for flow control. Not cancel-safe: a dropped call may have
    /// written a part.
    pub async fn write_all(&mut self, data: &[u8]) -> Result<(), StreamError> {
        self.write_chunk(Bytes::copy_from_slice(data)).await
    }

    /// Writes a buffer without copying it. Not cancel-safe.
    pub async fn write_chunk(&mut self, data: Bytes) -> Result<(), StreamError> {
        self.write_chunks(&mut [data]).await
    }

    /// Writes several buffers in order without copying them. Not cancel-safe.
    pub async fn write_chunks(&mut self, data: &mut [Bytes]) -> Result<(), StreamError> {
        self.divert_if_due(data);
        match &mut self.route {
            SendRoute::Quic(quic) => quic.write_chunks(data).await,
            SendRoute::Task(writer) => writer.write_chunks(data).await,
        }
    }

    /// Writes a batch of small calls, or of their responses. It passes large writes even if it is
    /// long, and keeps the queue of bulk data short. Not cancel-safe.
    #[doc(hidden)]
    pub async fn write_small_calls(&mut self, data: &mut [Bytes]) -> Result<(), StreamError> {
        match &mut self.route {
            SendRoute::Quic(quic) => quic.write(data, true).await,
            SendRoute::Task(writer) => writer.write_chunks(data).await,
        }
    }

    /// Like [`write_chunks`](Self::write_chunks) or, if `is_small_calls`, like
    /// [`write_small_calls`](Self::write_small_calls). Fails if the peer has not made room within
    /// the `limit`. The time starts again if the link has held up the write instead.
    #[doc(hidden)]
    pub async fn write_unless_unread(
        &mut self,
        data: &mut [Bytes],
        is_small_calls: bool,
        limit: Duration,
    ) -> Result<Result<(), StreamError>, Elapsed> {
        self.divert_if_due(data);
        let SendRoute::Quic(quic) = &mut self.route else {
            return timeout(limit, self.write_chunks(data)).await;
        };
        loop {
            let before = quic.written();
            let written = timeout(limit, quic.write(data, is_small_calls)).await;
            let is_link_slow = match quic.link_wait {
                LinkWait::None => false,
                LinkWait::Unfinished => true,
                LinkWait::Finished => quic.written() > before,
            };
            if written.is_ok() || !is_link_slow {
                return written;
            }
        }
    }

    fn divert_if_due(&mut self, data: &[Bytes]) {
        let SendRoute::Quic(quic) = &self.route else { return };
        let offset = quic.written() + data.iter().map(|part| part.len() as u64).sum::<u64>();
        if let Some(diverter) = self.diverter.take_if(|diverter| diverter.check_path(offset)) {
            self.divert(BulkGauge { diverter });
        }
    }

    /// Dials the bulk connection that `gauge` has admitted. The peer must have called
    /// [`Connection::allow_detours`](crate::Connection::allow_detours).
    #[doc(hidden)]
    pub fn divert(&mut self, gauge: BulkGauge) -> DetourStatus {
        // Calls and consensus then keep the queue of the bulk connection short.
        self.account().into_iter().for_each(SendAccount::set_fills_link);
        let written = match &self.route {
            SendRoute::Quic(quic) => quic.written(),
            SendRoute::Task(writer) => return writer.detour_status(),
        };
        self.diverter = None;
        let (writer, backlog, owner) = backlog::channel(written);
        let status = writer.detour_status();
        if let SendRoute::Quic(quic) = std::mem::replace(&mut self.route, SendRoute::Task(writer)) {
            gauge.diverter.take_over(quic, backlog, owner);
        }
        status
    }

    /// Writes a frame: its length as a little-endian `u32`, then its bytes. Not cancel-safe.
    pub async fn write_frame(&mut self, frame: &[u8]) -> Result<(), StreamError> {
        let len = u32::try_from(frame.len()).map_err(|_| StreamError::FrameTooLarge {
            len: frame.len() as u64,
            limit: u32::MAX as usize,
        })?;
        let mut whole = BytesMut::with_capacity(4 + frame.len());
        whole.put_u32_le(len);
        whole.put_slice(frame);
        self.write_chunk(whole.freeze()).await
    }

    /// Ends the stream. The peer still receives all data written before.
    pub fn finish(&mut self) -> Result<(), StreamError> {
        self.diverter = None;
        match &mut self.route {
            SendRoute::Quic(quic) => quic.finish(),
            SendRoute::Task(writer) => writer.finish(),
        }
    }

    /// Aborts the stream. The peer receives [`StreamError::Reset`] with this code.
    pub fn reset(&mut self, code: u32) {
        self.diverter = None;
        match &mut self.route {
            SendRoute::Quic(quic) => quic.reset(code),
            SendRoute::Task(writer) => writer.reset(code),
        }
    }

    /// Sets the priority on a busy connection. Streams with higher values send first. By default,
    /// Raft has 1, and small writes of other streams have 0. Large writes of calls and messages
    /// follow, and then the content of transfers, with -1.
    ///
    /// By default, calls and messages also leave a third of a full link to transfers. A stream with a
    /// priority of its own does not, so it can stall all streams below it.
    pub fn set_priority(&self, priority: i32) {
        match &self.route {
            SendRoute::Quic(quic) => quic.set_priority(priority),
            SendRoute::Task(writer) => writer.set_priority(priority),
        }
    }

    /// Sets the shares of the link and of the windows for both halves of a stream of this kind.
    pub(crate) fn set_kind(&mut self, recv: &mut RecvStream, kind: StreamKind) {
        let Some(account) = self.account() else { return };
        match kind {
            StreamKind::Rpc => return,
            StreamKind::Raft => {
                account.is_urgent = true;
                return;
            }
            StreamKind::Message => {}
            StreamKind::Transfer | StreamKind::Tree => account.set_transfer(),
        }
        account.set_bulk();
        recv.set_bulk();
    }

    /// Waits until the peer's transport has received everything up to [`finish`](Self::finish),
    /// then returns `None`. If the peer stops reading before that, returns its error code.
    ///
    /// The application of the peer may not have read the data yet. A long stream can exceed the
    /// peer's buffers, and then waits for that application. Cancel-safe.
    #[compile_once]
    pub async fn stopped(&mut self) -> Result<Option<u32>, StreamError> {
        match &mut self.route {
            SendRoute::Quic(quic) => quic.stopped().await,
            SendRoute::Task(writer) => writer.stopped().await,
        }
    }
}
