//! Releases under kills, power cuts, partitions, damaged files and a replaced member.
//!
//! Two publishers put, stage, use and undo versions, and three followers switch between them.
//! `model.rs` says what must hold. `OCTOPII_LOG=debug` shows more of a failing seed.

mod fleet;
mod hotfix;
mod machines;
mod model;
mod publisher;
pub(super) mod rollouts;
pub(super) mod tree;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use octopii_raft::RaftConfig;
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, Rng, Scenario, Trace};
use octopii_transport::{ClusterAuthority, Identity, PeerRole, Rights};
use parking_lot::Mutex;

use self::machines::SPARE;
use self::model::{Model, NAME};
use super::setup::log;
use crate::member::{NODES, PORT};
use crate::replay;

const FOLLOWERS: [&str; 3] = ["web1", "web2", "web3"];
const PUBLISHERS: [&str; 2] = ["builder1", "builder2"];

const FAULTS: usize = 4;

/// A put waits a minute for a majority, and a follower pauses as long after a lasting error.
const PATIENCE: Duration = Duration::from_secs(180);

/// State shared between the test and the software of all machines.
#[derive(Default)]
struct World {
    model: Arc<Mutex<Model>>,
    /// Number of orders that the publishers can begin, and of those that have succeeded.
    wanted: Cell<u32>,
    succeeded: Cell<u32>,
    has_joined: Cell<bool>,
    is_ending: Cell<bool>,
    /// Number of publishers that have ended.
    idle: Cell<usize>,
    /// The head, once the members have repaired their copies.
    head: Cell<Option<u64>>,
}

struct Run<'a> {
    scenario: &'a mut Scenario,
    world: Rc<World>,
    authority: ClusterAuthority,
    rng: Rng,
    /// The machines that are in service.
    hosts: Vec<&'static str>,
    /// The only member that loses files or its disk. A second one could take the last copy of a
    /// version with it.
    unlucky: &'static str,
    replaced: Option<&'static str>,
}

pub(super) fn run(seed: u64) -> Trace {
    let (packet_faults, step) = (super::bad_network(seed), Duration::from_millis(10));
    Scenario::run(
        seed,
        Options { packet_faults, step, kept_events: 0, ..Options::default() },
        |scenario| {
            let _log = log();
            let mut run = Run::start(scenario);
            run.succeed();
            for _ in 0..FAULTS {
                run.inject_fault();
            }
            run.conclude();
            scenario.trace().clone()
        },
    )
}

impl<'a> Run<'a> {
    fn start(scenario: &'a mut Scenario) -> Self {
        let (mut rng, authority) = (scenario.rng("faults"), ClusterAuthority::generate().unwrap());
        let (world, unlucky) = (Rc::new(World::default()), rng.pick(&NODES));
        // Large files take most of the time of a seed.
        let large =
            rng.one_in(25).then(|| ("large".into(), tree::random_file(&mut rng, tree::LARGE)));
        world.model.lock().builds.push(tree::build(0, large.into_iter().collect(), &mut rng));
        let mut run =
            Self { scenario, world, authority, rng, hosts: Vec::new(), unlucky, replaced: None };
        for (name, id) in NODES.into_iter().zip(1..) {
            run.add(name, run.authority.issue(id).unwrap(), |machine, identity, world| {
                node(machine, identity, world, None)
            });
        }
        let rights = [Rights::default().with_follow(NAME), Rights::default().with_publish(NAME)];
        let [follows, publishes] = [0, 1].map(|at| {
            run.authority.issue_with(10 + at as u64, PeerRole::Client, &rights[at]).unwrap()
        });
        for name in FOLLOWERS {
            run.add(name, follows.clone(), |machine, identity, world| {
                machines::follower(machine, identity, Arc::clone(&world.model))
            });
            run.scenario.disk(name).record();
        }
        for name in PUBLISHERS {
            run.add(name, publishes.clone(), publisher::run);
        }
        run
    }

    fn add<F: Future<Output = Outcome> + 'static>(
        &mut self,
        name: &'static str,
        identity: Identity,
        software: impl Fn(Machine, Identity, Rc<World>) -> F + 'static,
    ) {
        let world = Rc::clone(&self.world);
        self.scenario
            .host(name, move |machine| software(machine, identity.clone(), Rc::clone(&world)));
        // A sync of the whole file system would hide a missing one of a single file.
        if !self.rng.one_in(3) {
            self.scenario.disk(name).distrust_file_system_sync();
        }
        self.world.model.lock().disks.insert(name.to_owned(), self.scenario.disk(name).clone());
        self.hosts.push(name);
    }

    /// Advances the simulation, and reads `current` on the followers that have written something.
    fn step(&mut self) {
        self.scenario.step();
        for name in FOLLOWERS {
            let disk = self.scenario.disk(name);
            let moments = disk.take_moments();
            disk.record();
            let mut model = self.world.model.lock();
            // A reader can also come between two calls of one step, and so can a power cut.
            for moment in &moments {
                let image = match self.rng.below(8) {
                    0 => moment.after_kill(),
                    1 => moment.after_crash(&moment.units(), &moment.units().random(&mut self.rng)),
                    _ => continue,
                };
                model.check_reader(name, &image).unwrap();
            }
            if !moments.is_empty() {
                model.check_reader(name, disk).unwrap();
                model.observe(name);
            }
        }
    }

    fn run_for(&mut self, millis: u64) {
        let end = self.scenario.elapsed() + Duration::from_millis(millis);
        while self.scenario.elapsed() < end {
            self.step();
        }
    }

    fn run_until(&mut self, what: &str, condition: impl Fn(&World) -> bool) {
        let end = self.scenario.elapsed() + PATIENCE;
        while !condition(&self.world) {
            assert!(self.scenario.elapsed() < end, "this has not happened: {what}");
            self.step();
        }
    }

    /// Gives one order after the other until one has succeeded.
    fn succeed(&mut self) {
        let (before, next) = (self.world.succeeded.get(), Cell::new(Duration::ZERO));
        self.run_until("an order succeeds", |world| {
            if octopii_testkit::world::elapsed() >= next.get() {
                next.set(octopii_testkit::world::elapsed() + Duration::from_secs(3));
                world.wanted.set(1);
            }
            world.succeeded.get() > before
        });
    }

    /// Causes a fault during one or two orders, and ends it after up to 2 s.
    fn inject_fault(&mut self) {
        let before = self.world.succeeded.get();
        self.world.wanted.set(1 + self.rng.below(2) as u32);
        match self.rng.below(8) {
            0 if self.replaced.is_none() => self.replace_member(),
            1 if self.hosts.contains(&self.unlucky) => {
                self.world.model.lock().damage(self.unlucky, &mut self.rng);
            }
            2 => self.world.model.lock().damage(self.rng.pick(&FOLLOWERS), &mut self.rng),
            _ => {}
        }
        let [delay, duration] = [700, 1800].map(|most| self.rng.below(most));
        self.run_for(delay);
        let (hosts, victim, kind) =
            (self.hosts.clone(), self.rng.pick(&self.hosts), self.rng.below(8));
        let others = || hosts.iter().filter(|other| **other != victim);
        tracing::info!("fault {kind} for {victim}");
        match kind {
            0 => self.scenario.kill(victim),
            1 | 2 => self.scenario.disk(victim).kill_after(self.rng.below(60)),
            3 | 4 => self.scenario.crash_after(victim, self.rng.below(60)),
            5 => hosts.iter().for_each(|name| self.scenario.crash(name)),
            6 => others().for_each(|other| self.scenario.partition(victim, other)),
            _ => {
                for other in others() {
                    if self.rng.one_in(2) {
                        self.scenario.partition(victim, other);
                    }
                }
            }
        }
        self.run_for(200 + duration);
        tracing::info!("the fault ends");
        others().for_each(|other| self.scenario.repair(victim, other));
        self.scenario.disk(victim).cancel_scheduled_end();
        for name in hosts {
            if !self.scenario.is_up(name) {
                self.read_after_restart(name);
                self.scenario.boot(name);
            }
        }
        if self.world.succeeded.get() == before {
            self.succeed();
        }
    }

    fn read_after_restart(&self, name: &str) {
        if FOLLOWERS.contains(&name) {
            let mut model = self.world.model.lock();
            model.check_reader(name, self.scenario.disk(name)).unwrap();
            model.observe(name);
        }
    }

    /// Starts the spare machine as the successor of a member, which may have lost its disk.
    fn replace_member(&mut self) {
        let at = self.rng.below(3) as usize;
        tracing::info!("{SPARE} replaces {}", NODES[at]);
        self.replaced = Some(NODES[at]);
        if NODES[at] == self.unlucky {
            self.erase(self.unlucky);
        }
        let software =
            move |machine, identity, world| node(machine, identity, world, Some(at as u64 + 1));
        self.add(SPARE, self.authority.issue(4).unwrap(), software);
    }

    fn erase(&mut self, name: &str) {
        self.scenario.crash(name);
        self.scenario.disk(name).erase();
        self.hosts.retain(|host| *host != name);
        self.world.model.lock().erased = Some(name.to_owned());
    }

    /// Without further orders, the members repair their copies, and all followers reach the head.
    fn conclude(&mut self) {
        self.world.wanted.set(0);
        if let Some(old) = self.replaced {
            self.run_until("the spare replaces a member", |world| world.has_joined.get());
            self.erase(old);
        }
        self.world.is_ending.set(true);
        self.run_until("every member holds every version", |world| world.head.get().is_some());
        self.run_until("every follower reaches the head", |world| {
            let model = world.model.lock();
            world
                .head
                .get()
                .is_some_and(|head| FOLLOWERS.iter().all(|name| model.has_reached(name, head)))
        });
        self.world.model.lock().check_orders(self.world.head.get().unwrap()).unwrap();
        tracing::info!("{} orders have succeeded", self.world.succeeded.get());
    }
}

async fn node(
    machine: Machine,
    identity: Identity,
    world: Rc<World>,
    replaces: Option<u64>,
) -> Outcome {
    // Heartbeats are most of the work of an idle cluster. A new member often begins with a
    // snapshot.
    let raft = RaftConfig {
        heartbeat_interval: Duration::from_millis(300),
        election_timeout_min: Duration::from_millis(400),
        election_timeout_max: Duration::from_millis(700),
        snapshot_every: 40,
        keep_bytes: 0,
        ..RaftConfig::default()
    };
    let node = machines::start_node(&machine, identity, machine.bind(PORT).await?, raft).await?;
    while replaces.is_some() && !world.has_joined.get() {
        match Box::pin(node.join_cluster(&machines::addresses(&machine)[..NODES.len()], replaces))
            .await
        {
            Ok(is_voter) => world.has_joined.set(is_voter),
            Err(error) => tracing::info!("{SPARE} cannot join yet: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    std::future::pending().await
}

#[test]
fn releases_survive_chaos() {
    // Seed 5 interrupts a hook, which must run again.
    replay::soak("releases", sweep(1, 5), &[5, 1415]);
}
