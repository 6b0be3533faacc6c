//! A message broker on three nodes. `cargo run --example broker`
//!
//! Raft replicates the *catalog*: the topics, and the node that owns each. Messages and consumer
//! offsets are in the owner's write-ahead log, so a message costs one sync and no consensus.
//!
//! | failure | effect |
//! |---|---|
//! | a node crashes or loses power | Its topics are down until it restarts. Nothing acknowledged is lost. |
//! | a node is cut off, or behind after a restart | It keeps serving its topics, even one that is deleted meanwhile. |
//! | a consumer crashes | It gets the messages after its last commit again. |
//! | a `publish` times out | The message may be stored, so a retry can duplicate it. |
//! | a node loses its disk | **Its messages are lost**, because only the catalog is replicated. |

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii::rpc::{Context, Router, Servers};
use octopii::wal::Topic;
use octopii::{
    Bytes, Code, Config, OctopiiNode, OctopiiRuntime, Replica, Replicated, Status, WriteAheadLog,
    testing,
};
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default, Clone, Serialize, Deserialize)]
struct Catalog {
    topics: BTreeMap<String, Placement>,
    last_id: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Placement {
    /// Names the topic in the log. A later topic with the same name has another id.
    id: u64,
    owner: SocketAddr,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Create { name: String, owner: SocketAddr },
    Delete { name: String },
}

impl Replicated for Catalog {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, command: Command) {
        match command {
            Command::Create { name, owner } => {
                self.last_id += 1;
                self.topics.entry(name).or_insert(Placement { id: self.last_id, owner });
            }
            Command::Delete { name } => _ = self.topics.remove(&name),
        }
    }
}

/// Where a topic is. A client asks once, and passes the route with each call to the owner.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Route {
    name: String,
    placement: Placement,
    /// The catalog has the topic at this revision. An owner that is behind waits for it.
    revision: u64,
}

octopii::service! {
    /// Any node answers `locate`. The other calls go to the owner.
    pub mod broker = "broker" {
        /// Finds a topic.
        idempotent fn locate(name: String) -> Route;
        /// Stores a message durably.
        fn publish(route: Route, message: Bytes) -> ();
        /// Returns the next messages of a consumer group, with their offsets.
        idempotent fn fetch(route: Route, group: String) -> Vec<(u64, Bytes)>;
        /// Stores the offset at which a group continues. It can also rewind.
        idempotent fn commit(route: Route, group: String, offset: u64) -> ();
    }
}

/// A node needs its handlers at its start, so they get the node afterwards.
struct Broker(Arc<SetOnce<Replica<Catalog>>>);

impl Broker {
    /// Checks a route against this node's own catalog, and opens its topic.
    async fn open(&self, route: &Route) -> Result<Topic, Status> {
        let node = self.0.wait().await;
        // Commands wait for this closure, so no deletion falls between the check and the opening.
        let open = |catalog: &Catalog| {
            let is_current = catalog.topics.get(&route.name) == Some(&route.placement);
            if !is_current || route.placement.owner != node.local_addr() {
                return Err(not_found(&route.name));
            }
            Ok(log_of(node).topic(&route.placement.id.to_string())?)
        };
        let (_, topic) = node.read_stale(route.revision, open).await?;
        topic
    }
}

impl broker::Service for Broker {
    async fn locate(&self, _: Context, name: String) -> Result<Route, Status> {
        let node = self.0.wait().await;
        let current = node.current_revision().await?;
        let find = |catalog: &Catalog| catalog.topics.get(&name).copied();
        let (revision, placement) = node.read_stale(current, find).await?;
        let placement = placement.ok_or_else(|| not_found(&name))?;
        Ok(Route { name, placement, revision })
    }

    async fn publish(&self, _: Context, route: Route, message: Bytes) -> Result<(), Status> {
        let ticket = self.open(&route).await?.append_async(message).await?;
        Ok(ticket.durable().await?)
    }

    async fn fetch(
        &self,
        _: Context,
        route: Route,
        group: String,
    ) -> Result<Vec<(u64, Bytes)>, Status> {
        let topic = self.open(&route).await?;
        let read = move || topic.cursor(&group)?.next_batch(1 << 20);
        Ok(self.0.wait().await.executor().blocking(read).await?)
    }

    async fn commit(
        &self,
        _: Context,
        route: Route,
        group: String,
        offset: u64,
    ) -> Result<(), Status> {
        let topic = self.open(&route).await?;
        let store = move || topic.cursor(&group)?.reset(offset)?.wait();
        Ok(self.0.wait().await.executor().blocking(store).await?)
    }
}

/// Removes the deleted topics from this node's log, also those that were deleted while it was down.
async fn remove_deleted_topics(node: &Replica<Catalog>) -> Result<(), Status> {
    let log = log_of(node);
    loop {
        let (revision, catalog) = node.read_stale(0, Catalog::clone).await?;
        let live = BTreeSet::from_iter(catalog.topics.values().map(|placement| placement.id));
        // A higher id is that of a topic that is newer than this catalog.
        let is_deleted = |id: u64| id <= catalog.last_id && !live.contains(&id);
        for name in log.topics() {
            if name.parse().is_ok_and(is_deleted) {
                // On a full disk, the first removal needs the space that this frees.
                let topic = log.topic(&name)?;
                topic.purge(topic.next_index())?.durable().await?;
                log.remove_topic(&name)?.durable().await?;
            }
        }
        node.changed_since(revision).await?;
    }
}

async fn start(
    config: &Config,
    runtime: &OctopiiRuntime,
) -> Result<Replica<Catalog>, Box<dyn Error>> {
    let started = Arc::new(SetOnce::new());
    let mut router = Router::new();
    broker::register(&mut router, Broker(Arc::clone(&started)));
    let builder = OctopiiNode::builder(config.clone()).router(router);
    let node = builder.replicate(Catalog::default()).start(runtime).await?;
    started.set(node.clone())?;

    let cleaner = node.clone();
    node.executor().spawn(async move {
        loop {
            tokio::select! {
                biased;
                _ = cleaner.consensus_stopped() => return,
                Err(status) = remove_deleted_topics(&cleaner) => eprintln!("retrying: {status}"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    Ok(node)
}

fn log_of(node: &OctopiiNode) -> &WriteAheadLog {
    node.wal().expect("a member has a log")
}

fn not_found(name: &str) -> Status {
    Status::new(Code::NotFound, format!("this node has no topic {name:?}: locate or create it"))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let runtime = OctopiiRuntime::new(2);
    let configs = testing::configs(3);
    let mut nodes = Vec::new();
    for config in configs.iter() {
        nodes.push(start(config, &runtime).await?);
    }
    let client = testing::client(&configs, &runtime);
    let servers = Servers::new(configs.iter().map(|config| config.bind));
    let any_node = broker::Client::new(client.rpc(), servers, TIMEOUT);

    let create = || Command::Create { name: "orders".into(), owner: configs[0].bind };
    client.propose_command::<Catalog>(create()).await?;
    let route = any_node.locate("orders".into()).await?;
    let owner = broker::Client::new(client.rpc(), route.placement.owner, TIMEOUT);
    let fetch = async |route: &Route| owner.fetch(route.clone(), "billing".into()).await;
    owner.publish(route.clone(), "tea".into()).await?;

    testing::partition_replicas([&nodes[0]], &nodes);
    owner.publish(route.clone(), "milk".into()).await?;
    assert_eq!(fetch(&route).await?, [(0, "tea".into()), (1, "milk".into())]);
    owner.commit(route.clone(), "billing".into(), 1).await?;
    testing::heal_replicas(&nodes);
    println!("the owner works while it is cut off");

    testing::crash(&nodes[0]).await;
    nodes[0] = start(&configs[0], &runtime).await?;
    assert_eq!(fetch(&route).await?, [(1, "milk".into())]);
    owner.commit(route.clone(), "billing".into(), 0).await?;
    assert_eq!(fetch(&route).await?.len(), 2);
    println!("messages and offsets survive its crash, and a consumer can rewind");

    testing::crash(&nodes[0]).await;
    client.propose_command::<Catalog>(Command::Delete { name: "orders".into() }).await?;
    client.propose_command::<Catalog>(create()).await?;
    let new_route = any_node.locate("orders".into()).await?;
    nodes[0] = start(&configs[0], &runtime).await?;
    assert_eq!(fetch(&new_route).await?, []);
    assert_eq!(fetch(&route).await.map_err(|status| status.code), Err(Code::NotFound));
    let removal = async {
        while log_of(&nodes[0]).topics().contains(&route.placement.id.to_string()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, removal).await?;
    println!("it removes a topic that was deleted while it was down");

    for node in &nodes {
        node.shutdown().await;
    }
    Ok(())
}

#[test]
fn broker_survives_a_partition_and_crashes() -> Result<(), Box<dyn Error>> {
    main()
}
