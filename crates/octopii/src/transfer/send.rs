//! Execution of a transfer.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use futures_util::future::join_all;
use octopii_transfer::{
    ChunkSource, Distribution, EntryFn, EntryOutcome, Receipt, Topology, TransferError, TransferResult,
    TreeOptions, TreeRequest,
};
use octopii_transport::{Address, ConnectError};
use tokio::io::AsyncRead;

use super::source::{Content, Source};
use crate::OctopiiNode;

pub(super) type OnEntry = Arc<dyn Fn(SocketAddr, &Path, &EntryOutcome) + Send + Sync>;

/// Sender and options of a transfer.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) node: OctopiiNode,
    pub(super) options: TreeOptions,
    pub(super) max_delete: Option<u64>,
    pub(super) archive: bool,
    pub(super) is_node_id_temporary: bool,
    /// Path that the caller has named, if the source is that path without its links.
    pub(super) typed_path: Option<PathBuf>,
    pub(super) on_entry: Option<OnEntry>,
    /// Whether an option was set that only directories have.
    pub(super) is_tree: bool,
    pub(super) topology: Topology,
    pub(super) quorum: Option<usize>,
}

/// Content of a known kind.
enum Opened {
    Chunk(ChunkSource),
    Stream(Pin<Box<dyn AsyncRead + Send>>),
    Tree(PathBuf),
}

impl Request {
    /// Returns one result per address, in the same order.
    pub(super) async fn send(
        self,
        source: Source,
        addresses: Vec<Result<Address, ConnectError>>,
    ) -> Vec<Result<Receipt, TransferError>> {
        let resolved = join_all(addresses.into_iter().map(|address| self.resolve(address))).await;
        let found: Vec<SocketAddr> = resolved.iter().flatten().copied().collect();
        let outcomes = match self.open(source).await {
            Ok(opened) => self.send_opened(opened, &found).await,
            Err(error) => vec![Err(error); found.len()],
        };
        let mut outcomes = outcomes.into_iter();
        let outcome = |addr: Result<SocketAddr, ConnectError>| match addr {
            Ok(_) => outcomes.next().unwrap_or(Err(TransferError::ShuttingDown)),
            Err(error) => Err(error.into()),
        };
        resolved.into_iter().map(outcome).collect()
    }

    /// Returns for each address whether the peer lacks the content of a file.
    pub(super) async fn would_send(
        self,
        source: Source,
        addresses: Vec<Result<Address, ConnectError>>,
    ) -> Vec<Result<bool, TransferError>> {
        let chunk = self.open(source).await.and_then(|opened| match opened {
            Opened::Chunk(chunk) => Ok(chunk),
            _ => Err(TransferError::InvalidOptions("`would_send` works only for files and memory")),
        });
        let ask = async |address| {
            let (chunk, addr) = (chunk.as_ref().map_err(Clone::clone)?, self.resolve(address).await?);
            self.node.parts.transfer.would_send(addr, chunk, self.options.send.clone()).await
        };
        join_all(addresses.into_iter().map(ask)).await
    }

    /// Looks a host name up. Returns the address that answered.
    async fn resolve(&self, address: Result<Address, ConnectError>) -> Result<SocketAddr, ConnectError> {
        let address = address?;
        match address.ip() {
            Some(addr) => Ok(addr),
            None => Ok(self.node.parts.endpoint.connect(address).await?.remote_addr()),
        }
    }

    async fn open(&self, source: Source) -> Result<Opened, TransferError> {
        match source.0 {
            Content::Path(path) => {
                let is_tree = self.is_tree || self.node.parts.transfer.is_directory(&path).await;
                Ok(if is_tree { Opened::Tree(path) } else { Opened::Chunk(ChunkSource::File(path)) })
            }
            _ if self.is_tree => Err(TransferError::InvalidOptions("an option is only for directories")),
            Content::Chunk(chunk) => Ok(Opened::Chunk(chunk)),
            Content::Stream(stream) => Ok(Opened::Stream(stream)),
        }
    }

    async fn send_opened(&self, opened: Opened, peers: &[SocketAddr]) -> Vec<Result<Receipt, TransferError>> {
        let (transfer, send) = (&self.node.parts.transfer, self.options.send.clone());
        let refused = match opened {
            Opened::Chunk(ChunkSource::File(path)) if self.archive => {
                let how = Distribution { send, topology: self.topology, quorum: self.quorum };
                let results = transfer.send_archived(path, peers.to_vec(), how).await;
                return results.into_iter().map(TransferResult::into_result).collect();
            }
            Opened::Chunk(chunk) if peers.len() == 1 && self.quorum.is_none() => {
                return vec![transfer.send(peers[0], &chunk, send).await];
            }
            Opened::Chunk(chunk) => {
                let how = Distribution { send, topology: self.topology, quorum: self.quorum };
                let results = transfer.send_to_all(&chunk, peers.to_vec(), how).await;
                return results.into_iter().map(TransferResult::into_result).collect();
            }
            Opened::Tree(path) if self.quorum.is_none() => {
                let peers = peers.iter().map(|addr| (*addr, self.tree_request(*addr))).collect();
                let results = transfer.send_tree_with(path, peers).await;
                return results.into_iter().map(|result| result.map(Receipt::from)).collect();
            }
            Opened::Stream(stream) if peers.len() == 1 => {
                return vec![transfer.send_stream(peers[0], stream, send).await];
            }
            Opened::Tree(_) => "a directory has no quorum: wait for all peers",
            Opened::Stream(_) => "a stream is read once: send it to one peer, or save it to a file first",
        };
        vec![Err(TransferError::InvalidOptions(refused)); peers.len()]
    }

    /// Returns the options of a directory for the peer at `addr`.
    fn tree_request(&self, addr: SocketAddr) -> TreeRequest {
        let on_entry = self.on_entry.clone().map(|on_entry| -> EntryFn {
            Arc::new(move |path: &Path, outcome: &EntryOutcome| on_entry(addr, path, outcome))
        });
        let mut request = TreeRequest::from(TreeOptions { on_entry, ..self.options.clone() });
        request.max_delete = self.max_delete;
        request.archive = self.archive;
        request.is_node_id_temporary = self.is_node_id_temporary;
        request.typed_path.clone_from(&self.typed_path);
        request
    }
}
