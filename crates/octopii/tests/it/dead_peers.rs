//! A dead peer is waited for once, by address and by host name, and is used again when it is back.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, io};

use octopii::internal::local_authority;
use octopii::network::Resolve;
use octopii::raft::MembershipChange;
use octopii::transfer::{Digest, Topology};
use octopii::vfs::RealVfs;
use octopii::{Bytes, Config, IdentitySource, OctopiiNode, TransferError, testing};
use octopii_testkit::{DEADLINE, eventually, loopback, simulated};
use octopii_transport::PeerRole;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::{fixture, plain_node, soon};

const CHUNK: Bytes = Bytes::from_static(b"a chunk");

/// Less than any wait for a dead peer.
const BRIEF: Duration = Duration::from_millis(250);

/// Resolves every name to this machine. `silent` gets no answer until the sender is dropped.
#[derive(Debug)]
struct Dns(Mutex<mpsc::Receiver<()>>);

impl Resolve for Dns {
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if host == "silent" {
            self.0.lock().recv().map_err(io::Error::other)?;
        }
        Ok(vec![([127, 0, 0, 1], port).into()])
    }
}

/// A node that writes and reads, and three replicas that share [`CHUNK`].
struct Store {
    node: OctopiiNode,
    replicas: Vec<OctopiiNode>,
    home: TempDir,
    _dns: mpsc::Sender<()>,
}

impl Store {
    async fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let share = home.path().join("share");
        fs::create_dir(&share).unwrap();
        fs::write(share.join(Digest::of(&CHUNK).to_string()), CHUNK).unwrap();

        let runtime = fixture::runtime();
        let mut replicas = Vec::new();
        for name in ["first", "second", "third"] {
            let builder = plain_node(home.path(), name).share(&share);
            replicas.push(builder.start(&runtime).await.unwrap());
        }
        let (dns, answers) = mpsc::channel();
        let builder = plain_node(home.path(), "node").resolver(Arc::new(Dns(answers.into())));
        Self { node: builder.start(&runtime).await.unwrap(), replicas, home, _dns: dns }
    }

    /// Returns the addresses of the replicas on `host`.
    fn at(&self, host: &str) -> Vec<String> {
        self.replicas.iter().map(|it| format!("{host}:{}", it.local_addr().port())).collect()
    }

    fn cut_off_first(&self) {
        let dead = self.replicas[0].local_addr();
        loopback::drop_where(move |from, to, _| from == dead || to == dead);
    }

    /// Returns whether the first replica has served the read.
    async fn read(&self, host: &str) -> bool {
        let sink = tokio::io::sink();
        let fetched = self.node.fetch_digest_into(Digest::of(&CHUNK), self.at(host), sink).await;
        fetched.unwrap().peer == self.replicas[0].local_addr()
    }
}

#[simulated]
async fn a_quorum_does_not_wait_for_a_dead_host() {
    for topology in [Topology::Direct, Topology::Chain] {
        let store = Store::start().await;
        store.cut_off_first();

        let begun = Instant::now();
        let write = store.node.transfer_to_all(CHUNK, store.at("host")).topology(topology);
        let (results, remaining) = write.quorum(2).with_remaining().await;
        assert!(begun.elapsed() < BRIEF, "{:?}", begun.elapsed());
        assert!(matches!(results[0].1, Err(TransferError::Unfinished)), "{results:?}");
        assert!(results[1].1.is_ok() && results[2].1.is_ok(), "{results:?}");

        let results = remaining.await;
        assert!(matches!(results[0].1, Err(TransferError::Connect(_))), "{results:?}");
    }
}

/// The resolver blocks its thread, which needs the real clock.
#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_does_not_wait_for_a_silent_name_server() {
    let store = Store::start().await;
    let mut replicas = store.at("127.0.0.1");
    replicas[0] = store.at("silent").remove(0);
    let mut config = Config { consensus: false, ..crate::config(store.home.path(), "patient") };
    config.endpoint.connect_timeout = Some(2 * DEADLINE);
    let (dns, answers) = mpsc::channel();
    let builder = fixture::builder(config).resolver(Arc::new(Dns(answers.into())));
    let node = builder.start(&fixture::runtime()).await.unwrap();

    let write = node.transfer_to_all(CHUNK, replicas).quorum(2).with_remaining();
    let (results, remaining) = soon("the quorum", write).await;
    assert!(matches!(results[0].1, Err(TransferError::Unfinished)), "{results:?}");

    dns.send(()).unwrap();
    assert!(remaining.await.iter().all(|(_, result)| result.is_ok()));
}

#[simulated]
async fn two_names_of_one_replica_count_once() {
    let store = Store::start().await;
    store.cut_off_first();
    let [dead, alive, _] = store.at("host").try_into().unwrap();
    let aliases = [alive, store.at("alias").remove(1), store.at("127.0.0.1").remove(1)];

    for count in [2, 3] {
        let replicas = [&aliases[..count], std::slice::from_ref(&dead)].concat();
        let results = store.node.transfer_to_all(CHUNK, replicas).quorum(2).await;
        let id = |at: usize| results[at].1.as_ref().unwrap().id;
        assert!((0..count).all(|at| id(at) == id(0)), "{results:?}");
        assert!(matches!(results[count].1, Err(TransferError::Connect(_))), "{results:?}");
    }
}

#[simulated]
async fn the_timeout_includes_the_dial_of_a_host() {
    let store = Store::start().await;
    store.cut_off_first();
    let limit = Duration::from_secs(1);

    let begun = Instant::now();
    store.node.transfer(CHUNK, &store.at("host")[0]).timeout(limit).await.unwrap_err();
    let dir = store.home.path().join("share");
    store.node.transfer(dir, &store.at("host")[0]).timeout(limit).await.unwrap_err();
    assert!(begun.elapsed() < 2 * limit + BRIEF, "{:?}", begun.elapsed());
}

/// The reads outlast the timeouts of the dial and of the connection.
#[simulated]
async fn reads_wait_once_for_a_dead_replica_and_return_to_it() {
    for host in ["127.0.0.1", "host"] {
        for was_connected in [false, true] {
            let store = Store::start().await;
            if was_connected {
                assert!(store.read(host).await);
            }
            store.cut_off_first();

            assert!(!store.read(host).await);
            for read in 0..12 {
                // Other work dials the replica too.
                let dial = store.node.connect(store.at(host).remove(0));
                drop(tokio::time::timeout(BRIEF, dial).await);
                let begun = Instant::now();
                assert!(!store.read(host).await);
                assert!(begun.elapsed() < BRIEF, "{host}, {was_connected}: read {read}");
                sleep(Duration::from_millis(1500)).await;
            }

            loopback::repair();
            let returned = Instant::now();
            while !store.read(host).await {
                assert!(returned.elapsed() < Duration::from_secs(8), "{host}, {was_connected}");
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// Starts a cluster of one member. Returns the configuration of a node that it can add.
async fn only_member(configs: &[Config]) -> (OctopiiNode, Config) {
    let mut config = configs[0].clone();
    config.members.retain(|id, _| Some(*id) == config.node_id);
    let member = fixture::start(config).await.unwrap();
    fixture::upgrade(&member).await;
    (member, Config { members: Default::default(), ..configs[1].clone() })
}

#[simulated]
async fn a_member_adds_a_node_that_starts_late() {
    let configs = testing::configs(2);
    let (member, config) = only_member(&configs).await;
    let starting = async {
        sleep(Duration::from_secs(3)).await;
        fixture::start(config.clone()).await.unwrap()
    };
    let (added, _learner) = tokio::join!(member.add_learner(2, config.bind), starting);
    added.unwrap();
}

#[simulated]
async fn a_client_adds_and_promotes_a_paused_node_within_its_timeout() {
    let configs = testing::configs(2);
    let (member, config) = only_member(&configs).await;
    let learner = fixture::start(config).await.unwrap();
    let IdentitySource::LocalAuthority(dir) = &configs[0].identity else { unreachable!() };
    let identity = local_authority(&RealVfs, dir).unwrap().issue_as(9, PeerRole::Operator);
    let client = fixture::client(&identity.unwrap(), [member.local_addr()], DEADLINE);
    let addr = learner.local_addr();

    let add = MembershipChange::Add { id: 2, addr: addr.into() };
    for change in [add, MembershipChange::Promote { id: 2 }] {
        loopback::drop_where(move |from, to, _| from == addr || to == addr);
        let resuming = async {
            sleep(Duration::from_secs(20)).await;
            loopback::repair();
        };
        tokio::join!(client.change_membership(&change), resuming).0.unwrap();
        // A learner that lags would have another reason to wait.
        eventually("the learner catches up", async || learner.current_revision().await).await;
    }
}
