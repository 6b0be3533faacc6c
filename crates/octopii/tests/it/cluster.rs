//! Tests of a cluster of three complete nodes.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::time::Duration;

use octopii::identity::{ClusterAuthority, PeerRole};
use octopii::raft::{BootstrapError, KvCommand, KvQuery, KvResponse, MembershipChange};
use octopii::{Code, Config, ConsensusError, IdentitySource, NodeId, OctopiiNode, StartError};
use octopii_testkit::{eventually, simulated};
use tempfile::{TempDir, tempdir};

use crate::fixture;

struct TestCluster {
    home: TempDir,
    authority: ClusterAuthority,
    members: BTreeMap<NodeId, std::net::SocketAddr>,
}

impl TestCluster {
    fn new() -> Self {
        let members = (1..=3).map(|id| (id, crate::free_address())).collect();
        Self { home: tempdir().unwrap(), authority: ClusterAuthority::generate().unwrap(), members }
    }

    fn config(&self, id: NodeId) -> Config {
        Config {
            bind: self.members[&id],
            members: self.members.iter().map(|(id, addr)| (*id, (*addr).into())).collect(),
            identity: IdentitySource::Identity(self.authority.issue(id).unwrap()),
            ..Config::new(self.home.path().join(id.to_string()))
        }
    }

    async fn start(&self, id: NodeId) -> OctopiiNode {
        fixture::start(self.config(id)).await.unwrap()
    }
}

fn put(key: &str, value: &str) -> bytes::Bytes {
    KvCommand::Put { key: key.into(), value: value.into() }.encode()
}

async fn get(node: &OctopiiNode, key: &str) -> Option<Vec<u8>> {
    let answer = node.query(&KvQuery::Get { key: key.into() }.encode()).await.unwrap();
    match KvResponse::decode(&answer).unwrap() {
        KvResponse::Value(value) => value,
        other => panic!("{other:?}"),
    }
}

#[simulated]
async fn members_start_in_any_order_and_serve_clients() {
    let cluster = TestCluster::new();
    let mut nodes = Vec::new();
    for id in [3, 1, 2] {
        nodes.push(cluster.start(id).await);
    }
    for node in &nodes {
        node.joined().await.unwrap();
    }
    nodes[0].wait_for_leader(crate::SOON).await.unwrap();
    for (n, node) in nodes.iter().enumerate() {
        node.propose(put(&format!("key{n}"), "value")).await.unwrap();
    }
    for node in &nodes {
        for n in 0..3 {
            assert_eq!(get(node, &format!("key{n}")).await.as_deref(), Some(&b"value"[..]));
        }
    }
    assert_eq!(nodes.iter().filter(|node| node.is_leader()).count(), 1);
    let leader = nodes.iter().find(|node| node.is_leader()).unwrap();
    assert_eq!(leader.peer_progress().len(), 3);

    // This client is not a member. No node listens on its first address.
    let dead = fixture::silent_socket();
    let known = vec![dead.local_addr().unwrap(), cluster.members[&2]];
    let identity = cluster.authority.issue_as(1_000, PeerRole::Client).unwrap();
    let client = fixture::client(&identity, known, Duration::from_secs(8));
    client.kv().put(b"by client", b"1").await.unwrap();
    assert_eq!(client.kv().get(b"by client").await.unwrap().as_deref(), Some(&b"1"[..]));
    assert_eq!(client.kv().delete(b"by client").await.unwrap().as_deref(), Some(&b"1"[..]));
    // Clients must not change the membership. Operators may.
    let change = MembershipChange::Promote { id: 99 };
    let refused = client.change_membership(&change).await.unwrap_err();
    assert_eq!(refused.code, Code::PermissionDenied, "{refused}");
    let identity = cluster.authority.issue_as(1_001, PeerRole::Operator).unwrap();
    let nodes = cluster.members.values().copied();
    let operator = fixture::client(&identity, nodes, Duration::from_secs(8));
    let refused = operator.change_membership(&change).await.unwrap_err();
    assert_eq!(refused.code, Code::FailedPrecondition, "{refused}");
    let status = client.status_of(cluster.members[&1]).await.unwrap();
    assert_eq!((status.members.len(), status.leader), (3, Some(leader.node_id())));
}

#[simulated]
async fn wiped_node_reports_its_data_loss() {
    let cluster = TestCluster::new();
    let (first, second) = (cluster.start(1).await, cluster.start(2).await);
    let third = cluster.start(3).await;
    for node in [&first, &second, &third] {
        node.joined().await.unwrap();
    }
    first.propose(put("key", "value")).await.unwrap();
    third.shutdown().await;
    drop(third);
    let wiped = Config { data_dir: cluster.home.path().join("wiped"), ..cluster.config(3) };
    let third = fixture::start(wiped).await.unwrap();
    let error = third.joined().await.unwrap_err();
    assert!(matches!(error, BootstrapError::DataLost { node: 3 }), "{error}");
    first.propose(put("still", "working")).await.unwrap();
}

#[simulated]
async fn proposals_without_consensus_or_quorum_fail() {
    let cluster = TestCluster::new();
    let alone =
        fixture::start(Config { consensus: false, members: BTreeMap::new(), ..cluster.config(1) })
            .await
            .unwrap();
    assert!(matches!(alone.propose(put("k", "v")).await, Err(ConsensusError::Stopped(_))));
    assert!(alone.wal().is_none());

    let mut config = cluster.config(2);
    let timeout = config.raft.request_timeout + Duration::from_secs(1);
    config.raft.request_timeout = timeout;
    let waiting = fixture::start(config).await.unwrap();
    let begun = tokio::time::Instant::now();
    let error = waiting.propose(put("k", "v")).await.unwrap_err();
    assert!(matches!(error, ConsensusError::NoLeader { .. }), "{error}");
    let tolerance = Duration::from_millis(500);
    assert!((timeout - tolerance..timeout + tolerance).contains(&begun.elapsed()));

    let unlisted = Config {
        identity: IdentitySource::Identity(cluster.authority.issue(9).unwrap()),
        ..cluster.config(3)
    };
    assert!(matches!(fixture::start(unlisted).await, Err(StartError::NotAMember(9))));
}

#[simulated]
async fn new_member_must_listen_on_its_listed_address() {
    let mut cluster = TestCluster::new();
    let addr = cluster.members[&1];
    cluster.members = [(1, addr)].into();
    let elsewhere = Config { bind: "127.0.0.1:0".parse().unwrap(), ..cluster.config(1) };
    let error = fixture::start(elsewhere).await.unwrap_err();
    assert!(matches!(error, StartError::ListensElsewhere { node: 1, .. }), "{error}");

    // A node that belongs to its cluster ignores the map of initial members.
    let node = cluster.start(1).await;
    node.joined().await.unwrap();
    node.shutdown().await;
    drop(node);
    let outdated =
        Config { members: [(1, "127.0.0.1:9".parse().unwrap())].into(), ..cluster.config(1) };
    fixture::start(outdated).await.unwrap().joined().await.unwrap();
}

#[simulated]
async fn unanswered_query_goes_to_the_next_node() {
    let cluster = TestCluster::new();
    let sole = Config { members: [(1, cluster.members[&1].into())].into(), ..cluster.config(1) };
    let answering = fixture::start(sole).await.unwrap();
    answering.joined().await.unwrap();
    // The other members of this node never start. It accepts requests and waits for a leader.
    let silent = cluster.start(2).await;
    let identity = cluster.authority.issue(100).unwrap();
    let nodes = vec![silent.local_addr(), answering.local_addr()];
    let client = fixture::client(&identity, nodes, Duration::from_secs(30));
    assert_eq!(client.kv().get(b"key").await.unwrap(), None);
    // From now on, the client first asks the node that has answered.
    client.kv().put(b"key", b"value").await.unwrap();
}

/// A removed node that still runs must not delay each client by the timeout of a request without a
/// leader.
#[simulated]
async fn removed_node_refuses_clients_immediately() {
    let cluster = TestCluster::new();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let mut config = cluster.config(id);
        config.raft.request_timeout = Duration::from_secs(300);
        nodes.push(fixture::start(config).await.unwrap());
    }
    for node in &nodes {
        node.joined().await.unwrap();
    }
    nodes[0].remove_member(3).await.unwrap();
    nodes[0].propose(put("key", "value")).await.unwrap();

    let identity = cluster.authority.issue_as(1_000, PeerRole::Client).unwrap();
    let known = [cluster.members[&3], cluster.members[&1]];
    let client = fixture::client(&identity, known, Duration::from_secs(120));
    let query = KvQuery::Get { key: b"key".to_vec() }.encode();
    let refused = client.query_at(known[0], query).await.unwrap_err();
    assert_eq!(refused.code, Code::Unavailable, "{refused}");
    assert!(refused.message.contains("removed from the cluster"), "{refused}");
    client.kv().put(b"key", b"new").await.unwrap();
    assert_eq!(client.kv().get(b"key").await.unwrap().as_deref(), Some(&b"new"[..]));
    assert_eq!(client.status_of(known[0]).await.unwrap().role, "removed");
}

#[test]
fn client_address_reaches_every_node() {
    for (nodes, bound) in [
        (vec!["127.0.0.1:1", "127.0.0.2:1"], "127.0.0.1:0"),
        (vec!["127.0.0.1:1", "10.0.0.1:1"], "0.0.0.0:0"),
        (vec!["[::1]:1"], "[::1]:0"),
        (vec!["10.0.0.1:1", "[::1]:1"], "[::]:0"),
        // A host name can resolve to either address family.
        (vec!["node1.example.com:1"], "[::]:0"),
        (vec!["localhost:1", "127.0.0.1:1"], "[::]:0"),
    ] {
        let ipv6 = UdpSocket::bind("[::]:0").is_ok();
        let bound = if ipv6 { bound } else { &bound.replace("[::]", "0.0.0.0") };
        let addresses: Vec<octopii::Address> =
            nodes.iter().map(|node| node.parse().unwrap()).collect();
        assert_eq!(
            octopii::internal::client_bind_address(&addresses),
            bound.parse().unwrap(),
            "{nodes:?}"
        );
    }
}

#[simulated]
async fn a_partition_cuts_the_leader_off_until_it_heals() {
    let cluster = fixture::cluster(3).await;
    cluster[0].kv().put("key", "old").await.unwrap();
    let lonely = cluster.iter().find(|node| node.is_leader()).unwrap();
    let other = cluster.iter().find(|node| node.node_id() != lonely.node_id()).unwrap();
    octopii::testing::partition([lonely], cluster.iter());
    let echo = async |from: &OctopiiNode, to: &OctopiiNode| {
        let limit = Duration::from_millis(300);
        from.peer(to.local_addr()).call::<_, ()>(octopii::internal::ECHO, &(), limit).await
    };
    assert!(echo(lonely, other).await.is_err() && echo(other, lonely).await.is_err());
    eventually("a write of the majority", async || other.kv().put("key", "new").await).await;
    assert!(!matches!(
        tokio::time::timeout(Duration::from_millis(300), lonely.kv().get("key")).await,
        Ok(Ok(_))
    ));

    octopii::testing::heal(cluster.iter());
    eventually("a call", async || echo(lonely, other).await).await;
    eventually("a read", async || lonely.kv().get("key").await).await;
    assert_eq!(lonely.kv().get("key").await.unwrap().unwrap(), b"new");
}
