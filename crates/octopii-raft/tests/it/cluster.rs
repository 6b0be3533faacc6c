//! Nodes and clusters for the tests.
//!
//! | constructor | clock, network and threads | files and store |
//! |---|---|---|
//! | [`Cluster::new`] | simulated | simulated |
//! | [`Cluster::with_real_files`] | simulated | real |
//! | [`Cluster::real`] | real | real |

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
use octopii_testkit::{DEADLINE, SimDisk, eventually, loopback, world};
use octopii_transfer::{Transfer, TransferOptions};
use octopii_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, Executor, Identity, NodeId, Profile, Resolve,
};
use octopii_vfs::{RealVfs, Vfs};
use octopii_wal::{CommitDelay, Committer, OpenError, Options, WriteAheadLog};
use tempfile::TempDir;

use crate::ports::free_addresses;

/// A timeout that no test reaches.
pub(crate) const NEVER: Duration = Duration::from_secs(3600);

/// Returns settings with which only a transfer changes the leader, and no member counts as down
/// during a test.
pub(crate) fn without_elections() -> RaftConfig {
    RaftConfig {
        election_timeout_min: NEVER / 2,
        election_timeout_max: NEVER,
        request_timeout: 2 * DEADLINE,
        ..RaftConfig::default()
    }
}

/// A running node.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) consensus: Consensus,
}

/// Authority, settings and data directories of a cluster.
pub(crate) struct Cluster {
    pub(crate) authority: ClusterAuthority,
    pub(crate) config: RaftConfig,
    disk: Disk,
    /// Time after which connections to a killed node end.
    pub(crate) idle_timeout: Duration,
    /// Largest datagram, if it is smaller than on loopback.
    pub(crate) mtu: Option<u16>,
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

enum Disk {
    Simulated(SimDisk),
    Real(TempDir),
}

impl Cluster {
    /// Returns a cluster for a simulated test.
    pub(crate) fn new(config: RaftConfig) -> Self {
        Self::on(Disk::Simulated(SimDisk::new(rand::random())), config)
    }

    /// Returns a cluster for a simulated test that reads or damages the files of a node. The test
    /// must not wait for a compaction, because virtual time does not wait for that thread.
    pub(crate) fn with_real_files(config: RaftConfig) -> Self {
        world::use_real_calendar();
        Self::on(Disk::Real(tempfile::tempdir().unwrap()), config)
    }

    /// Returns a cluster for a test on the real clock, with timeouts that suit a busy machine.
    /// Unless `config` is [`without_elections`], the leader can change at any time.
    pub(crate) fn real(config: RaftConfig) -> Self {
        let slow = RaftConfig::default().with_profile(Profile::Wan);
        let config = RaftConfig {
            heartbeat_interval: slow.heartbeat_interval,
            election_timeout_min: config.election_timeout_min.max(slow.election_timeout_min),
            election_timeout_max: config.election_timeout_max.max(slow.election_timeout_max),
            append_timeout: slow.append_timeout,
            request_timeout: 2 * DEADLINE,
            bootstrap_timeout: DEADLINE,
            ..config
        };
        Self::on(Disk::Real(tempfile::tempdir().unwrap()), config)
    }

    fn on(disk: Disk, config: RaftConfig) -> Self {
        let vfs = match &disk {
            Disk::Simulated(disk) => disk.vfs(),
            Disk::Real(_) => RealVfs::shared(),
        };
        let mut log =
            Options { vfs: Arc::clone(&vfs), segment_size: 1 << 20, ..Options::default() };
        if world::is_entered() {
            log.committer = Committer::Caller;
            // Syncs take time, so that commands can meet in a batch, and seeds differ in their
            // order of events.
            let sync = || tokio::time::sleep(Duration::from_millis(rand::random_range(1..4)));
            log.commit_delay = Some(CommitDelay::new(sync));
        }

        Self {
            authority: ClusterAuthority::generate().unwrap(),
            config,
            disk,
            idle_timeout: EndpointOptions::default().idle_timeout,
            mtu: None,
            addresses: BTreeMap::new(),
            identities: BTreeMap::new(),
            incarnations: Mutex::default(),
            log,
            resolver: None,
            vfs,
            transfer: TransferOptions::default(),
            is_in_memory: false,
        }
    }

    /// Starts three simulated nodes, forms a cluster and waits for a leader.
    pub(crate) async fn of_three(config: RaftConfig) -> (Self, Vec<Node>) {
        Self::new(config).start_three().await
    }

    /// Returns a simulated cluster with a state machine in memory, which has real snapshot files.
    pub(crate) fn in_memory(config: RaftConfig) -> Self {
        Self { is_in_memory: true, ..Self::with_real_files(config) }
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
        let root = match &self.disk {
            Disk::Simulated(_) => Path::new("/"),
            Disk::Real(dir) => dir.path(),
        };
        root.join(format!("node-{id}"))
    }

    pub(crate) async fn start(&mut self, id: NodeId) -> Node {
        self.start_with(id, self.machine()).await
    }

    pub(crate) async fn start_with(&mut self, id: NodeId, machine: AnyStateMachine) -> Node {
        let endpoint = self.bind(id).await;
        let consensus = self.open(&endpoint, machine).await.unwrap();
        Node { id, endpoint, consensus }
    }

    /// Binds an endpoint to the last address of the node, or to any port if there is none.
    pub(crate) async fn bind(&mut self, id: NodeId) -> Endpoint {
        let bind = self.addresses.get(&id).copied().unwrap_or_else(unused_address);
        let options = EndpointOptions {
            bind,
            resolver: self.resolver.clone(),
            idle_timeout: self.idle_timeout,
            mtu: self.mtu,
            ..EndpointOptions::default()
        };
        let identity =
            self.identities.entry(id).or_insert_with(|| self.authority.issue(id).unwrap());
        // Tasks of the previous endpoint can hold the port for a moment.
        let endpoint = if world::is_entered() {
            eventually("a free port", async || loopback::bind(bind).is_ok()).await;
            loopback::endpoint(identity, options)
        } else {
            let executor = Executor::new(tokio::runtime::Handle::current());
            eventually("a free port", async || Endpoint::bind(&executor, identity, options.clone()))
                .await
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
        let wal = self.open_log(dir).await;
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

    /// Opens the log in a data directory, as soon as the tasks of a stopped node have released it.
    pub(crate) async fn open_log(&self, dir: &Path) -> WriteAheadLog {
        let open = async || match WriteAheadLog::open(dir.join("wal"), self.log.clone()) {
            Err(OpenError::Locked { .. }) => None,
            opened => Some(opened.unwrap()),
        };
        eventually("the log is closed", open).await
    }

    /// Makes the next start of the node bind to another address.
    pub(crate) fn move_away(&mut self, id: NodeId) {
        self.addresses.remove(&id);
    }

    /// Makes the next start of the node `id` bind to `addr`.
    pub(crate) fn place(&mut self, id: NodeId, addr: SocketAddr) {
        self.addresses.insert(id, addr);
    }

    pub(crate) fn incarnation_of(&self, id: NodeId) -> u64 {
        self.incarnations.lock().unwrap()[&id]
    }

    /// Deletes the data directory of the node. Its next start has another key, so it cannot reset
    /// old connections.
    pub(crate) async fn wipe(&mut self, id: NodeId) {
        self.remove_files(id, "").await;
        self.identities.remove(&id);
    }

    /// Deletes all files below `part` of a stopped node's data directory.
    pub(crate) async fn remove_files(&self, id: NodeId, part: &str) {
        let dir = self.dir_of(id);
        self.open_log(&dir).await.close().unwrap();
        for (path, _) in self.simulated_disk().contents() {
            if path.starts_with(dir.join(part)) {
                self.vfs.remove_file(&path).unwrap();
            }
        }
    }

    /// Copies the data directory of a stopped node.
    pub(crate) fn copy_files(&self, id: NodeId, to: &Path) {
        let disk = self.simulated_disk();
        for (path, content) in disk.contents() {
            if let Ok(relative) = path.strip_prefix(self.dir_of(id)) {
                disk.add(&to.join(relative), &content);
            }
        }
    }

    /// Replaces the files of a node with those in `copy`. Its directories keep their inodes.
    pub(crate) fn roll_back(&self, id: NodeId, copy: &Path) {
        let (disk, dir) = (self.simulated_disk(), self.dir_of(id));
        for (path, _) in disk.contents().iter().filter(|(path, _)| path.starts_with(&dir)) {
            disk.vfs().remove_file(path).unwrap();
        }
        for (path, content) in disk.contents() {
            if let Ok(relative) = path.strip_prefix(copy) {
                disk.add(&dir.join(relative), &content);
            }
        }
    }

    fn simulated_disk(&self) -> &SimDisk {
        let Disk::Simulated(disk) = &self.disk else { panic!("the cluster has real files") };
        disk
    }
}

impl Node {
    /// Stops the node. A leader hands over first.
    pub(crate) async fn stop(self) {
        self.consensus.shutdown().await;
        self.endpoint.close(Duration::ZERO).await;
    }

    /// Stops a simulated node without a notice to its peers, which keep their connections.
    pub(crate) async fn kill(self) {
        let addr = self.addr();
        loopback::drop_where(move |from, to, _| from == addr || to == addr);
        self.endpoint.close(Duration::ZERO).await;
        self.consensus.shutdown().await;
        loopback::repair();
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

/// Returns an address that no node has.
pub(crate) fn unused_address() -> SocketAddr {
    if world::is_entered() {
        loopback::bind(([127, 0, 0, 1], 0).into()).unwrap().local_addr().unwrap()
    } else {
        free_addresses(1)[0]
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
    eventually("a leader", async || nodes.iter().position(|node| node.consensus.is_leader())).await
}

pub(crate) fn put(key: &str, value: &str) -> Bytes {
    KvCommand::Put { key: key.into(), value: value.into() }.encode()
}
