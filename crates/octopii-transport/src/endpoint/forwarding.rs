//! Connections through a member, for an operator who can reach only one address of the cluster.
//!
//! The member copies bytes between two streams. They carry a whole QUIC connection in the frames of
//! TCP, so both ends verify each other as usual. The member can neither read a token, nor act as
//! the operator.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};
use octopii_macros::compile_once;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

use super::Endpoint;
use super::shared::{EndpointShared, ForwardRoute};
use crate::address::MAX_ADDRESS;
use crate::socket::canonical;
use crate::socket::tunnels::carried_address;
use crate::{
    Address, ConnectError, Connection, NodeId, PeerRole, RecvStream, SendStream, StreamError,
};

/// First byte of a stream from an operator to a member. A frame with the id and the address of
/// another member follows. The answer is a frame with the reason of a failure, which is empty on
/// success.
pub(super) const FORWARD_STREAM: u8 = 0xfb;

/// First byte of the stream on which that member passes the bytes on.
pub(super) const FORWARDED_STREAM: u8 = 0xfa;

/// Maximum length of the reason of a failure, in bytes.
const MAX_REASON: usize = 4 << 10;

/// Bytes that one step copies.
const STEP: usize = 64 << 10;

/// Time for which an endpoint tries only the address of a member. Forwarded bytes take two hops.
const DIRECT_HEAD_START: Duration = Duration::from_millis(500);

impl Endpoint {
    /// Connects to the member `node` at its `address`, or else [through](Self::connect_through) the
    /// member at `via`. If both fail, returns the error of the address. Cancel-safe.
    #[doc(hidden)]
    #[compile_once]
    pub async fn connect_either_way(
        &self,
        via: &Address,
        node: NodeId,
        address: &Address,
    ) -> Result<Connection, ConnectError> {
        let direct = Box::pin(self.connect_to(node, address));
        let forwarded = async {
            self.shared.executor.sleep(DIRECT_HEAD_START).await;
            let forwarded = self.connect_through(via, node, address).await;
            forwarded
                .inspect_err(|e| tracing::debug!("cannot reach node {node} through {via}: {e}"))
        };
        match select(direct, Box::pin(forwarded)).await {
            Either::Left((Ok(connection), _)) | Either::Right((Ok(connection), _)) => {
                Ok(connection)
            }
            Either::Left((Err(error), forwarded)) => forwarded.await.or(Err(error)),
            Either::Right((Err(_), direct)) => direct.await,
        }
    }

    /// Connects to the member `node` through the member at `via`, which reaches it at `address`.
    /// Needs the role `operator` or `member`. Cancel-safe.
    ///
    /// The result has a remote address of its own. After the end of the connection, a dial of that
    /// address takes the same way.
    #[doc(hidden)]
    pub async fn connect_through(
        &self,
        via: &Address,
        node: NodeId,
        address: &Address,
    ) -> Result<Connection, ConnectError> {
        let alias = {
            let mut forwards = self.shared.forwards.lock();
            let alias = forwards.get(&node).map_or_else(carried_address, |earlier| earlier.alias);
            forwards.insert(
                node,
                ForwardRoute { via: via.clone(), node, address: address.clone(), alias },
            );
            alias
        };
        self.connect(alias).await
    }
}

/// Dials for the pool. Boxed, because it asks the pool for the connection to the forwarding member.
pub(super) fn dial(
    shared: &Arc<EndpointShared>,
    forward: ForwardRoute,
) -> BoxFuture<'_, Result<Connection, ConnectError>> {
    Box::pin(async move {
        let via = connect_directly(shared, &forward.via, None).await?;
        let silent = ConnectError::Unreachable(forward.address.ip().unwrap_or(via.remote_addr()));
        let connecting = timeout(shared.options.connect_timeout, connect(shared, &via, forward));
        connecting.await.unwrap_or(Err(silent))
    })
}

async fn connect_directly(
    shared: &Arc<EndpointShared>,
    address: &Address,
    node: Option<NodeId>,
) -> Result<Connection, ConnectError> {
    match address.ip() {
        Some(addr) => shared.pool.connect(shared, canonical(addr)).await,
        None => shared.names.connect(shared, address.host().unwrap_or_default(), node).await,
    }
}

async fn connect(
    shared: &EndpointShared,
    via: &Connection,
    forward: ForwardRoute,
) -> Result<Connection, ConnectError> {
    let ForwardRoute { node, address, alias, .. } = forward;
    let refused = |reason: &dyn std::fmt::Display| ConnectError::Refused {
        addr: via.remote_addr(),
        reason: format!("it does not forward to node {node}: {reason}"),
    };
    let tcp = shared.tcp.as_ref().ok_or_else(|| refused(&"the network is simulated"))?;
    let asking = async {
        let (mut send, mut recv) = via.open_own(FORWARD_STREAM).await?;
        send.write_frame(&[&node.to_le_bytes(), address.to_string().as_bytes()].concat()).await?;
        let failure = recv.read_frame(MAX_REASON).await?.ok_or(StreamError::UnexpectedEnd)?;
        Ok::<_, StreamError>((send, recv, failure))
    };
    let (send, recv, failure) = asking.await.map_err(|e| refused(&e))?;
    if !failure.is_empty() {
        return Err(refused(&failure.escape_ascii()));
    }
    let tcp_tunnel =
        tcp.dial_within(as_io(shared, send, recv), alias).await.map_err(|e| refused(&e))?;
    let dialled = shared.over_tcp_tunnel(tcp_tunnel).await?;
    let found = dialled.connection.peer().node_id;
    if found != node {
        return Err(ConnectError::WrongNode { addr: address, expected: node, found });
    }
    shared.admit(dialled)
}

/// Passes the bytes of an operator's stream to the member that it names, and those of the member
/// back.
pub(super) async fn forward(
    shared: &Arc<EndpointShared>,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let forwarding = async {
        let reading =
            timeout(shared.options.limits.stream_header_timeout, recv.read_frame(8 + MAX_ADDRESS));
        let Ok(Some(request)) = reading.await.unwrap_or(Ok(None)) else { return Ok(()) };
        // Behind address translation, a member may not reach its own address.
        if request.starts_with(&shared.node_id.to_le_bytes()) {
            send.write_frame(&[]).await?;
            accept(shared, send, recv).await;
            return Ok(());
        }
        let (mut to_member, mut from_member) = match open_to_member(shared, &request).await {
            Ok(stream) => stream,
            Err(reason) => {
                send.write_frame(reason.as_bytes()).await?;
                return send.finish();
            }
        };
        send.write_frame(&[]).await?;
        tokio::select! {
            ended = copy(&mut recv, &mut to_member) => ended,
            ended = copy(&mut from_member, &mut send) => ended,
        }
    };
    let ended = forwarding.await;
    tracing::debug!(?ended, "forwarded a connection");
}

/// Returns the reason of a failure as text, for the operator.
async fn open_to_member(
    shared: &Arc<EndpointShared>,
    request: &[u8],
) -> Result<(SendStream, RecvStream), String> {
    let (node, address) = request.split_first_chunk().ok_or("the request is cut off")?;
    let node = NodeId::from_le_bytes(*node);
    let address = String::from_utf8_lossy(address).parse::<Address>().map_err(|e| e.to_string())?;
    let connection =
        connect_directly(shared, &address, Some(node)).await.map_err(|e| e.to_string())?;
    let peer = connection.peer();
    if peer.node_id != node || peer.role != PeerRole::Member {
        return Err(format!("{} {} answers at {address}", peer.role, peer.node_id));
    }
    connection.open_own(FORWARDED_STREAM).await.map_err(|e| e.to_string())
}

/// Serves the connection that a member forwards, like one over TCP.
pub(super) async fn accept(shared: &EndpointShared, send: SendStream, recv: RecvStream) {
    if let Some(tcp) = &shared.tcp {
        // An address that the member names could displace the connection of another peer.
        tcp.accept_within(as_io(shared, send, recv), carried_address()).await;
    }
}

async fn copy(from: &mut RecvStream, to: &mut SendStream) -> Result<(), StreamError> {
    while let Some(chunk) = from.read_chunk(STEP).await? {
        to.write_chunk(chunk).await?;
    }
    to.finish()
}

/// Returns a stream in the form of a socket. Each of the two ends with the other.
fn as_io(shared: &EndpointShared, mut send: SendStream, mut recv: RecvStream) -> DuplexStream {
    let (outer, inner) = tokio::io::duplex(STEP);
    let (mut reader, mut writer) = tokio::io::split(inner);
    let receiving = async move {
        while let Some(chunk) = recv.read_chunk(STEP).await.map_err(io::Error::other)? {
            writer.write_all(&chunk).await?;
        }
        Ok::<_, io::Error>(())
    };
    let sending = async move {
        let mut buffer = vec![0; STEP];
        while let len @ 1.. = reader.read(&mut buffer).await? {
            send.write_chunk(Bytes::copy_from_slice(&buffer[..len]))
                .await
                .map_err(io::Error::other)?;
        }
        send.finish().map_err(io::Error::other)
    };
    shared.executor.spawn(async move {
        let ended = tokio::select! {
            ended = receiving => ended,
            ended = sending => ended,
        };
        tracing::debug!(?ended, "a forwarded stream has ended");
    });
    outer
}
