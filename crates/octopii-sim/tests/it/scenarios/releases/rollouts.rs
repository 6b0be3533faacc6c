//! Rollouts of good, failing, hanging and oversized versions, while machines die, links break and
//! disks fill.
//!
//! `rollouts/model.rs` says what must hold during a rollout. After each one, every follower must
//! serve the head. After a rollback, that must be the version that has run before.

mod model;
mod software;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use octopii::release::{Batch, Release, RolloutState};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Options, Rng, Scenario, Trace};
use octopii_transport::{ClusterAuthority, PeerRole, Rights};
use parking_lot::Mutex;

use self::model::{Behaviour, Model};
use super::model::{NAME, current};
use super::{PATIENCE, log, node};
use crate::member::NODES;
use crate::replay;

const FOLLOWERS: [&str; 4] = ["web1", "web2", "web3", "web4"];

/// The follower with room for three versions, of which it keeps two.
const SMALL: &str = "web2";

/// Size of a version. It exceeds the reserve of a follower.
const PAYLOAD: u64 = 80_000;

const ROUNDS: u8 = 3;

/// Space that a node leaves free on its disk.
const LEFT_FREE: u64 = 512 << 20;

#[derive(Debug, Clone, Copy)]
enum Request {
    /// Publishes the build with this number. Without a batch, all followers switch at once.
    Put {
        build: u8,
        batch: Option<Batch>,
        undoes_on_failure: bool,
    },
    /// Publishes a build that no member has room for.
    PutOversized,
    Use {
        version: u64,
        batch: Option<Batch>,
    },
    /// Cancels the rollout, unless it has ended.
    Undo,
}

/// State shared between the test and the operator.
#[derive(Default)]
struct World {
    model: Arc<Mutex<Model>>,
    /// The operator clears it when the request has succeeded, and `release` shows its effect.
    request: Cell<Option<Request>>,
    release: RefCell<Option<Release>>,
}

struct Run<'a> {
    scenario: &'a mut Scenario,
    world: Rc<World>,
    rng: Rng,
}

pub(in crate::scenarios) fn run(seed: u64) -> Trace {
    let packet_faults = crate::scenarios::bad_network(seed);
    let options = Options {
        packet_faults,
        step: Duration::from_millis(10),
        kept_events: 0,
        ..Options::default()
    };
    Scenario::run(seed, options, |scenario| {
        let _log = log();
        let mut run = Run::start(scenario);
        run.request(Request::Put { build: 0, batch: None, undoes_on_failure: false });
        run.converge();
        if run.rng.one_in(4) {
            run.refuse_oversized();
        }
        for build in 1..=ROUNDS {
            run.roll_out(build);
        }
        scenario.trace().clone()
    })
}

impl World {
    fn state(&self) -> Option<RolloutState> {
        Some(self.release.borrow().as_ref()?.rollout()?.state())
    }

    fn head(&self) -> Option<u64> {
        self.release.borrow().as_ref()?.current()
    }
}

impl<'a> Run<'a> {
    fn start(scenario: &'a mut Scenario) -> Self {
        let authority = ClusterAuthority::generate().unwrap();
        let world = Rc::new(World::default());
        for (name, id) in NODES.into_iter().zip(1..) {
            let identity = authority.issue(id).unwrap();
            scenario
                .host(name, move |machine| node(machine, identity.clone(), Rc::default(), None));
        }
        let follows = authority
            .issue_with(10, PeerRole::Client, &Rights::default().with_follow(NAME))
            .unwrap();
        for name in FOLLOWERS {
            let identity = follows.clone();
            let model = Arc::clone(&world.model);
            scenario.host(name, move |machine| {
                software::follower(machine, identity.clone(), Arc::clone(&model))
            });
        }
        let identity = authority
            .issue_with(11, PeerRole::Client, &Rights::default().with_publish(NAME))
            .unwrap();
        let shared = Rc::clone(&world);
        scenario.host("operator", move |machine| {
            software::operator(machine, identity.clone(), Rc::clone(&shared))
        });
        let rng = scenario.rng("faults");
        let run = Self { scenario, world, rng };
        run.restore_disks();
        run
    }

    /// Rolls a version out during one fault, and then does what an operator would.
    fn roll_out(&mut self, build: u8) {
        let one = self.rng.pick(&FOLLOWERS);
        let behaviour = self.rng.pick(&[
            Behaviour::Good,
            Behaviour::Good,
            Behaviour::Good,
            Behaviour::Fails(None),
            Behaviour::Fails(Some(one)),
            Behaviour::Fails(FOLLOWERS.last().copied()),
            Behaviour::Hangs(None),
            Behaviour::Hangs(Some(one)),
            Behaviour::IsRefused(Some(one)),
        ]);
        let (batch, places) =
            self.rng.pick(&[(Batch::Count(1), 1), (Batch::Count(2), 2), (Batch::Percent(60), 2)]);
        let undoes_on_failure = self.rng.one_in(2);
        let before = self.world.head();
        if self.rng.one_in(5) {
            self.publish_refused_head(ROUNDS + build);
        }
        tracing::info!(
            "build {build} is {behaviour:?}, in batches of {places}; undo on failure: {undoes_on_failure}"
        );
        self.world.model.lock().begin_rollout(build, behaviour, places);
        self.world.model.lock().expect_rollback_to(before.filter(|_| undoes_on_failure));
        let is_full = self.rng.one_in(10);
        if is_full {
            self.fill_disk();
        }
        self.request(Request::Put { build, batch: Some(batch), undoes_on_failure });
        let is_harmless = self.inject_fault(behaviour) && !is_full;
        self.run_until("the rollout ends or halts", |world| {
            world.state() != Some(RolloutState::Running)
        });

        let state = self.world.state();
        if behaviour != Behaviour::Good && self.world.model.lock().has_failed() {
            assert_ne!(state, Some(RolloutState::Done), "a failure has not stopped the rollout");
        }
        if behaviour == Behaviour::Good && is_harmless {
            assert_eq!(state, Some(RolloutState::Done), "{:?}", self.world.release);
        }
        assert!(
            !(undoes_on_failure && state == Some(RolloutState::Halted)),
            "the rollout is not undone"
        );
        match state {
            Some(RolloutState::Halted) => self.resolve_halt(behaviour, places),
            Some(RolloutState::Undone | RolloutState::Cancelled) => {
                assert_eq!(self.world.head(), before, "the rollback ends at another version");
            }
            _ => {}
        }
        // The way back must not need any space.
        if self.world.head() != before {
            self.restore_disks();
        }
        self.converge();
        self.restore_disks();
    }

    /// Makes a version the head that fails every check, so that the followers serve another one.
    fn publish_refused_head(&mut self, build: u8) {
        self.world.model.lock().set_behaviour(build, Behaviour::IsRefused(None));
        self.request(Request::Put { build, batch: None, undoes_on_failure: false });
        self.run_until("every follower refuses the head", |world| {
            let release = world.release.borrow();
            let errors = release.iter().flat_map(Release::followers).filter_map(|it| it.error());
            errors.filter(|error| error.contains("it is refused")).count() == FOLLOWERS.len()
        });
    }

    /// Causes a fault at some point of a rollout, and ends it. Returns whether a good version must
    /// pass all the same.
    fn inject_fault(&mut self, behaviour: Behaviour) -> bool {
        let delay = self.rng.below(1500);
        self.run_for(delay);
        let kind = self.rng.below(10);
        let victim = if kind < 3 { self.rng.pick(&NODES) } else { self.rng.pick(&FOLLOWERS) };
        let others = || NODES.into_iter().chain(FOLLOWERS).filter(|other| *other != victim);
        tracing::info!("fault {kind} for {victim}");
        match kind {
            0 | 3 => self.scenario.kill(victim),
            1 | 4 => self.scenario.crash_after(victim, self.rng.below(40)),
            2 | 5 => others().for_each(|other| self.scenario.partition(victim, other)),
            6 => self.fill_disk(),
            7 => {
                self.world.model.lock().expect_rollback_to(None);
                self.request(Request::Undo);
            }
            _ => return true,
        }
        // After 30 s, a rollout goes on without a follower. A version that fails only there would
        // then become the head.
        let is_long = (3..6).contains(&kind) && self.rng.one_in(6) && !behaviour.hits_only(victim);
        let duration = if is_long { 34_000 } else { 200 + self.rng.below(1800) };
        self.run_for(duration);
        tracing::info!("the fault ends");
        others().for_each(|other| self.scenario.repair(victim, other));
        self.scenario.disk(victim).cancel_scheduled_end();
        if !self.scenario.is_up(victim) {
            self.scenario.boot(victim);
        }
        kind < 3 || (kind == 5 && !is_long)
    }

    /// Continues, overrides or cancels a halted rollout.
    fn resolve_halt(&mut self, behaviour: Behaviour, places: usize) {
        let version = self.world.release.borrow().as_ref().unwrap().rollout().unwrap().version();
        let pause = self.rng.below(1000);
        self.run_for(pause);
        match self.rng.below(3) {
            0 => {
                self.run_until("all followers are back in the status", |world| {
                    let release = world.release.borrow();
                    release.as_ref().unwrap().followers().len() == FOLLOWERS.len()
                });
                self.world.model.lock().continue_rollout();
                self.request(Request::Use { version, batch: Some(Batch::Count(places as u32)) });
                self.run_until("the rollout ends or halts again", |world| {
                    world.state() != Some(RolloutState::Running)
                });
            }
            1 if behaviour == Behaviour::Good => {
                self.world.model.lock().end_rollout();
                self.request(Request::Use { version, batch: None });
            }
            _ => {}
        }
        self.request(Request::Undo);
    }

    fn refuse_oversized(&mut self) {
        for name in NODES {
            let disk = self.scenario.disk(name);
            disk.set_capacity(disk.used() + LEFT_FREE + 2 * PAYLOAD);
        }
        self.request(Request::PutOversized);
        self.restore_disks();
    }

    fn fill_disk(&mut self) {
        let name = self.rng.pick(&FOLLOWERS);
        tracing::info!("the disk of {name} is full");
        let disk = self.scenario.disk(name);
        disk.set_capacity(disk.used());
    }

    fn restore_disks(&self) {
        for name in NODES.into_iter().chain(FOLLOWERS) {
            self.scenario.disk(name).set_capacity(if name == SMALL {
                4 * PAYLOAD
            } else {
                1 << 40
            });
        }
    }

    /// Waits until every follower serves the head, and has completed its command.
    fn converge(&mut self) {
        self.run_until("every follower ends at the head", |world| {
            let model = world.model.lock();
            let release = world.release.borrow();
            let followers = release.as_ref().map_or(&[][..], Release::followers);
            let has_confirmed =
                followers.iter().filter(|it| it.current() == world.head() && it.ready()).count();
            has_confirmed == FOLLOWERS.len()
                && world.head().is_some_and(|head| model.all_serve(head))
        });
        self.world.model.lock().end_rollout();
    }

    fn request(&mut self, request: Request) {
        tracing::info!("{request:?}");
        self.world.request.set(Some(request));
        self.run_until("the request succeeds", |world| world.request.get().is_none());
    }

    fn step(&mut self) {
        self.scenario.step();
        for name in FOLLOWERS.into_iter().filter(|name| self.scenario.is_up(name)) {
            if let Some(version) = current(self.scenario.disk(name)) {
                self.world.model.lock().see_link(name, version).unwrap();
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
            assert!(
                self.scenario.elapsed() < end,
                "this has not happened: {what}\n{:#?}",
                self.world.release
            );
            self.step();
        }
    }
}

#[test]
fn rollouts_keep_their_batches() {
    replay::soak("rollouts", sweep(1, 10), &[]);
}
