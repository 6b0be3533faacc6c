//! Takes the verdict of `cluster status` at its word, while a fault lasts.
//!
//! If it says that a voter may stop, that voter stops, and a write must commit. If it finds no
//! quorum, a write must fail. Without a fault, it must find a spare voter.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use octopii_raft::internal::MemberHealth;
use octopii_raft::{Consensus, KvCommand};
use octopii_testkit::{Rng, Scenario};

use super::{HOSTS, PATIENCE, World};

const ROUNDS: usize = 3;

/// Time after which the members have seen a fault, and have elected a leader if they can.
const SETTLING: Duration = Duration::from_secs(3);

/// Time for an election and a write. A snapshot for a lagging member takes much longer.
const WRITE_TIME: Duration = Duration::from_secs(10);

/// The same while the disks are slow.
const SLOW_WRITE_TIME: Duration = Duration::from_secs(30);

/// Work that the test asks of the software of a node, and its result.
#[derive(Default)]
pub(super) struct Errands {
    next: Cell<Option<Errand>>,
    done: RefCell<Option<Report>>,
}

#[derive(Clone, Copy)]
enum Errand {
    /// Commits and surveys, as `cluster status` does.
    Judge,
    /// Puts a value with this many bytes under a key with this number.
    Put { key: u64, bytes: usize },
}

struct Report {
    has_committed: bool,
    standing: Option<MemberHealth>,
}

impl Errands {
    /// Carries out the errand that waits, if there is one.
    pub(super) async fn run(&self, consensus: &Consensus) {
        let report = match self.next.take() {
            None => return,
            Some(Errand::Judge) => Report {
                has_committed: consensus.check_commit().await.is_ok(),
                standing: Some(consensus.survey().await.unwrap().standing),
            },
            Some(Errand::Put { key, bytes }) => {
                let put =
                    KvCommand::Put { key: format!("verdict/{key}").into(), value: vec![7; bytes] };
                Report {
                    has_committed: consensus.propose(put.encode()).await.is_ok(),
                    standing: None,
                }
            }
        };
        self.done.replace(Some(report));
    }
}

/// Checks the verdicts of the cluster with the `members`, which are positions in [`HOSTS`].
pub(super) fn check(scenario: &mut Scenario, world: &World, mut members: [usize; 3]) {
    let mut rng = scenario.rng("verdict");
    scenario
        .run_until(PATIENCE, || world.replacement.get().is_none() && world.reuse.is_done())
        .expect("the replacement ends");
    for round in 1..=ROUNDS {
        members.rotate_left(rng.below(3) as usize);
        let mut trial = Trial { scenario, world, members, write_time: WRITE_TIME };
        trial.wait_for_spare_voter();
        trial.begin_fault(&mut rng, round == ROUNDS);
        trial.scenario.run_for(SETTLING);
        trial.check_claims(&mut rng);
        trial.end_faults();
    }
}

struct Trial<'a> {
    scenario: &'a mut Scenario,
    world: &'a World,
    members: [usize; 3],
    write_time: Duration,
}

impl Trial<'_> {
    fn wait_for_spare_voter(&mut self) {
        let end = self.scenario.elapsed() + PATIENCE;
        loop {
            let standing = self.ask(self.members[0], Errand::Judge).standing.unwrap();
            if standing.may_fail() == Some(1) {
                return;
            }
            assert!(
                self.scenario.elapsed() < end,
                "a healthy cluster has no spare voter: {standing:?}"
            );
        }
    }

    /// A member needs long to catch up, so only the last round lets one fall behind.
    fn begin_fault(&mut self, rng: &mut Rng, is_last: bool) {
        let [first, second, third] = self.members.map(|at| HOSTS[at]);
        match rng.below(if is_last { 14 } else { 10 }) {
            0 => {}
            1 | 2 => self.scenario.partition(first, second),
            3 => self.scenario.reject(first, second),
            4 => {
                [second, third].into_iter().for_each(|other| self.scenario.partition(first, other));
            }
            5 => self.scenario.disk(first).set_capacity(48 << 20),
            6 => self.stop(self.members[0], rng),
            7 => {
                self.stop(self.members[0], rng);
                self.scenario.partition(second, third);
            }
            8 => {
                self.world.slow_down_disks(rng);
                self.write_time = SLOW_WRITE_TIME;
            }
            9 => {
                self.world.nodes[self.members[0]].sync_time.set(100..2000);
                self.write_time = SLOW_WRITE_TIME;
            }
            _ => {
                self.stop(self.members[0], rng);
                for key in 0..40 {
                    assert!(
                        self.writes(Errand::Put { key, bytes: 3000 }),
                        "two voters take no write"
                    );
                }
                self.scenario.boot(first);
            }
        }
    }

    fn check_claims(&mut self, rng: &mut Rng) {
        let running = self.running();
        let judge = running[rng.below(running.len() as u64) as usize];
        let report = self.ask(judge, Errand::Judge);
        let standing = report.standing.unwrap();
        let put = Errand::Put { key: 0, bytes: 1 };
        let Some(may_fail) = standing.may_fail() else {
            let has_committed = report.has_committed || self.ask(judge, put).has_committed;
            return assert!(!has_committed, "a write commits without a quorum: {standing:?}");
        };
        // The command makes no promise then.
        if !report.has_committed {
            return;
        }
        let may_stop = |at: &usize| may_fail > 0 || standing.may_stop(*at as u64 + 1);
        let spare: Vec<_> = running.into_iter().filter(may_stop).collect();
        if spare.is_empty() {
            return;
        }
        let victim = spare[rng.below(spare.len() as u64) as usize];
        self.stop(victim, rng);
        assert!(
            self.writes(put),
            "writes stop with {}, which was spare: {standing:?}",
            HOSTS[victim]
        );
    }

    fn end_faults(&mut self) {
        self.world.reset_disks();
        for (at, name) in self.members.map(|at| HOSTS[at]).into_iter().enumerate() {
            self.scenario.repair(name, HOSTS[self.members[(at + 1) % 3]]);
            self.scenario.disk(name).set_capacity(1 << 40);
            if !self.scenario.is_up(name) {
                self.scenario.boot(name);
            }
        }
    }

    fn stop(&mut self, at: usize, rng: &mut Rng) {
        if rng.one_in(2) {
            self.scenario.kill(HOSTS[at]);
        } else {
            self.scenario.crash(HOSTS[at]);
        }
        self.world.nodes[at].consensus.take();
    }

    /// Returns whether the `put` commits through any running member, within the `write_time`.
    fn writes(&mut self, put: Errand) -> bool {
        let end = self.scenario.elapsed() + self.write_time;
        let mut members = self.running().into_iter().cycle();
        while let Some(at) = members.next()
            && self.scenario.elapsed() < end
        {
            if self.ask(at, put).has_committed {
                return true;
            }
        }
        false
    }

    fn running(&self) -> Vec<usize> {
        self.members.into_iter().filter(|at| self.scenario.is_up(HOSTS[*at])).collect()
    }

    fn ask(&mut self, at: usize, errand: Errand) -> Report {
        let errands = &self.world.nodes[at].errands;
        errands.next.set(Some(errand));
        self.scenario
            .run_until(PATIENCE, || errands.done.borrow().is_some())
            .expect("an errand ends");
        errands.done.take().unwrap()
    }
}
