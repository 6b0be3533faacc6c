//! Tests of the application's state machines on nodes: their errors, and members with different
//! ones.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use octopii::identity::PeerRole;
use octopii::internal::local_authority;
use octopii::kv::WatchError;
use octopii::raft::{
    BootstrapError, ConsensusError, DiskStateMachine, Entries, KvQuery, MachineError, Rejected,
    Role, SnapshotSource, StateMachine, StateView, StateWriter, restore,
};
use octopii::vfs::RealVfs;
use octopii::{Bytes, Code, Config, IdentitySource, OctopiiNode, Replicated, StartError};
use octopii_testkit::{eventually, simulated};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::evolution::{assert_rejected, configs};
use crate::fixture;

const LONG: Duration = Duration::from_secs(60);

/// Stores the rest of a command under its first four bytes.
struct Records;

impl DiskStateMachine for Records {
    fn apply(
        &self,
        state: &mut StateWriter<'_>,
        mut command: &[u8],
    ) -> Result<Bytes, MachineError> {
        state.put(b"last", command.to_vec())?;
        let mut id = [0; 4];
        command.read_exact(&mut id)?;
        if &id == b"file" {
            return Err(io::Error::from(io::ErrorKind::PermissionDenied).into());
        }
        state.put(&id, command.to_vec())?;
        Ok(Bytes::new())
    }

    fn query(&self, state: &StateView, mut query: &[u8]) -> Result<Bytes, MachineError> {
        let mut id = [0; 4];
        query.read_exact(&mut id)?;
        Ok(state.get(&id)?.unwrap_or_default())
    }
}

async fn records(config: &Config) -> Result<OctopiiNode, StartError> {
    fixture::builder(config.clone()).disk_state_machine(Records).start(&fixture::runtime()).await
}

/// The node cannot tell a short command from a short file that only it has.
#[simulated]
async fn malformed_query_is_rejected_and_an_error_in_apply_names_the_command() {
    for command in ["00", "file report"] {
        let (configs, _dirs) = configs(1, 100_000);
        let node = records(&configs[0]).await.unwrap();
        node.propose("0001 first").await.unwrap();
        assert_rejected(node.query(b"00").await, &["malformed"]);

        let error = node.propose(command).await.unwrap_err();
        assert!(matches!(error, ConsensusError::Stopped(_)), "{error}");
        let reason = node.consensus_stopped().await;
        for part in [format!("{command:?}: ").as_str(), "The store is intact", "`Rejected`"] {
            assert!(reason.contains(part), "{reason}");
        }
    }
}

/// Counts its commands, as any kind of state machine.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Count(u8);

impl Replicated for Count {
    type Command = ();
    type Reply = u8;

    fn apply(&mut self, (): ()) -> u8 {
        self.0 += 1;
        self.0
    }
}

impl StateMachine for Count {
    fn apply(&mut self, _: &[u8]) -> Result<Bytes, Rejected> {
        Ok(vec![Replicated::apply(self, ())].into())
    }

    fn query(&self, _: &[u8]) -> Result<Bytes, Rejected> {
        Ok(vec![self.0].into())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.clone())
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Err(io::Error::other("the count is in a newer format"))
    }
}

impl SnapshotSource for Count {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&[self.0])
    }
}

impl DiskStateMachine for Count {
    fn apply(&self, state: &mut StateWriter<'_>, _: &[u8]) -> Result<Bytes, MachineError> {
        let count = vec![state.get(b"count")?.map_or(0, |count| count[0]) + 1];
        state.put(b"count", count.clone())?;
        Ok(count.into())
    }

    fn query(&self, state: &StateView, _: &[u8]) -> Result<Bytes, MachineError> {
        Ok(state.get(b"count")?.unwrap_or_default())
    }

    fn import<'a>(&self, snapshot: &'a mut (dyn Read + Send)) -> io::Result<Entries<'a>> {
        let mut count = [0];
        snapshot.read_exact(&mut count)?;
        Ok(Box::new([Ok(("count".into(), count.to_vec().into()))].into_iter()))
    }
}

const KINDS: [&str; 4] =
    ["key-value store", "state machine on disk", "state machine in memory", "replicated type"];

/// Starts a node with the state machine at this position of `KINDS`.
async fn start(kind: usize, config: &Config) -> Result<OctopiiNode, StartError> {
    let builder = fixture::builder(config.clone());
    match kind {
        0 => builder.start(&fixture::runtime()).await,
        1 => records(config).await,
        2 => builder.state_machine(Count(0)).start(&fixture::runtime()).await,
        _ => builder
            .replicate(Count(0))
            .start(&fixture::runtime())
            .await
            .map(|replica| OctopiiNode::clone(&replica)),
    }
}

#[track_caller]
fn assert_names_kinds(error: &impl ToString, first: usize, second: usize) {
    let error = error.to_string();
    assert!(error.contains(KINDS[first]) && error.contains(KINDS[second]), "{error}");
}

/// Returns configurations in which the first node forms the cluster alone.
fn growing(count: usize, snapshot_every: u64) -> (Vec<Config>, octopii::testing::Configs) {
    let (mut configs, dirs) = configs(count, snapshot_every);
    for (n, config) in configs.iter_mut().enumerate() {
        config.members.retain(|id, _| *id == 1 && n == 0);
    }
    (configs, dirs)
}

fn record_of(config: &Config) -> PathBuf {
    config.data_dir.join("state/machine")
}

#[tokio::test]
async fn another_kind_can_neither_join_nor_start() {
    for own in 0..4 {
        let (configs, _dirs) = growing(2, 100_000);
        let first = start(own, &configs[0]).await.unwrap();
        first.joined().await.unwrap();
        for other in (0..4).filter(|other| *other != own) {
            let joiner = start(other, &configs[1]).await.unwrap();
            assert_names_kinds(
                &first.add_learner(2, joiner.local_addr()).await.unwrap_err(),
                own,
                other,
            );
            if other == 0 && own == 1 {
                let error =
                    joiner.join_cluster(&[first.local_addr().into()], None).await.unwrap_err();
                assert_names_kinds(&error, own, other);
            }
            joiner.shutdown().await;
        }
        // The refused node has taken no part, so the right program can use its directory.
        let joiner = start(own, &configs[1]).await.unwrap();
        assert_eq!(joiner.join_cluster(&[first.local_addr().into()], None).await, Ok(true));
        joiner.shutdown().await;
        first.shutdown().await;
        for other in (0..4).filter(|other| *other != own && (own, *other) != (2, 3)) {
            assert_names_kinds(&start(other, &configs[1]).await.unwrap_err(), own, other);
        }
        start(own, &configs[1]).await.unwrap().shutdown().await;
    }
}

#[simulated]
async fn initial_members_of_different_kinds_form_no_cluster() {
    let (configs, _dirs) = configs(2, 100_000);
    let nodes = [start(1, &configs[0]).await.unwrap(), start(0, &configs[1]).await.unwrap()];
    for node in &nodes {
        let error = node.joined().await.unwrap_err();
        assert!(matches!(error, BootstrapError::OtherMachine(_)), "{error}");
        assert_names_kinds(&error, 0, 1);
        assert!(node.consensus_status().unwrap().members.is_empty());
    }
}

#[simulated]
async fn state_machine_with_an_import_continues_one_in_memory() {
    let (configs, _dirs) = configs(1, 100_000);
    let node = start(2, &configs[0]).await.unwrap();
    node.propose("").await.unwrap();
    // This writes a snapshot.
    node.backup().await.unwrap();
    node.shutdown().await;
    let node = fixture::builder(configs[0].clone())
        .disk_state_machine(Count(0))
        .start(&fixture::runtime())
        .await
        .unwrap();
    assert_eq!(node.propose("").await.unwrap(), [2][..]);
    node.shutdown().await;
    assert_names_kinds(&start(2, &configs[0]).await.unwrap_err(), 1, 2);
}

/// A data directory without its record is one of an earlier release.
#[simulated]
async fn existing_cluster_adopts_its_kind_when_all_voters_agree() {
    let (configs, _dirs) = configs(3, 100_000);
    let start_all = async |kinds: [usize; 3]| {
        let starting = configs.iter().zip(kinds).map(|(config, kind)| start(kind, config));
        futures_util::future::try_join_all(starting).await.unwrap()
    };
    let stop = async |nodes: Vec<OctopiiNode>| {
        for node in nodes {
            eventually("the membership", async || {
                !node.consensus_status().unwrap().members.is_empty()
            })
            .await;
            node.shutdown().await;
        }
    };
    let records = || configs.iter().filter(|config| record_of(config).exists()).count();
    let nodes = start_all([1, 1, 1]).await;
    nodes[0].propose("0001 value").await.unwrap();
    nodes[1].query(b"0001").await.and(nodes[2].query(b"0001").await).unwrap();
    stop(nodes).await;
    configs.iter().for_each(|config| std::fs::remove_file(record_of(config)).unwrap());

    let nodes = start_all([1, 1, 0]).await;
    assert_names_kinds(
        &tokio::time::timeout(LONG, nodes[2].consensus_stopped()).await.unwrap(),
        0,
        1,
    );
    assert_eq!(nodes[2].consensus_status().unwrap().role, Role::Stopped);
    nodes[2].shutdown().await;
    // The others ask again meanwhile.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(records(), 0, "a silent voter can have any kind");
    let right = start(1, &configs[2]).await.unwrap();
    eventually("the records", async || records() == 3).await;
    assert_eq!(right.query(b"0001").await.unwrap(), " value");
}

/// Lets `prepare` stop and change the third node of a store, and starts that node with another
/// kind. It must stop for good.
async fn assert_must_be_replaced(prepare: impl AsyncFnOnce(&OctopiiNode, PathBuf)) {
    let (configs, _dirs) = configs(3, 100_000);
    let starting = configs.iter().map(|config| start(0, config));
    let nodes = futures_util::future::try_join_all(starting).await.unwrap();
    nodes[0].kv().put("key", "value").await.unwrap();
    for node in &nodes {
        node.kv().get("key").await.unwrap();
    }
    prepare(&nodes[2], record_of(&configs[2])).await;
    let wrong = start(1, &configs[2]).await.unwrap();
    let reason = tokio::time::timeout(LONG, wrong.consensus_stopped()).await.unwrap();
    assert!(reason.contains("replace this node"), "{reason}");
    wrong.shutdown().await;
    assert_names_kinds(&start(0, &configs[2]).await.unwrap_err(), 0, 1);
    nodes[0].kv().put("key", "later").await.unwrap();
}

#[simulated]
async fn checkpoint_of_a_wrong_node_is_never_continued() {
    assert_must_be_replaced(async |node, record| {
        // This writes a checkpoint.
        node.backup().await.unwrap();
        node.shutdown().await;
        std::fs::remove_file(record).unwrap();
    })
    .await;
}

/// A leader of an earlier release admits a blank node, which has recorded its own kind.
#[simulated]
async fn wrong_member_stops_despite_its_record() {
    assert_must_be_replaced(async |node, record| {
        node.shutdown().await;
        std::fs::write(record, KINDS[1]).unwrap();
    })
    .await;
}

#[simulated]
async fn lone_voter_adopts_its_kind_only_after_a_new_command() {
    let (configs, _dirs) = configs(1, 100_000);
    let node = start(0, &configs[0]).await.unwrap();
    node.kv().put("key", "value").await.unwrap();
    node.shutdown().await;
    std::fs::remove_file(record_of(&configs[0])).unwrap();
    let wrong = start(1, &configs[0]).await.unwrap();
    wrong.query(b"none").await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    wrong.shutdown().await;
    let node = start(0, &configs[0]).await.unwrap();
    eventually("the record", async || {
        node.kv().put("key", "later").await.unwrap();
        record_of(&configs[0]).exists()
    })
    .await;
}

#[simulated]
async fn learner_of_another_kind_gets_no_vote() {
    let (configs, _dirs) = growing(2, 100_000);
    let (first, learner) = (start(2, &configs[0]).await, start(2, &configs[1]).await);
    let (first, learner) = (first.unwrap(), learner.unwrap());
    first.add_learner(2, learner.local_addr()).await.unwrap();
    learner.query(b"").await.unwrap();
    learner.shutdown().await;
    let _learner = start(3, &configs[1]).await.unwrap();
    eventually("the refusal", async || {
        first.promote_learner(2).await.unwrap_err().to_string().contains("same state machine")
    })
    .await;
}

#[simulated]
async fn backup_is_restored_only_with_its_kind() {
    let (old, _old) = configs(1, 100_000);
    let (new, _new) = configs(1, 100_000);
    let node = records(&old[0]).await.unwrap();
    node.propose("0001 value").await.unwrap();
    let (mut backup, mut bytes) = (node.backup().await.unwrap(), Vec::new());
    while let Some(part) = backup.next().await.unwrap() {
        bytes.extend(part);
    }
    restore(&new[0].data_dir, &mut &bytes[..]).unwrap();
    for _ in 0..2 {
        assert_names_kinds(&start(0, &new[0]).await.unwrap_err(), 0, 1);
    }
    assert_eq!(records(&new[0]).await.unwrap().query(b"0001").await.unwrap(), " value");
}

/// Accepts and records every request.
#[derive(Clone, Default)]
struct Listener(Arc<Mutex<Vec<Bytes>>>);

impl DiskStateMachine for Listener {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        self.query(state, command)
    }

    fn query(&self, _: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        self.0.lock().push(Bytes::copy_from_slice(query));
        Ok(Bytes::copy_from_slice(query))
    }
}

#[simulated]
async fn store_sends_no_requests_to_another_state_machine() {
    let (configs, _dirs) = configs(1, 100_000);
    let listener = Listener::default();
    let builder = fixture::builder(configs[0].clone()).disk_state_machine(listener.clone());
    let node = builder.start(&fixture::runtime()).await.unwrap();
    let IdentitySource::LocalAuthority(dir) = &configs[0].identity else { panic!() };
    let identity = local_authority(&RealVfs, dir).unwrap().issue_as(99, PeerRole::Client).unwrap();
    let client = fixture::client(&identity, [node.local_addr()], LONG);
    for kv in [node.kv(), client.kv()] {
        // First, because a watch that is not refused would wait for ever.
        let put = kv.put("key", "value").await.unwrap_err();
        assert_names_kinds(&put, 0, 1);
        let watched = kv.watch("").from(1).await.unwrap().next().await;
        let Some(Err(WatchError::Refused(watch))) = watched else { panic!("{watched:?}") };
        let results = [
            Err(watch),
            Err(put),
            kv.get("key").await.map(drop),
            kv.list("").await.map(drop),
            kv.delete_all().await.map(drop),
            kv.renew_lease(1).await,
            kv.try_lock("job", LONG, Duration::ZERO).await.map(drop),
        ];
        for status in results.map(Result::unwrap_err) {
            assert_eq!(status.code, Code::FailedPrecondition, "{status}");
            assert_names_kinds(&status, 0, 1);
        }
    }
    let probes = [KvQuery::Revision.encode(), KvQuery::Get { key: "octopii".into() }.encode()];
    assert_eq!(*listener.0.lock(), probes, "only the check for a wrapped store");
}

/// Wraps the store, but refuses the query for its revision. Its queries fail while the flag is set.
#[derive(Clone, Default)]
struct Wrapper(Arc<AtomicBool>);

impl DiskStateMachine for Wrapper {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        octopii::raft::KvStore.apply(state, command)
    }

    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        match KvQuery::decode(query) {
            Ok(KvQuery::Revision) => Err(Rejected::new("not permitted").into()),
            _ if self.0.load(Ordering::Relaxed) => Err(io::Error::other("the disk is busy").into()),
            _ => octopii::raft::KvStore.query(state, query),
        }
    }
}

#[simulated]
async fn wrapper_of_the_store_needs_no_query_for_the_revision() {
    let (configs, _dirs) = configs(1, 100_000);
    let node = fixture::builder(configs[0].clone()).disk_state_machine(Wrapper::default());
    let node = node.start(&fixture::runtime()).await.unwrap();
    node.kv().put("key", "value").await.unwrap();
    assert!(node.kv().get("key").await.unwrap().is_some());
}

#[simulated]
async fn passing_read_error_does_not_hide_a_wrapper_of_the_store() {
    let (configs, _dirs) = configs(1, 100_000);
    let wrapper = Wrapper(Arc::new(true.into()));
    let node = fixture::builder(configs[0].clone()).disk_state_machine(wrapper.clone());
    let node = node.start(&fixture::runtime()).await.unwrap();
    let status = node.kv().put("key", "value").await.unwrap_err();
    assert!(status.message.contains("the disk is busy"), "{status}");
    wrapper.0.store(false, Ordering::Relaxed);
    node.kv().put("key", "value").await.unwrap();
}

#[simulated]
async fn failed_restore_is_the_error_of_the_join() {
    let (configs, _dirs) = growing(2, 1);
    let first = start(2, &configs[0]).await.unwrap();
    first.propose("").await.unwrap();
    eventually("a purge", async || first.consensus_status().unwrap().purged.is_some()).await;
    let joiner = start(2, &configs[1]).await.unwrap();
    let errors = [
        joiner.join_cluster(&[first.local_addr().into()], None).await.unwrap_err().to_string(),
        joiner.propose("").await.unwrap_err().to_string(),
        joiner.query(b"").await.unwrap_err().to_string(),
        joiner.promote_learner(2).await.unwrap_err().to_string(),
    ];
    for error in errors {
        assert!(
            error.contains("`StateMachine::restore` has failed: the count is in a newer format"),
            "{error}"
        );
    }
}

#[simulated]
async fn node_without_members_says_so() {
    let (mut configs, _dirs) = growing(2, 100_000);
    configs[1].raft.request_timeout = Duration::from_millis(100);
    let node = start(0, &configs[1]).await.unwrap();
    let IdentitySource::LocalAuthority(dir) = &configs[1].identity else { panic!() };
    let identity = local_authority(&RealVfs, dir).unwrap().issue_as(99, PeerRole::Client).unwrap();
    let client = fixture::client(&identity, [node.local_addr()], LONG);
    for kv in [node.kv(), client.kv()] {
        for status in [kv.put("key", "value").await.unwrap_err(), kv.get("key").await.unwrap_err()]
        {
            assert_eq!(status.code, Code::Unavailable);
            assert!(status.message.contains("node 2 belongs to no cluster"), "{status}");
        }
    }
    let error = node.query(b"").await.unwrap_err();
    assert!(
        matches!(error, ConsensusError::NoLeader { .. }) && error.to_string().contains("`members`"),
        "{error}"
    );
}
