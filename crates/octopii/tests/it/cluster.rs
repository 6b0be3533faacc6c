//! Tests of a cluster of three complete nodes.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::time::Duration;

use octopii::identity::{ClusterAuthority, PeerRole};
use octopii::raft::{BootstrapError, KvCommand, KvQuery, KvResponse, MembershipChange};
use octopii::{
    Client, Code, Config, ConsensusError, IdentitySource, NodeId, OctopiiNode, OctopiiRuntime,
    StartError,
};
use tempfile::{TempDir, tempdir};

struct TestCluster {
    home: TempDir,
    authority: ClusterAuthority,
    runtime: OctopiiRuntime,
    members: BTreeMap<NodeId, std::net::SocketAddr>,
}

impl TestCluster {
    fn new() -> Self {
        let members = (1..=3).map(|id| (id, crate::free_address())).collect();
        Self {
            home: tempdir().unwrap(),
            authority: ClusterAuthority::generate().unwrap(),
            runtime: OctopiiRuntime::new(2),
            members,
        }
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
        OctopiiNode::start(self.config(id), &self.runtime).await.unwrap()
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

#[test]
fn members_start_in_any_order_and_serve_clients() {
    let cluster = TestCluster::new();
    cluster.runtime.block_on(async {
        let mut nodes = Vec::new();
        for id in [3, 1, 2] {
            let mut config = cluster.config(id);
            // The first leader must stay, also on a busy machine.
            config.raft.election_timeout_min = 10 * crate::SOON;
            config.raft.election_timeout_max = 20 * crate::SOON;
            nodes.push(OctopiiNode::start(config, &cluster.runtime).await.unwrap());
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
        let dead = UdpSocket::bind("127.0.0.1:0").unwrap();
        let known = vec![dead.local_addr().unwrap(), cluster.members[&2]];
        let identity = cluster.authority.issue_as(1_000, PeerRole::Client).unwrap();
        let client =
            Client::new(&cluster.runtime, &identity, known, Duration::from_secs(8)).unwrap();
        assert_eq!(client.put(b"by client", b"1").await.unwrap(), None);
        assert_eq!(client.get(b"by client").await.unwrap().as_deref(), Some(&b"1"[..]));
        assert_eq!(client.delete(b"by client").await.unwrap().as_deref(), Some(&b"1"[..]));
        // Clients must not change the membership. Operators may.
        let change = MembershipChange::Promote { id: 99 };
        let refused = client.change_membership(&change).await.unwrap_err();
        assert_eq!(refused.code, Code::PermissionDenied, "{refused}");
        let identity = cluster.authority.issue_as(1_001, PeerRole::Operator).unwrap();
        let nodes = cluster.members.values().copied();
        let operator =
            Client::new(&cluster.runtime, &identity, nodes, Duration::from_secs(8)).unwrap();
        let refused = operator.change_membership(&change).await.unwrap_err();
        assert_eq!(refused.code, Code::FailedPrecondition, "{refused}");
        let status = client.status_of(cluster.members[&1]).await.unwrap();
        assert_eq!((status.members.len(), status.leader), (3, Some(leader.node_id())));
    });
}

#[test]
fn wiped_node_reports_its_data_loss() {
    let cluster = TestCluster::new();
    cluster.runtime.block_on(async {
        let (first, second) = (cluster.start(1).await, cluster.start(2).await);
        let third = cluster.start(3).await;
        for node in [&first, &second, &third] {
            node.joined().await.unwrap();
        }
        first.propose(put("key", "value")).await.unwrap();
        third.shutdown().await;
        drop(third);
        let wiped = Config { data_dir: cluster.home.path().join("wiped"), ..cluster.config(3) };
        let third = loop {
            match OctopiiNode::start(wiped.clone(), &cluster.runtime).await {
                Ok(node) => break node,
                // The port is released a moment after the node is dropped.
                Err(StartError::Bind(_) | StartError::DataDir(_)) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(e) => panic!("{e}"),
            }
        };
        let error = third.joined().await.unwrap_err();
        assert!(matches!(error, BootstrapError::DataLost { node: 3 }), "{error}");
        first.propose(put("still", "working")).await.unwrap();
    });
}

#[test]
fn proposals_without_consensus_or_quorum_fail() {
    let cluster = TestCluster::new();
    cluster.runtime.block_on(async {
        let alone = OctopiiNode::start(
            Config { consensus: false, members: BTreeMap::new(), ..cluster.config(1) },
            &cluster.runtime,
        )
        .await
        .unwrap();
        assert!(matches!(alone.propose(put("k", "v")).await, Err(ConsensusError::Stopped(_))));
        assert!(alone.wal().is_none());

        let mut config = cluster.config(2);
        // A busy machine can only lengthen a wait, so a longer timeout shows that the setting
        // applies.
        let default = config.raft.request_timeout;
        let timeout = default + Duration::from_secs(1);
        config.raft.request_timeout = timeout;
        let waiting = OctopiiNode::start(config, &cluster.runtime).await.unwrap();
        let begun = std::time::Instant::now();
        let error = waiting.propose(put("k", "v")).await.unwrap_err();
        assert!(matches!(error, ConsensusError::NoLeader { .. }), "{error}");
        assert!((default + Duration::from_millis(500)..2 * timeout).contains(&begun.elapsed()));

        let unlisted = Config {
            identity: IdentitySource::Identity(cluster.authority.issue(9).unwrap()),
            ..cluster.config(3)
        };
        assert!(matches!(
            OctopiiNode::start(unlisted, &cluster.runtime).await,
            Err(StartError::NotAMember(9))
        ));
    });
}

#[test]
fn new_member_must_listen_on_its_listed_address() {
    let mut cluster = TestCluster::new();
    let addr = cluster.members[&1];
    cluster.members = [(1, addr)].into();
    cluster.runtime.block_on(async {
        let elsewhere = Config { bind: "127.0.0.1:0".parse().unwrap(), ..cluster.config(1) };
        let error = OctopiiNode::start(elsewhere, &cluster.runtime).await.unwrap_err();
        assert!(matches!(error, StartError::ListensElsewhere { node: 1, .. }), "{error}");

        // A node that belongs to its cluster ignores the map of initial members.
        let node = start_when_free(&cluster, cluster.config(1)).await;
        node.joined().await.unwrap();
        node.shutdown().await;
        drop(node);
        let outdated =
            Config { members: [(1, "127.0.0.1:9".parse().unwrap())].into(), ..cluster.config(1) };
        start_when_free(&cluster, outdated).await.joined().await.unwrap();
    });
}

/// Tasks can hold the port and the directory for a moment after a node has ended.
async fn start_when_free(cluster: &TestCluster, config: Config) -> OctopiiNode {
    for _ in 0..200 {
        match OctopiiNode::start(config.clone(), &cluster.runtime).await {
            Ok(node) => return node,
            Err(StartError::DataDir(_) | StartError::Bind(_)) => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Err(e) => panic!("{e}"),
        }
    }
    panic!("the directory remains in use");
}

#[test]
fn unanswered_query_goes_to_the_next_node() {
    let cluster = TestCluster::new();
    cluster.runtime.block_on(async {
        let sole =
            Config { members: [(1, cluster.members[&1].into())].into(), ..cluster.config(1) };
        let answering = OctopiiNode::start(sole, &cluster.runtime).await.unwrap();
        answering.joined().await.unwrap();
        // The other members of this node never start. It accepts requests and waits for a leader.
        let silent = cluster.start(2).await;
        let identity = cluster.authority.issue(100).unwrap();
        let nodes = vec![silent.local_addr(), answering.local_addr()];
        let client =
            Client::new(&cluster.runtime, &identity, nodes, Duration::from_secs(30)).unwrap();
        assert_eq!(client.get(b"key").await.unwrap(), None);
        // From now on, the client first asks the node that has answered.
        assert_eq!(client.put(b"key", b"value").await.unwrap(), None);
    });
}

/// A removed node that still runs must not delay each client by the timeout of a request without a
/// leader.
#[test]
fn removed_node_refuses_clients_immediately() {
    let cluster = TestCluster::new();
    cluster.runtime.block_on(async {
        let mut nodes = Vec::new();
        for id in 1..=3 {
            let mut config = cluster.config(id);
            config.raft.request_timeout = Duration::from_secs(300);
            nodes.push(OctopiiNode::start(config, &cluster.runtime).await.unwrap());
        }
        for node in &nodes {
            node.joined().await.unwrap();
        }
        nodes[0].remove_member(3).await.unwrap();
        nodes[0].propose(put("key", "value")).await.unwrap();

        let identity = cluster.authority.issue_as(1_000, PeerRole::Client).unwrap();
        let known = [cluster.members[&3], cluster.members[&1]];
        let client =
            Client::new(&cluster.runtime, &identity, known, Duration::from_secs(120)).unwrap();
        let query = KvQuery::Get { key: b"key".to_vec() }.encode();
        let refused = client.query_at(known[0], query).await.unwrap_err();
        assert_eq!(refused.code, Code::Unavailable, "{refused}");
        assert!(refused.message.contains("removed from the cluster"), "{refused}");
        assert_eq!(client.put(b"key", b"new").await.unwrap().as_deref(), Some(&b"value"[..]));
        assert_eq!(client.get(b"key").await.unwrap().as_deref(), Some(&b"new"[..]));
        assert_eq!(client.status_of(known[0]).await.unwrap().role, "removed");
    });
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
            octopii::network::client_bind_address(&addresses),
            bound.parse().unwrap(),
            "{nodes:?}"
        );
    }
}

#[tokio::test]
async fn a_partition_cuts_the_leader_off_until_it_heals() {
    let cluster = octopii::testing::cluster(3, &OctopiiRuntime::new(2)).await.unwrap();
    cluster[0].kv().put("key", "old").await.unwrap();
    let lonely = cluster.iter().find(|node| node.is_leader()).unwrap_or(&cluster[0]);
    let other = cluster.iter().find(|node| node.node_id() != lonely.node_id()).unwrap();
    octopii::testing::partition([lonely], cluster.iter());
    let echo = async |from: &OctopiiNode, to: &OctopiiNode| {
        let limit = Duration::from_millis(300);
        from.peer(to.local_addr()).call::<_, ()>(octopii::rpc::ECHO, &(), limit).await
    };
    assert!(echo(lonely, other).await.is_err() && echo(other, lonely).await.is_err());
    crate::soon("a write of the majority", async {
        while other.kv().put("key", "new").await.is_err() {}
    })
    .await;
    assert!(!matches!(
        tokio::time::timeout(Duration::from_millis(300), lonely.kv().get("key")).await,
        Ok(Ok(_))
    ));

    octopii::testing::heal(cluster.iter());
    crate::soon("a call", async { while echo(lonely, other).await.is_err() {} }).await;
    crate::soon("a read", async { while lonely.kv().get("key").await.is_err() {} }).await;
    assert_eq!(lonely.kv().get("key").await.unwrap().unwrap(), b"new");
}
