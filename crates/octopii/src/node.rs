//! A running node, which combines all layers.

mod advertise;
mod builder;
pub(crate) mod inbox;
pub(crate) mod peer;
mod start;

// rustdoc lists the calls of `peer` before this.
pub(crate) mod guest;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_files::internal::{
    CLOSE_TIMEOUT, DRAIN_TIMEOUT, FileNode, FileServices, NodeOwner, ShareServer,
};
use octopii_macros::compile_once;
use octopii_raft::internal::watch::{Feed, WatchPublisher};
use octopii_raft::{BootstrapError, Consensus, ConsensusError};
use octopii_rpc::{Client as RpcClient, Messenger, Server};
use octopii_transport::internal::WorkClass;
use octopii_transport::{Address, Endpoint, Executor, NodeId, PeerStats};
use octopii_wal::WriteAheadLog;
use tokio::sync::{OnceCell, watch};
use tokio::task::AbortHandle;

pub use self::builder::NodeBuilder;
use crate::certificates::rotation::IdentityRotator;
use crate::data_dir::DataDir;
use crate::node::inbox::Inbox;
use crate::release::replicator::ReleaseReplicator;
use crate::service::renewals::LeaseRenewalBatcher;
use crate::{Config, OctopiiRuntime};

/// Handle to a running node. Clones refer to the same node.
///
/// | to | use |
/// |---|---|
/// | start and stop | [`start`](Self::start), [`builder`](Self::builder), [`shutdown`](Self::shutdown) |
/// | send and fetch files | [`transfer`](Self::transfer), [`transfer_to_all`](Self::transfer_to_all), [`fetch`](Self::fetch) |
/// | call other nodes | [`connect`](Self::connect), [`rpc`](Self::rpc) |
/// | use replicated state | [`kv`](Self::kv), [`propose`](Self::propose), [`query`](Self::query), [`query_stale`](Self::query_stale) |
/// | keep a local log | [`wal`](Self::wal) |
///
/// The methods can be awaited on any executor, such as another tokio runtime or the `block_on` of a
/// plain thread. The work runs on the threads of the node's [`OctopiiRuntime`].
///
/// [`shutdown`](Self::shutdown) stops the node gracefully. Dropping the last handle stops it
/// immediately, without a loss of acknowledged data.
///
/// A [`Peer`](crate::Peer), a [`Kv`](crate::Kv), a transfer and a watch count as handles, and keep
/// the node running. A clone of [`rpc`](Self::rpc) does not: its calls fail once the node is
/// dropped. After the drop of the last handle, the port is free within 100 ms.
#[derive(Clone)]
pub struct OctopiiNode {
    pub(crate) parts: Arc<NodeParts>,
}

/// Outcome of the attempt to join the cluster. `None` while it lasts.
type JoinOutcomeReceiver = watch::Receiver<Option<Result<(), BootstrapError>>>;

// Fields are dropped in this order: each one before the fields that it uses, and the lock of the
// directory last.
pub(crate) struct NodeParts {
    pub(crate) config: Config,
    pub(crate) advertised: Option<Address>,
    pub(crate) started: std::time::SystemTime,
    pub(crate) vfs: Arc<dyn octopii_vfs::Vfs>,
    pub(crate) measuring_disk: Arc<tokio::sync::Mutex<()>>,
    /// Set when the shutdown is complete.
    pub(crate) stopped: OnceCell<()>,
    /// Has a receiver for each lock or waiter that a drop would release, until that has happened.
    pub(crate) releasable: watch::Sender<()>,
    /// Has a receiver for each such release in progress.
    pub(crate) releasing: watch::Sender<()>,
    joining: AbortHandle,
    pub(crate) joined: JoinOutcomeReceiver,
    /// The part of a member in releases, with its task.
    pub(crate) replicator: Option<(Arc<ReleaseReplicator>, AbortHandle)>,
    pub(crate) server: Server,
    /// For the watches of this node's own handles.
    pub(crate) feed: Feed,
    pub(crate) publisher: Option<WatchPublisher>,
    pub(crate) consensus: Option<Consensus>,
    pub(crate) messenger: Messenger,
    pub(crate) files: FileServices,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) renewals: LeaseRenewalBatcher,
    wal: Option<WriteAheadLog>,
    /// The same log for the application, with the topic of consensus protected.
    pub(crate) lent_wal: Option<WriteAheadLog>,
    following_renewals: Option<AbortHandle>,
    pub(crate) rotation: IdentityRotator,
    pub(crate) endpoint: Endpoint,
    pub(crate) runtime: OctopiiRuntime,
    data_dir: DataDir,
}

impl Drop for NodeParts {
    fn drop(&mut self) {
        self.joining.abort();
        self.following_renewals.iter().for_each(AbortHandle::abort);
        self.replicator.iter().for_each(|(_, task)| task.abort());
        // Request handlers hold handles to the endpoint, and live as long as the connection of a
        // peer. Without this call, the endpoint would never close.
        self.endpoint.close_now();
    }
}

impl NodeOwner for NodeParts {
    fn services(&self) -> &FileServices {
        &self.files
    }

    fn stop(self: Arc<Self>) -> BoxFuture<'static, ()> {
        let node = OctopiiNode { parts: self };
        Box::pin(async move {
            node.parts.stopped.get_or_init(|| node.stop()).await;
        })
    }
}

impl std::fmt::Debug for OctopiiNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OctopiiNode")
            .field("node_id", &self.node_id())
            .field("addr", &self.local_addr())
            .finish()
    }
}

/// Closes the log, which unlocks its directory.
async fn close(executor: &Executor, wal: Option<&WriteAheadLog>) {
    let Some(wal) = wal.cloned() else { return };
    let blocking = executor.for_class(WorkClass::Cluster);
    let closing = async move { blocking.blocking(move || wal.close()).await };
    // `None` means that the runtime has ended. The log then closes when its last handle is dropped.
    if let Some(Err(e)) = executor.run(closing).await {
        // Acknowledged entries are durable, even if the last sync fails.
        tracing::warn!("cannot close the write-ahead log: {e}");
    }
}

impl OctopiiNode {
    /// Returns the id of this node, from its certificate.
    pub fn node_id(&self) -> NodeId {
        self.parts.endpoint.node_id()
    }

    /// Returns the address that this node listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.parts.endpoint.local_addr()
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> &Path {
        &self.parts.data_dir.path
    }

    /// Returns the directory for received files.
    pub fn inbox_dir(&self) -> PathBuf {
        self.data_dir().join("inbox")
    }

    /// Returns the handle through which copies use this node.
    #[doc(hidden)]
    pub fn files(&self) -> FileNode {
        FileNode::new(self.parts.clone())
    }

    /// Returns the service for transfers.
    #[doc(hidden)]
    pub fn transfer_service(&self) -> &octopii_transfer::Transfer {
        &self.parts.files.transfer
    }

    /// Returns statistics of every open connection.
    pub fn connections(&self) -> Vec<PeerStats> {
        self.parts.endpoint.connections()
    }

    /// Returns the RPC client.
    pub fn rpc(&self) -> &RpcClient {
        &self.parts.files.rpc
    }

    /// Returns the executor that runs the work of this node.
    pub fn executor(&self) -> &Executor {
        self.parts.endpoint.executor()
    }

    /// Stops the node in this order:
    ///
    /// 1. RPC: new calls fail, so that clients use another node. Calls in progress have
    ///    [`ServerOptions::drain_timeout`](crate::rpc::ServerOptions::drain_timeout) to finish.
    /// 2. Consensus, after up to 2 s for locks that are [released by a
    ///    drop](crate::kv::Lock::release_on_drop). A leader first hands over to another voter.
    /// 3. Incoming transfers: transfers that finish within 2 s are acknowledged.
    /// 4. Connections: the peers are notified.
    /// 5. The write-ahead log, which is synced.
    ///
    /// On return, the port and the data directory are free, even if other handles and
    /// [`Peer`](crate::Peer)s still exist. Their calls, transfers and streams are stopped, and new
    /// ones fail. Only [`recv`](Self::recv) keeps waiting. Idempotent. Takes a few seconds only if
    /// calls or transfers are in progress.
    ///
    /// Call this before [`OctopiiRuntime::shutdown`]. Without its runtime, the node frees the port
    /// and the directory only when its last handle is dropped.
    ///
    /// Once the future has been polled, the shutdown completes even if the future is dropped. A
    /// handler of this node can therefore call it. Step 1 then waits for that handler and
    /// interrupts it, so its caller gets no answer. To answer, let the handler spawn the shutdown
    /// on the [`executor`](Self::executor).
    #[compile_once]
    pub async fn shutdown(&self) {
        self.files().shutdown().await;
    }

    async fn stop(&self) {
        self.parts.joining.abort();
        self.parts.following_renewals.iter().for_each(AbortHandle::abort);
        self.parts.replicator.iter().for_each(|(replicator, task)| replicator.close(task));
        // The streams of watches never end by themselves.
        self.parts.publisher.iter().for_each(WatchPublisher::close);
        let cut_off = self.parts.server.drain(self.parts.config.rpc.drain_timeout).await;
        if cut_off > 0 {
            tracing::info!("interrupting {cut_off} calls still running after rpc.drain_timeout");
        }
        let mut releases = &self.parts.releasing;
        if cut_off > 0 && !self.parts.releasable.is_closed() {
            // A handler is dropped with its connection. Its lock can be released only while
            // consensus runs, which dials again.
            self.parts.files.transfer.drain(DRAIN_TIMEOUT).await;
            self.connections().iter().for_each(|peer| self.parts.endpoint.disconnect(peer.remote));
            releases = &self.parts.releasable;
        }
        self.executor().timeout(RELEASE_TIMEOUT, releases.closed()).await;
        if let Some(consensus) = &self.parts.consensus {
            consensus.shutdown().await;
        }
        self.parts.files.transfer.drain(DRAIN_TIMEOUT).await;
        self.parts.endpoint.close(CLOSE_TIMEOUT).await;
        close(self.executor(), self.parts.wal.as_ref()).await;
        self.parts.data_dir.release(self.executor(), DISK_TIMEOUT).await;
    }

    pub(crate) fn consensus(&self) -> Result<&Consensus, ConsensusError> {
        self.parts
            .consensus
            .as_ref()
            .ok_or_else(|| ConsensusError::Stopped(NO_CONSENSUS.to_owned()))
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.parts.endpoint
    }

    pub(crate) fn messenger(&self) -> &Messenger {
        &self.parts.messenger
    }

    pub(crate) fn server(&self) -> &Server {
        &self.parts.server
    }

    pub(crate) fn share_server(&self) -> &Arc<ShareServer> {
        &self.parts.files.shares
    }

    fn call_timeout(&self) -> Duration {
        self.parts.config.call_timeout
    }
}

/// Returns the address of this node in the membership if a node that listens on `local` cannot be
/// reached there.
pub(crate) fn unreachable_member_address(
    consensus: &Consensus,
    local: SocketAddr,
    advertised: Option<&Address>,
) -> Option<Address> {
    let members = consensus.status().members;
    let listed = members.into_iter().find(|member| member.id == consensus.node_id())?.addr;
    (!is_reachable_at(local, &listed, advertised)).then_some(listed)
}

/// Returns whether other nodes can reach a node that listens on `local` at the address `listed`. A
/// host name can resolve to any address, and a provider may translate a public address. Only an
/// `advertised` address can have another port.
fn is_reachable_at(local: SocketAddr, listed: &Address, advertised: Option<&Address>) -> bool {
    if advertised == Some(listed) {
        return true;
    }
    let same_side = |listed: SocketAddr| listed.ip().is_loopback() == local.ip().is_loopback();
    listed.port() == local.port()
        && (local.ip().is_unspecified() || listed.ip().is_none_or(same_side))
}

const NO_CONSENSUS: &str =
    "this node was configured without consensus: reach the cluster through a `Client`";

/// Time to release the locks that were dropped. After that, they end with their leases.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for writes in progress to end. After that, `shutdown` returns although the directory is
/// still in use.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);
