//! The temporary node that each side runs.

pub(super) mod candidates;
pub(super) mod tunnel;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_files::internal::{
    FILES_AT_ONCE, FileNode, FileNodeBuilder, FileNodeOptions, RefusingPolicy, transfer_options,
};
use octopii_transfer::{FailureCode, INBOX};
use octopii_transport::internal::Tunnels;
use octopii_transport::{
    ConnectError, EndpointOptions, Executor, Identity, Limits, NodeId, Transport,
};
use tempfile::TempDir;

use super::error::Error;
use super::machine::Machine;
use super::private_dir::private_dir;
use super::protocol::message::SILENCE;

/// Reason for the refusal of everything but the task.
pub(super) const NOT_REQUESTED: &str = "the command that opened the ssh connection has not asked \
    for this transfer";

/// Time limit for a host to reach another one. Firewalls between hosts are common, and the command
/// can supply both.
const RELAY_TIMEOUT: Duration = Duration::from_millis(1500);

/// A running node. End it with [`close`](Self::close).
pub struct TemporaryNode {
    node: FileNode,
    /// Holds the state of transfers, if the user has no state directory.
    state_dir: Option<TempDir>,
}

impl TemporaryNode {
    /// Returns the node.
    pub fn node(&self) -> &FileNode {
        &self.node
    }

    /// Shuts the node down, and then removes its directory.
    pub fn close(self) -> BoxFuture<'static, ()> {
        let Self { node, state_dir } = self;
        Box::pin(async move {
            node.shutdown().await;
            drop(node);
            drop(state_dir);
        })
    }
}

/// Gives a node its task.
pub(super) type ConfigureNode<'a> = &'a dyn Fn(FileNodeBuilder) -> Result<FileNodeBuilder, Error>;

/// How a node reaches the other side.
#[derive(Clone, Copy)]
pub(super) struct NodeNetworkConfig<'a> {
    pub(super) machine: &'a dyn Machine,
    pub(super) bind: SocketAddr,
    /// Whether the node accepts connections.
    pub(super) listens: bool,
    pub(super) tunnels: &'a Tunnels,
    pub(super) is_tcp: bool,
    /// Time without data after which a connection is lost.
    pub(super) silence: Duration,
}

/// Starts a node that refuses all files, unless `configure` gives it a task.
pub(super) async fn start(
    executor: &Executor,
    identity: Identity,
    network: NodeNetworkConfig<'_>,
    configure: ConfigureNode<'_>,
) -> Result<TemporaryNode, Error> {
    let NodeNetworkConfig { machine, bind, listens, tunnels, is_tcp, silence } = network;
    let mut transfer = transfer_options();
    transfer.max_incoming = FILES_AT_ONCE;
    transfer.offer_timeout = silence;
    transfer.idle_timeout = transfer.idle_timeout.max(silence);
    let mut state_dir = None;
    if transfer.state_dir.is_none() {
        let dir = private_dir()
            .map_err(|e| Error::failed(format!("cannot make a temporary directory: {e}")))?;
        transfer.state_dir = Some(dir.path().join("transfers"));
        state_dir = Some(dir);
    }

    let limits =
        Limits { handshake_timeout: SILENCE, stream_header_timeout: silence, ..Limits::default() };
    // A connection must survive until it has moved from UDP into the tunnel.
    let mut endpoint =
        EndpointOptions { bind, limits, idle_timeout: silence, ..EndpointOptions::default() };
    if listens {
        endpoint.connect_timeout = RELAY_TIMEOUT;
    } else {
        // Nobody can connect to the command.
        endpoint.limits.handshakes = 0;
    }

    // The ssh connection is the only fallback, so no host opens a further port by default.
    let transport = if is_tcp { Transport::Tcp } else { Transport::Udp };
    let options = FileNodeOptions {
        identity,
        endpoint,
        transport,
        listens_on_tcp: is_tcp && listens,
        transfer,
    };
    let builder = machine.node_builder(options).map_err(Error::failed)?;
    let builder = builder.tunnels(tunnels.clone());
    let refusing = RefusingPolicy(FailureCode::Rejected, NOT_REQUESTED);
    let builder = builder.receive(INBOX, refusing).receive_trees(INBOX, refusing);
    let node = configure(builder)?.start(executor).await.map_err(Error::failed)?;
    Ok(TemporaryNode { node, state_dir })
}

/// Returns the bytes that the open connections have received from `peer`, on all paths.
pub(super) fn bytes_received_from(node: &FileNode, peer: NodeId) -> u64 {
    let connections = node.connections().into_iter().filter(|stats| stats.peer.node_id == peer);
    connections.map(|stats| stats.bytes_received).sum()
}

/// Opens a new connection through a tunnel. The caller limits the time.
pub(super) async fn connect(node: &FileNode, addr: SocketAddr) -> io::Result<()> {
    loop {
        match node.endpoint().reconnect(addr).await {
            // The dial can wait behind the data of an older connection.
            Err(ConnectError::Unreachable(_)) => {}
            outcome => return outcome.map(drop).map_err(io::Error::other),
        }
    }
}
