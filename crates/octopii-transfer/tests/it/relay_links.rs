//! Distributions over slow and blocked links. The tests of the planner try many more links, without
//! a network.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use octopii_testkit::loopback::{self, Link};
use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, Topology};
use tokio::time::{Instant, sleep};

use crate::nodes::{BLOCK, Node, content, read};
use crate::sending::{Adjust, Sending, plan_for};

const MBIT: u64 = 125_000;

struct Fleet {
    sender: Node,
    peers: Vec<Node>,
    rate_limit: Option<NonZeroU64>,
}

#[derive(Debug)]
struct Cost {
    seconds: f64,
    /// The upload of the sender.
    copies: f64,
}

impl Fleet {
    fn new(peers: u64) -> Self {
        let peers: Vec<_> = (2..2 + peers).map(Node::new).collect();
        for peer in &peers {
            peer.open_inbox();
        }
        Self { sender: Node::new(1), peers, rate_limit: None }
    }

    fn limit_uplinks_of_peers(&self, rate: u64) {
        for peer in &self.peers {
            loopback::set_link(peer.addr(), Link { rate, ..Link::default() });
        }
    }

    async fn send(&self, name: &str, len: usize) -> Cost {
        let data = content(len);
        let source = ChunkSource::File(self.sender.source(name, &data));
        let addrs: Vec<_> = self.peers.iter().map(Node::addr).collect();
        let options = plan_for("file").with(|it| it.set_rate_limit(self.rate_limit));
        let how = options.with(|it| it.set_topology(Topology::Chain));

        let before = self.uploaded().await;
        let start = Instant::now();
        let results = self.sender.transfer.send_to_all(&source, addrs, how).await;
        let seconds = start.elapsed().as_secs_f64();

        for (peer, result) in self.peers.iter().zip(results) {
            assert!(result.success, "{result:?}");
            assert!(read(&peer.inbox().join(name)) == data, "the received content differs");
        }
        Cost { seconds, copies: (self.uploaded().await - before) as f64 / len as f64 }
    }

    async fn uploaded(&self) -> u64 {
        let mut sum = 0;
        for peer in &self.peers {
            sum += self.sender.endpoint.connect(peer.addr()).await.unwrap().stats().bytes_sent;
        }
        sum
    }
}

/// The relays would need 34 s.
#[simulated]
async fn slow_relay_is_bypassed() {
    let fleet = Fleet::new(3);
    fleet.limit_uplinks_of_peers(2 * MBIT);
    let cost = fleet.send("first", 8 * BLOCK).await;
    assert!(cost.seconds < 5.0, "{cost:?}");

    let cost = fleet.send("second", 2 * BLOCK).await;
    assert!(cost.seconds < 1.0, "the next file has tried the relays again: {cost:?}");
}

/// The relay has queued the whole file before its receiver leaves it.
#[simulated]
async fn bypassed_relay_stops_sending() {
    let fleet = Fleet::new(2);
    fleet.limit_uplinks_of_peers(2 * MBIT);
    fleet.send("f", 3 * BLOCK).await;
    sleep(Duration::from_secs(1)).await;

    let sent = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&sent);
    loopback::drop_where(move |_, _, payload| {
        counter.fetch_add(payload.len(), Ordering::Relaxed);
        false
    });
    sleep(Duration::from_secs(3)).await;
    let sent = sent.load(Ordering::Relaxed);
    assert!(sent < 100_000, "{sent} bytes were sent after the end");
}

#[simulated]
async fn peers_behind_firewalls_wait_for_one_relay_only() {
    let fleet = Fleet::new(6);
    let sender = fleet.sender.addr();
    loopback::drop_where(move |from, to, _| from != sender && to != sender);
    let cost = fleet.send("first", 2 * BLOCK).await;
    assert!(cost.seconds < 5.5, "a dial takes 5 s: {cost:?}");

    let cost = fleet.send("second", BLOCK).await;
    assert!(cost.seconds < 1.0, "the next file has tried the relays again: {cost:?}");

    loopback::repair();
    sleep(Duration::from_secs(120)).await;
    let cost = fleet.send("third", BLOCK).await;
    assert!(cost.copies < 1.1, "the relays have got no second chance: {cost:?}");
}

/// The sender cannot know that its own link is the slow one, and tries to take a receiver over.
#[simulated]
async fn failed_trial_costs_a_slow_sender_little() {
    let fleet = Fleet::new(2);
    let link = Link { rate: 8 * MBIT, queue: Duration::from_secs(2), ..Link::default() };
    loopback::set_link(fleet.sender.addr(), link);
    let cost = fleet.send("f", 28 * BLOCK).await;
    assert!(cost.copies > 1.04, "there was no trial: {cost:?}");
    assert!(cost.copies < 1.15, "{cost:?}");
}

/// A block takes 13 s, far longer than a stall on an ordinary link.
#[simulated]
async fn very_slow_chain_stays_intact() {
    let fleet = Fleet { rate_limit: NonZeroU64::new(20_000), ..Fleet::new(3) };
    let link = Link { rate: 21_000, queue: Duration::from_secs(2), ..Link::default() };
    for peer in &fleet.peers {
        loopback::set_link(peer.addr(), link);
    }
    let cost = fleet.send("f", 2 * BLOCK).await;
    assert!(cost.copies < 1.4, "a trial costs two of the eight blocks: {cost:?}");
}

/// Each connection of the chain needs seconds to reach its rate.
#[simulated]
async fn slow_start_of_distant_relays_causes_no_takeover() {
    let fleet = Fleet::new(3);
    let link = Link { rate: 100 * MBIT, latency: Duration::from_millis(100), ..Link::default() };
    for node in fleet.peers.iter().chain([&fleet.sender]) {
        loopback::set_link(node.addr(), link);
    }
    let cost = fleet.send("f", 16 * BLOCK).await;
    assert!(cost.copies < 1.25, "{cost:?}");
}
