//! The node that fetches.

use std::net::SocketAddr;
use std::sync::Arc;

use octopii_rpc::Client;
use octopii_transfer::Transfer;
use octopii_transport::{Address, ConnectError, Endpoint, NodeId};

use super::arrivals::Arrivals;

/// The parts of a node that a fetch uses.
pub(crate) struct Caller {
    pub(crate) endpoint: Endpoint,
    pub(crate) rpc: Client,
    pub(crate) transfer: Transfer,
    pub(crate) arrivals: Arrivals,
    /// Keeps the node running.
    pub(crate) _node: Arc<dyn Send + Sync>,
}

impl Caller {
    /// Connects to a sharing node. Returns the address for calls, and the id of the node.
    pub(super) async fn connect(
        &self,
        address: &Address,
    ) -> Result<(SocketAddr, NodeId), ConnectError> {
        let connection = self.endpoint.connect(address).await?;
        Ok((address.ip().unwrap_or_else(|| connection.remote_addr()), connection.peer().node_id))
    }
}
