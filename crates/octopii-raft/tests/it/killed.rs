//! Test of a killed node. Its connections are never closed, so its peers receive no notice.

use octopii_raft::RaftConfig;
use octopii_testkit::{eventually, simulated};

use crate::cluster::{Cluster, NEVER, leader};

/// Kills the leader and restarts it at the same address. Its peers have entries in flight on old
/// connections, which look alive until their idle timeout. The restarted node must end these
/// connections earlier, with stateless resets.
///
/// Heartbeats do not show the problem: each one is a new request and uses the new connection. The
/// timeouts of connections and of append requests would hide it, so this test turns them off.
#[simulated]
async fn restarted_leader_receives_entries_immediately() {
    let config = RaftConfig { append_timeout: NEVER, ..RaftConfig::default() };
    let mut cluster = Cluster::new(config);
    cluster.idle_timeout = NEVER;
    let (mut cluster, mut nodes) = cluster.start_three().await;
    for i in 0..20 {
        nodes[0].put(&format!("before {i}"), "value").await.unwrap();
    }

    let killed = nodes.remove(leader(&nodes).await);
    let id = killed.id;
    let mut old_connections = Vec::new();
    for node in &nodes {
        old_connections.push(node.endpoint.connect(killed.addr()).await.unwrap());
    }
    killed.kill().await;
    let next = leader(&nodes).await;
    for i in 0..20 {
        nodes[next].put(&format!("after {i}"), "value").await.unwrap();
    }
    assert!(
        old_connections.iter().all(|connection| !connection.is_closed()),
        "an old connection has ended, so this test proves nothing"
    );

    let back = cluster.start(id).await;
    let committed = nodes[next].consensus.status().committed;
    eventually("the restarted node has caught up", async || {
        back.consensus.status().applied >= committed
    })
    .await;
    assert_eq!(back.get("after 19").await.as_deref(), Some("value"));
}
