//! Local clusters for tests and demonstrations.

mod ports;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use octopii_macros::compile_once;
use octopii_transport::{PeerRole, Rights};
use octopii_vfs::RealVfs;
use tempfile::TempDir;

use crate::data_dir::local_authority::local_authority;
use crate::replicated::Replica;
use crate::{
    Address, Client, Config, IdentitySource, NodeId, OctopiiNode, OctopiiRuntime, StartError,
};

/// Configurations for the members of a new cluster on loopback, with free ports, temporary data
/// directories and a separate authority. Dereferences to a slice, in the order of the ids 1, 2, ….
///
/// Dropping this value removes the directories, so keep it while the nodes run.
pub struct Configs {
    configs: Vec<Config>,
    _dir: TempDir,
}

/// Returns configurations for `count` members. Start a node from each one, with its own handlers,
/// state machine or policies if necessary.
///
/// # Panics
///
/// Panics if the machine has no free ports or no space for a temporary directory.
pub fn configs(count: usize) -> Configs {
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    let members: BTreeMap<NodeId, _> = (1..).zip(ports::free_addresses(count)).collect();
    let configs = members.iter().map(|(&id, &bind)| Config {
        bind,
        node_id: Some(id),
        members: members.iter().map(|(&id, &addr)| (id, Address::from(addr))).collect(),
        identity: IdentitySource::LocalAuthority(dir.path().join("authority")),
        ..Config::new(dir.path().join(format!("node{id}")))
    });
    Configs { configs: configs.collect(), _dir: dir }
}

impl Deref for Configs {
    type Target = [Config];

    fn deref(&self) -> &[Config] {
        &self.configs
    }
}

impl fmt::Debug for Configs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Configs").field(&self.configs).finish()
    }
}

/// A running cluster on loopback. Dereferences to a slice of its nodes.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<OctopiiNode>,
    configs: Configs,
}

/// Starts a cluster of `count` nodes with the key-value store and waits until it has a leader.
/// Dropping the future stops the nodes and removes their directories.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let runtime = octopii::OctopiiRuntime::new(2);
/// runtime.block_on(async {
///     let cluster = octopii::testing::cluster(3, &runtime).await?;
///     cluster[0].kv().put("limits/api", "100").await?;
///     assert_eq!(cluster[2].kv().get("limits/api").await?.as_deref(), Some(&b"100"[..]));
///     cluster.shutdown().await;
///     Ok(())
/// })
/// # }
/// ```
#[compile_once]
pub async fn cluster(count: usize, runtime: &OctopiiRuntime) -> Result<Cluster, StartError> {
    let configs = configs(count);
    let mut nodes = Vec::with_capacity(count);
    for config in configs.iter() {
        nodes.push(OctopiiNode::start(config.clone(), runtime).await?);
    }
    let cluster = Cluster { nodes, configs };
    for node in &cluster.nodes {
        node.wait_for_leader(LEADER_TIMEOUT).await;
    }
    Ok(cluster)
}

/// Returns a client of the nodes with these [`configs`]. It has a certificate of its own with the
/// role `client`, and a timeout of 30 s.
///
/// # Panics
///
/// Panics if `configs` is empty or has no local authority, or if the machine has no free port.
pub fn client(configs: &[Config], runtime: &OctopiiRuntime) -> Client {
    /// Far above the ids of the members.
    static NEXT_ID: AtomicU64 = AtomicU64::new(1_000_000);

    let Some(Config { identity: IdentitySource::LocalAuthority(dir), .. }) = configs.first() else {
        panic!("a test client needs configurations from `testing::configs`");
    };
    let authority = local_authority(&RealVfs, dir).expect("the authority is readable");
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let identity = authority.issue_with(id, PeerRole::Client, &Rights::default());
    let identity = identity.expect("the authority issues a certificate");
    let addresses = configs.iter().map(|config| config.bind);
    Client::new(runtime, &identity, addresses, LEADER_TIMEOUT).expect("a port is free")
}

/// Stops a node as if its process were killed. It answers no call in progress, does not hand over
/// its leadership, releases no lock, and tells no peer. On return, its port and its data directory
/// are free, so you can start it again with the same configuration.
///
/// Writes that the node has begun still reach the disk, and your own tasks keep running. As with
/// [`partition`], the node must not listen on TCP.
#[compile_once]
pub async fn crash(node: &OctopiiNode) {
    let endpoint = &node.parts.endpoint;
    for peer in node.connections() {
        endpoint.block(peer.remote);
    }
    endpoint.close_now();

    if let Ok(consensus) = node.consensus() {
        consensus.shutdown().await;
    }
    node.shutdown().await;
}

/// Partitions the network between two groups of nodes, until [`heal`]. A node in both groups
/// belongs to the first.
///
/// The nodes drop their datagrams to the other group, so they notice the partition only by
/// timeouts, as in a real network. Other nodes and clients still reach both groups. Several
/// partitions add up.
///
/// The partition blocks only UDP, so the nodes must not listen on TCP. Large calls that already use
/// a [bulk connection](crate::network::EndpointSettings::bulk_tcp) can cross it for about a second.
///
/// ```no_run
/// # use octopii::testing::{self, Cluster};
/// # async fn example(cluster: Cluster) {
/// testing::partition([&cluster[0]], cluster.iter());
/// assert!(cluster[0].kv().put("key", "value").await.is_err());
/// testing::heal(cluster.iter());
/// # }
/// ```
pub fn partition<'a>(
    first: impl IntoIterator<Item = &'a OctopiiNode>,
    second: impl IntoIterator<Item = &'a OctopiiNode>,
) {
    let first: Vec<_> = first.into_iter().collect();
    for other in second
        .into_iter()
        .filter(|other| first.iter().all(|n| n.local_addr() != other.local_addr()))
    {
        for node in &first {
            node.parts.endpoint.block(other.local_addr());
            other.parts.endpoint.block(node.local_addr());
        }
    }
}

/// Removes the network partitions of [`partition`] from these nodes. Name the nodes of both groups.
pub fn heal<'a>(nodes: impl IntoIterator<Item = &'a OctopiiNode>) {
    nodes.into_iter().for_each(|node| node.parts.endpoint.unblock_all());
}

/// Like [`partition`], for nodes with a replicated type.
pub fn partition_replicas<'a, T: 'a>(
    first: impl IntoIterator<Item = &'a Replica<T>>,
    second: impl IntoIterator<Item = &'a Replica<T>>,
) {
    partition(first.into_iter().map(Deref::deref), second.into_iter().map(Deref::deref));
}

/// Like [`heal`], for nodes with a replicated type.
pub fn heal_replicas<'a, T: 'a>(nodes: impl IntoIterator<Item = &'a Replica<T>>) {
    heal(nodes.into_iter().map(Deref::deref));
}

/// Time limit for the election of a leader. It is sufficient on a busy machine.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

impl Cluster {
    /// Wraps nodes that a simulated test has started itself.
    #[doc(hidden)]
    pub fn from_parts(nodes: Vec<OctopiiNode>, configs: Configs) -> Self {
        Self { nodes, configs }
    }

    /// Returns the configuration of each node, for a restart.
    pub fn configs(&self) -> &[Config] {
        &self.configs
    }

    /// Shuts down all nodes and removes their directories. Dropping the future stops them without
    /// waiting.
    pub async fn shutdown(self) {
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}

impl Deref for Cluster {
    type Target = [OctopiiNode];

    fn deref(&self) -> &[OctopiiNode] {
        &self.nodes
    }
}
