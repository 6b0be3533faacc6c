//! The key-value store under crashes, power cuts, partitions, slow and full disks, replaced members,
//! reused ids and a wiped first node. Reports of closed ports are often false or lost.
//!
//! Each node runs clients with transactions, reads, leases and a watch. `model` compares every
//! reply with the committed log. `linearizability` checks one key without any knowledge of the log.
//! At the end, `verdict` checks what the cluster says about itself.

mod history;
mod linearizability;
mod model;
mod reused;
mod verdict;
mod wiped;
mod workload;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_raft::{AnyStateMachine, Consensus, RaftConfig};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, Rng, Scenario, Trace};
use octopii_transport::{ClusterAuthority, Identity};
use tokio::time::sleep;

use self::history::{History, RecordingStore};
use crate::{member, replay};

/// The first three form the cluster. The others replace members.
const HOSTS: [&str; 5] = ["node1", "node2", "node3", "node4", "node5"];

const FAULTS: usize = 12;
const PATIENCE: Duration = Duration::from_secs(60);

/// State shared between the test and the software of all nodes.
#[derive(Default)]
struct World {
    history: Arc<Mutex<History>>,
    nodes: [Node; HOSTS.len()],
    /// Positions of a member and of its successor, until the change is done.
    replacement: Cell<Option<(usize, usize)>>,
    /// Identity of the first node after the loss of its disk. With a new key, it cannot reset old
    /// connections.
    wiped_identity: OnceCell<Identity>,
    wiped_state: Cell<wiped::State>,
    reuse: reused::Reuse,
    is_ending: Cell<bool>,
}

impl World {
    /// Gives all nodes a busy storage system, on which each sync takes up to a second.
    fn slow_down_disks(&self, rng: &mut Rng) {
        let shortest = 100 + rng.below(800);
        self.nodes.iter().for_each(|node| node.sync_time.set(shortest..shortest + 100));
    }

    fn reset_disks(&self) {
        self.nodes.iter().for_each(|node| node.sync_time.reset());
    }
}

#[derive(Default)]
struct Node {
    consensus: RefCell<Option<Consensus>>,
    sync_time: member::SyncTime,
    has_full_disk: Cell<bool>,
    is_stopping: Cell<bool>,
    has_ended: Cell<bool>,
    errands: verdict::Errands,
}

pub(super) fn run(seed: u64) -> Trace {
    run_with(seed, FAULTS)
}

/// Checks only the verdict, which takes a fraction of the time.
pub(super) fn run_verdict(seed: u64) -> Trace {
    run_with(seed, 0)
}

fn run_with(seed: u64, faults: usize) -> Trace {
    let packet_faults = super::bad_network(seed);
    Scenario::run(seed, Options { packet_faults, ..Options::default() }, move |scenario| {
        let (world, authority) = (Rc::new(World::default()), ClusterAuthority::generate().unwrap());
        for (name, id) in HOSTS.into_iter().zip(1..) {
            let (identity, world) = (authority.issue(id).unwrap(), Rc::clone(&world));
            scenario.host(name, move |machine| node(machine, identity.clone(), Rc::clone(&world)));
        }
        let (mut rng, mut members, mut spares) =
            (scenario.rng("faults"), [0, 1, 2], 3..HOSTS.len());
        if faults > 0 && seed.is_multiple_of(4) {
            reused::grow_and_wipe_first_node(scenario, &world);
        }
        for _ in 0..faults {
            let goal = world.history.lock().unwrap().acknowledged + 10 + rng.below(30);
            let works = || {
                world.history.lock().unwrap().acknowledged >= goal
                    && world.replacement.get().is_none()
                    && world.reuse.is_done()
            };
            scenario.run_until(PATIENCE, works).expect("the cluster works after a fault");
            let leads = |at: &usize| {
                world.nodes[*at].consensus.borrow().as_ref().is_some_and(Consensus::is_leader)
            };
            let leader = match members.into_iter().find(leads) {
                Some(leader) if rng.one_in(2) => Some(leader),
                _ => None,
            };
            let victim = leader.unwrap_or(members[rng.below(3) as usize]);
            if rng.one_in(8) {
                reused::wipe_and_remove(scenario, &world, members[rng.below(3) as usize]);
                scenario.run_for(Duration::from_millis(rng.below(400)));
            } else if rng.one_in(5)
                && let Some(spare) = spares.next()
            {
                if members[0] == 0 && rng.one_in(2) {
                    world.wiped_identity.get_or_init(|| authority.issue(1).unwrap());
                    wiped::wipe_first_node(scenario, &world, rng.one_in(2));
                    world.replacement.set(Some((std::mem::replace(&mut members[0], spare), spare)));
                    continue;
                }
                world.replacement.set(Some((
                    std::mem::replace(&mut members[rng.below(3) as usize], spare),
                    spare,
                )));
                scenario.run_for(Duration::from_millis(rng.below(400)));
            }
            inject_fault(scenario, &world, victim, &mut rng);
        }
        world.is_ending.set(true);
        let ended = || members.iter().all(|at| world.nodes[*at].has_ended.get());
        scenario.run_until(PATIENCE, ended).expect("all members answer, and all leases expire");
        let history = world.history.lock().unwrap();
        model::check(&history);
        assert!(linearizability::check(&history.register), "the register is not linearizable");
        drop(history);
        verdict::check(scenario, &world, members);
        scenario.trace().clone()
    })
}

/// Causes a fault, and ends it after up to 2 s more.
fn inject_fault(scenario: &mut Scenario, world: &World, victim: usize, rng: &mut Rng) {
    let (name, node) = (HOSTS[victim], &world.nodes[victim]);
    let others = || HOSTS.into_iter().filter(|other| *other != name);
    let shrink = |scenario: &Scenario, bytes| {
        world.history.lock().unwrap().short.insert(name);
        scenario.disk(name).set_capacity(bytes);
    };
    match rng.below(14) {
        0 => scenario.disk(name).kill_after(rng.below(60)),
        1 => scenario.crash_after(name, rng.below(60)),
        2 => HOSTS.into_iter().for_each(|name| scenario.crash(name)),
        3 | 4 => others().for_each(|other| scenario.partition(name, other)),
        5 => {
            for other in others() {
                if rng.one_in(2) {
                    scenario.partition(name, other);
                }
            }
        }
        6 => node.sync_time.set(0..600),
        // The store refuses to grow. The node must neither stop nor need a restart.
        7 => shrink(scenario, 48 << 20),
        8 if scenario.is_up(name) => scenario.kill(name),
        // To the others, a living node looks killed. In one case it still reaches them.
        8 | 9 => {
            for other in others() {
                if !rng.one_in(4) {
                    scenario.reject(other, name);
                }
            }
        }
        10 => others().for_each(|other| {
            scenario.reject(other, name);
            scenario.reject(name, other);
        }),
        11 => node.is_stopping.set(true),
        12 => fail_over_on_slow_disks(scenario, world, victim, rng),
        _ => {
            // The larger disk has room for the log, but not for checkpoints.
            shrink(scenario, if rng.one_in(2) { 0 } else { 8 << 20 });
            node.has_full_disk.set(true);
        }
    }
    scenario.run_for(Duration::from_millis(200 + rng.below(1800)));
    others().for_each(|other| scenario.repair(name, other));
    world.reset_disks();
    scenario.disk(name).cancel_scheduled_end();
    scenario.disk(name).set_capacity(1 << 40);
    if node.has_full_disk.take() | node.is_stopping.take() {
        scenario.kill(name);
    }
    boot_stopped_nodes(scenario, world);
}

fn boot_stopped_nodes(scenario: &mut Scenario, world: &World) {
    for (name, node) in HOSTS.into_iter().zip(&world.nodes) {
        if !scenario.is_up(name) {
            node.consensus.take();
            scenario.boot(name);
        }
    }
}

/// Restarts the `victim` or all nodes on slow disks, and waits until the cluster works on them.
fn fail_over_on_slow_disks(scenario: &mut Scenario, world: &World, victim: usize, rng: &mut Rng) {
    world.slow_down_disks(rng);
    let victims = if rng.one_in(3) { 0..HOSTS.len() } else { victim..victim + 1 };
    victims.for_each(|at| scenario.crash(HOSTS[at]));
    scenario.run_for(Duration::from_millis(rng.below(2000)));
    boot_stopped_nodes(scenario, world);

    let goal = world.history.lock().unwrap().acknowledged + 3;
    let works = || world.history.lock().unwrap().acknowledged >= goal;
    scenario.run_until(PATIENCE, works).expect("the cluster works on slow disks");
}

async fn node(machine: Machine, identity: Identity, world: Rc<World>) -> Outcome {
    let node = &world.nodes[identity.node_id() as usize - 1];
    // Checkpoints, snapshots in several segments and compacted watches are frequent with these
    // limits.
    let config = RaftConfig {
        snapshot_every: 15,
        keep_bytes: 20_000,
        history_bytes: 4000,
        snapshot_rate: 3000,
        ..RaftConfig::default()
    };
    if identity.node_id() == 1
        && let Some(identity) = world.wiped_identity.get()
    {
        return wiped::run(&machine, identity, config, &world).await;
    }
    let store = RecordingStore { machine: machine.clone(), history: Arc::clone(&world.history) };
    let store = AnyStateMachine::on_disk(store);
    let consensus =
        match member::start(&machine, &identity, config, store, node.sync_time.clone()).await {
            Err(_) if node.has_full_disk.get() => std::future::pending().await,
            started => started?,
        };
    node.consensus.replace(Some(consensus.clone()));
    let is_initial =
        member::NODES.contains(&machine.name()) && !world.reuse.has(consensus.node_id());
    if is_initial && consensus.status().members.is_empty() {
        world.reuse.bootstrap(&machine, &consensus).await?;
    }
    let working = async {
        workload::run(&machine, &consensus, &world.history, &world.is_ending).await;
        node.has_ended.set(true);
        std::future::pending().await
    };
    tokio::select! {
        biased;
        never = working => never,
        stopped = administer(&machine, &consensus, &world) => stopped,
    }
}

/// Carries out errands, and replacements while this node leads. Fails if consensus stops without a
/// full disk, or if it accuses a member.
async fn administer(machine: &Machine, consensus: &Consensus, world: &World) -> Outcome {
    loop {
        sleep(Duration::from_millis(100)).await;
        if world.nodes[consensus.node_id() as usize - 1].is_stopping.get() {
            consensus.shutdown().await;
            return std::future::pending().await;
        }
        world.nodes[consensus.node_id() as usize - 1].errands.run(consensus).await;
        let may_stop = world.nodes[consensus.node_id() as usize - 1].has_full_disk.get();
        if let Some(reason) = consensus.status().stopped
            && !may_stop
        {
            return Err(format!("{} has stopped: {reason}", machine.name()).into());
        }
        let faults = consensus.member_faults();
        assert!(faults.differences.is_empty() && faults.reverted.is_empty(), "{faults:?}");
        world.reuse.administer(machine, consensus).await;
        if let Some((old, new)) = world.replacement.get()
            && consensus.is_leader()
            && consensus
                .add_learner(new as u64 + 1, machine.lookup(HOSTS[new], member::PORT))
                .await
                .is_ok()
            && consensus.replace(old as u64 + 1, new as u64 + 1).await.is_ok()
        {
            world.replacement.update(|pending| pending.filter(|pending| *pending != (old, new)));
        }
    }
}

#[test]
fn store_survives_chaos() {
    // One seed takes as long as a hundred other tests.
    replay::soak("chaos", sweep(0, 16), &[101]);
}

#[test]
fn verdict_can_be_believed() {
    replay::soak("verdict", sweep(2, 20), &[]);
}
