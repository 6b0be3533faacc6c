//! Which signs of a dead leader cause an election, and how soon. All times are simulated.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use octopii::{Client, Config, IdentitySource, OctopiiNode, OctopiiRuntime};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, PacketFaults, Scenario};
use octopii_transport::{
    ClusterAuthority, DatagramSocket, Endpoint, EndpointOptions, Identity, PeerRole,
};
use tokio::time::{Instant, sleep};

use crate::member::{self, NODES, PORT};

const PATIENCE: Duration = Duration::from_secs(30);

/// Less than the lease of a leader, so no timeout can have caused the election.
const AT_ONCE: Duration = Duration::from_millis(200);

/// A node or a client.
#[derive(Default)]
struct Node {
    running: RefCell<Option<OctopiiNode>>,
    learner_to_add: Cell<Option<(u64, &'static str)>>,
    is_writing: Cell<bool>,
    writes: Cell<u64>,
    longest_write: Cell<Duration>,
    is_stopping: Cell<bool>,
    has_stopped: Cell<bool>,
    /// If present, the node is behind NAT. Contains the address that rejects its datagrams.
    nat: Option<Arc<OnceLock<SocketAddr>>>,
}

impl Node {
    fn term(&self) -> u64 {
        self.running.borrow().as_ref().unwrap().consensus_status().unwrap().term
    }
}

/// Three nodes. Indexes count from the first leader.
struct FailoverCluster<'a> {
    scenario: &'a mut Scenario,
    authority: ClusterAuthority,
    names: [&'static str; 3],
    nodes: [Rc<Node>; 3],
}

/// A node that dials from another port than the one that it listens on. Two such nodes need two
/// connections.
struct Nat {
    listening: Arc<dyn DatagramSocket>,
    dialling: Arc<dyn DatagramSocket>,
    rejecting: Arc<OnceLock<SocketAddr>>,
    report: OnceLock<Box<dyn Fn(SocketAddr) + Send + Sync>>,
}

impl fmt::Debug for Nat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.listening.fmt(f)
    }
}

impl DatagramSocket for Nat {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listening.local_addr()
    }

    fn try_send(&self, payload: &[u8], to: SocketAddr) -> io::Result<()> {
        if self.rejecting.get() == Some(&to) {
            self.report.get().unwrap()(to);
            return Ok(());
        }
        let socket = if to.port() == PORT { &self.dialling } else { &self.listening };
        socket.try_send(payload, to)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let received = self.listening.poll_recv(cx, buf);
        if received.is_ready() { received } else { self.dialling.poll_recv(cx, buf) }
    }

    fn report_closed_ports(&self, report: Box<dyn Fn(SocketAddr) + Send + Sync>) {
        self.report.get_or_init(|| report);
    }
}

fn with_cluster(packet_faults: PacketFaults, test: fn(&mut FailoverCluster<'_>)) {
    with_nodes(packet_faults, Node::default, test);
}

fn with_nodes(packet_faults: PacketFaults, node: fn() -> Node, test: fn(&mut FailoverCluster<'_>)) {
    let latency = Duration::from_millis(1);
    for seed in sweep(1, 2) {
        let options = Options {
            min_latency: latency,
            max_latency: latency,
            packet_faults,
            ..Options::default()
        };
        Scenario::run(seed, options, move |scenario| {
            let (authority, mut nodes) =
                (ClusterAuthority::generate().unwrap(), NODES.map(|_| Rc::new(node())));
            for ((name, id), node) in NODES.into_iter().zip(1..).zip(nodes.clone()) {
                let identity = authority.issue(id).unwrap();
                scenario
                    .host(name, move |machine| run(machine, identity.clone(), Rc::clone(&node)));
            }
            let leads = |node: &Rc<Node>| {
                node.running.borrow().as_ref().is_some_and(OctopiiNode::is_leader)
            };
            scenario.run_until(PATIENCE, || nodes.iter().any(leads)).unwrap();
            scenario.run_for(Duration::from_millis(500 + 50 * seed));
            let (leader, mut names) = (nodes.iter().position(leads).unwrap(), NODES);
            names.rotate_left(leader);
            nodes.rotate_left(leader);
            test(&mut FailoverCluster { scenario, authority, names, nodes });
        });
    }
}

async fn run(machine: Machine, identity: Identity, node: Rc<Node>) -> Outcome {
    let mut members = member::members(&machine);
    if !NODES.contains(&machine.name()) {
        members.clear();
    }
    let mut config = Config {
        bind: machine.lookup(machine.name(), PORT),
        members: members.into_iter().map(|(id, addr)| (id, addr.into())).collect(),
        identity: IdentitySource::Identity(identity),
        ..Config::new("/data")
    };
    config.wal.segment_size = Some(64 << 10);
    let builder = OctopiiNode::builder(config).vfs(machine.vfs());
    let mut socket = machine.bind(PORT).await?;
    if let Some(rejecting) = node.nat.clone() {
        let dialling = machine.bind(PORT + 1).await?;
        socket = Arc::new(Nat { listening: socket, dialling, rejecting, report: OnceLock::new() });
    }
    let builder = builder.socket(socket, machine.rng_seed("quic"));
    let running = builder.start(&OctopiiRuntime::from_executor(machine.executor())).await?;
    node.running.replace(Some(running.clone()));
    while !node.is_stopping.get() {
        if let Some((id, name)) = node.learner_to_add.take() {
            running.add_learner(id, machine.lookup(name, PORT)).await?;
        }
        if node.is_writing.get() {
            running.kv().put("key", "value").await?;
            node.writes.update(|writes| writes + 1);
        }
        sleep(Duration::from_millis(5)).await;
    }
    running.shutdown().await;
    node.has_stopped.set(true);
    std::future::pending().await
}

/// Writes through the nodes, and records the time of the longest write.
async fn write(
    machine: Machine,
    identity: Identity,
    nodes: [&str; 3],
    client: Rc<Node>,
) -> Outcome {
    let (socket, rng_seed) = (Some(machine.bind(PORT).await?), Some(machine.rng_seed("quic")));
    let options = EndpointOptions { socket, rng_seed, ..EndpointOptions::default() };
    let endpoint = Endpoint::bind(&machine.executor(), &identity, options)?;
    let nodes = nodes.map(|name| machine.lookup(name, PORT).into()).into();
    let kv = Client::on_endpoint(endpoint, nodes, PATIENCE, &Config::default()).kv();
    loop {
        let begun = Instant::now();
        kv.put("key", "value").await?;
        client.longest_write.update(|longest| longest.max(begun.elapsed()));
        client.writes.update(|writes| writes + 1);
        sleep(Duration::from_millis(5)).await;
    }
}

impl FailoverCluster<'_> {
    /// Starts a client that asks the first leader first.
    fn start_client(&mut self) -> Rc<Node> {
        let (identity, names) = (self.authority.issue_as(9, PeerRole::Client).unwrap(), self.names);
        let client = Rc::new(Node::default());
        let shared = Rc::clone(&client);
        self.scenario.host("client", move |machine| {
            write(machine, identity.clone(), names, Rc::clone(&shared))
        });
        client
    }

    /// Waits for the client's open write, and returns the time of its longest one.
    fn longest_write(&mut self, client: &Node) -> Duration {
        let writes = client.writes.get();
        self.scenario.run_until(PATIENCE, || client.writes.get() > writes).unwrap();
        client.longest_write.get()
    }

    fn run_for(&mut self, millis: u64) {
        self.scenario.run_for(Duration::from_millis(millis));
    }

    fn term(&self, at: usize) -> u64 {
        self.nodes[at].term()
    }

    fn start_load(&mut self) {
        self.nodes[1..].iter().for_each(|node| node.is_writing.set(true));
        self.run_for(100);
    }

    /// Returns the time until a node has written in the next term. That must take one election.
    fn time_until_write(&mut self, at: usize) -> Duration {
        let (node, term, begun) =
            (Rc::clone(&self.nodes[at]), self.term(at), self.scenario.elapsed());
        node.is_writing.set(true);
        self.scenario.run_until(PATIENCE, || node.term() > term).unwrap();
        let writes = node.writes.get();
        self.scenario.run_until(PATIENCE, || node.writes.get() > writes).unwrap();
        assert_eq!(self.term(at), term + 1);
        self.scenario.elapsed() - begun
    }

    /// Returns the time that the nodes need for their shutdown.
    fn stop(&mut self, count: usize) -> Duration {
        let (nodes, begun) = (&self.nodes[..count], self.scenario.elapsed());
        nodes.iter().for_each(|node| node.is_stopping.set(true));
        self.scenario
            .run_until(PATIENCE, || nodes.iter().all(|node| node.has_stopped.get()))
            .unwrap();
        self.scenario.elapsed() - begun
    }

    /// Causes a fault between the leader and each of `followers` for some time, and checks that the
    /// leader stays.
    fn leader_survives(
        &mut self,
        followers: &[usize],
        millis: u64,
        fault: fn(&mut Scenario, &str, &str),
    ) {
        let (term, names) = (self.term(0), self.names);
        followers.iter().for_each(|at| fault(self.scenario, names[*at], names[0]));
        self.run_for(millis);
        followers.iter().for_each(|at| self.scenario.repair(names[*at], names[0]));
        self.run_for(400);
        assert_eq!([0, 1, 2].map(|at| self.term(at)), [term; 3], "after a fault of {millis} ms");
    }
}

fn reject_both_ways(scenario: &mut Scenario, one: &str, other: &str) {
    scenario.reject(one, other);
    scenario.reject(other, one);
}

/// The handshake takes two, the cluster's id one, and the write itself one. The check of the store
/// shares the fifth with the position of the log.
#[test]
fn first_write_of_a_distant_client_takes_five_round_trips() {
    with_cluster(PacketFaults::default(), |cluster| {
        let (client, round_trip) = (cluster.start_client(), Duration::from_millis(80));
        for name in cluster.names {
            cluster.scenario.set_latency("client", name, round_trip / 2);
        }
        let first = cluster.longest_write(&client);
        assert!(first < 6 * round_trip, "{first:?}");
    });
}

#[test]
fn killed_leader_of_an_idle_cluster_is_replaced_at_once() {
    with_cluster(PacketFaults::default(), |cluster| {
        cluster.scenario.kill(cluster.names[0]);
        let pause = cluster.time_until_write(1 + cluster.scenario.seed() as usize % 2);
        assert!(pause < AT_ONCE, "{pause:?}");
    });
}

#[test]
fn killed_leader_is_replaced_at_once_although_reports_are_lost() {
    with_cluster(PacketFaults { lost_reports: 0.3, ..PacketFaults::default() }, |cluster| {
        cluster.start_load();
        cluster.scenario.kill(cluster.names[0]);
        let pause = cluster.time_until_write(1);
        assert!(pause < AT_ONCE, "{pause:?}");
    });
}

#[test]
fn client_of_a_killed_leader_moves_at_once() {
    with_cluster(PacketFaults::default(), |cluster| {
        let client = cluster.start_client();
        cluster.run_for(100);
        cluster.scenario.kill(cluster.names[0]);
        cluster.run_for(300);
        let longest = cluster.longest_write(&client);
        assert!((Duration::from_millis(50)..AT_ONCE).contains(&longest), "{longest:?}");
    });
}

#[test]
fn new_client_skips_a_killed_node_at_once() {
    with_cluster(PacketFaults::default(), |cluster| {
        cluster.scenario.kill(cluster.names[0]);
        cluster.time_until_write(1);
        let client = cluster.start_client();
        cluster.run_for(200);
        let longest = cluster.longest_write(&client);
        assert!(longest < Duration::from_millis(100), "{longest:?}");
    });
}

#[test]
fn timeouts_replace_a_killed_leader_without_any_report() {
    with_cluster(PacketFaults { lost_reports: 1.0, ..PacketFaults::default() }, |cluster| {
        cluster.start_load();
        cluster.scenario.kill(cluster.names[0]);
        assert!(cluster.time_until_write(1) > AT_ONCE);
    });
}

#[test]
fn follower_with_the_shorter_log_leaves_the_election_to_the_other() {
    with_cluster(PacketFaults::default(), |cluster| {
        // With equal logs, the higher id would go first.
        let (ahead, behind) = if cluster.names[1] < cluster.names[2] { (1, 2) } else { (2, 1) };
        cluster.scenario.partition(cluster.names[0], cluster.names[behind]);
        cluster.nodes[ahead].is_writing.set(true);
        cluster.run_for(100);
        cluster.scenario.kill(cluster.names[0]);
        let pause = cluster.time_until_write(ahead);
        assert!(pause < AT_ONCE, "{pause:?}");
    });
}

#[test]
fn stateless_reset_reveals_a_restarted_leader() {
    with_cluster(PacketFaults { lost_reports: 1.0, ..PacketFaults::default() }, |cluster| {
        cluster.scenario.kill(cluster.names[0]);
        cluster.nodes[0].running.take();
        cluster.scenario.boot(cluster.names[0]);
        let pause = cluster.time_until_write(1);
        assert!(pause < AT_ONCE, "{pause:?}");
    });
}

/// The learner has the highest id, and notices the closed port first.
#[test]
fn learner_starts_no_election() {
    with_cluster(PacketFaults::default(), |cluster| {
        let (identity, learner) = (cluster.authority.issue(4).unwrap(), Rc::new(Node::default()));
        let shared = Rc::clone(&learner);
        cluster
            .scenario
            .host("node4", move |machine| run(machine, identity.clone(), Rc::clone(&shared)));
        cluster.run_for(100);
        cluster.nodes[0].learner_to_add.set(Some((4, "node4")));
        cluster.run_for(600);
        assert_eq!(learner.term(), cluster.term(0));
        cluster.scenario.kill(cluster.names[0]);
        learner.is_writing.set(true);
        cluster.scenario.run_until(PATIENCE, || learner.writes.get() > 0).unwrap();
        let leader = learner.running.borrow().as_ref().unwrap().consensus_status().unwrap().leader;
        assert!(matches!(leader, Some(1..=3)), "{leader:?}");
    });
}

#[test]
fn short_rejections_depose_no_leader() {
    with_cluster(PacketFaults::default(), |cluster| {
        cluster.start_load();
        for millis in [1, 3, 10, 20, 40] {
            cluster.leader_survives(&[1, 2], millis, reject_both_ways);
        }
    });
}

/// The leader has nothing to send again, so only a probe can get a sign of life.
#[test]
fn short_rejection_deposes_no_idle_leader() {
    with_cluster(PacketFaults::default(), |cluster| {
        cluster.nodes[1..].iter().for_each(|node| node.is_writing.set(true));
        cluster.leader_survives(&[1, 2], 50, reject_both_ways);
    });
}

#[test]
fn leader_whose_entries_arrive_on_another_connection_stays() {
    let behind_nat = || Node { nat: Some(Arc::default()), ..Node::default() };
    with_nodes(PacketFaults::default(), behind_nat, |cluster| {
        cluster.nodes[0].is_writing.set(true);
        cluster.start_load();
        let leader = cluster.nodes[0].running.borrow().as_ref().unwrap().local_addr();
        cluster.nodes[1..].iter().for_each(|node| node.nat.as_ref().unwrap().set(leader).unwrap());
        cluster.leader_survives(&[], 0, reject_both_ways);
    });
}

#[test]
fn false_reports_depose_no_leader_that_answers() {
    with_cluster(PacketFaults { false_reports: 1.0, ..PacketFaults::default() }, |cluster| {
        cluster.start_load();
        cluster.leader_survives(&[], 1000, reject_both_ways);
    });
}

#[test]
fn one_rejected_follower_deposes_no_leader() {
    with_cluster(PacketFaults::default(), |cluster| {
        cluster.start_load();
        cluster.leader_survives(&[1], 300, reject_both_ways);
        cluster.run_for(1000);
        cluster.leader_survives(&[2], 300, reject_both_ways);
    });
}

/// One follower has a false report, and the other one only hears nothing.
#[test]
fn silence_without_a_report_deposes_no_leader_before_the_timeouts() {
    with_cluster(PacketFaults::default(), |cluster| {
        cluster.start_load();
        for rejected in [1, 2] {
            cluster.scenario.reject(cluster.names[rejected], cluster.names[0]);
            cluster.leader_survives(&[1, 2], 120, Scenario::partition);
            cluster.run_for(1000);
        }
    });
}

#[test]
fn stopping_leader_hands_over() {
    with_cluster(PacketFaults::default(), |cluster| {
        cluster.start_load();
        let client = cluster.start_client();
        cluster.run_for(100);
        cluster.nodes[0].is_stopping.set(true);
        // The followers would need longer to confirm the closed connections.
        let (pause, limit) = (cluster.time_until_write(1), Duration::from_millis(50));
        assert!(pause < limit, "{pause:?}");
        assert!(cluster.stop(1) < limit);
        cluster.run_for(200);
        let longest = cluster.longest_write(&client);
        assert!(longest < limit, "{longest:?}");
    });
}

#[test]
fn leader_without_a_successor_stops_soon() {
    with_cluster(PacketFaults::default(), |cluster| assert!(cluster.stop(3) < AT_ONCE));
    with_cluster(PacketFaults::default(), |cluster| {
        [1, 2].into_iter().for_each(|at| cluster.scenario.crash(cluster.names[at]));
        // The node also waits 500 ms for the confirmation that its connections have ended.
        assert!(cluster.stop(1) < AT_ONCE + Duration::from_millis(500));
    });
}
