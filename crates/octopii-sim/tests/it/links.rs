//! Consensus over links that are cut, and over long ones.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use octopii_raft::{AnyStateMachine, Consensus, KvCommand, KvStore, RaftConfig};
use octopii_testkit::{Machine, Options, Outcome, Scenario};
use octopii_transport::{ClusterAuthority, Identity, Profile};

use crate::member::{self, NODES};

const NEVER: Duration = Duration::from_secs(3600);

/// Three members. The leader writes a key now and then.
#[derive(Clone, Default)]
struct Group {
    nodes: Rc<RefCell<BTreeMap<String, Consensus>>>,
}

impl Group {
    fn start(scenario: &mut Scenario, config: &RaftConfig, write_every: Duration) -> Self {
        let group = Self::default();
        let authority = ClusterAuthority::generate().unwrap();
        for (name, id) in NODES.into_iter().zip(1..) {
            let (identity, config, group) =
                (authority.issue(id).unwrap(), config.clone(), group.clone());
            scenario.host(name, move |machine| {
                run(machine, identity.clone(), config.clone(), group.clone(), write_every)
            });
        }
        group
    }

    fn leader(&self) -> Option<String> {
        let nodes = self.nodes.borrow();
        nodes.iter().find(|(_, node)| node.is_leader()).map(|(name, _)| name.clone())
    }

    fn applied(&self, name: &str) -> Option<u64> {
        self.nodes.borrow()[name].status().applied
    }

    fn term(&self) -> u64 {
        self.nodes.borrow().values().map(|node| node.status().term).max().unwrap_or(0)
    }
}

async fn run(
    machine: Machine,
    identity: Identity,
    config: RaftConfig,
    group: Group,
    write_every: Duration,
) -> Outcome {
    let consensus = member::start(
        &machine,
        &identity,
        config,
        AnyStateMachine::on_disk(KvStore),
        Default::default(),
    )
    .await?;
    // Fails as long as the members are too far apart.
    while consensus.bootstrap(member::members(&machine)).await.is_err() {}
    group.nodes.borrow_mut().insert(machine.name().to_owned(), consensus.clone());
    loop {
        tokio::time::sleep(write_every).await;
        if consensus.is_leader() {
            // A few of these commands fill the congestion window.
            let command = KvCommand::Put { key: b"key".to_vec(), value: vec![7; 5000] };
            // Fails while there is no quorum.
            let _ = consensus.propose(command.encode()).await;
        }
    }
}

/// The congestion window fills with lost packets during a cut, and QUIC doubles the pause between
/// its probes. A member must not stay out of reach for as long again as it was cut off.
#[test]
fn member_is_reached_soon_after_a_partition() {
    let late = [3, 4, 5, 6, 8].map(|seconds| catch_up_time(seconds, apart(2)));
    assert!(late.iter().all(|late| *late < Duration::from_secs(1)), "{late:?}");
}

/// The missed entries take longer to arrive than `append_timeout`.
#[test]
fn member_catches_up_over_a_slow_link() {
    let mut options = apart(2);
    options.packet_faults.uplink =
        Some(octopii_testkit::Uplink { rate: 300_000, queue: 10_000, rival: None });
    assert!(catch_up_time(15, options) > RaftConfig::default().append_timeout);
}

/// Cuts a follower off for `seconds`, and returns the time in which it then gets the missed
/// entries.
fn catch_up_time(seconds: u64, options: Options) -> Duration {
    Scenario::run(seconds, options, move |scenario| {
        let group = Group::start(scenario, &RaftConfig::default(), Duration::from_millis(50));
        scenario.run_until(Duration::from_secs(30), || group.leader().is_some()).unwrap();
        scenario.run_for(Duration::from_secs(2));
        let leader = group.leader().unwrap();
        let away = NODES.into_iter().find(|name| *name != leader).unwrap();
        let others = NODES.into_iter().filter(|name| *name != away);
        others.clone().for_each(|other| scenario.partition(away, other));
        scenario.run_for(Duration::from_secs(seconds));
        let goal = group.applied(&leader);
        others.for_each(|other| scenario.repair(away, other));
        let repaired = scenario.elapsed();
        scenario.run_until(Duration::from_secs(60), || group.applied(away) >= goal).unwrap();
        scenario.elapsed() - repaired
    })
}

/// Both followers have answered an entry, and then elect a new leader. Their answers reach the old
/// leader during a read. They prove nothing about the time of that read.
#[test]
fn late_answers_to_entries_confirm_no_read() {
    Scenario::run(1, apart(10), |scenario| {
        let (group, ms) =
            (Group::start(scenario, &RaftConfig::default(), NEVER), Duration::from_millis);
        scenario.run_for(ms(5000));
        let (old, nodes) = (group.leader().unwrap(), group.nodes.borrow().clone());
        let followers: Vec<_> = NODES.into_iter().filter(|name| *name != old).collect();
        assert!(wait(scenario, ms(5), nodes[&old].propose(put())).is_none());
        scenario.set_latency(&old, followers[0], ms(1500));
        scenario.set_latency(&old, followers[1], ms(1550));
        let answers_arrive = scenario.elapsed() + ms(1500);
        wait(scenario, ms(1400), nodes[followers[0]].propose(put())).unwrap().unwrap();
        scenario.run_for(answers_arrive - ms(20) - scenario.elapsed());
        let read = wait(scenario, ms(300), nodes[&old].current_revision());
        assert!(read.is_none(), "the old leader has answered: {read:?}");
    });
}

/// The other members answer the old leader before it knows of the new one.
#[test]
fn members_confirm_no_read_of_a_replaced_leader() {
    for seed in 1..=4 {
        Scenario::run(seed, apart(2), |scenario| {
            let (group, limit) =
                (Group::start(scenario, &RaftConfig::default(), NEVER), Duration::from_secs(5));
            scenario.run_for(limit);
            let (old, nodes) = (group.leader().unwrap(), group.nodes.borrow().clone());
            let followers: Vec<_> = NODES.into_iter().filter(|name| *name != old).collect();
            followers.iter().for_each(|follower| scenario.partition(&old, follower));
            wait(scenario, limit, nodes[followers[0]].propose(put())).unwrap().unwrap();
            followers.iter().for_each(|follower| scenario.repair(&old, follower));
            assert_eq!(wait(scenario, limit, nodes[&old].current_revision()).unwrap().unwrap(), 2);
        });
    }
}

fn put() -> Bytes {
    KvCommand::Put { key: b"key".to_vec(), value: Vec::new() }.encode()
}

/// Runs the scenario until a call to a node returns, at most for `limit`.
fn wait<T>(scenario: &mut Scenario, limit: Duration, call: impl Future<Output = T>) -> Option<T> {
    let (mut call, end) = (pin!(call), scenario.elapsed() + limit);
    while scenario.elapsed() < end {
        match call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => return Some(result),
            Poll::Pending => scenario.step(),
        }
    }
    None
}

fn apart(one_way: u64) -> Options {
    let one_way = Duration::from_millis(one_way);
    Options { min_latency: one_way, max_latency: one_way, ..Options::default() }
}

#[test]
fn distant_members_keep_their_leader() {
    for (one_way, profile) in [(40, Profile::Lan), (125, Profile::Wan)] {
        let config = RaftConfig::default().with_profile(profile);
        let (elections, writes) = Scenario::run(1, apart(one_way), move |scenario| {
            // Entries prove that the leader lives, as heartbeats do, and must not hide that those
            // fail.
            let group = Group::start(scenario, &config, Duration::from_secs(2));
            scenario.run_until(Duration::from_secs(60), || group.leader().is_some()).unwrap();
            scenario.run_for(Duration::from_secs(2));
            let applied = || NODES.iter().filter_map(|name| group.applied(name)).max().unwrap_or(0);
            let (term, before) = (group.term(), applied());
            scenario.run_for(Duration::from_secs(15));
            (group.term() - term, applied() - before)
        });
        assert!(
            elections == 0 && writes >= 5,
            "{one_way} ms, {profile:?}: {elections} elections, {writes} writes"
        );
    }
}

/// Collects the log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn too_long_round_trips_are_logged_once() {
    for (one_way, expected) in [(5, 0), (100, NODES.len())] {
        Scenario::run(1, apart(one_way), move |scenario| {
            let log = Log::default();
            let writer = log.clone();
            let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
            let subscriber = subscriber.with_writer(move || writer.clone()).finish();
            let _logging = tracing::subscriber::set_default(subscriber);
            let _group = Group::start(scenario, &RaftConfig::default(), Duration::from_secs(2));
            scenario.run_for(Duration::from_secs(20));
            let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
            let told = log.lines().filter(|line| line.contains("set profile = \"wan\"")).count();
            assert_eq!(told, expected, "once on each node, {one_way} ms apart:\n{log}");
        });
    }
}
