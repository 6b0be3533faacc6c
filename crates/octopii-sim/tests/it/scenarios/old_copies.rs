//! Members restart from an older state of their directories, while the only voter with the latest
//! writes is down for a time.
//!
//! A copy of the files must cost no acknowledged write, and repeat no revision. Nobody can notice
//! the rollback of a whole volume in time, but a loss must be reported.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use octopii_raft::testing::InMemory;
use octopii_raft::{
    AnyStateMachine, Consensus, KvCommand, KvQuery, KvResponse, KvStore, RaftConfig,
};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, Rng, Scenario, Trace};
use octopii_transport::{ClusterAuthority, Identity};

use crate::member::{self, NODES};
use crate::replay;

const PATIENCE: Duration = Duration::from_secs(60);

type Name = &'static str;
type Files = Vec<(PathBuf, Vec<u8>)>;
type Keys = BTreeSet<Vec<u8>>;

/// State shared between the operator and the software of all nodes.
#[derive(Default)]
struct World {
    nodes: RefCell<BTreeMap<Name, Consensus>>,
    work: RefCell<BTreeMap<Name, LocalBoxFuture<'static, ()>>>,
}

struct Operator<'a> {
    scenario: &'a mut Scenario,
    world: Rc<World>,
    rng: Rng,
    attempts: u64,
    acknowledged: Keys,
    /// The revision after each acknowledged write, as a fencing token would have it.
    revisions: Vec<u64>,
}

/// The roles of the members. The latest writes are on the `keeper` and the `victim`.
struct Roles {
    keeper: Name,
    victim: Name,
    laggard: Name,
}

pub(super) fn run_with_copies(seed: u64) -> Trace {
    operate(seed, |operator| {
        for _ in 0..2 {
            let old = operator.copy_all_disks();
            let Roles { keeper, victim, laggard } = operator.write_on_two();
            operator.replace_disk(victim, &old[victim]);
            match operator.rng.below(4) {
                0 => operator.replace_disk(laggard, &old[laggard]),
                // The whole cluster moves to new disks.
                1 => {
                    for name in [keeper, laggard] {
                        let files = operator.scenario.disk(name).contents();
                        operator.stop(name);
                        operator.replace_disk(name, &files);
                    }
                }
                _ => {}
            }
            operator.restart_without(keeper);

            for name in NODES {
                let keys = operator.until_it_works(|operator| operator.read(name));
                assert!(keys.is_superset(&operator.acknowledged), "{name} has lost a write");
            }
            operator.write_until_acknowledged();
            let world = Rc::clone(&operator.world);
            let is_done = || world.nodes.borrow().values().all(|it| !it.history_faults().is_copy);
            operator.scenario.run_until(PATIENCE, is_done).expect("the copies catch up");
        }
        assert!(operator.revisions.is_sorted_by(|a, b| a < b), "{:?}", operator.revisions);
    })
}

pub(super) fn run_with_rollback(seed: u64) -> Trace {
    operate(seed, |operator| {
        let old = operator.copy_all_disks();
        let Roles { keeper, victim, .. } = operator.write_on_two();
        operator.roll_back(victim, &old[victim]);
        operator.restart_without(keeper);

        let early = operator.read(keeper);
        operator.scenario.run_for(Duration::from_secs(5));

        let answers: BTreeSet<_> = NODES.into_iter().filter_map(|it| operator.read(it)).collect();
        assert!(answers.len() <= 1, "the members answer differently");
        let is_complete = |keys: &Keys| keys.is_superset(&operator.acknowledged);
        let nodes = operator.world.nodes.borrow();
        if !nodes.values().any(|node| node.history_faults().has_lost_writes) {
            assert!(answers.first().is_some_and(is_complete), "a loss is not reported");
            assert!(early.iter().all(is_complete), "the keeper has denied a write");
        }
    })
}

fn operate(seed: u64, steps: fn(&mut Operator<'_>)) -> Trace {
    Scenario::run(seed, Options::default(), move |scenario| {
        let world = Rc::new(World::default());
        let authority = ClusterAuthority::generate().unwrap();
        for (name, id) in NODES.into_iter().zip(1..) {
            let identity = authority.issue(id).unwrap();
            let world = Rc::clone(&world);
            scenario.host(name, move |machine| {
                node(machine, name, identity.clone(), Rc::clone(&world))
            });
        }

        let mut operator = Operator {
            rng: scenario.rng("operator"),
            scenario,
            world,
            attempts: 0,
            acknowledged: Keys::new(),
            revisions: Vec::new(),
        };
        NODES.into_iter().for_each(|name| operator.wait_for_start(name));
        operator.write_until_acknowledged();
        steps(&mut operator);
        scenario.trace().clone()
    })
}

impl Operator<'_> {
    /// Copies the files of the running nodes, as a nightly backup would.
    fn copy_all_disks(&mut self) -> BTreeMap<Name, Files> {
        self.scenario.run_for(Duration::from_millis(self.rng.below(500)));
        NODES.into_iter().map(|name| (name, self.scenario.disk(name).contents())).collect()
    }

    /// Stops a member, writes, and then stops the others.
    fn write_on_two(&mut self) -> Roles {
        let mut names = NODES;
        names.rotate_left(self.rng.below(3) as usize);
        names.swap(0, self.rng.below(2) as usize);
        let [keeper, victim, laggard] = names;

        self.stop(laggard);
        for _ in 0..=self.rng.below(4) {
            self.write_until_acknowledged();
        }
        // Only a member that knows of a commit can prove it.
        self.scenario.run_for(Duration::from_secs(2));
        self.stop(keeper);
        self.stop(victim);
        Roles { keeper, victim, laggard }
    }

    /// Starts all members. The `late` one comes after the others may have tried to write.
    fn restart_without(&mut self, late: Name) {
        for name in NODES.into_iter().filter(|name| *name != late) {
            self.start(name);
        }
        for _ in 0..self.rng.below(3) {
            self.write();
        }
        self.scenario.run_for(Duration::from_millis(self.rng.below(1500)));
        self.start(late);
    }

    fn replace_disk(&mut self, name: Name, files: &Files) {
        self.scenario.disk(name).erase();
        files.iter().for_each(|(path, bytes)| self.scenario.disk(name).add(path, bytes));
    }

    /// Like `replace_disk`, but the directories keep their inodes.
    fn roll_back(&mut self, name: Name, files: &Files) {
        let disk = self.scenario.disk(name);
        for (path, _) in disk.contents() {
            disk.vfs().remove_file(&path).unwrap();
            disk.vfs().sync_dir(path.parent().unwrap()).unwrap();
        }
        files.iter().for_each(|(path, bytes)| disk.add(path, bytes));
    }

    fn write_until_acknowledged(&mut self) {
        self.until_it_works(Self::write);
    }

    fn until_it_works<T>(&mut self, attempt: impl Fn(&mut Self) -> Option<T>) -> T {
        let end = self.scenario.elapsed() + PATIENCE;
        loop {
            if let Some(result) = attempt(self) {
                return result;
            }
            assert!(self.scenario.elapsed() < end, "the cluster does not work");
            self.scenario.run_for(Duration::from_millis(100));
        }
    }

    /// Writes a new key through a running node. Returns `None` unless that is acknowledged.
    fn write(&mut self) -> Option<()> {
        let running = Vec::from_iter(self.world.nodes.borrow().keys().copied());
        let name = running[self.rng.below(running.len() as u64) as usize];
        self.attempts += 1;
        let key = format!("key {}", self.attempts).into_bytes();
        let command = KvCommand::Put { key: key.clone(), value: Vec::new() }.encode();
        self.at(name, async |node| node.propose(command).await).ok()?;

        self.acknowledged.insert(key);
        let revision = self.at(name, async |node| node.current_revision().await);
        self.revisions.extend(revision);
        Some(())
    }

    fn read(&mut self, name: Name) -> Option<Keys> {
        let all = KvQuery::Range { start: Vec::new(), end: None, limit: u32::MAX }.encode();
        let reply = self.at(name, async move |node| node.query(&all).await).ok()?;
        let Ok(KvResponse::Entries { entries, .. }) = KvResponse::decode(&reply) else {
            panic!("unexpected answer {reply:?}");
        };
        Some(entries.into_iter().map(|(key, _)| key).collect())
    }

    /// Runs `work` on the machine of a node.
    fn at<T: 'static>(
        &mut self,
        name: Name,
        work: impl AsyncFnOnce(Consensus) -> T + 'static,
    ) -> T {
        let node = self.world.nodes.borrow()[name].clone();
        let result = Rc::new(RefCell::new(None));
        let cell = Rc::clone(&result);
        let working = async move { drop(cell.replace(Some(work(node).await))) };
        self.world.work.borrow_mut().insert(name, Box::pin(working));
        self.scenario.run_until(PATIENCE, || result.borrow().is_some()).expect("the work ends");
        result.take().unwrap()
    }

    fn stop(&mut self, name: Name) {
        self.scenario.crash(name);
        self.world.nodes.borrow_mut().remove(name);
    }

    fn start(&mut self, name: Name) {
        self.scenario.boot(name);
        self.wait_for_start(name);
    }

    fn wait_for_start(&mut self, name: Name) {
        let runs = || self.world.nodes.borrow().contains_key(name);
        self.scenario.run_until(PATIENCE, runs).expect("the node starts");
    }
}

async fn node(machine: Machine, name: Name, identity: Identity, world: Rc<World>) -> Outcome {
    let store = AnyStateMachine::in_memory(InMemory::new(KvStore));
    let config = RaftConfig { request_timeout: Duration::from_secs(3), ..RaftConfig::default() };
    let node = member::start(&machine, &identity, config, store, Default::default()).await?;
    if machine.boot() == 0 {
        node.bootstrap(member::members(&machine)).await?;
        while node.upgrade().await.is_err() {}
    }
    world.nodes.borrow_mut().insert(name, node);

    loop {
        let work = world.work.borrow_mut().remove(name);
        match work {
            Some(work) => work.await,
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

#[test]
fn old_copies_cost_no_acknowledged_write() {
    replay::soak("old_copies", sweep(2, 500), &[]);
}

#[test]
fn old_volume_causes_no_silent_loss() {
    replay::soak("old_volume", sweep(2, 500), &[7, 412]);
}
