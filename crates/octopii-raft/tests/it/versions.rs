//! Tests of the cluster version, beside members of older and newer releases.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii_raft::internal::{LockCommand, LockLease, LockReply, LockState};
use octopii_raft::{ConsensusError, RaftConfig};
use octopii_rpc::{Context, Router, Server, ServerOptions, StreamKind};
use octopii_testkit::{eventually, loopback, simulated};
use octopii_transport::Endpoint;

use crate::cluster::{Cluster, Node, form, members};

/// The receiver of a request, and the incarnations of both sides.
type Header = (u64, u64, u64);

const OLDER: &str =
    "node 3 runs an older version of Octopii: upgrade it, to 0.1.6 first if it is older than that";

/// Starts a node that stores no entries. It reports the version that it `supports`, or lacks that
/// method.
async fn older_node(cluster: &mut Cluster, id: u64, supports: Option<u32>) -> (Endpoint, Server) {
    let (endpoint, mut router) = (cluster.bind(id).await, Router::new());
    router.register("raft.hello", move |_: Context, _: u64| async move {
        Ok((id, 7u64, true, false, None::<bool>))
    });
    router.register("raft.machine", |_: Context, _: Header| async { Ok("unknown".to_owned()) });
    if let Some(supports) = supports {
        router.register("raft.version", move |_: Context, _: Header| async move {
            Ok((supports, Vec::<u8>::new(), None::<u64>))
        });
    }
    let server =
        Server::spawn(&endpoint, StreamKind::Raft, router, ServerOptions::default()).unwrap();
    (endpoint, server)
}

/// Forms a cluster of two new nodes and the `older` node 3.
async fn form_with(cluster: &mut Cluster, older: &Endpoint) -> [Node; 2] {
    let nodes = [cluster.start(1).await, cluster.start(2).await];
    let members =
        BTreeMap::from([(1, nodes[0].addr()), (2, nodes[1].addr()), (3, older.local_addr())]);
    for node in &nodes {
        node.consensus.bootstrap(members.clone()).await.unwrap();
    }
    nodes
}

fn config() -> RaftConfig {
    RaftConfig { request_timeout: Duration::from_secs(60), ..RaftConfig::default() }
}

fn version(node: &Node) -> u32 {
    node.consensus.status().cluster_version
}

async fn obstacle(node: &Node) -> String {
    match node.consensus.upgrade().await {
        Err(ConsensusError::Refused(obstacle)) => obstacle,
        other => panic!("{other:?}"),
    }
}

#[simulated]
async fn version_7_needs_an_answer_from_every_member() {
    let mut cluster = Cluster::new(config());
    let (older, server) = older_node(&mut cluster, 3, Some(6)).await;
    let nodes = form_with(&mut cluster, &older).await;
    assert_eq!(obstacle(&nodes[1]).await, OLDER);
    let has_logged = |node: &Node, text| {
        node.endpoint.monitor().events().iter().any(|it| it.message.contains(text))
    };
    let held_back = "keeps version 6: node 3 runs an older version of Octopii";
    eventually("an event", async || nodes.iter().any(|node| has_logged(node, held_back))).await;
    drop(server);
    older.close(Duration::from_secs(1)).await;
    let obstacle = obstacle(&nodes[1]).await;
    assert!(obstacle.contains("does not answer"), "{obstacle}");
    nodes[0].put("k", "v").await.unwrap();
    assert_eq!(nodes.each_ref().map(version), [6, 6]);

    let [first, second] = nodes;
    second.stop().await;
    let nodes = [first, cluster.start(2).await];
    nodes[1].put("k", "w").await.unwrap();
    nodes[0].consensus.remove(3).await.unwrap();
    eventually("the upgrade", async || nodes.each_ref().map(version) == [7, 7]).await;
    // A node that has started without data has no older version to return to.
    eventually("the first version", async || has_logged(&nodes[0], "version is 6")).await;
    eventually("the rise", async || has_logged(&nodes[1], "has risen from 6")).await;
    assert!(!has_logged(&nodes[0], "has risen from 2"));
}

#[simulated]
async fn member_below_version_6_stops_commands_until_it_is_removed() {
    for supports in [Some(5), None] {
        let mut cluster = Cluster::new(RaftConfig::default());
        let (older, _server) = older_node(&mut cluster, 3, supports).await;
        let nodes = form_with(&mut cluster, &older).await;
        assert_eq!(obstacle(&nodes[1]).await, OLDER);
        for node in &nodes {
            let error = node.put("refused", "v").await.unwrap_err();
            assert!(error.to_string().contains(OLDER), "{error}");
            assert_eq!(version(node), 2);
        }
        let (joiner, _server) = older_node(&mut cluster, 4, Some(5)).await;
        let error = nodes[0].consensus.add_learner(4, joiner.local_addr()).await.unwrap_err();
        assert!(error.to_string().contains("version 6, but node 4 runs an older"), "{error}");

        nodes[0].consensus.remove(3).await.unwrap();
        nodes[1].put("k", "v").await.unwrap();
        assert_eq!(nodes[1].get("refused").await, None);
        assert_eq!(version(&nodes[1]), 7);
    }
}

/// Version 2 would reject the commands of locks.
#[simulated]
async fn first_commands_wait_for_version_6_beside_a_silent_member() {
    let mut cluster = Cluster::new(RaftConfig::default());
    let nodes = [cluster.start(1).await, cluster.start(2).await, cluster.start(3).await];
    let founder = nodes[0].consensus.clone();
    let silent = nodes[2].addr();
    loopback::drop_where(move |from, to, _| {
        (from == silent || to == silent) && !founder.status().members.is_empty()
    });
    nodes[0].consensus.bootstrap(members(&nodes)).await.unwrap();
    assert_eq!(nodes.each_ref().map(version), [2, 2, 2]);

    let request = |name: &str, value: &[u8]| {
        let lease = LockLease::New(LockLease::FIRST_TTL);
        LockCommand::Acquire { name: name.into(), lease, waits: false, value: value.into() }
            .encode()
    };
    let acquire = async |node: &Node| {
        LockReply::decode(&node.consensus.propose(request("job", b"")).await.unwrap())
            .unwrap()
            .state
    };
    let states = tokio::join!(acquire(&nodes[0]), acquire(&nodes[1]));
    assert!(
        matches!(
            states,
            (LockState::Held { .. }, LockState::Taken) | (LockState::Taken, LockState::Held { .. })
        ),
        "{states:?}"
    );
    assert!(obstacle(&nodes[1]).await.contains("node 3 does not answer"));
    assert_eq!(nodes.each_ref().map(version), [6, 6, 2]);
    let refusal = nodes[0].consensus.propose(request("leader", b"web1")).await.unwrap_err();
    assert!(refusal.to_string().contains("needs cluster version 7"), "{refusal}");

    loopback::repair();
    eventually("the upgrade", async || nodes.each_ref().map(version) == [7, 7, 7]).await;
    assert!(nodes[2].get("locks/job").await.is_some());
    nodes[0].consensus.propose(request("leader", b"web1")).await.unwrap();
    assert!(nodes[2].get("locks/leader").await.is_some());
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
    let (older, _server) = older_node(&mut cluster, 2, Some(6)).await;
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
