//! Nodes and clusters for the tests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use octopii_raft::testing::InMemory;
use octopii_raft::{
    AnyStateMachine, Consensus, ConsensusError, ConsensusOptions, KvCommand, KvQuery, KvResponse,
    KvStore, RaftConfig, StartError, ensure_incarnation,
};
use octopii_transfer::{Transfer, TransferOptions};
use octopii_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, Executor, Identity, NodeId, Resolve,
};
use octopii_vfs::{RealVfs, Vfs};
use octopii_wal::{Options, WriteAheadLog};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::ports::free_addresses;

/// Much longer than any step takes, even on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A timeout that no test reaches.
pub(crate) const NEVER: Duration = Duration::from_secs(3600);

/// Returns settings with which only a transfer changes the leader, and no member counts as down
/// during a test.
pub(crate) fn without_elections() -> RaftConfig {
    RaftConfig {
        election_timeout_min: NEVER / 2,
        election_timeout_max: NEVER,
        request_timeout: 2 * PATIENCE,
        ..RaftConfig::default()
    }
}

/// A running node.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) consensus: Consensus,
}

/// A node with threads of its own.
pub(crate) struct Mortal {
    pub(crate) node: Node,
    threads: tokio::runtime::Runtime,
}

impl Mortal {
    /// Ends the node without a notice to its peers, which keep their connections.
    pub(crate) async fn kill(self) {
        let Self { node, threads } = self;
        let tests = Executor::new(tokio::runtime::Handle::current());
        tests.blocking(move || threads.shutdown_timeout(PATIENCE)).await;
        drop(node);
    }
}

/// Authority, settings and data directories of a cluster.
pub(crate) struct Cluster {
    pub(crate) authority: ClusterAuthority,
    pub(crate) config: RaftConfig,
    dir: TempDir,
    /// Time after which connections to a killed node end.
    pub(crate) idle_timeout: Duration,
    /// Last address of each node. A restarted node binds to it again.
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// Certificate and key of each node. A restarted node has the same ones.
    identities: BTreeMap<NodeId, Identity>,
    /// Incarnation of each node's log at its last start.
    incarnations: Mutex<BTreeMap<NodeId, u64>>,
    /// Options for the log of every node.
    pub(crate) log: Options,
    /// Resolves the host names of the nodes.
    pub(crate) resolver: Option<Arc<dyn Resolve>>,
    /// File system of the snapshots.
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) transfer: TransferOptions,
    is_in_memory: bool,
}

impl Cluster {
    pub(crate) fn new(config: RaftConfig) -> Self {
        Self {
            authority: ClusterAuthority::generate().unwrap(),
            config,
            dir: tempfile::tempdir().unwrap(),
            idle_timeout: EndpointOptions::default().idle_timeout,
            addresses: BTreeMap::new(),
            identities: BTreeMap::new(),
            incarnations: Mutex::default(),
            log: Options { segment_size: 1 << 20, ..Options::default() },
            resolver: None,
            vfs: RealVfs::shared(),
            transfer: TransferOptions::default(),
            is_in_memory: false,
        }
    }

    /// Starts three nodes, forms a cluster and waits for a leader.
    pub(crate) async fn of_three(config: RaftConfig) -> (Self, Vec<Node>) {
        Self::new(config).start_three().await
    }

    /// Returns a cluster with a state machine in memory, which has snapshot files.
    pub(crate) fn in_memory(config: RaftConfig) -> Self {
        Self { is_in_memory: true, ..Self::new(config) }
    }

    pub(crate) fn machine(&self) -> AnyStateMachine {
        if self.is_in_memory {
            AnyStateMachine::in_memory(InMemory::new(KvStore))
        } else {
            AnyStateMachine::on_disk(KvStore)
        }
    }

    pub(crate) async fn start_three(mut self) -> (Self, Vec<Node>) {
        let mut nodes = Vec::new();
        for id in 1..=3 {
            nodes.push(self.start(id).await);
        }
        form(&nodes).await;
        (self, nodes)
    }

    pub(crate) fn dir_of(&self, id: NodeId) -> PathBuf {
        self.dir.path().join(format!("node-{id}"))
    }

    pub(crate) async fn start(&mut self, id: NodeId) -> Node {
        self.start_with(id, self.machine()).await
    }

    /// Starts a node with all its tasks on `executor`. Ending the executor kills the node.
    pub(crate) async fn start_on(&mut self, id: NodeId, executor: &Executor) -> Node {
        let endpoint = self.bind_on(id, executor).await;
        let consensus = self.open(&endpoint, self.machine()).await.unwrap();
        Node { id, endpoint, consensus }
    }

    pub(crate) async fn start_with(&mut self, id: NodeId, machine: AnyStateMachine) -> Node {
        let endpoint = self.bind(id).await;
        let consensus = self.open(&endpoint, machine).await.unwrap();
        Node { id, endpoint, consensus }
    }

    /// Binds an endpoint to the last address of the node, or to any port if there is none.
    pub(crate) async fn bind(&mut self, id: NodeId) -> Endpoint {
        self.bind_on(id, &Executor::new(tokio::runtime::Handle::current())).await
    }

    async fn bind_on(&mut self, id: NodeId, executor: &Executor) -> Endpoint {
        let bind = self.addresses.get(&id).copied().unwrap_or_else(|| free_addresses(1)[0]);
        let (resolver, idle_timeout) = (self.resolver.clone(), self.idle_timeout);
        let options =
            EndpointOptions { bind, resolver, idle_timeout, ..EndpointOptions::default() };
        let identity =
            self.identities.entry(id).or_insert_with(|| self.authority.issue(id).unwrap());
        // Tasks of the previous endpoint can hold the port for a moment.
        let start = Instant::now();
        let endpoint = loop {
            match Endpoint::bind(executor, identity, options.clone()) {
                Ok(endpoint) => break endpoint,
                Err(error) if start.elapsed() > PATIENCE => panic!("{error}"),
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        self.addresses.insert(id, endpoint.local_addr());
        endpoint
    }

    pub(crate) async fn open(
        &self,
        endpoint: &Endpoint,
        machine: AnyStateMachine,
    ) -> Result<Consensus, StartError> {
        self.open_in(&self.dir_of(endpoint.node_id()), endpoint, machine).await
    }

    pub(crate) async fn open_in(
        &self,
        dir: &Path,
        endpoint: &Endpoint,
        machine: AnyStateMachine,
    ) -> Result<Consensus, StartError> {
        let wal = loop {
            match WriteAheadLog::open(dir.join("wal"), self.log.clone()) {
                Ok(wal) => break wal,
                Err(octopii_wal::OpenError::Locked { .. }) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{error}"),
            }
        };
        let incarnation = ensure_incarnation(&wal, None).unwrap();
        self.incarnations.lock().unwrap().insert(endpoint.node_id(), incarnation);
        let transfer =
            Transfer::start(endpoint, Arc::clone(&self.vfs), self.transfer.clone()).unwrap();
        Consensus::start(ConsensusOptions {
            endpoint: endpoint.clone(),
            transfer,
            wal,
            vfs: Arc::clone(&self.vfs),
            state_dir: dir.join("state"),
            config: self.config.clone(),
            state_machine: machine,
        })
        .await
    }

    /// Makes the next start of the node bind to another address.
    pub(crate) fn move_away(&mut self, id: NodeId) {
        self.addresses.remove(&id);
    }

    /// Makes the next start of the node `id` bind to `addr`.
    pub(crate) fn place(&mut self, id: NodeId, addr: SocketAddr) {
        self.addresses.insert(id, addr);
    }

    /// Starts a node on threads of its own, so that a test can kill it.
    pub(crate) async fn start_mortal(&mut self, id: NodeId) -> Mortal {
        let threads = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        Mortal { node: self.start_on(id, &Executor::new(threads.handle().clone())).await, threads }
    }

    pub(crate) fn incarnation_of(&self, id: NodeId) -> u64 {
        self.incarnations.lock().unwrap()[&id]
    }

    /// Deletes the data directory of the node. Its next start has another key, so it cannot reset
    /// old connections.
    pub(crate) fn wipe(&mut self, id: NodeId) {
        std::fs::remove_dir_all(self.dir_of(id)).unwrap();
        self.identities.remove(&id);
    }
}

impl Node {
    /// Stops the node. A leader hands over first.
    pub(crate) async fn stop(self) {
        self.consensus.shutdown().await;
        self.endpoint.close(Duration::ZERO).await;
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.endpoint.local_addr()
    }

    pub(crate) async fn put(&self, key: &str, value: &str) -> Result<(), ConsensusError> {
        let command = KvCommand::Put { key: key.into(), value: value.into() };
        self.consensus.propose(command.encode()).await.map(|_| ())
    }

    pub(crate) async fn get(&self, key: &str) -> Option<String> {
        let query = KvQuery::Get { key: key.into() };
        let answer = self.consensus.query(&query.encode()).await.unwrap();
        match KvResponse::decode(&answer).unwrap() {
            KvResponse::Value(value) => value.map(|v| String::from_utf8(v).unwrap()),
            other => panic!("{other:?}"),
        }
    }
}

/// Drops the datagrams between two nodes, until [`reconnect`].
pub(crate) fn disconnect(first: &Node, second: &Node) {
    first.endpoint.block(second.addr());
    second.endpoint.block(first.addr());
}

/// Ends all effects of [`disconnect`] on two nodes.
pub(crate) fn reconnect(first: &Node, second: &Node) {
    first.endpoint.unblock_all();
    second.endpoint.unblock_all();
}

pub(crate) fn members(nodes: &[Node]) -> BTreeMap<NodeId, SocketAddr> {
    nodes.iter().map(|node| (node.id, node.addr())).collect()
}

pub(crate) async fn form(nodes: &[Node]) {
    let members = members(nodes);
    let forming = nodes.iter().map(|node| node.consensus.bootstrap(members.clone()));
    for formed in futures_util::future::join_all(forming).await {
        formed.unwrap();
    }
    leader(nodes).await;
}

/// Waits for a leader and returns its position in `nodes`.
pub(crate) async fn leader(nodes: &[Node]) -> usize {
    let start = Instant::now();
    loop {
        if let Some(at) = nodes.iter().position(|node| node.consensus.is_leader()) {
            return at;
        }
        assert!(start.elapsed() < PATIENCE, "no leader");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Makes a voter the leader. On a busy machine, another one can win the election that a transfer
/// starts.
pub(crate) async fn lead(node: &Node) {
    let start = Instant::now();
    while !node.consensus.is_leader() {
        let asked = node.consensus.transfer_leader(node.id).await;
        assert!(start.elapsed() < PATIENCE, "node {} does not lead: {asked:?}", node.id);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until `condition` is true.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < PATIENCE, "timeout: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub(crate) fn put(key: &str, value: &str) -> Bytes {
    KvCommand::Put { key: key.into(), value: value.into() }.encode()
}
