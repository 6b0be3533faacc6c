//! Opens the streams of a connection, and prepares new ones of either side for their kind.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use octopii_macros::compile_once;

use crate::connection::activity::OutgoingStreamGuard;
use crate::connection::credit::{RecvAccount, SendAccount};
use crate::connection::slots::StreamClass;
use crate::connection::stream::{BulkGauge, lost};
use crate::work_class::WorkClass;
use crate::{Connection, RecvStream, SendStream, StreamError, StreamKind};

impl Connection {
    /// Opens a stream of the given kind.
    ///
    /// Sends the kind at once, so the peer can accept the stream before this side writes any data.
    /// Waits while this kind has its whole [share](crate::Limits::streams_per_connection) of the
    /// peer's streams. Cancel-safe.
    pub async fn open(&self, kind: StreamKind) -> Result<(SendStream, RecvStream), StreamError> {
        self.open_with(kind, BytesMut::new(), Bytes::new()).await
    }

    /// Opens a stream like [`open`](Self::open), and writes `first` and `rest` together with the
    /// kind. A small request thus leaves in one packet. Copies `first`, but not `rest`.
    #[doc(hidden)]
    pub async fn open_with(
        &self,
        kind: StreamKind,
        first: impl AsRef<[u8]>,
        rest: Bytes,
    ) -> Result<(SendStream, RecvStream), StreamError> {
        self.open_for(WorkClass::Application, kind, first.as_ref(), rest).await
    }

    /// Like [`open_with`](Self::open_with), with the reserve of a class of work.
    #[doc(hidden)]
    pub async fn open_for(
        &self,
        work: WorkClass,
        kind: StreamKind,
        first: &[u8],
        rest: Bytes,
    ) -> Result<(SendStream, RecvStream), StreamError> {
        let class = match kind {
            StreamKind::Raft => None,
            StreamKind::Rpc => Some(StreamClass::Call),
            StreamKind::Message => Some(StreamClass::Message),
            StreamKind::Tree => Some(StreamClass::Tree),
            StreamKind::Transfer => Some(StreamClass::Transfer),
        };
        self.carrying(kind).open_as(kind, class, work, first, rest).await
    }

    /// Opens a stream like [`open_with`](Self::open_with), for a call that can last long. Its
    /// receiving half is a [bulk stream](RecvStream::set_bulk).
    ///
    /// Fails at once with [`StreamError::TooMany`] if such calls have their whole share of the
    /// peer's streams.
    #[doc(hidden)]
    pub async fn open_lasting(
        &self,
        kind: StreamKind,
        first: &[u8],
    ) -> Result<(SendStream, RecvStream), StreamError> {
        self.open_lasting_for(WorkClass::Application, kind, first).await
    }

    /// Like [`open_lasting`](Self::open_lasting), with the reserve of a class of work. Only the
    /// application's calls fail at the limit. The others wait.
    #[doc(hidden)]
    pub async fn open_lasting_for(
        &self,
        work: WorkClass,
        kind: StreamKind,
        first: &[u8],
    ) -> Result<(SendStream, RecvStream), StreamError> {
        let (send, mut recv) = self
            .carrying(kind)
            .open_as(kind, Some(StreamClass::CallStream), work, first, Bytes::new())
            .await?;
        recv.set_bulk();
        Ok((send, recv))
    }

    /// Returns the connection for streams of this kind.
    pub(crate) fn carrying(&self, kind: StreamKind) -> &Self {
        if kind != StreamKind::Raft {
            return self;
        }
        self.state.tcp.get().and_then(|tcp| tcp.consensus.as_ref()).unwrap_or(self)
    }

    /// Streams without a class can use all streams of the peer.
    async fn open_as(
        &self,
        kind: StreamKind,
        class: Option<StreamClass>,
        work: WorkClass,
        first: &[u8],
        rest: Bytes,
    ) -> Result<(SendStream, RecvStream), StreamError> {
        let (mut send, mut recv) = self.open_untyped(class, work).await?;
        self.set_kind(&mut send, &mut recv, kind);
        let mut head = BytesMut::with_capacity(1 + first.len());
        head.put_u8(kind as u8);
        head.put_slice(first);
        // The head is a small write of its own, because the peer does not wait long for it.
        send.write_chunk(head.freeze()).await?;
        if !rest.is_empty() {
            send.write_chunk(rest).await?;
        }
        Ok((send, recv))
    }

    /// Opens a stream within the share of its class, and writes nothing.
    #[compile_once]
    pub(crate) async fn open_untyped(
        &self,
        class: Option<StreamClass>,
        work: WorkClass,
    ) -> Result<(SendStream, RecvStream), StreamError> {
        let slots = self.slots();
        let slot = match class {
            Some(class) => tokio::select! {
                biased;
                slot = slots.take(class, work) => Some(slot.map_err(|limit| self.too_many(limit))?),
                reason = async { self.inner.closed().await } => return Err(lost(&reason)),
            },
            None => None,
        };
        let streams = self.inner.open_bi().await.map_err(|e| lost(&e))?;
        let opened = slot.map(|slot| OutgoingStreamGuard {
            _slot: slot,
            bulk: (class != Some(StreamClass::Call))
                .then(|| (Arc::clone(&self.state.credit), streams.0.id().into())),
        });
        Ok(self.wrap(streams, opened))
    }

    /// Opens a stream that the transport of the peer handles itself, and writes its first byte.
    pub(crate) async fn open_own(
        &self,
        first_byte: u8,
    ) -> Result<(SendStream, RecvStream), StreamError> {
        let (mut send, recv) = self.open_untyped(None, WorkClass::Control).await?;
        send.write_all(&[first_byte]).await?;
        Ok((send, recv))
    }

    /// Prepares both halves of a new stream for their kind.
    pub(crate) fn set_kind(&self, send: &mut SendStream, recv: &mut RecvStream, kind: StreamKind) {
        send.set_kind(recv, kind);
        if matches!(kind, StreamKind::Transfer | StreamKind::Tree) {
            self.allow_detours(send, recv, kind);
        }
    }

    /// Lets both halves of a stream move to bulk connections. Returns false if all streams of this
    /// connection stay on QUIC.
    #[doc(hidden)]
    pub fn allow_detours(
        &self,
        send: &mut SendStream,
        recv: &mut RecvStream,
        kind: StreamKind,
    ) -> bool {
        let Some(diverter) = Arc::clone(&self.state.diverters).for_stream(self, kind) else {
            return false;
        };
        send.set_diverter(diverter);
        recv.accept_detours(&self.state.bulk.detours);
        true
    }

    /// Returns a gauge for calls, or `None` if all streams of this connection stay on QUIC.
    #[doc(hidden)]
    pub fn bulk_gauge(&self) -> Option<BulkGauge> {
        let diverter = Arc::clone(&self.state.diverters).for_stream(self, StreamKind::Rpc)?;
        Some(BulkGauge { diverter })
    }

    fn too_many(&self, limit: usize) -> StreamError {
        self.inner.close_reason().map_or(StreamError::TooMany { limit }, |reason| lost(&reason))
    }

    /// Counts a new stream, and opens its accounts.
    pub(crate) fn wrap(
        &self,
        (send, recv): (quinn::SendStream, quinn::RecvStream),
        opened: Option<OutgoingStreamGuard>,
    ) -> (SendStream, RecvStream) {
        let credit = &self.state.credit;
        let id = send.id();
        let (sending, receiving) = self.state.activity.stream(opened);
        (
            SendStream::with_account(send, SendAccount::new(credit, id), Some(sending)),
            RecvStream::new(recv).counted(receiving, RecvAccount::new(credit, id)),
        )
    }
}
