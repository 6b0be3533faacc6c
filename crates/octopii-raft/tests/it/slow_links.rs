//! Writes that fill the link of the leader.

use std::time::Duration;

use futures_util::future::join_all;
use octopii_raft::RaftConfig;
use octopii_testkit::loopback::{self, Link};
use octopii_testkit::simulated;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Node, leader};

/// Rate of each node's link, in bytes per second.
const RATE: u64 = 125_000;

const LOAD_TIME: Duration = Duration::from_secs(40);

/// Clients that each write one value after the other.
#[derive(Debug, Clone, Copy)]
struct Load {
    writers: u64,
    len: usize,
}

async fn cluster_on_slow_links() -> (Cluster, Vec<Node>) {
    let config = RaftConfig { request_timeout: Duration::from_secs(60), ..RaftConfig::default() };
    let mut cluster = Cluster::in_memory(config);
    cluster.mtu = Some(1_400);
    let (cluster, nodes) = cluster.start_three().await;
    for node in &nodes {
        loopback::set_link(node.addr(), Link { rate: RATE, ..Link::default() });
    }
    (cluster, nodes)
}

/// Returns the number of bytes that the cluster has stored.
async fn write_all(leader: &Node, load: Load) -> u64 {
    let end = Instant::now() + LOAD_TIME;
    let value = "x".repeat(load.len);
    let write = async |writer: u64| {
        // Each of the first values gets an entry of its own.
        sleep(Duration::from_millis(10 * writer)).await;
        let mut stored = 0;
        while Instant::now() < end {
            leader.put(&writer.to_string(), &value).await.unwrap();
            stored += load.len as u64;
        }
        stored
    };
    join_all((0..load.writers).map(write)).await.into_iter().sum()
}

async fn assert_link_carries_each_entry_once(load: Load) {
    let (_cluster, nodes) = cluster_on_slow_links().await;
    let leader = &nodes[leader(&nodes).await];
    let term = leader.consensus.status().term;
    let begun = Instant::now();

    let stored = write_all(leader, load).await;
    for node in &nodes {
        assert!(node.get("0").await.is_some());
    }

    let capacity = RATE as f64 * begun.elapsed().as_secs_f64();
    let useful = 2.0 * stored as f64 / capacity;
    assert_eq!(leader.consensus.status().term, term, "{load:?}");
    assert!(useful > 0.75, "{load:?}: the entries have used {useful:.2} of the link");
}

#[simulated]
async fn many_small_values_fill_a_slow_link_once() {
    assert_link_carries_each_entry_once(Load { writers: 64, len: 4_000 }).await;
}

#[simulated]
async fn large_values_on_a_slow_link_keep_the_leader() {
    assert_link_carries_each_entry_once(Load { writers: 4, len: 200_000 }).await;
}
