//! The temporary node that each side runs.

pub(super) mod candidates;
pub(super) mod tunnel;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii::identity::Identity;
use octopii::internal::{RefusingPolicy, Tunnels, temporary_config};
use octopii::network::{Limits, Transport};
use octopii::transfer::INBOX;
use octopii::{NodeBuilder, OctopiiNode, OctopiiRuntime};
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

/// A running node with its data directory. End it with [`close`](Self::close).
pub struct TemporaryNode {
    node: OctopiiNode,
    data_dir: Option<TempDir>,
}

impl TemporaryNode {
    /// Returns the node.
    pub fn node(&self) -> &OctopiiNode {
        &self.node
    }

    /// Shuts the node down, and then removes its directory.
    pub fn close(self) -> BoxFuture<'static, ()> {
        let Self { node, data_dir } = self;
        Box::pin(async move {
            node.shutdown().await;
            drop(node);
            drop(data_dir);
        })
    }
}

/// Gives a node its task.
pub(super) type ConfigureNode<'a> = &'a dyn Fn(NodeBuilder) -> Result<NodeBuilder, Error>;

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
    runtime: &OctopiiRuntime,
    identity: Identity,
    network: NodeNetworkConfig<'_>,
    configure: ConfigureNode<'_>,
) -> Result<TemporaryNode, Error> {
    let NodeNetworkConfig { machine, bind, listens, tunnels, is_tcp, silence } = network;
    let dir = private_dir()
        .map_err(|e| Error::failed(format!("cannot make a temporary directory: {e}")))?;
    let mut config = temporary_config(dir.path(), bind, identity);
    config.transfer.offer_timeout = silence;
    config.transfer.idle_timeout = config.transfer.idle_timeout.max(silence);
    config.limits =
        Limits { handshake_timeout: SILENCE, stream_header_timeout: silence, ..Limits::default() };
    if !listens {
        // Nobody can connect to the command.
        config.limits.handshakes = 0;
    }
    // Without a state directory, the data directory holds the state of transfers. Otherwise, it can
    // go now, and a killed process leaves nothing behind.
    let needs_dir = config.transfer.state_dir.is_none();

    // The ssh connection is the only fallback, so no host opens a further port by default.
    config.endpoint.transport = if is_tcp { Transport::Tcp } else { Transport::Udp };
    config.endpoint.tcp = is_tcp && listens;
    // A connection must survive until it has moved from UDP into the tunnel.
    config.endpoint.idle_timeout = Some(silence);
    config.endpoint.connect_timeout = listens.then_some(RELAY_TIMEOUT);

    let builder = machine.node_builder(config).map_err(Error::failed)?;
    let builder = builder.tunnels(tunnels.clone());
    let builder = builder.defer_sweeps().resume_by_destination();
    let builder = builder
        .receive(INBOX, RefusingPolicy(NOT_REQUESTED))
        .receive_trees(INBOX, RefusingPolicy(NOT_REQUESTED));
    let node = configure(builder)?.start(runtime).await.map_err(Error::failed)?;
    Ok(TemporaryNode { node, data_dir: needs_dir.then_some(dir) })
}

/// Opens a new connection through a tunnel. The caller limits the time.
pub(super) async fn connect(node: &OctopiiNode, addr: SocketAddr) -> io::Result<()> {
    loop {
        match node.peer(addr).reconnect().await {
            // The dial can wait behind the data of an older connection.
            Err(octopii::network::ConnectError::Unreachable(_)) => {}
            outcome => return outcome.map(drop).map_err(io::Error::other),
        }
    }
}
