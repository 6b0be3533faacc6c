//! Power cuts of three nodes with real QUIC, log and consensus, one by one and all at once.
//!
//! Afterwards every node must return all writes that were acknowledged to a client, and all nodes
//! must have the same content.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::Read;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use octopii_raft::testing::InMemory;
use octopii_raft::{
    AnyStateMachine, Consensus, KvCommand, KvQuery, KvResponse, KvStore, RaftConfig, Rejected,
    SnapshotSource, StateMachine,
};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, PacketFaults, Scenario, Trace};
use octopii_transport::{ClusterAuthority, Identity};

use crate::member::{self, NODES};
use crate::replay;

/// Keys and values.
type Contents = BTreeMap<Vec<u8>, Vec<u8>>;

/// State shared between the test and the software of all nodes.
#[derive(Default)]
struct World {
    nodes: RefCell<BTreeMap<String, Consensus>>,
    /// Keys and values of the acknowledged writes.
    acknowledged: RefCell<Contents>,
    /// Whether the clients may continue to write.
    writing: Cell<bool>,
    /// Number of nodes that have finished writing.
    idle: Cell<usize>,
    /// The whole content as read from each node at the end.
    contents: RefCell<BTreeMap<String, Contents>>,
}

pub(super) fn run(seed: u64) -> Trace {
    run_with(seed, |scenario, world| {
        let mut rng = scenario.rng("faults");
        progress(scenario, world, 20);

        // Cut the power of the leader at one of its disk operations, during a stream of writes.
        let leader = leader(scenario, world);
        lose_power(scenario, world, &leader, rng.below(40));
        progress(scenario, world, 20);
        boot(scenario, &[&leader]);
        progress(scenario, world, 20);

        // Cut the power of all nodes at once, right after an acknowledged write. Only the content
        // of the disks survives.
        for _ in 0..3 {
            progress(scenario, world, 1 + rng.below(10) as usize);
            for name in NODES {
                scenario.crash(name);
            }
            world.nodes.borrow_mut().clear();
            scenario.run_for(Duration::from_millis(rng.below(500)));
            boot(scenario, &NODES);
        }
        progress(scenario, world, 20);
    })
}

/// A member fails before the first leader has asked for its version. The others lose power while
/// their first commands wait for the upgrade, or soon after it.
pub(super) fn run_first_upgrade(seed: u64) -> Trace {
    run_with(seed, |scenario, world| {
        let [founder, other, silent] = NODES;
        let status = |name: &str| world.nodes.borrow().get(name).map(Consensus::status);
        let is_member = |name| status(name).is_some_and(|status| !status.members.is_empty());
        let has_version =
            |name, number| status(name).is_some_and(|it| it.cluster_version == number);
        let patience = Duration::from_secs(30);
        scenario.run_until(patience, || is_member(founder)).expect("the cluster forms");
        scenario.crash(silent);
        world.nodes.borrow_mut().remove(silent);
        scenario.run_until(patience, || is_member(other)).expect("a leader replicates its log");

        let mut rng = scenario.rng("faults");
        for _ in 0..3 {
            scenario.run_for(Duration::from_millis(rng.below(1500)));
            let name = [founder, other][rng.below(2) as usize];
            scenario.crash(name);
            world.nodes.borrow_mut().remove(name);
            boot(scenario, &[name]);
        }
        progress(scenario, world, 60);
        assert!(has_version(founder, 6) && has_version(other, 6));

        boot(scenario, &[silent]);
        let is_upgraded = || NODES.into_iter().all(|name| has_version(name, 7));
        scenario.run_until(patience, is_upgraded).expect("every member answers");
        progress(scenario, world, 20);
    })
}

/// Starts the nodes, runs the `faults`, and compares the contents with the acknowledged writes.
fn run_with(seed: u64, faults: fn(&mut Scenario, &World)) -> Trace {
    let packet_faults = PacketFaults { loss: 0.01, duplication: 0.01, ..PacketFaults::default() };
    Scenario::run(seed, Options { packet_faults, ..Options::default() }, move |scenario| {
        let world = Rc::new(World::default());
        world.writing.set(true);
        let authority = ClusterAuthority::generate().unwrap();
        for (name, id) in NODES.into_iter().zip(1..) {
            let (identity, world) = (authority.issue(id).unwrap(), Rc::clone(&world));
            scenario.host(name, move |machine| node(machine, identity.clone(), Rc::clone(&world)));
        }
        faults(scenario, &world);

        world.writing.set(false);
        let everyone = || world.contents.borrow().len() == NODES.len();
        scenario.run_until(Duration::from_secs(30), everyone).unwrap();
        check(&world);
        scenario.trace().clone()
    })
}

/// Advances the simulation until `more` writes have been acknowledged.
fn progress(scenario: &mut Scenario, world: &World, more: usize) {
    let goal = world.acknowledged.borrow().len() + more;
    let reached = || world.acknowledged.borrow().len() >= goal;
    scenario.run_until(Duration::from_secs(60), reached).expect("writes go on");
}

fn leader(scenario: &mut Scenario, world: &World) -> String {
    let find = || {
        let nodes = world.nodes.borrow();
        nodes.iter().find(|(_, node)| node.is_leader()).map(|(name, _)| name.clone())
    };
    scenario.run_until(Duration::from_secs(30), || find().is_some()).expect("there is a leader");
    find().unwrap()
}

fn lose_power(scenario: &mut Scenario, world: &World, name: &str, calls: u64) {
    scenario.crash_after(name, calls);
    let goes = scenario.run_until_down(name, Duration::from_secs(1));
    goes.expect("a node writes all the time");
    world.nodes.borrow_mut().remove(name);
}

fn boot(scenario: &mut Scenario, names: &[&str]) {
    for name in names {
        scenario.boot(name);
    }
}

fn check(world: &World) {
    let contents = world.contents.borrow();
    let acknowledged = world.acknowledged.borrow();
    assert!(acknowledged.len() >= 80);
    for (name, entries) in contents.iter() {
        for (key, value) in acknowledged.iter() {
            let found = entries.get(key);
            assert_eq!(found, Some(value), "{name} lost {}", String::from_utf8_lossy(key));
        }
    }
    assert!(contents.values().all(|entries| *entries == contents[NODES[0]]), "the nodes disagree");
}

async fn node(machine: Machine, identity: Identity, world: Rc<World>) -> Outcome {
    let recorded = Recorded { machine: machine.clone(), store: InMemory::new(KvStore) };
    let consensus = member::start(
        &machine,
        &identity,
        RaftConfig::default(),
        AnyStateMachine::in_memory(recorded),
        Default::default(),
    )
    .await?;
    world.nodes.borrow_mut().insert(machine.name().to_owned(), consensus.clone());
    consensus.bootstrap(member::members(&machine)).await?;
    write(&machine, &consensus, &world).await;
    world.idle.set(world.idle.get() + 1);
    while world.idle.get() < NODES.len() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let entries = read_all(&consensus).await?;
    world.contents.borrow_mut().insert(machine.name().to_owned(), entries);
    std::future::pending().await
}

/// Acts as a client of this node: writes one key after the other.
async fn write(machine: &Machine, consensus: &Consensus, world: &World) {
    let mut rng = machine.rng("writes");
    let mut number = 0;
    while world.writing.get() {
        let key = format!("{}-{}-{number}", machine.name(), machine.boot()).into_bytes();
        let mut value = vec![0; rng.below(300) as usize];
        rng.fill(&mut value);
        let command = KvCommand::Put { key: key.clone(), value: value.clone() };
        let written = consensus.propose(command.encode()).await;
        // A client on a machine without power receives no reply.
        if written.is_ok() && machine.is_on() {
            machine.record(format_args!("acknowledged {}", String::from_utf8_lossy(&key)), &value);
            world.acknowledged.borrow_mut().insert(key, value);
        }
        number += 1;
        tokio::time::sleep(Duration::from_millis(rng.below(20))).await;
    }
}

async fn read_all(consensus: &Consensus) -> Result<Contents, Box<dyn std::error::Error>> {
    let query = KvQuery::Range { start: Vec::new(), end: None, limit: u32::MAX };
    let reply = loop {
        match consensus.query(&query.encode()).await {
            Ok(reply) => break reply,
            // The cluster may be electing a leader.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };
    match KvResponse::decode(&reply)? {
        KvResponse::Entries { entries, more: false } => Ok(entries.into_iter().collect()),
        other => Err(format!("unexpected answer {other:?}").into()),
    }
}

/// Records every applied command in the trace.
struct Recorded {
    machine: Machine,
    store: InMemory<KvStore>,
}

impl StateMachine for Recorded {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        self.machine.record(format_args!("apply {} B", command.len()), command);
        self.store.apply(command)
    }

    fn query(&self, query: &[u8]) -> Result<Bytes, Rejected> {
        self.store.query(query)
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        self.store.capture()
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> std::io::Result<()> {
        self.machine.record(format_args!("restore"), &[]);
        self.store.restore(snapshot)
    }
}

#[test]
fn cluster_is_deterministic() {
    replay::check_deterministic("cluster", sweep(2, 5));
}

#[test]
fn first_upgrade_loses_no_write_beside_a_silent_member() {
    replay::soak("first_upgrade", sweep(4, 50), &[]);
}
