//! Calls, transfers and consensus share nodes with small limits, and none starves another.
//!
//! Each seed draws the limits, and each kind of load from nothing up to twice its limit
//! (`plan.rs`). The application holds its streams, calls and consumers open, while a member is cut
//! off until it needs a snapshot. Before the application lets go, that member must catch up, a
//! release must reach every member, and each operation that has room must end (`demand.rs`).
//! Afterwards every operation must end, and everything that was acknowledged must be there.
//!
//! One node fills a slow link with a stream, and sends a file beside it (`slow_link.rs`). Some seeds
//! use host names (`names.rs`), have a dead replica (`dead_peer.rs`), or take the descriptors of a
//! member (`open_files.rs`).
//!
//! At all times, the leader stays, the locks stay held, and memory is bounded (`watchdog.rs`).
//! `calls.rs` and `transfers.rs` say which errors are right for which operation.
//!
//! Blocking work runs inline in the simulator, so blocked threads need tests with real threads.
//! `OCTOPII_LOG=debug` shows more of a failing seed.

mod calls;
mod cluster_work;
mod consumers;
mod dead_peer;
mod demand;
mod machines;
mod names;
mod open_files;
mod plan;
mod slow_link;
mod transfers;
mod watchdog;
mod world;

use std::rc::Rc;
use std::time::Duration;

use octopii::metrics::EventKind;
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Options, Scenario, Trace};
use octopii_vfs::internal::read_file;

use self::cluster_work::{LOCK_TTL, release_content, release_dir};
use self::plan::{ABSENT, DISTANT, FOLLOWER, LAGGARD, LEADER, Plan, Shortage, WORKER};
use self::watchdog::Watchdog;
use self::world::{Phase, World};
use super::releases::tree;
use super::setup;
use crate::member::NODES;
use crate::replay;

/// Time limit of each wait. The load is held for less than 20 s in all, because a node lets a fetch
/// wait that long for a slot, and a push 30 s.
const PATIENCE: Duration = Duration::from_secs(12);

/// The time that a datagram takes between [`DISTANT`] and the other nodes.
const LONG_LINK: Duration = Duration::from_millis(400);

/// Number of entries that the laggard must miss. Datagrams that are sent again after the partition
/// carry fewer.
const MISSED_ENTRIES: u64 = 30;

struct Run<'a> {
    scenario: &'a mut Scenario,
    world: Rc<World>,
    watchdog: Watchdog,
}

pub(super) fn run(seed: u64) -> Trace {
    // The network loses nothing, so that only the load can explain an election or an error.
    let step = Duration::from_millis(10);
    Scenario::run(seed, Options { step, kept_events: 0, ..Options::default() }, |scenario| {
        let _log = setup::log();
        let mut run = Run::start(scenario);

        let dead_peer = run.world.plan.dead_peer;
        if let Some(dead) = dead_peer {
            run.scenario.partition(ABSENT, dead.user);
        }
        run.world.enter(Phase::Loaded);
        run.run_for(Duration::from_millis(500));
        run.cut_off_laggard();
        run.expect_progress_under_load();

        if let Some(dead) = dead_peer {
            run.scenario.repair(ABSENT, dead.user);
        }
        run.world.enter(Phase::Unloaded);
        run.expect_all_to_end();
        run.check_disks();
        run.take_descriptors();

        run.world.assert_no_violations();
        scenario.trace().clone()
    })
}

impl<'a> Run<'a> {
    /// Starts all machines, and waits until the cluster has its leader and the locks are held.
    fn start(scenario: &'a mut Scenario) -> Self {
        let plan = Plan::draw(&mut scenario.rng("plan"));
        tracing::info!("{plan}");
        let world = Rc::new(World::new(plan));
        machines::add_all(scenario, &world);
        for name in NODES.into_iter().chain([WORKER]) {
            scenario.set_latency(name, DISTANT, LONG_LINK);
        }

        scenario.run_until(PATIENCE, || world.has_cluster()).expect("the cluster forms");
        world.enter(Phase::Formed);
        scenario.run_until(PATIENCE, || world.holds_locks()).expect("the locks are free");
        let watchdog = Watchdog::new(&world);
        Self { scenario, world, watchdog }
    }

    /// Separates the laggard from the other members, until the leader has purged entries that it
    /// lacks. The partition is too short to end a connection, so their load stays open.
    fn cut_off_laggard(&mut self) {
        let held = self.world.status(LEADER).last_log.unwrap();
        self.scenario.partition(LAGGARD, LEADER);
        self.scenario.partition(LAGGARD, FOLLOWER);
        self.world.enter(Phase::CutOff);

        self.run_for(self.world.plan.shortest_partition);
        let is_purged = |world: &World| world.status(LEADER).purged > Some(held + MISSED_ENTRIES);
        if !self.run_until(is_purged) {
            self.world.violate("writes stall", "the leader has not purged its log");
        }

        self.scenario.repair(LAGGARD, LEADER);
        self.scenario.repair(LAGGARD, FOLLOWER);
        self.world.enter(Phase::Repaired);
    }

    fn expect_progress_under_load(&mut self) {
        let committed = self.world.status(LEADER).committed;
        let has_caught_up = |world: &World| world.status(LAGGARD).applied >= committed;

        // Each lock needs several renewals under load.
        self.run_for(LOCK_TTL);
        self.run_until(|world| has_caught_up(world) && world.overdue().is_empty());

        if !has_caught_up(&self.world) {
            let applied = self.world.status(LAGGARD).applied;
            self.world.violate("the member stays behind", format!("{applied:?} of {committed:?}"));
        }
        for operation in self.world.overdue() {
            self.world.violate(format!("{} starves", operation.kind), operation.name);
        }
    }

    fn expect_all_to_end(&mut self) {
        let committed = self.world.status(LEADER).committed;
        self.run_until(|world| {
            let has_applied = |name| world.status(name).applied >= committed;
            world.running().is_empty() && world.is_idle() && NODES.into_iter().all(has_applied)
        });
        for operation in self.world.running() {
            self.world.violate(format!("{} never ends", operation.kind), operation.name);
        }
        if !self.world.is_idle() {
            self.world.violate("work is left", "a node still has a transfer, a call or a chunk");
        }

        self.world.enter(Phase::Audit);
        // The audits begin in the next step.
        self.step();
        if !self.run_until(|world| world.running().is_empty()) {
            self.world.violate("the audit never ends", format!("{:?}", self.world.running()));
        }

        let events = self.world.node(LEADER).monitor().events();
        let has_sent_snapshot = events.iter().any(|event| event.kind == EventKind::Snapshot);
        assert!(has_sent_snapshot, "the scenario must make the laggard need a snapshot");
    }

    /// Checks that each acknowledged file and the release are on the disks.
    fn check_disks(&self) {
        for file in self.world.acknowledged_files() {
            let vfs = self.scenario.disk(file.host).vfs();
            let found = read_file(&*vfs, &file.path, u64::MAX);
            if found.as_deref().ok() != Some(&file.content[..]) {
                let length = found.map(|content| content.len());
                let place = format!("{} on {}: {length:?}", file.path.display(), file.host);
                self.world.violate("acknowledged content is missing", place);
            }
        }

        // A release that has failed is a violation already.
        let Some(version) = self.world.published_version.get() else { return };
        for name in NODES {
            let copy = tree::read(&*self.scenario.disk(name).vfs(), &release_dir(version));
            if copy.ok() != Some(release_content(&self.world.plan)) {
                self.world.violate("a member lacks the release", name);
            }
        }
    }

    /// Runs without the watchdog, because a leader that cannot write may step down.
    fn take_descriptors(&mut self) {
        let Some(Shortage { member, spare }) = self.world.plan.shortage else { return };
        self.world.enter(Phase::WithoutDescriptors);
        // The rest of the process takes each descriptor again that it has closed.
        for _ in 0..100 {
            self.scenario.disk(member).set_spare_descriptors(Some(spare));
            self.scenario.run_for(open_files::SHORTAGE / 100);
        }

        self.scenario.disk(member).set_spare_descriptors(None);
        self.world.enter(Phase::WithDescriptors);
        if self.scenario.run_until(PATIENCE, || self.world.running().is_empty()).is_err() {
            self.world.violate("a lack of descriptors stops a member", member);
        }
    }

    fn step(&mut self) {
        self.scenario.step();
        self.watchdog.check(&self.world);
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.scenario.elapsed() + time;
        while self.scenario.elapsed() < end {
            self.step();
        }
    }

    /// Returns whether the condition has come true in time.
    fn run_until(&mut self, condition: impl Fn(&World) -> bool) -> bool {
        let end = self.scenario.elapsed() + PATIENCE;
        while !condition(&self.world) {
            if self.scenario.elapsed() >= end {
                return false;
            }
            self.step();
        }
        true
    }
}

#[test]
fn mixed_load_starves_nothing() {
    // Seed 0 fills the slots of the laggard and the calls of a lock's holder. Seed 16 outruns a
    // slow replica. Seed 19 begins more fetches than the limits allow. In seed 29, two members
    // fetch from each other and copy a large release over a full connection. In seed 95, a dead
    // host with a name is asked for again after its connection has timed out.
    replay::soak("mixed_load", sweep(1, 24), &[0, 16, 19, 29, 95]);
}
