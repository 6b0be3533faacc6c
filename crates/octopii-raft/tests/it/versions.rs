//! Tests of the cluster version, beside members of older and newer releases.

use std::time::Duration;

use octopii_raft::{ConsensusError, RaftConfig};
use octopii_rpc::{Context, Router, Server, ServerOptions, StreamKind};
use octopii_testkit::{eventually, simulated};
use octopii_transport::Endpoint;

use crate::cluster::{Cluster, Node, form};

/// The receiver of a request, and the incarnations of both sides.
type Header = (u64, u64, u64);

/// Starts a node that supports only cluster version 2, and stores no entries.
async fn older_node(cluster: &mut Cluster, id: u64) -> (Endpoint, Server) {
    let (endpoint, mut router) = (cluster.bind(id).await, Router::new());
    router.register("raft.hello", move |_: Context, _: u64| async move {
        Ok((id, 7u64, true, false, None::<bool>))
    });
    router.register("raft.machine", |_: Context, _: Header| async { Ok("unknown".to_owned()) });
    router.register("raft.version", |_: Context, _: Header| async {
        Ok((2u32, Vec::<u8>::new(), None::<u64>))
    });
    let server =
        Server::spawn(&endpoint, StreamKind::Raft, router, ServerOptions::default()).unwrap();
    (endpoint, server)
}

fn config() -> RaftConfig {
    RaftConfig { request_timeout: Duration::from_secs(60), ..RaftConfig::default() }
}

fn version(node: &Node) -> u32 {
    node.consensus.status().cluster_version
}

#[simulated]
async fn version_rises_only_when_every_member_supports_it() {
    let mut cluster = Cluster::new(config());
    let nodes = [cluster.start(1).await, cluster.start(2).await];
    let (older, server) = older_node(&mut cluster, 3).await;
    let members = nodes
        .iter()
        .map(|node| (node.id, node.endpoint.local_addr()))
        .chain([(3, older.local_addr())]);
    let members: std::collections::BTreeMap<_, _> = members.collect();
    for node in &nodes {
        node.consensus.bootstrap(members.clone()).await.unwrap();
    }
    let obstacle = async || match nodes[1].consensus.upgrade().await {
        Err(ConsensusError::Refused(obstacle)) => obstacle,
        other => panic!("{other:?}"),
    };
    assert_eq!(obstacle().await, "node 3 runs an older version of Octopii");
    let has_logged = |node: &Node, text| {
        node.endpoint.monitor().events().iter().any(|it| it.message.contains(text))
    };
    let held_back = "keeps version 2: node 3 runs an older version of Octopii";
    eventually("an event", async || nodes.iter().any(|node| has_logged(node, held_back))).await;
    drop(server);
    older.close(Duration::from_secs(1)).await;
    let obstacle = obstacle().await;
    assert!(obstacle.contains("does not answer"), "{obstacle}");
    nodes[0].put("k", "v").await.unwrap();
    assert_eq!(nodes.each_ref().map(version), [2, 2]);

    let [first, second] = nodes;
    second.stop().await;
    let nodes = [first, cluster.start(2).await];
    nodes[1].put("k", "w").await.unwrap();
    nodes[0].consensus.remove(3).await.unwrap();
    eventually("the upgrade", async || nodes.each_ref().map(version) == [7, 7]).await;
    // A node that has started without data has no older version to return to.
    eventually("the first version", async || has_logged(&nodes[0], "version is 7")).await;
    eventually("the rise", async || has_logged(&nodes[1], "has risen from 2")).await;
    assert!(!has_logged(&nodes[0], "has risen"));
}

#[simulated]
async fn older_joiner_is_refused_also_after_a_restart() {
    let mut cluster = Cluster::new(RaftConfig { snapshot_every: 1, keep_bytes: 0, ..config() });
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    node.consensus.upgrade().await.unwrap();
    node.put("k", "v").await.unwrap();
    let upgraded = node.consensus.status().last_log;
    eventually("a purge", async || node.consensus.status().purged >= upgraded).await;
    node.stop().await;

    let node = cluster.start(1).await;
    assert_eq!(version(&node), 7, "only the store has the version");
    let (older, _server) = older_node(&mut cluster, 2).await;
    let error = node.consensus.add_learner(2, older.local_addr()).await.unwrap_err();
    assert!(
        matches!(&error, ConsensusError::Refused(why) if why.contains("older version")),
        "{error}"
    );
}

#[simulated]
async fn invalid_and_later_commands_do_not_reach_the_log() {
    let mut cluster = Cluster::new(config());
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    node.consensus.upgrade().await.unwrap();
    node.put("k", "v").await.unwrap();
    let applied = node.consensus.current_revision().await.map(|_| node.consensus.status().last_log);
    for (command, expected) in
        [(vec![99], "not a key-value"), (vec![128 + 8, 0], "needs cluster version 8")]
    {
        let error = node.consensus.propose(command).await.unwrap_err();
        assert!(
            matches!(&error, ConsensusError::Rejected(why) if why.reason().contains(expected)),
            "{error}"
        );
    }
    assert_eq!(Ok(node.consensus.status().last_log), applied);
}
