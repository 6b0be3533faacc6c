//! The handle through which copies use a node.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_macros::compile_once;
use octopii_rpc::Client;
use octopii_transfer::Transfer;
use octopii_transport::internal::BulkRoute;
use octopii_transport::{Address, ConnectError, Endpoint, Executor, Monitor, NodeId, PeerStats};

use crate::methods::ANY_ORDER;
use crate::release::exchange::transfers::ReleaseTransfers;
use crate::services::FileServices;

/// Time for incoming transfers to end. Later ones are interrupted and can be sent again.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for peers to confirm the end of their connections. A peer that responds needs one round
/// trip.
pub const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time for a peer to say whether it takes files in any order.
const ANY_ORDER_TIMEOUT: Duration = Duration::from_secs(5);

/// Handle to the part of a running node that copies files. Clones refer to the same node, and keep
/// it running.
#[derive(Clone)]
pub struct FileNode(pub(crate) Arc<dyn NodeOwner>);

/// All parts of a node, small or whole. Dropping them stops the node immediately.
pub trait NodeOwner: Send + Sync {
    /// Returns the services for files.
    fn services(&self) -> &FileServices;

    /// Stops the node gracefully. A second call must wait for the first one, and do nothing else.
    fn stop(self: Arc<Self>) -> BoxFuture<'static, ()>;
}

impl FileNode {
    /// Returns a handle to the node that consists of `owner`.
    pub fn new(owner: Arc<dyn NodeOwner>) -> Self {
        Self(owner)
    }

    /// Returns the id of this node, from its certificate.
    pub fn node_id(&self) -> NodeId {
        self.endpoint().node_id()
    }

    /// Returns the address that this node listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.endpoint().local_addr()
    }

    /// Returns the endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        &self.0.services().endpoint
    }

    /// Returns the executor that runs the work of this node.
    pub fn executor(&self) -> &Executor {
        self.endpoint().executor()
    }

    /// Returns the counters of this node.
    pub fn monitor(&self) -> &Arc<Monitor> {
        self.endpoint().monitor()
    }

    /// Returns statistics of every open connection.
    pub fn connections(&self) -> Vec<PeerStats> {
        self.endpoint().connections()
    }

    /// Returns the RPC client.
    pub fn rpc(&self) -> &Client {
        &self.0.services().rpc
    }

    /// Returns the service for transfers.
    pub fn transfer_service(&self) -> &Transfer {
        &self.0.services().transfer
    }

    pub(crate) fn release_transfers(&self) -> &ReleaseTransfers {
        &self.0.services().releases
    }

    /// Replaces the route for bulk connections.
    pub fn set_bulk_route(&self, route: BulkRoute) {
        self.endpoint().set_bulk_route(route);
    }

    /// Returns the IP address of a peer. For a host name, connects, and returns the address that has
    /// answered. Cancel-safe.
    #[compile_once]
    pub async fn resolve(&self, address: &Address) -> Result<SocketAddr, ConnectError> {
        match address.ip() {
            Some(addr) => Ok(addr),
            None => Ok(self.endpoint().connect(address).await?.remote_addr()),
        }
    }

    /// Returns whether a peer takes several files at the same time. A silent peer counts as no.
    #[compile_once]
    pub async fn takes_any_order(&self, peer: SocketAddr) -> bool {
        matches!(self.rpc().call(peer, ANY_ORDER, &(), ANY_ORDER_TIMEOUT).await, Ok(true))
    }

    /// Stops all transfers now, before a [`shutdown`](Self::shutdown) that would let them finish.
    /// Neither this node nor its peers begin another removal or replacement. Partial files stay,
    /// unlike those of a dropped transfer.
    pub fn abort_transfers(&self) {
        self.transfer_service().abort();
        self.connections().iter().for_each(|peer| self.endpoint().disconnect(peer.remote));
    }

    /// Waits until a [`shutdown`](Self::shutdown) has ended all calls and transfers, and begins to
    /// close the connections. Cancel-safe.
    pub fn disconnecting(&self) -> impl Future<Output = ()> + Send + use<> {
        self.endpoint().closed()
    }

    /// Stops the whole node gracefully. Idempotent. Once the future has been polled, the shutdown
    /// completes even if the future is dropped.
    #[compile_once]
    pub async fn shutdown(&self) {
        // Any other error means that the runtime has ended, and the node with it.
        if let Err(error) = self.executor().spawn(Arc::clone(&self.0).stop()).await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }
}

impl fmt::Debug for FileNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileNode")
            .field("node_id", &self.node_id())
            .field("addr", &self.local_addr())
            .finish()
    }
}
