//! Sending one chunk to several peers.

pub(crate) mod block_digests;
pub(crate) mod context;
mod differences;
pub(crate) mod distribute;
pub(crate) mod relayed_content;
pub(crate) mod supplier_plan;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::sender::block_source::SendSource;
use crate::sender::{SendOutcome, send};
use crate::shared::Shared;
use crate::{Receipt, SendOptions, TransferError};

pub(crate) use distribute::distribute as chain;

/// Result of the transfer to one of several peers.
#[derive(Debug, Clone)]
pub struct TransferResult {
    /// Address of the receiver.
    pub peer: SocketAddr,
    /// Whether the receiver has acknowledged the whole chunk.
    pub success: bool,
    /// Content bytes that the receiver has verified. On success, this is the size of the chunk.
    pub bytes_transferred: u64,
    /// Whether the receiver's digest of the chunk equals the sender's.
    pub checksum_verified: bool,
    /// Duration of the transfer, whether it succeeded or not.
    pub duration: Duration,
    /// Content bytes that this node has sent to the receiver, with repairs. Counted as sent: compressed, or
    /// without pages of zeroes.
    pub sent_bytes: u64,
    /// Receipt of the transfer, if it succeeded.
    pub receipt: Option<Receipt>,
    /// Error of the transfer, if it failed.
    pub error: Option<TransferError>,
}

impl TransferResult {
    /// Returns the receipt or the error.
    pub fn into_result(self) -> Result<Receipt, TransferError> {
        match (self.receipt, self.error) {
            (Some(receipt), _) => Ok(receipt),
            (None, error) => Err(error.unwrap_or(TransferError::ShuttingDown)),
        }
    }
}

/// How a chunk reaches several peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Topology {
    /// Selects [`Chain`](Self::Chain) for several peers and a chunk of at least 8 MiB, unless the options set
    /// [`node`](SendOptions::node). Otherwise, selects [`Direct`](Self::Direct).
    #[default]
    Auto,
    /// This node sends the chunk to each peer. It uploads the chunk once per peer.
    Direct,
    /// This node sends the chunk to the first peer, and the peers relay it to each other.
    ///
    /// The node uploads the chunk about once, and all transfers together take about as long as one. Peers
    /// that are lost, slow or send wrong bytes are bypassed. The sender vouches for every block, so peers
    /// need not trust each other.
    ///
    /// Peers that replace the same older version get one difference, and relay it.
    ///
    /// Peers relay chunks that they store in files, but not chunks in memory. Compressed blocks stay
    /// compressed. Peers must reach each other under the addresses in the list. This node supplies the peers
    /// that cannot reach another one.
    Chain,
}

/// Options for sending a chunk to several peers.
#[derive(Debug, Clone)]
pub struct Distribution {
    /// Options of each transfer. An `id` applies to the first peer only, because ids are unique.
    pub send: SendOptions,
    /// How the chunk reaches the peers. Default: [`Topology::Auto`].
    pub topology: Topology,
    /// Return when this many peers have acknowledged the chunk, or when too many have failed for that.
    /// Default: wait for all peers.
    ///
    /// The other transfers continue in the background, until `send.timeout` has passed or the service ends.
    /// Their result is [`TransferError::Unfinished`].
    pub quorum: Option<usize>,
}

impl From<SendOptions> for Distribution {
    fn from(send: SendOptions) -> Self {
        Self { send, topology: Topology::Auto, quorum: None }
    }
}

/// Minimum size of a chunk for a chain. Smaller chunks do not justify the additional round trips.
pub(crate) const WORTH_A_CHAIN: u64 = 8 << 20;

impl TransferResult {
    pub(crate) fn new(peer: SocketAddr, outcome: SendOutcome) -> Self {
        let SendOutcome { result, verified, sent_bytes, duration } = outcome;
        let success = result.is_ok();
        let (receipt, error) = match result {
            Ok(receipt) => (Some(receipt), None),
            Err(error) => (None, Some(error)),
        };
        Self {
            peer,
            success,
            bytes_transferred: verified,
            checksum_verified: success,
            duration,
            sent_bytes,
            receipt,
            error,
        }
    }
}

/// Collects outcomes until all are present or the quorum is decided. Also returns whether
/// more outcomes will follow.
pub(crate) async fn collect(
    mut outcomes: mpsc::Receiver<(usize, SendOutcome)>,
    peers: usize,
    quorum: Option<usize>,
) -> (Vec<Option<SendOutcome>>, bool) {
    let mut all: Vec<_> = std::iter::repeat_with(|| None).take(peers).collect();
    let (mut good, mut ended) = (0, 0);
    let is_decided =
        |good, ended: usize| quorum.is_some_and(|quorum| good >= quorum || good + (peers - ended) < quorum);
    while ended < peers && !is_decided(good, ended) {
        let Some((i, outcome)) = outcomes.recv().await else { return (all, false) };
        good += usize::from(outcome.result.is_ok());
        ended += usize::from(all[i].is_none());
        all[i] = Some(outcome);
    }
    (all, ended < peers)
}

pub(crate) async fn dispatch(
    shared: Arc<Shared>,
    source: SendSource,
    peers: Vec<SocketAddr>,
    mut options: SendOptions,
    topology: Topology,
    outcomes: mpsc::Sender<(usize, SendOutcome)>,
) {
    let in_a_chain = match topology {
        Topology::Direct => false,
        Topology::Chain => true,
        Topology::Auto if options.node.is_some() => false,
        Topology::Auto => {
            let vfs = Arc::clone(&shared.vfs);
            let measured = source.clone();
            let size = shared.executor.blocking(move || measured.open(&vfs));
            // If the source cannot be opened, the transfer reports that.
            peers.len() > 1 && size.await.is_ok_and(|source| source.size() >= WORTH_A_CHAIN)
        }
    };
    if in_a_chain {
        return chain(shared, source, peers, options, outcomes).await;
    }
    // Dropping the set ends its tasks.
    let mut tasks = JoinSet::new();
    for (at, peer) in peers.into_iter().enumerate() {
        let own = SendOptions { id: options.id.take(), ..options.clone() };
        let sending = send(Arc::clone(&shared), peer, source.clone(), own);
        let outcomes = outcomes.clone();
        tasks.spawn(async move {
            // An error means that the caller has dropped the receiving half.
            let _ = outcomes.send((at, sending.await)).await;
        });
    }
    while tasks.join_next().await.is_some() {}
}
