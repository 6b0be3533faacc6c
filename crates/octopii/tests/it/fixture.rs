//! Nodes and clients for either kind of test.
//!
//! In a `simulated` test, they share its thread, its clock and its network. In any other test, each
//! has threads and a socket of its own. Their files are real in both cases.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use octopii::testing::{self, Cluster};
use octopii::{
    Address, Client, Config, NodeBuilder, OctopiiNode, OctopiiRuntime, Replica, Replicated,
    StartError,
};
use octopii_testkit::{DEADLINE, eventually, loopback, world};
use octopii_transport::{DatagramSocket, EndpointOptions, Identity};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) fn runtime() -> OctopiiRuntime {
    if world::is_entered() {
        OctopiiRuntime::from_executor(loopback::executor())
    } else {
        OctopiiRuntime::new(2)
    }
}

/// Returns a builder to start on [`runtime`].
pub(crate) fn builder(config: Config) -> NodeBuilder {
    if !world::is_entered() {
        return OctopiiNode::builder(patient(config));
    }
    let socket = socket_of_node(config.bind);
    OctopiiNode::builder(config).socket(socket, rand::random())
}

pub(crate) async fn start(config: Config) -> Result<OctopiiNode, StartError> {
    builder(config).start(&runtime()).await
}

pub(crate) fn client(
    identity: &Identity,
    nodes: impl IntoIterator<Item = SocketAddr>,
    timeout: Duration,
) -> Client {
    let nodes: Vec<Address> = nodes.into_iter().map(Address::from).collect();
    if !world::is_entered() {
        return Client::new(&runtime(), identity, nodes, timeout).unwrap();
    }
    let endpoint = loopback::endpoint(identity, EndpointOptions::default());
    Client::on_endpoint(endpoint, nodes, timeout, &Config::default())
}

/// Lengthens the default timeouts that a busy machine can exceed on the real clock. Keeps the
/// timeouts that the test has set.
pub(crate) fn patient(mut config: Config) -> Config {
    let default = Config::default();
    for (timeout, default) in [
        (&mut config.call_timeout, default.call_timeout),
        (&mut config.limits.handshake_timeout, default.limits.handshake_timeout),
        (&mut config.limits.stream_header_timeout, default.limits.stream_header_timeout),
        (&mut config.raft.request_timeout, default.raft.request_timeout),
        (&mut config.rpc.request_timeout, default.rpc.request_timeout),
        (&mut config.transfer.offer_timeout, default.transfer.offer_timeout),
    ] {
        if *timeout == default {
            *timeout = DEADLINE;
        }
    }
    config
}

/// Like [`testing::cluster`], whose nodes always have real sockets.
pub(crate) async fn cluster(count: usize) -> Cluster {
    let configs = testing::configs(count);
    let mut nodes = Vec::new();
    for config in configs.iter() {
        nodes.push(start(config.clone()).await.unwrap());
    }
    for node in &nodes {
        node.wait_for_leader(DEADLINE).await.unwrap();
    }
    Cluster::from_parts(nodes, configs)
}

/// A replicated list of the applied commands.
#[derive(Default, Clone, Serialize, Deserialize)]
pub(crate) struct Numbers(pub(crate) Vec<u32>);

impl Replicated for Numbers {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, number: u32) {
        self.0.push(number);
    }
}

/// Starts a cluster whose first node leads.
pub(crate) async fn replicas<T: Replicated + Default>(configs: &[Config]) -> Vec<Replica<T>> {
    let mut nodes = Vec::new();
    for config in configs {
        nodes
            .push(builder(config.clone()).replicate(T::default()).start(&runtime()).await.unwrap());
    }
    for node in &nodes {
        upgrade(node).await;
    }
    lead(&nodes[0]).await;
    nodes
}

/// Makes `node` the leader.
pub(crate) async fn lead(node: &OctopiiNode) {
    eventually("the transfer", async || {
        node.is_leader()
            || node.transfer_leader(node.node_id()).await.is_ok_and(|()| node.is_leader())
    })
    .await;
}

/// Waits until the cluster uses the newest formats. A member that is starting can miss a request.
pub(crate) async fn upgrade(node: &OctopiiNode) {
    eventually("the upgrade", async || node.upgrade().await).await;
}

/// Returns a simulated socket that never answers, like a machine that is down.
pub(crate) fn silent_socket() -> Arc<dyn DatagramSocket> {
    loopback::bind(([127, 0, 0, 1], 0).into()).unwrap()
}

/// A stopped node holds its simulated socket until its last handle is dropped, but no longer reads
/// it. The next node at that address takes the socket over.
fn socket_of_node(addr: SocketAddr) -> Arc<dyn DatagramSocket> {
    static SOCKETS: Mutex<BTreeMap<SocketAddr, Weak<dyn DatagramSocket>>> =
        Mutex::new(BTreeMap::new());
    let mut sockets = SOCKETS.lock();
    if let Some(socket) = sockets.get(&addr).and_then(Weak::upgrade) {
        // What has arrived while no node was running is lost.
        while socket.poll_recv(&mut Context::from_waker(Waker::noop()), &mut []).is_ready() {}
        return socket;
    }

    let socket = loopback::bind(addr).unwrap();
    sockets.insert(socket.local_addr().unwrap(), Arc::downgrade(&socket));
    socket
}
