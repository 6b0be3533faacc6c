//! Fetches content from another receiver.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{ConnectError, Connection, NodeId, StreamError, StreamKind};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::protocol::relay::{self, FetchMessage, RelayEncodings};
use crate::protocol::stream::MessageReader;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{self, ChunkHeader, Tag};
use crate::receiver::write::content_reader::read_block;
use crate::receiver::write::storage::{IncomingBlock, ReceivedEncoding};
use crate::shared::SharedServiceState;
use crate::{FailureCode, TransferError};

/// Blocks in the queue between the network and the verification.
const QUEUE: usize = 2;

/// Time limit for connecting to a relay.
const CONNECT: Duration = Duration::from_secs(5);

/// The same for an unreachable relay. It is enough for a nearby one that has restarted.
const RECONNECT: Duration = Duration::from_millis(50);

/// Stream of unverified blocks from a relay. Their prefix digests have no meaning. Dropping it ends
/// the stream.
#[derive(Debug)]
pub(crate) struct RelayFetch {
    blocks: mpsc::Receiver<Result<IncomingBlock, FailureCode>>,
    _fetching: AbortOnDropHandle<()>,
}

/// A relay, and the content to fetch from it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchRequest {
    pub(crate) node: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) fetch: FetchMessage,
    pub(crate) block_size: u32,
    /// Length of the older version that blocks can refer to, or 0.
    pub(crate) older_len: u64,
}

impl RelayFetch {
    pub(crate) fn open(
        shared: &Arc<SharedServiceState>,
        wanted: FetchRequest,
        activity: &Arc<TransferActivity>,
    ) -> Self {
        let (tx, blocks) = mpsc::channel(QUEUE);
        let service = Arc::clone(shared);
        let activity = Arc::clone(activity);
        let fetching = async move {
            if let Err(error) = fetch(&service, wanted, &tx, &activity).await {
                tracing::debug!(relay = %wanted.addr, "fetching from another receiver failed: {error}");
                // An error means that the feed was dropped.
                let _ = tx.send(Err(error.to_peer().code)).await;
            }
        };
        Self { blocks, _fetching: AbortOnDropHandle::new(shared.executor.spawn(fetching)) }
    }

    /// Returns the next block. Returns `None` at the end of the chunk, and a code if the relay
    /// cannot deliver more. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Result<IncomingBlock, FailureCode>> {
        self.blocks.recv().await
    }
}

/// Connects to a relay. Hardly waits if it has recently not answered: behind a firewall, every file
/// would wait for it.
async fn connect(
    shared: &SharedServiceState,
    node: NodeId,
    addr: SocketAddr,
) -> Result<Connection, ConnectError> {
    let connecting = shared.endpoint.connect_to(node, addr);
    if !shared.endpoint.is_unreachable(&addr.into()) {
        return connecting.await;
    }
    timeout(RECONNECT, connecting).await.unwrap_or(Err(ConnectError::Unreachable(addr)))
}

async fn fetch(
    shared: &Arc<SharedServiceState>,
    wanted: FetchRequest,
    blocks: &mpsc::Sender<Result<IncomingBlock, FailureCode>>,
    activity: &TransferActivity,
) -> Result<(), TransferError> {
    let opening = async {
        let connection = connect(shared, wanted.node, wanted.addr).await?;
        let (mut send, recv) = shared.open(&connection, StreamKind::Transfer).await?;
        let question = [&[protocol::VERSION][..], &relay::fetch(wanted.fetch)].concat();
        send.write_all(&question).await?;
        send.finish()?;
        Ok::<_, TransferError>((send, recv))
    };
    let (_send, recv) =
        timeout(CONNECT, opening).await.unwrap_or(Err(TransferError::Stalled { idle: CONNECT }))?;
    let mut recv = MessageReader::new(recv);
    let mut offset = wanted.fetch.offset;
    loop {
        let header = match recv.header().await {
            Ok(header) => header,
            Err(TransferError::Lost(StreamError::UnexpectedEnd)) => return Ok(()),
            Err(error) => return Err(error),
        };
        let block = match header.tag {
            Tag::Content | Tag::SparseContent => read_block(&mut recv, header, 0, activity).await?,
            tag if wanted.fetch.encodings.permit(tag) => {
                read_encoded(&mut recv, header, wanted.older_len, activity).await?
            }
            Tag::Refuse => {
                let refusal = protocol::decode_refusal(&recv.body(header).await?)?;
                return Err(TransferError::from_peer(wanted.addr, refusal, false));
            }
            _ => return Err(TransferError::Protocol("a relay sent an unexpected message")),
        };
        if block.offset != offset {
            return Err(TransferError::Protocol("a relay sent a block with the wrong offset"));
        }
        if block.len > wanted.block_size as usize {
            return Err(TransferError::Protocol("a relay sent a block larger than the block size"));
        }
        offset += block.len as u64;
        if blocks.send(Ok(block)).await.is_err() {
            return Ok(());
        }
    }
}

/// Reads an encoded block, and keeps its message for the next receiver. Not cancel-safe.
pub(super) async fn read_encoded(
    recv: &mut MessageReader,
    header: ChunkHeader,
    older_len: u64,
    activity: &TransferActivity,
) -> Result<IncomingBlock, TransferError> {
    recv.start_copy(header);
    let block = read_block(recv, header, older_len, activity).await;
    let message = recv.take_copy();
    let block = block?;
    let needs = match &block.encoding {
        ReceivedEncoding::Difference(difference) => {
            RelayEncodings { compressed: difference.is_compressed(), references: true }
        }
        _ => RelayEncodings { compressed: true, references: false },
    };
    Ok(IncomingBlock { message: message.map(|message| (needs, message)), ..block })
}
