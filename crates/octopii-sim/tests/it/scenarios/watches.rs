//! Pushed watches of whole nodes and of a client, while nodes crash and are cut off.
//!
//! The scenario is short, so that thousands of seeds take minutes.

mod workload;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use octopii::{Client, Config, IdentitySource, Kv, OctopiiNode, OctopiiRuntime};
use octopii_raft::RaftConfig;
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, Rng, Scenario, Trace};
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Identity, PeerRole};

use crate::member::{self, NODES, PORT};
use crate::replay;

const CLIENT: &str = "client";
const FAULTS: usize = 2;
const PATIENCE: Duration = Duration::from_secs(30);

/// State shared between the test and the software of all machines.
#[derive(Default)]
struct World {
    nodes: [RefCell<Option<OctopiiNode>>; NODES.len()],
    watches: workload::Record,
    is_ending: Cell<bool>,
    /// Number of machines whose workloads have ended.
    ended: Cell<usize>,
}

pub(super) fn run(seed: u64) -> Trace {
    let packet_faults = super::bad_network(seed);
    Scenario::run(
        seed,
        Options { packet_faults, kept_events: 200, ..Options::default() },
        |scenario| {
            let (world, authority) =
                (Rc::new(World::default()), ClusterAuthority::generate().unwrap());
            let mut rng = scenario.rng("faults");
            let raft = raft_config(&mut rng);
            for (name, id) in NODES.into_iter().zip(1..) {
                let (identity, raft, world) =
                    (authority.issue(id).unwrap(), raft.clone(), Rc::clone(&world));
                scenario.host(name, move |machine| {
                    node(machine, identity.clone(), raft.clone(), Rc::clone(&world))
                });
            }
            let (identity, shared) =
                (authority.issue_as(9, PeerRole::Client).unwrap(), Rc::clone(&world));
            scenario
                .host(CLIENT, move |machine| client(machine, identity.clone(), Rc::clone(&shared)));
            wait_for_progress(scenario, &world, 2);
            for _ in 0..FAULTS {
                inject_fault(scenario, &world, &mut rng);
            }
            world.is_ending.set(true);
            scenario
                .run_until(PATIENCE, || world.ended.get() == NODES.len() + 1)
                .expect("all workloads end");
            scenario.trace().clone()
        },
    )
}

/// Elections are quick. Snapshots, full queues of watches and compacted watches are frequent.
fn raft_config(rng: &mut Rng) -> RaftConfig {
    RaftConfig {
        heartbeat_interval: Duration::from_millis(80),
        election_timeout_min: Duration::from_millis(100),
        election_timeout_max: Duration::from_millis(160),
        request_timeout: Duration::from_millis(600),
        snapshot_every: 3 + rng.below(12),
        keep_bytes: 0,
        history_bytes: 400 + rng.below(800),
        ..RaftConfig::default()
    }
}

/// Waits until the client has seen the changes of `count` further commands.
fn wait_for_progress(scenario: &mut Scenario, world: &World, count: u64) {
    let goal = world.watches.latest() + count;
    scenario
        .run_until(PATIENCE, || world.watches.seen_by_client() >= goal)
        .expect("the client sees new changes");
}

/// Causes a fault and ends it. The client must get along without one node meanwhile.
fn inject_fault(scenario: &mut Scenario, world: &World, rng: &mut Rng) {
    let leads = |at: &usize| world.nodes[*at].borrow().as_ref().is_some_and(OctopiiNode::is_leader);
    let leader = match (0..NODES.len()).find(leads) {
        Some(leader) if rng.one_in(2) => Some(leader),
        _ => None,
    };
    let at = leader.unwrap_or(rng.below(NODES.len() as u64) as usize);
    let victim = NODES[at];
    let others = || NODES.into_iter().chain([CLIENT]).filter(move |other| *other != victim);
    match rng.below(6) {
        0 if rng.one_in(2) => scenario.kill(victim),
        0 => scenario.crash(victim),
        1 => scenario.partition(victim, CLIENT),
        2 => others().for_each(|other| scenario.partition(victim, other)),
        // The node still answers the client.
        _ => others()
            .filter(|other| *other != CLIENT)
            .for_each(|other| scenario.partition(victim, other)),
    }
    if rng.one_in(2) {
        scenario.run_for(Duration::from_millis(rng.below(400)));
    } else {
        wait_for_progress(scenario, world, 1 + rng.below(4));
    }
    others().for_each(|other| scenario.repair(victim, other));
    if !scenario.is_up(victim) {
        world.nodes[at].take();
        scenario.boot(victim);
    }
    scenario.run_for(Duration::from_millis(rng.below(100)));
}

fn small_buffers() -> Config {
    let mut config = Config::new("/data");
    config.wal.segment_size = Some(64 << 10);
    // Room for about four events.
    config.watches.buffer = 900;
    config
}

async fn node(machine: Machine, identity: Identity, raft: RaftConfig, world: Rc<World>) -> Outcome {
    let at = identity.node_id() as usize - 1;
    let config = Config {
        bind: machine.lookup(machine.name(), PORT),
        members: member::members(&machine)
            .into_iter()
            .map(|(id, addr)| (id, addr.into()))
            .collect(),
        identity: IdentitySource::Identity(identity),
        raft,
        ..small_buffers()
    };
    let builder = OctopiiNode::builder(config)
        .vfs(machine.vfs())
        .socket(machine.bind(PORT).await?, machine.rng_seed("quic"))
        .disk_state_machine(world.watches.store(&machine));
    let node = builder.start(&OctopiiRuntime::from_executor(machine.executor())).await?;
    world.nodes[at].replace(Some(node.clone()));
    work(&machine, &node.kv(), &world).await
}

async fn client(machine: Machine, identity: Identity, world: Rc<World>) -> Outcome {
    let options = EndpointOptions {
        socket: Some(machine.bind(PORT).await?),
        rng_seed: Some(machine.rng_seed("quic")),
        ..EndpointOptions::default()
    };
    let endpoint = Endpoint::bind(&machine.executor(), &identity, options)?;
    let nodes = member::members(&machine).into_values().map(Into::into).collect();
    let client = Client::on_endpoint(endpoint, nodes, Duration::from_secs(2), &small_buffers());
    work(&machine, &client.kv(), &world).await
}

/// Runs the workload of one machine. It ends soon after `is_ending`.
async fn work(machine: &Machine, kv: &Kv, world: &World) -> Outcome {
    workload::run(machine, kv, &world.watches, &world.is_ending, machine.name() == CLIENT).await;
    world.ended.update(|ended| ended + 1);
    std::future::pending().await
}

#[test]
fn watches_survive_chaos() {
    replay::soak("watches", sweep(4, 20), &[]);
}
