//! A peer of a node, for messages, calls and transfers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_rpc::{Message, Status};
use octopii_transport::{Address, ConnectError, Connection, NodeId};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::OctopiiNode;

/// A peer of a node. Messages, calls and transfers share one connection. The node opens it when it
/// is first needed, and again after a loss. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Peer {
    pub(crate) node: OctopiiNode,
    addr: SocketAddr,
    /// Id of the node that has last answered this handle.
    pub(crate) last_id: Arc<Mutex<Option<NodeId>>>,
}

impl Peer {
    /// Returns the address of the peer.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the node id in the peer's certificate. Connects if necessary. Cancel-safe.
    pub async fn node_id(&self) -> Result<NodeId, ConnectError> {
        Ok(self.identify(&self.node.endpoint().connect(self.addr).await?))
    }

    /// Dials the peer now, even if it has a connection, and returns its node id. Later calls and
    /// transfers use the new connection, and calls and transfers in progress continue on the old
    /// one. Dropping the future cancels the dial.
    pub async fn reconnect(&self) -> Result<NodeId, ConnectError> {
        Ok(self.identify(&self.node.endpoint().reconnect(self.addr).await?))
    }

    fn identify(&self, connection: &Connection) -> NodeId {
        *self.last_id.lock().insert(connection.peer().node_id)
    }

    /// Closes the connections to the peer. Calls and transfers in progress fail or retry at once,
    /// instead of after a timeout. The next use connects again.
    pub fn disconnect(&self) {
        self.node.endpoint().disconnect(self.addr);
    }

    /// Sends a message of up to 1 MiB. Returns when the peer's application has taken it with
    /// [`recv`](Self::recv). Send larger data as a chunk.
    ///
    /// Fails after [`Config::call_timeout`](crate::Config::call_timeout). [`Status::code`] then
    /// says whether the application may have taken the message. Dropping the future withdraws a
    /// message that the application has not taken.
    pub async fn send(&self, message: impl Into<Bytes>) -> Result<(), Status> {
        self.node.messenger().send(self.addr, message.into(), self.node.call_timeout()).await
    }

    /// Returns the oldest message from this peer, and waits for one if necessary. The peer's `send`
    /// completes at this moment. Cancel-safe.
    ///
    /// The call first connects to learn the peer's node id, and fails if that is impossible. After
    /// that, it waits through every outage and restart of the peer, even if the peer never returns:
    /// add a timeout if you need a limit. Fails with [`ConnectError::EndpointClosed`] when this
    /// node shuts down.
    pub async fn recv(&self) -> Result<Bytes, ConnectError> {
        let id = self.node_id().await?;
        tokio::select! {
            biased;
            () = self.node.endpoint().closed() => Err(ConnectError::EndpointClosed),
            message = self.node.messenger().recv_from(id) => Ok(message.payload),
        }
    }

    /// Calls a method of the peer with a typed request and response. The types must match those of
    /// the method: `&700` is an `i32`, `&700u64` is a `u64`. Otherwise the call fails with
    /// [`Code::InvalidArgument`](crate::Code) before the request is sent.
    ///
    /// Dropping the future cancels the handler, which may already have had its effect.
    pub async fn call<Req, Resp>(
        &self,
        method: &str,
        request: &Req,
        deadline: Duration,
    ) -> Result<Resp, Status>
    where
        Req: Serialize + Sync + ?Sized,
        Resp: DeserializeOwned,
    {
        self.node.rpc().call(self.addr, method, request, deadline).await
    }
}

impl OctopiiNode {
    /// Returns the peer at an address. Sends nothing.
    pub fn peer(&self, addr: SocketAddr) -> Peer {
        Peer { node: self.clone(), addr, last_id: Arc::default() }
    }

    /// Connects to the peer at an address, such as `"web1:4700"`. Fails if the peer has no
    /// certificate of the cluster; every role is accepted.
    ///
    /// Resolves a host name once. The returned peer has the IP address that answered. Cancel-safe.
    pub async fn connect(
        &self,
        address: impl TryInto<Address, Error: Into<ConnectError>>,
    ) -> Result<Peer, ConnectError> {
        let address = address.try_into().map_err(Into::into)?;
        let connection = self.parts.endpoint.connect(&address).await?;
        let peer = self.peer(address.ip().unwrap_or_else(|| connection.remote_addr()));
        peer.identify(&connection);
        Ok(peer)
    }

    /// Returns the oldest message from any peer, and waits for one if necessary. The peer's `send`
    /// completes at this moment. Returns `None` when this node shuts down. Cancel-safe.
    pub async fn next_message(&self) -> Option<(Peer, Bytes)> {
        tokio::select! {
            biased;
            () = self.parts.endpoint.closed() => None,
            message = self.recv() => Some(message),
        }
    }

    /// Like [`next_message`](Self::next_message), but never returns after a shutdown. Cancel-safe.
    pub async fn recv(&self) -> (Peer, Bytes) {
        let Message { remote_addr, payload, .. } = self.parts.messenger.recv().await;
        (self.peer(remote_addr), payload)
    }
}
