//! Tests that the port and the data directory are free when `shutdown` returns.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use octopii::identity::ClusterAuthority;
use octopii::{Config, IdentitySource, NodeId, OctopiiNode, OctopiiRuntime};
use tempfile::TempDir;

struct Members {
    home: TempDir,
    authority: ClusterAuthority,
    members: BTreeMap<NodeId, SocketAddr>,
}

impl Members {
    fn new(nodes: usize) -> Self {
        let sockets: Vec<_> = (0..nodes).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        let members = (1..).zip(sockets.iter().map(|socket| socket.local_addr().unwrap())).collect();
        Self { home: tempfile::tempdir().unwrap(), authority: ClusterAuthority::generate().unwrap(), members }
    }

    fn config(&self, id: NodeId) -> Config {
        Config {
            bind: self.members[&id],
            members: self.members.iter().map(|(id, addr)| (*id, (*addr).into())).collect(),
            identity: IdentitySource::Identity(self.authority.issue(id).unwrap()),
            ..Config::new(self.home.path().join(id.to_string()))
        }
    }
}

/// An application may keep peers and other handles after the shutdown. Each of them refers to the node's port
/// and directory.
#[test]
fn shutdown_frees_port_and_directory() {
    let cluster = Members::new(1);
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let other = Config { members: BTreeMap::new(), ..cluster.config(1) };
        let other = Config {
            bind: "127.0.0.1:0".parse().unwrap(),
            identity: IdentitySource::Identity(cluster.authority.issue(9).unwrap()),
            data_dir: cluster.home.path().join("other"),
            ..other
        };
        let other = OctopiiNode::start(other, &runtime).await.unwrap();
        let mut held = Vec::new();
        for _ in 0..5 {
            let node = OctopiiNode::start(cluster.config(1), &runtime)
                .await
                .expect("the port and the directory are free");
            node.joined().await.unwrap();
            let peer = node.connect(other.local_addr()).await.unwrap();
            // A dial without an answer is also in progress.
            let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
            let absent = node.peer(silent.local_addr().unwrap());
            let dialing = runtime.spawn(async move { absent.node_id().await.is_err() });
            tokio::task::yield_now().await;
            node.shutdown().await;
            held.push((peer, node.wal().cloned(), node, silent, dialing));
        }
        for (peer, ..) in &held {
            assert!(peer.send("too late").await.is_err());
        }
    });
}

/// The connection to the killed process of the member is silent, so neither side can close it in order.
#[test]
fn shutdown_does_not_wait_for_lost_connections() {
    let cluster = Members::new(2);
    let (runtime, short_lived) = (OctopiiRuntime::new(2), OctopiiRuntime::new(2));
    let start = |id, on: &OctopiiRuntime| on.block_on(OctopiiNode::start(cluster.config(id), on));
    let first = start(1, &runtime).unwrap();
    let second = start(2, &short_lived).unwrap();
    for node in [&first, &second] {
        runtime.block_on(node.joined()).unwrap();
    }
    // The tasks end before they can send anything.
    short_lived.shutdown(Duration::from_secs(10));
    drop(second);
    let second = start(2, &runtime).unwrap();
    runtime.block_on(second.wait_for_leader(Duration::from_secs(30))).expect("a leader");
    runtime.block_on(first.shutdown());
    let first = start(1, &runtime).expect("the port and the directory are free");
    runtime.block_on(first.wait_for_leader(Duration::from_secs(30))).expect("a leader");
}

#[test]
fn a_dropped_node_starts_again_after_a_peer_has_restarted() {
    let (members, runtime) = (Members::new(2), OctopiiRuntime::new(2));
    let start =
        |id| crate::until_unlocked(|| runtime.block_on(OctopiiNode::start(members.config(id), &runtime)));
    let mut nodes = vec![start(1).unwrap(), start(2).unwrap()];
    for id in [1, 2, 1] {
        let writing = async { while nodes[1].kv().put("key", "value").await.is_err() {} };
        runtime.block_on(async { tokio::time::timeout(Duration::from_secs(60), writing).await }).unwrap();
        drop(nodes.remove(0));
        nodes.push(start(id).unwrap());
    }
}
