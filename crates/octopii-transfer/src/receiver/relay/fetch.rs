//! Fetches content from another receiver.

use std::net::SocketAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::{ConnectError, Connection, NodeId, StreamError, StreamKind};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::protocol::relay::{self, RelayKey};
use crate::protocol::stream::MessageReader;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{self, DATA_PREFIX, Tag};
use crate::receiver::write::content_reader::{Body, read_offset, read_sparse};
use crate::shared::Shared;
use crate::{FailureCode, TransferError};

/// Blocks in the queue between the network and the verification.
const QUEUE: usize = 2;

/// Time limit for connecting to a relay.
const CONNECT: Duration = Duration::from_secs(5);

/// Time for which a relay that has not answered is not dialled again, and the maximum number of such relays.
const SILENT_FOR: Duration = Duration::from_secs(120);
const MAX_SILENT: usize = 1024;

/// An unverified block from a relay.
#[derive(Debug)]
pub(crate) struct RelayBlock {
    pub(crate) offset: u64,
    pub(crate) parts: Vec<Bytes>,
    pub(crate) len: usize,
}

/// Stream of blocks from a relay. Dropping it ends the stream.
#[derive(Debug)]
pub(crate) struct RelayFetch {
    blocks: mpsc::Receiver<Result<RelayBlock, FailureCode>>,
    _fetching: AbortOnDropHandle<()>,
}

/// A relay, and the content to fetch from it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchRequest {
    pub(crate) node: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) key: RelayKey,
    pub(crate) from: u64,
    pub(crate) block_size: u32,
}

impl RelayFetch {
    pub(crate) fn open(shared: &Arc<Shared>, wanted: FetchRequest, activity: &Arc<TransferActivity>) -> Self {
        let (tx, blocks) = mpsc::channel(QUEUE);
        let (service, activity) = (Arc::clone(shared), Arc::clone(activity));
        let fetching = async move {
            if let Err(error) = fetch(&service, wanted, &tx, &activity).await {
                tracing::debug!(relay = %wanted.addr, "fetching from another receiver failed: {error}");
                // An error means that the feed was dropped.
                let _ = tx.send(Err(error.to_peer().code)).await;
            }
        };
        Self { blocks, _fetching: AbortOnDropHandle::new(shared.executor.spawn(fetching)) }
    }

    /// Returns the next block. Returns `None` at the end of the chunk, and a code if the relay cannot deliver
    /// more. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Result<RelayBlock, FailureCode>> {
        self.blocks.recv().await
    }
}

/// Connects to a relay. Fails at once if it has recently not answered: behind a firewall, every file would wait
/// for it.
async fn connect(shared: &Shared, node: NodeId, addr: SocketAddr) -> Result<Connection, ConnectError> {
    let silent = || {
        let mut silent = shared.silent_relays.lock().unwrap_or_else(PoisonError::into_inner);
        silent.retain(|_, since| since.elapsed() < SILENT_FOR);
        silent
    };
    if silent().contains_key(&addr) && shared.endpoint.cached_connection(&addr.into()).is_none() {
        return Err(ConnectError::Unreachable(addr));
    }
    let connected = shared.endpoint.connect_to(node, addr).await;
    if matches!(connected, Err(ConnectError::Unreachable(_))) && silent().len() < MAX_SILENT {
        silent().insert(addr, shared.executor.now());
    }
    connected
}

async fn fetch(
    shared: &Arc<Shared>,
    wanted: FetchRequest,
    blocks: &mpsc::Sender<Result<RelayBlock, FailureCode>>,
    activity: &TransferActivity,
) -> Result<(), TransferError> {
    let opening = async {
        let connection = connect(shared, wanted.node, wanted.addr).await?;
        let (mut send, recv) = connection.open(StreamKind::Transfer).await?;
        let question = [&[protocol::VERSION][..], &relay::fetch(wanted.key, wanted.from)].concat();
        send.write_all(&question).await?;
        send.finish()?;
        Ok::<_, TransferError>((send, recv))
    };
    let (_send, recv) =
        timeout(CONNECT, opening).await.unwrap_or(Err(TransferError::Stalled { idle: CONNECT }))?;
    let mut recv = MessageReader::new(recv);
    let mut offset = wanted.from;
    loop {
        let header = match recv.header().await {
            Ok(header) => header,
            Err(TransferError::Lost(StreamError::UnexpectedEnd)) => return Ok(()),
            Err(error) => return Err(error),
        };
        match header.tag {
            Tag::Content | Tag::SparseContent => {
                let rest = header.len - DATA_PREFIX;
                if read_offset(&mut recv).await? != offset {
                    return Err(TransferError::Protocol("a relay sent a block with the wrong offset"));
                }
                let (parts, len) = match header.tag {
                    Tag::SparseContent => {
                        let Body { parts, len, .. } = read_sparse(&mut recv, rest, activity).await?;
                        (parts, len)
                    }
                    _ => (recv.parts(rest, activity).await?, rest),
                };
                if len > wanted.block_size as usize {
                    return Err(TransferError::Protocol("a relay sent a block larger than the block size"));
                }
                if blocks.send(Ok(RelayBlock { offset, parts, len })).await.is_err() {
                    return Ok(());
                }
                offset += len as u64;
            }
            Tag::Refuse => {
                let refusal = protocol::decode_refusal(&recv.body(header).await?)?;
                return Err(TransferError::from_peer(wanted.addr, refusal, false));
            }
            _ => return Err(TransferError::Protocol("a relay sent an unexpected message")),
        }
    }
}
