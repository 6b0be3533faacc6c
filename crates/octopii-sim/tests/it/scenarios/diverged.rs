//! One of three members skips a command. An operator who has not noticed then gives random
//! commands, without force.
//!
//! After each of them, some voter must have all acknowledged writes. No member may answer without
//! them in the end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use octopii_raft::testing::InMemory;
use octopii_raft::{
    AnyStateMachine, Consensus, ConsensusError, KvCommand, KvQuery, KvResponse, KvStore,
    RaftConfig, Rejected, SnapshotSource, StateMachine,
};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, Rng, Scenario, Trace};
use octopii_transport::{ClusterAuthority, Identity, NodeId};
use octopii_vfs::internal::write_file_durable;

use crate::member::{self, NODES};
use crate::replay;

/// The last machine is a spare.
const HOSTS: [&str; 4] = [NODES[0], NODES[1], NODES[2], "node4"];

/// The key that the faulty program does not write.
const SKIPPED: &str = "skipped";

const COMMANDS: usize = 10;

const PATIENCE: Duration = Duration::from_secs(60);

/// State shared between the operator and the software of all nodes.
#[derive(Default)]
struct World {
    nodes: RefCell<BTreeMap<NodeId, Consensus>>,
    addresses: RefCell<BTreeMap<NodeId, SocketAddr>>,
    work: RefCell<BTreeMap<NodeId, LocalBoxFuture<'static, ()>>>,
}

struct Operator<'a> {
    scenario: &'a mut Scenario,
    world: Rc<World>,
    rng: Rng,
    faulty: NodeId,
    /// Whether the faulty member has got the state of another one, and can be the only voter.
    is_repaired: bool,
    acknowledged: BTreeSet<Vec<u8>>,
}

pub(super) fn run(seed: u64) -> Trace {
    Scenario::run(seed, Options::default(), |scenario| {
        let mut rng = scenario.rng("operator");
        let faulty = 1 + rng.below(3);
        let world = Rc::new(World::default());
        let authority = ClusterAuthority::generate().unwrap();
        for (name, id) in HOSTS.into_iter().zip(1..) {
            let identity = authority.issue(id).unwrap();
            let world = Rc::clone(&world);
            scenario.host(name, move |machine| {
                node(machine, identity.clone(), id == faulty, Rc::clone(&world))
            });
        }

        let mut operator = Operator {
            scenario,
            world,
            rng,
            faulty,
            is_repaired: false,
            acknowledged: BTreeSet::new(),
        };
        operator.wait_for_starts();
        operator.diverge();
        for number in 0..COMMANDS {
            operator.give_command();
            operator.put(&format!("key {number}"));
            assert!(operator.is_repaired || operator.voters() != [faulty], "no good voter is left");
        }
        operator.check_keys();
        scenario.trace().clone()
    })
}

impl Operator<'_> {
    /// Writes the key that the faulty member skips. While it leads, the write is rejected.
    fn diverge(&mut self) {
        while !self.put(SKIPPED) {
            assert!(self.scenario.elapsed() < PATIENCE, "the cluster takes no write");
            self.scenario.run_for(Duration::from_millis(100));
        }
        // Half of the operators begin before the members have compared their revisions.
        self.scenario.run_for(Duration::from_secs(self.rng.below(2)));
    }

    fn give_command(&mut self) {
        let members = self.members();
        let asked = self.pick(&members);
        let member = self.pick(&members);
        let other = 1 + self.rng.below(HOSTS.len() as u64);
        // Most commands are refused, or meet a restart.
        let _outcome = match self.rng.below(12) {
            0..4 => self.at(asked, async move |node| node.remove(member).await),
            4 => self.at(asked, async move |node| node.transfer_leader(member).await),
            5 => self.at(asked, async move |node| node.promote_learner(member).await),
            6 | 7 => self
                .add(asked, other)
                .and_then(|()| self.at(asked, async move |node| node.replace(member, other).await)),
            8 => self.add(asked, other),
            9 => return self.restart(member),
            10 => return self.remove_while_down(member),
            _ => return self.repair(),
        };
    }

    /// Adds a machine. If it is no member, the operator erases its disk first.
    fn add(&mut self, asked: NodeId, id: NodeId) -> Result<(), ConsensusError> {
        if !self.members().contains(&id) {
            self.stop(id);
            self.scenario.disk(host(id)).erase();
            self.start(id);
        }
        let addr = self.world.addresses.borrow()[&id];
        self.at(asked, async move |node| node.add_learner(id, addr).await)
    }

    /// The leader lets a voter go that is down, even if writes then depend on a diverged one.
    fn remove_while_down(&mut self, id: NodeId) {
        let mut others = self.members();
        others.retain(|other| *other != id);
        self.stop(id);
        if let Some(&asked) = others.first() {
            let _outcome = self.at(asked, async move |node| node.remove(id).await);
        }
        self.start(id);
    }

    /// Follows the runbook, if the status names the faulty member.
    fn repair(&mut self) {
        let id = self.faulty;
        if !self.members().contains(&id) || !self.world.nodes.borrow()[&id].is_diverged() {
            return;
        }
        self.stop(id);
        let vfs = self.scenario.disk(host(id)).vfs();
        write_file_durable(&*vfs, Path::new("/data/state/repair"), &[]).unwrap();
        self.start(id);
        self.is_repaired = true;
    }

    /// Returns whether the write is acknowledged.
    fn put(&mut self, key: &str) -> bool {
        let asked = self.pick(&self.members());
        let command = KvCommand::Put { key: key.into(), value: Vec::new() }.encode();
        let is_written = self.at(asked, async |node| node.propose(command).await).is_ok();
        self.acknowledged.extend(is_written.then(|| key.into()));
        is_written
    }

    fn check_keys(&mut self) {
        self.scenario.run_for(Duration::from_secs(2));
        let mut good_copies = 0;
        for id in self.members() {
            let all = KvQuery::Range { start: Vec::new(), end: None, limit: u32::MAX }.encode();
            let Ok(reply) = self.at(id, async move |node| node.query(&all).await) else {
                assert_eq!(id, self.faulty, "a healthy member does not answer");
                continue;
            };
            let Ok(KvResponse::Entries { entries, .. }) = KvResponse::decode(&reply) else {
                panic!("unexpected answer {reply:?}");
            };
            let keys: BTreeSet<_> = entries.into_iter().map(|(key, _)| key).collect();
            let is_complete = keys.is_superset(&self.acknowledged);
            // Two voters cannot outvote each other, and both keep answering.
            let differs = !self.world.nodes.borrow()[&id].member_faults().differences.is_empty();
            assert!(is_complete || (id == self.faulty && differs), "node {id} has lost a write");
            good_copies += usize::from(is_complete && self.voters().contains(&id));
        }
        assert_ne!(good_copies, 0, "no voter has all acknowledged writes");
    }

    fn members(&self) -> Vec<NodeId> {
        self.latest_status().members.iter().map(|member| member.id).collect()
    }

    fn voters(&self) -> Vec<NodeId> {
        let members = self.latest_status().members;
        members.iter().filter(|member| member.voter).map(|member| member.id).collect()
    }

    /// Returns the status of the node that has the longest log.
    fn latest_status(&self) -> octopii_raft::Status {
        let nodes = self.world.nodes.borrow();
        nodes.values().map(Consensus::status).max_by_key(|status| status.last_log).unwrap()
    }

    fn pick(&mut self, ids: &[NodeId]) -> NodeId {
        ids[self.rng.below(ids.len() as u64) as usize]
    }

    /// Runs `work` on the machine of a node.
    fn at<T: 'static>(
        &mut self,
        id: NodeId,
        work: impl AsyncFnOnce(Consensus) -> T + 'static,
    ) -> T {
        let node = self.world.nodes.borrow()[&id].clone();
        let result = Rc::new(RefCell::new(None));
        let cell = Rc::clone(&result);
        let working = async move { drop(cell.replace(Some(work(node).await))) };
        self.world.work.borrow_mut().insert(id, Box::pin(working));
        self.scenario.run_until(PATIENCE, || result.borrow().is_some()).expect("the work ends");
        result.take().unwrap()
    }

    fn restart(&mut self, id: NodeId) {
        self.stop(id);
        self.start(id);
    }

    fn stop(&mut self, id: NodeId) {
        self.scenario.crash(host(id));
        self.world.nodes.borrow_mut().remove(&id);
    }

    fn start(&mut self, id: NodeId) {
        self.scenario.boot(host(id));
        self.wait_for_starts();
    }

    fn wait_for_starts(&mut self) {
        let all_run = || self.world.nodes.borrow().len() == HOSTS.len();
        self.scenario.run_until(PATIENCE, all_run).expect("the nodes start");
    }
}

fn host(id: NodeId) -> &'static str {
    HOSTS[id as usize - 1]
}

async fn node(machine: Machine, identity: Identity, is_faulty: bool, world: Rc<World>) -> Outcome {
    let id = identity.node_id();
    let program = AnyStateMachine::in_memory(Program { store: InMemory::new(KvStore), is_faulty });
    let config = RaftConfig::default();
    let node = member::start(&machine, &identity, config, program, Default::default()).await?;
    let addr = machine.lookup(host(id), member::PORT);
    let is_first_start = world.addresses.borrow_mut().insert(id, addr).is_none();
    if is_first_start && NODES.contains(&host(id)) {
        node.bootstrap(member::members(&machine)).await?;
    }
    world.nodes.borrow_mut().insert(id, node);

    loop {
        let work = world.work.borrow_mut().remove(&id);
        match work {
            Some(work) => work.await,
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

/// The key-value store. If it `is_faulty`, it rejects the key [`SKIPPED`].
struct Program {
    store: InMemory<KvStore>,
    is_faulty: bool,
}

impl StateMachine for Program {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        match KvCommand::decode(command) {
            Ok(KvCommand::Put { key, .. }) if self.is_faulty && key == SKIPPED.as_bytes() => {
                Err(Rejected::new("unknown command"))
            }
            _ => self.store.apply(command),
        }
    }

    fn query(&self, query: &[u8]) -> Result<Bytes, Rejected> {
        self.store.query(query)
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        self.store.capture()
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        self.store.restore(snapshot)
    }
}

#[test]
fn diverged_member_costs_no_acknowledged_write() {
    replay::soak("diverged", sweep(2, 20), &[22]);
}
