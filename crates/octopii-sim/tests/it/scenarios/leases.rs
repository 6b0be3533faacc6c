//! Renewals and the queue of a lock, while the leader is cut off or crashes.
//!
//! Whole nodes run the public API. Each seed has one fault, so that thousands of seeds take
//! minutes.

mod record;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii::kv::{KeyRange, Lock};
use octopii::{Code, Config, IdentitySource, Kv, OctopiiNode, OctopiiRuntime};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, Rng, Scenario, Trace, world};
use octopii_transport::{ClusterAuthority, Identity};
use tokio::time::{sleep, timeout};

use self::record::{LOCK, Record, RecordingStore};
use crate::member::{self, NODES};
use crate::replay;

const TTL: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(30);

/// State shared between the test and the software of all nodes.
#[derive(Default)]
struct World {
    record: Arc<Mutex<Record>>,
    nodes: [RefCell<Option<OctopiiNode>>; 3],
    has_ended: [Cell<bool>; 3],
    is_ending: Cell<bool>,
}

pub(super) fn run(seed: u64) -> Trace {
    let packet_faults = super::bad_network(seed);
    Scenario::run(
        seed,
        Options { packet_faults, kept_events: 200, ..Options::default() },
        |scenario| {
            let (world, authority) =
                (Rc::new(World::default()), ClusterAuthority::generate().unwrap());
            for (name, id) in NODES.into_iter().zip(1..) {
                let (identity, world) = (authority.issue(id).unwrap(), Rc::clone(&world));
                scenario
                    .host(name, move |machine| node(machine, identity.clone(), Rc::clone(&world)));
            }
            let mut rng = scenario.rng("faults");
            let goal = 2 + rng.below(6) as usize;
            let has_renewed = || world.record.lock().unwrap().promises.len() >= goal;
            scenario.run_until(PATIENCE, has_renewed).expect("renewals work");
            inject_fault(scenario, &world, &mut rng);
            world.is_ending.set(true);
            let ended =
                || world.has_ended.iter().all(Cell::get) && world.record.lock().unwrap().is_empty();
            scenario
                .run_until(PATIENCE, ended)
                .expect("every waiter is served, and every lease ends");
            world.record.lock().unwrap().check();
            scenario.trace().clone()
        },
    )
}

/// Causes a fault. Some last until another leader has ended the leases of the victim.
fn inject_fault(scenario: &mut Scenario, world: &World, rng: &mut Rng) {
    let leads = |at: &usize| world.nodes[*at].borrow().as_ref().is_some_and(OctopiiNode::is_leader);
    let leader = match (0..3).find(leads) {
        Some(leader) if !rng.one_in(8) => Some(leader),
        _ => None,
    };
    let victim = leader.unwrap_or(rng.below(3) as usize);
    let (name, others) = (NODES[victim], [1, 2].map(|step| NODES[(victim + step) % 3]));
    let fault = rng.below(7);
    match fault {
        0 => scenario.crash(name),
        1 => scenario.crash_after(name, rng.below(10)),
        2 => scenario.partition(name, others[0]),
        // The victim runs, but the others take it for killed.
        3 | 4 => others.into_iter().for_each(|other| {
            scenario.reject(other, name);
            scenario.reject(name, other);
        }),
        _ => others.into_iter().for_each(|other| scenario.partition(name, other)),
    }
    scenario.run_for(Duration::from_millis(if fault > 3 { 400 } else { 100 } + rng.below(150)));
    others.into_iter().for_each(|other| scenario.repair(name, other));
    scenario.disk(name).cancel_scheduled_end();
    if !scenario.is_up(name) {
        world.nodes[victim].take();
        scenario.boot(name);
    }
}

async fn node(machine: Machine, identity: Identity, world: Rc<World>) -> Outcome {
    let at = identity.node_id() as usize - 1;
    let mut config = Config {
        identity: IdentitySource::Identity(identity),
        members: member::members(&machine)
            .into_iter()
            .map(|(id, addr)| (id, addr.into()))
            .collect(),
        ..Config::new("/node")
    };
    let raft = &mut config.raft;
    [
        raft.heartbeat_interval,
        raft.election_timeout_min,
        raft.election_timeout_max,
        raft.request_timeout,
    ] = [40, 50, 90, 300].map(Duration::from_millis);
    config.wal.segment_size = Some(64 << 10);
    let node = OctopiiNode::builder(config)
        .vfs(machine.vfs())
        .socket(machine.bind(member::PORT).await?, machine.rng_seed("quic"))
        .disk_state_machine(RecordingStore {
            machine: machine.clone(),
            record: Arc::clone(&world.record),
        })
        .start(&OctopiiRuntime::from_executor(machine.executor()))
        .await?;
    world.nodes[at].replace(Some(node.clone()));
    // The queue needs the newest cluster version.
    while node.upgrade().await.is_err() {
        sleep(Duration::from_millis(10)).await;
    }
    let client =
        |name| Client { machine: &machine, kv: node.kv(), world: &world, rng: machine.rng(name) };
    tokio::join!(
        client("holder").renew_leases(),
        client("first").compete(),
        client("second").compete()
    );
    world.has_ended[at].set(true);
    std::future::pending().await
}

struct Client<'a> {
    machine: &'a Machine,
    kv: Kv,
    world: &'a World,
    rng: Rng,
}

impl Client<'_> {
    /// Also renews at about the time of the expiry.
    async fn renew_leases(mut self) {
        while self.pause(20).await {
            let Ok(lease) = self.kv.grant_lease(TTL).await else { continue };
            if self
                .kv
                .transaction()
                .put_leased(format!("lease/{lease}"), "", lease)
                .commit()
                .await
                .is_err()
            {
                continue;
            }
            while self.pause(30).await {
                let asked = world::elapsed();
                match self.kv.renew_lease(lease).await {
                    Ok(()) => self.record(|record| record.promises.push((lease, asked + TTL))),
                    Err(status) if status.code == Code::FailedPrecondition => break,
                    Err(_) => continue,
                }
                let is_late = self.rng.one_in(4) && !self.world.is_ending.get();
                sleep(if is_late { TTL - Duration::from_millis(25) } else { TTL / 4 }).await;
            }
        }
    }

    async fn compete(mut self) {
        while self.pause(150).await {
            let wait = Duration::from_millis(self.rng.below(150));
            let lock = match self.rng.below(10) {
                0 => {
                    timeout(wait, self.kv.lock_with_ttl(LOCK, TTL)).await.ok().and_then(Result::ok)
                }
                1 => self.kv.try_lock(LOCK, TTL, wait).await.ok().flatten(),
                2 => {
                    self.compete_without_renewal(wait).await;
                    None
                }
                3 => {
                    let keys =
                        KeyRange::prefix(if self.rng.one_in(2) { "locks/" } else { "lock-queue/" });
                    // The record shows whether this has happened.
                    let _ = self.kv.transaction().delete_range(keys).commit().await;
                    None
                }
                _ => self.kv.lock_with_ttl(LOCK, TTL).await.ok(),
            };
            if let Some(lock) = lock {
                self.hold(lock).await;
            }
        }
    }

    /// Dies as a waiter or as a holder. Sometimes takes the lock like a client of an earlier
    /// release.
    async fn compete_without_renewal(&mut self, wait: Duration) {
        let Ok(lease) = self.kv.grant_lease(TTL / 2).await else { return };
        let token = if self.rng.one_in(2) {
            self.kv.lock_by_lease(LOCK, lease, wait).await.ok().flatten()
        } else {
            let key = format!("locks/{LOCK}");
            let claim =
                self.kv.transaction().when_absent(&key).put_leased(&key, "", lease).commit().await;
            claim.ok().filter(|claim| claim.succeeded).map(|claim| claim.revision)
        };
        self.record(|record| record.holders.extend(token.map(|token| (token, Duration::ZERO))));
    }

    async fn hold(&mut self, lock: Lock) {
        self.pause(30).await;
        let until = Some(lock.remaining())
            .filter(|left| !left.is_zero())
            .map(|left| world::elapsed() + left);
        self.record(|record| record.holders.push((lock.token(), until.unwrap_or_default())));
        if !self.rng.one_in(8) {
            // After an error, the lease expires.
            let _ = lock.release().await;
        }
    }

    /// A client on a machine without power has received no reply.
    fn record(&self, add: impl FnOnce(&mut Record)) {
        if self.machine.is_on() {
            add(&mut self.world.record.lock().unwrap());
        }
    }

    /// Waits for a random time. Returns whether to continue.
    async fn pause(&mut self, max_millis: u64) -> bool {
        sleep(Duration::from_millis(1 + self.rng.below(max_millis))).await;
        !self.world.is_ending.get()
    }
}

#[test]
fn leases_and_locks_survive_chaos() {
    // Seed 6 renews a lease whose expiry the leader has proposed.
    replay::soak("leases", sweep(5, 24), &[6]);
}
