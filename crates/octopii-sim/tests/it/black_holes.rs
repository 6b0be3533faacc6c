//! A path that silently drops jumbo frames costs no call and no leader.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use octopii::{Config, IdentitySource, OctopiiNode, OctopiiRuntime};
use octopii_testkit::{Machine, Options, Outcome, Scenario};
use octopii_transport::{ClusterAuthority, DatagramSocket, Identity};
use tokio::time::{Instant, sleep};

use crate::member::{self, NODES, PORT};

const PATIENCE: Duration = Duration::from_secs(30);
const JUMBO: u16 = 8_952;
const ETHERNET: u16 = 1_472;

/// Drops the datagrams that exceed the current size of the path.
#[derive(Debug)]
struct Narrowing {
    socket: Arc<dyn DatagramSocket>,
    largest: Arc<AtomicUsize>,
}

impl DatagramSocket for Narrowing {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn try_send(&self, payload: &[u8], to: SocketAddr) -> io::Result<()> {
        if payload.len() > self.largest.load(Relaxed) {
            return Ok(());
        }
        self.socket.try_send(payload, to)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        self.socket.poll_recv(cx, buf)
    }

    fn jumbo_payload(&self) -> Option<u16> {
        Some(JUMBO)
    }
}

#[derive(Default)]
struct Node {
    running: RefCell<Option<OctopiiNode>>,
    /// Size of the values that the node writes, or 0.
    value_size: Cell<usize>,
    writes: Cell<u64>,
    longest_write: Cell<Duration>,
}

impl Node {
    fn get(&self) -> Option<OctopiiNode> {
        self.running.borrow().clone()
    }

    fn term(&self) -> u64 {
        self.get().unwrap().consensus_status().unwrap().term
    }

    fn largest_datagram(&self) -> u16 {
        self.get().unwrap().connections().iter().map(|it| it.mtu).max().unwrap()
    }
}

async fn run(
    machine: Machine,
    identity: Identity,
    node: Rc<Node>,
    largest: Arc<AtomicUsize>,
) -> Outcome {
    let members = member::members(&machine);
    let mut config = Config {
        bind: machine.lookup(machine.name(), PORT),
        members: members.into_iter().map(|(id, addr)| (id, addr.into())).collect(),
        identity: IdentitySource::Identity(identity),
        ..Config::new("/data")
    };
    config.wal.segment_size = Some(1 << 20);
    let socket = Arc::new(Narrowing { socket: machine.bind(PORT).await?, largest });
    let builder = OctopiiNode::builder(config).vfs(machine.vfs());
    let builder = builder.socket(socket, machine.rng_seed("quic"));
    let running = builder.start(&OctopiiRuntime::from_executor(machine.executor())).await?;
    node.running.replace(Some(running.clone()));

    loop {
        if node.value_size.get() > 0 {
            let begun = Instant::now();
            running.kv().put("key", vec![7; node.value_size.get()]).await?;
            node.longest_write.update(|longest| longest.max(begun.elapsed()));
            node.writes.update(|writes| writes + 1);
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Starts a cluster on a path of the size `at_first`, which then shrinks while every node writes.
/// Returns the largest datagram in use before that.
fn shrink_path(seed: u64, one_way_millis: u64, at_first: u16, value_size: usize) -> u16 {
    let latency = Duration::from_millis(one_way_millis);
    let options = Options { min_latency: latency, max_latency: latency, ..Options::default() };
    Scenario::run(seed, options, move |scenario| {
        let authority = ClusterAuthority::generate().unwrap();
        let largest = Arc::new(AtomicUsize::new(at_first.into()));
        let nodes = NODES.map(|_| Rc::new(Node::default()));
        for ((name, id), node) in NODES.into_iter().zip(1..).zip(nodes.clone()) {
            let identity = authority.issue(id).unwrap();
            let largest = Arc::clone(&largest);
            scenario.host(name, move |machine| {
                run(machine, identity.clone(), Rc::clone(&node), Arc::clone(&largest))
            });
        }
        let leads = |node: &Rc<Node>| node.get().is_some_and(|it| it.is_leader());
        scenario.run_until(PATIENCE, || nodes.iter().any(leads)).unwrap();
        let leader = nodes.iter().find(|node| leads(node)).unwrap();
        let term = leader.term();
        scenario.run_for(Duration::from_secs(3));

        nodes.iter().for_each(|node| node.value_size.set(value_size));
        scenario.run_for(Duration::from_millis(200 + 7 * seed));
        let in_use = leader.largest_datagram();

        largest.store(ETHERNET.into(), Relaxed);
        for node in &nodes {
            let writes = node.writes.get();
            scenario.run_until(PATIENCE, || node.writes.get() > writes + 3).unwrap();
        }
        for node in &nodes {
            let longest = node.longest_write.get();
            assert!(longest < Duration::from_secs(1), "{longest:?} with values of {value_size} B");
            assert_eq!(node.term(), term, "with values of {value_size} B");
        }
        in_use
    })
}

#[test]
fn path_that_drops_jumbo_frames_from_the_start() {
    let in_use = shrink_path(0, 1, ETHERNET, 20_000);
    assert!((1_400..=ETHERNET).contains(&in_use), "{in_use}");
}

#[test]
fn path_that_begins_to_drop_jumbo_frames() {
    for (seed, value_size) in (0..).zip([2_000, 20_000, 200_000]) {
        for one_way_millis in [1, 4] {
            assert_eq!(shrink_path(seed, one_way_millis, JUMBO, value_size), JUMBO);
        }
    }
}

#[test]
fn long_path_gets_no_jumbo_frames() {
    let in_use = shrink_path(0, 25, JUMBO, 200_000);
    assert!((1_400..=ETHERNET).contains(&in_use), "{in_use}");
}
