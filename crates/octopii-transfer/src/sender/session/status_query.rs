//! Answers of a receiver apart from the transfer itself: to an offer, and to queries for
//! the status of a transfer.

use std::net::SocketAddr;
use std::time::Duration;

use octopii_transport::{ConnectError, NodeId, StreamError, StreamKind};
use tokio::time::{Instant, sleep, timeout};

use crate::protocol::queued::Queued;
use crate::protocol::stream::MessageReader;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{self, Acceptance, Tag, TransferStatus};
use crate::shared::SharedServiceState;
use crate::{FailureCode, Refusal, TransferError, TransferId};

/// Pause between queries after a lost connection.
const PERIOD: Duration = Duration::from_millis(200);

/// Minimum time for the queries to a receiver that does not answer.
const SHORT: Duration = Duration::from_secs(1);

/// Reads the answer to an offer. An error of `on_queued` ends the wait in the receiver's queue.
///
/// Also returns whether an existing file gets other metadata.
pub(crate) async fn read_acceptance(
    recv: &mut MessageReader,
    peer: SocketAddr,
    activity: &TransferActivity,
    mut on_queued: impl FnMut(Queued) -> Result<(), TransferError>,
) -> Result<(Acceptance, bool), TransferError> {
    let mut is_corrected = false;
    let (header, body) = loop {
        let header = match recv.header().await {
            // The transport resets streams of a kind without an acceptor.
            Err(TransferError::Lost(StreamError::Reset(1))) => {
                let refusal = Refusal::new(
                    FailureCode::UnknownPurpose,
                    "the peer does not receive transfers",
                );
                return Err(TransferError::Refused { peer, refusal });
            }
            other => other?,
        };
        let body = recv.body(header).await?;
        if header.tag != Tag::Progress {
            break (header, body);
        }
        let progress = protocol::decode_progress(&body)?;
        if let Some(report) = Queued::decode(progress) {
            on_queued(report)?;
            activity.advance();
        }
        // The receiver is still deciding.
        is_corrected |= progress == protocol::CORRECTED;
        activity.alive(true);
    };
    match header.tag {
        Tag::Accept => Ok((protocol::decode_accept(&body)?, is_corrected)),
        Tag::Refuse => Err(TransferError::from_peer(peer, protocol::decode_refusal(&body)?, false)),
        Tag::Fail => Err(TransferError::from_peer(peer, protocol::decode_refusal(&body)?, true)),
        _ => Err(TransferError::Protocol(
            "the receiver sent an unexpected message instead of accepting or refusing the transfer",
        )),
    }
}

/// Queries the status of a transfer from the node at `addr`. With a node id, the peer must have
/// this id.
pub(crate) async fn status(
    shared: &SharedServiceState,
    (addr, node): (SocketAddr, Option<NodeId>),
    id: TransferId,
    limit: Duration,
) -> Result<TransferStatus, TransferError> {
    let asking = async {
        let connection = shared.dial(addr, node).await?;
        let (mut send, recv) = shared.open(&connection, StreamKind::Transfer).await?;
        let mut recv = MessageReader::new(recv);
        let question = [&[protocol::VERSION][..], &protocol::query(id)].concat();
        send.write_all(&question).await?;
        send.finish()?;
        let header = recv.header().await?;
        let body = recv.body(header).await?;
        match header.tag {
            Tag::Status => Ok(protocol::decode_status(&body)?),
            Tag::Refuse => {
                Err(TransferError::from_peer(addr, protocol::decode_refusal(&body)?, false))
            }
            _ => Err(TransferError::Protocol(
                "the receiver did not answer a status query with a status",
            )),
        }
    };
    timeout(limit, asking).await.unwrap_or(Err(TransferError::Stalled { idle: limit }))
}

/// Queries a receiver, after the connection was lost, until it reports a final status. Returns
/// `None` if it does not answer within `wait`, or if its transfer neither advances nor ends.
///
/// The receiver can still get content from others. The queries therefore continue while its content
/// grows, up to `size` bytes.
pub(crate) async fn final_status(
    shared: &SharedServiceState,
    peer: (SocketAddr, Option<NodeId>),
    id: TransferId,
    size: u64,
    wait: Duration,
    idle: Duration,
) -> Option<TransferStatus> {
    let mut until = shared.executor.deadline(wait.max(SHORT.min(idle)));
    let mut arrived = None;
    while Instant::now() < until {
        let left = until.saturating_duration_since(Instant::now());
        match status(shared, peer, id, left).await {
            Ok(TransferStatus::Receiving { verified }) => {
                let verified = verified.min(size);
                if arrived.is_none_or(|before| verified > before) {
                    arrived = Some(verified);
                    until = shared.executor.deadline(idle);
                }
            }
            Ok(status) => return Some(status),
            Err(TransferError::Connect(ConnectError::EndpointClosed)) => break,
            Err(_) => {}
        }
        sleep(PERIOD).await;
    }
    None
}

/// Returns whether the receiver can have stored the chunk in spite of this error.
pub(crate) fn is_outcome_uncertain(error: &TransferError) -> bool {
    matches!(error, TransferError::Lost(_) | TransferError::Stalled { .. })
}
