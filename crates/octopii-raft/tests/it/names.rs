//! Test of members with host names. At first the names do not resolve, and later their addresses
//! change.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_raft::{BootstrapError, RaftConfig};
use octopii_testkit::{eventually, simulated};
use octopii_transport::{Address, NodeId, Resolve};

use crate::cluster::{Cluster, Node, leader};

/// Resolver with a table that the test controls.
#[derive(Debug, Default)]
struct Hosts(Mutex<BTreeMap<String, SocketAddr>>);

impl Hosts {
    fn resolve_to(&self, node: &Node) {
        self.0.lock().unwrap().insert(format!("node-{}.test", node.id), node.addr());
    }
}

impl Resolve for Hosts {
    fn resolve(&self, host: &str, _port: u16) -> io::Result<Vec<SocketAddr>> {
        let address = self.0.lock().unwrap().get(host).copied();
        address
            .map(|addr| vec![addr])
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "unknown host"))
    }
}

fn named(id: NodeId) -> Address {
    format!("node-{id}.test:4400").parse().unwrap()
}

fn names(node: &Node) -> Vec<String> {
    node.consensus.status().members.iter().map(|member| member.addr.to_string()).collect()
}

#[simulated]
async fn host_names_of_members_are_resolved_again() {
    let hosts = Arc::new(Hosts::default());
    let config = RaftConfig { bootstrap_timeout: Duration::from_secs(1), ..RaftConfig::default() };
    let mut cluster = Cluster::new(config);
    cluster.resolver = Some(Arc::<Hosts>::clone(&hosts));
    let members: BTreeMap<NodeId, Address> = (1..=3).map(|id| (id, named(id))).collect();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.start(id).await);
    }
    hosts.resolve_to(&nodes[0]);
    hosts.resolve_to(&nodes[1]);
    let error = nodes[0].consensus.bootstrap(members.clone()).await.unwrap_err();
    let BootstrapError::Unreachable { missing, .. } = &error else { panic!("{error}") };
    assert!(
        missing.iter().any(|m| m.addr == named(3) && m.reason.contains("unknown host")),
        "{error}"
    );
    assert!(
        error.to_string().contains("node 3 at node-3.test:4400 (node-3.test:4400 cannot be found"),
        "{error}"
    );
    // Another node may have the address for a while, so bootstrap retries.
    hosts.0.lock().unwrap().insert("node-3.test".to_owned(), nodes[1].addr());
    // After a failed look-up, the endpoint waits up to two seconds before it resolves the name
    // again.
    eventually("the name resolves to the wrong node", async || {
        let error = nodes[0].consensus.bootstrap(members.clone()).await.unwrap_err();
        error.to_string().contains("node 2 answers at this address")
    })
    .await;

    hosts.resolve_to(&nodes[2]);
    for node in &nodes {
        let bootstrap = async || match node.consensus.bootstrap(members.clone()).await {
            Ok(()) => true,
            Err(BootstrapError::Unreachable { .. } | BootstrapError::NotFormed { .. }) => false,
            Err(error) => panic!("{error}"),
        };
        eventually("the cluster is formed", bootstrap).await;
    }
    let at = leader(&nodes).await;
    nodes[at].put("before", "1").await.unwrap();

    // A follower moves to another address and keeps its host name.
    let moved = (at + 1) % 3;
    let id = nodes[moved].id;
    nodes.remove(moved).stop().await;
    let at = leader(&nodes).await;
    nodes[at].put("meanwhile", "2").await.unwrap();
    cluster.move_away(id);
    let former = hosts.0.lock().unwrap()[&format!("node-{id}.test")];
    let back = cluster.start(id).await;
    assert_ne!(back.addr(), former);
    hosts.resolve_to(&back);
    assert_eq!(names(&back), ["node-1.test:4400", "node-2.test:4400", "node-3.test:4400"]);
    assert_eq!(back.get("meanwhile").await.as_deref(), Some("2"));

    // A learner is added by its host name, which does not resolve at first.
    let fourth = cluster.start(4).await;
    let refused = nodes[at].consensus.add_learner(4, named(4)).await.unwrap_err();
    assert!(refused.to_string().contains("node-4.test:4400 cannot be found"), "{refused}");
    hosts.resolve_to(&fourth);
    nodes[0].consensus.add_learner(4, named(4)).await.unwrap();
    eventually("the learner has received the membership", async || names(&fourth).len() == 4).await;
    assert_eq!(names(&fourth)[3], "node-4.test:4400");
    assert_eq!(fourth.get("before").await.as_deref(), Some("1"));
}

/// The leader still dials the earlier address of the name, so none of its dials returns the error.
#[simulated]
async fn name_that_no_longer_resolves_is_reported() {
    let hosts = Arc::new(Hosts::default());
    let mut cluster = Cluster::new(RaftConfig::default());
    cluster.resolver = Some(Arc::<Hosts>::clone(&hosts));
    let (mut cluster, nodes) = cluster.start_three().await;
    let leading = &nodes[leader(&nodes).await];
    let errors = || leading.consensus.member_faults().dial_errors;
    let learner = cluster.start(4).await;
    hosts.resolve_to(&learner);
    leading.consensus.add_learner(4, named(4)).await.unwrap();

    learner.stop().await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(errors().is_empty(), "silence is no error of the address: {:?}", errors());

    hosts.0.lock().unwrap().clear();
    let error = eventually("the error", async || errors().remove(&4)).await.to_string();
    assert!(error.starts_with("node-4.test:4400 cannot be found"), "{error}");

    let other = cluster.start(5).await;
    hosts.0.lock().unwrap().insert("node-4.test".to_owned(), other.addr());
    eventually("the wrong node", async || {
        errors().get(&4).is_some_and(|it| it.to_string().contains("node 5"))
    })
    .await;
}

/// Returns the leader and the followers of a cluster of three members with host names.
async fn start_named(cluster: &mut Cluster, hosts: &Arc<Hosts>) -> (Node, Vec<Node>) {
    cluster.resolver = Some(Arc::<Hosts>::clone(hosts));
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = cluster.start(id).await;
        hosts.resolve_to(&node);
        nodes.push(node);
    }
    let members: BTreeMap<NodeId, Address> = (1..=3).map(|id| (id, named(id))).collect();
    let forming = nodes.iter().map(|node| node.consensus.bootstrap(members.clone()));
    futures_util::future::try_join_all(forming).await.unwrap();

    let leading = nodes.remove(leader(&nodes).await);
    for node in &nodes {
        node.put("before", "1").await.unwrap();
    }
    (leading, nodes)
}

#[simulated]
async fn restarted_follower_reaches_the_leader_without_dns() {
    let hosts = Arc::new(Hosts::default());
    let mut cluster = Cluster::new(RaftConfig::default());
    let (leading, mut followers) = start_named(&mut cluster, &hosts).await;
    let id = followers[0].id;
    followers.remove(0).stop().await;
    hosts.0.lock().unwrap().clear();

    let back = cluster.start(id).await;
    back.put("after", "2").await.unwrap();
    assert_eq!(back.get("after").await.as_deref(), Some("2"));
    assert!(back.consensus.member_faults().dial_errors.contains_key(&leading.id));
    assert!(back.endpoint.cached_connection(&named(leading.id)).is_some());
}

/// In Kubernetes, the name of a pod can be missing until the pod is ready.
#[simulated]
async fn moved_members_catch_up_before_their_names_resolve() {
    let hosts = Arc::new(Hosts::default());
    let mut cluster = Cluster::new(RaftConfig::default());
    let (leading, mut followers) = start_named(&mut cluster, &hosts).await;
    let learner = cluster.start(4).await;
    hosts.resolve_to(&learner);
    leading.consensus.add_learner(4, named(4)).await.unwrap();
    learner.get("before").await.unwrap();

    for member in [learner, followers.remove(0)] {
        let id = member.id;
        member.stop().await;
        hosts.0.lock().unwrap().remove(&format!("node-{id}.test"));
        leading.put("away", &id.to_string()).await.unwrap();

        cluster.move_away(id);
        let back = cluster.start(id).await;
        assert_eq!(back.get("away").await, Some(id.to_string()));
    }
}
