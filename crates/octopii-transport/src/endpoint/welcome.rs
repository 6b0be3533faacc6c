//! The welcome: both sides of a new connection confirm it to each other. Its stream then carries
//! the reports about bulk streams.
//!
//! In TLS 1.3, a client finishes its handshake before the server has verified its certificate.
//! Without the welcome, a dial with an invalid certificate would seem to succeed.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, BytesMut};

use super::shared::EndpointShared;
use crate::connection::credit::{FlowCredit, SendAccount};
use crate::{Connection, RecvStream, SendStream, StreamError};

/// The welcome of a peer.
#[derive(Debug)]
pub(super) struct PeerWelcome {
    pub(super) instance: u64,
    /// The peer's limit of open streams.
    streams: u32,
    reports: quinn::RecvStream,
}

/// Sends the welcome: a unidirectional stream with the instance of this node and its limit of open
/// streams. Both sides of a new connection send one.
///
/// With its welcome, the accepting side confirms that it has admitted the peer. In TLS 1.3, the
/// dialling side finishes the handshake before the accepting side has verified its certificate.
/// Without a welcome, a dial with an invalid certificate would succeed and fail on first use.
///
/// The instance identifies the current run of the node.
pub(super) async fn welcome(
    quic: &quinn::Connection,
    shared: &EndpointShared,
) -> Result<quinn::SendStream, quinn::ConnectionError> {
    let mut stream = quic.open_uni().await?;
    let streams = shared.options.limits.streams_per_connection;
    let welcome = [&[WELCOME][..], &shared.instance.to_le_bytes(), &streams.to_le_bytes()].concat();
    // If the connection is lost, the next accept reports that.
    let _ = stream.write_all(&welcome).await;
    Ok(stream)
}

/// Receives the welcome of the peer. One of another form is a `VersionMismatch`.
pub(super) async fn await_welcome(
    quic: &quinn::Connection,
) -> Result<PeerWelcome, quinn::ConnectionError> {
    let mut stream = quic.accept_uni().await?;
    let mut welcome = [0];
    let mut instance = [0; 8];
    let mut streams = [0; 4];
    let failed = |e| match e {
        quinn::ReadExactError::ReadError(quinn::ReadError::ConnectionLost(e)) => e,
        _ => quinn::ConnectionError::VersionMismatch,
    };
    stream.read_exact(&mut welcome).await.map_err(failed)?;
    if welcome != [WELCOME] {
        return Err(quinn::ConnectionError::VersionMismatch);
    }
    stream.read_exact(&mut instance).await.map_err(failed)?;
    stream.read_exact(&mut streams).await.map_err(failed)?;
    Ok(PeerWelcome {
        instance: u64::from_le_bytes(instance),
        streams: u32::from_le_bytes(streams),
        reports: stream,
    })
}

impl PeerWelcome {
    /// Applies the welcome to its connection, which has its final window. `own` is the stream of
    /// this node's welcome.
    pub(super) fn apply(
        self,
        shared: &EndpointShared,
        connection: &Connection,
        own: quinn::SendStream,
    ) {
        connection.set_instance(self.instance);
        let credit = Arc::clone(&connection.state().credit);
        connection.set_peer_streams(self.streams);
        let streams =
            u64::from(self.streams) + u64::from(shared.options.limits.streams_per_connection);
        let window = u64::from(connection.receive_window());
        credit.pace_reports(window, streams);
        let account = SendAccount::new(&credit, own.id());
        let mut send = SendStream::with_account(own, account, None);
        send.set_reporting();
        shared.executor.spawn(async move {
            // Both end with the connection.
            let Err(_) = tokio::select! {
                ended = send_reports(&credit, send, window) => ended,
                ended = receive_reports(&credit, RecvStream::new(self.reports), streams) => ended,
            };
            credit.stop_reports();
        });
    }
}

async fn send_reports(
    credit: &FlowCredit,
    mut send: SendStream,
    window: u64,
) -> Result<Infallible, StreamError> {
    send.write_all(&window.to_le_bytes()).await?;
    loop {
        let mut reports = BytesMut::new();
        for (id, offset) in credit.take_reports().await {
            reports.put_u64_le(id);
            reports.put_u64_le(offset);
        }
        send.write_chunk(reports.freeze()).await?;
        tokio::time::sleep(REPORT_PAUSE).await;
    }
}

async fn receive_reports(
    credit: &FlowCredit,
    mut recv: RecvStream,
    streams: u64,
) -> Result<Infallible, StreamError> {
    credit.limit_sending(read_number(&mut recv).await?, streams);
    loop {
        credit.reported(read_number(&mut recv).await?, read_number(&mut recv).await?);
    }
}

async fn read_number(recv: &mut RecvStream) -> Result<u64, StreamError> {
    let mut bytes = [0; 8];
    recv.read_exact(&mut bytes).await?;
    Ok(u64::from_le_bytes(bytes))
}

/// First byte of the welcome.
const WELCOME: u8 = 1;

/// Time in which reports collect for the next write.
const REPORT_PAUSE: Duration = Duration::from_millis(1);
