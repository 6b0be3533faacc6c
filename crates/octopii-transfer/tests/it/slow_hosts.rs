//! A slow host delays no fast one by more than a few seconds, wherever it stands in the chain.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use octopii_testkit::loopback::{self, Link, Policer};
use octopii_testkit::simulated;
use octopii_transfer::{Existing, InboxPolicy, TransferPlan};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::nodes::{BLOCK, Node, content};
use crate::tree::put;

const MBIT: u64 = 125_000;
const HOSTS: usize = 3;

/// The slow host needs 17 s for [`SIZE`], and the others need 1 s.
const SLOW: u64 = 6 * MBIT;
const FAST: u64 = 100 * MBIT;
const SIZE: usize = 12 * BLOCK;

#[derive(Debug, Clone, Copy)]
enum Handicap {
    Downlink,
    /// Like a slow disk, this limit causes no queue on the network.
    Policer,
    Uplink,
    Silence,
}

struct Fleet {
    sender: Node,
    /// In the order in which they accept an offer.
    hosts: Vec<Node>,
    source: PathBuf,
}

/// Returns the uplink of a host. The nearest host leads the chain.
fn uplink(position: usize, rate: u64) -> Link {
    Link { rate, latency: Duration::from_millis(1 + 3 * position as u64), ..Link::default() }
}

impl Fleet {
    /// The source has `size` bytes in this number of files. Several files are in a directory.
    fn new(hosts: usize, size: usize, files: usize) -> Self {
        let sender = Node::new(1);
        loopback::set_link(sender.addr(), uplink(0, FAST));
        let hosts: Vec<_> = (2..2 + hosts as u64).map(Node::new).collect();
        for (position, host) in hosts.iter().enumerate() {
            host.transfer.receive("tree", InboxPolicy::new(host.inbox()));
            host.open_trees(|inbox| inbox);
            loopback::set_link(host.addr(), uplink(position, FAST));
        }

        let tree = sender.tree();
        for (n, part) in content(size).chunks(size / files).enumerate() {
            put(&tree, &n.to_string(), part);
        }
        let source = if files == 1 { tree.join("0") } else { tree };
        Self { sender, hosts, source }
    }

    async fn hinder(&self, position: usize, handicap: Handicap) {
        let addr = self.hosts[position].addr();
        match handicap {
            Handicap::Downlink => {
                loopback::set_downlink(addr, Link { rate: SLOW, ..Link::default() });
            }
            Handicap::Policer => {
                let policer = Some(Policer { rate: SLOW, bucket: 64 << 10 });
                loopback::set_downlink(addr, Link { policer, ..Link::default() });
            }
            Handicap::Uplink => loopback::set_link(addr, uplink(position, SLOW)),
            Handicap::Silence => {
                sleep(Duration::from_millis(300)).await;
                loopback::drop_where(move |from, to, _| from == addr || to == addr);
            }
        }
    }

    /// Returns the seconds until all hosts but the `ignored` one have the source.
    async fn send(&self, ignored: Option<usize>) -> f64 {
        let addrs: Vec<SocketAddr> = self.hosts.iter().map(Node::addr).collect();
        let mut waiting = addrs.clone();
        if let Some(position) = ignored {
            waiting.remove(position);
        }
        let (report, mut results) = mpsc::unbounded_channel();
        let mut plan = TransferPlan::push();
        plan.set_purpose("tree".to_owned());
        plan.on_result(Arc::new(move |addr, result| drop(report.send((addr, result)))));

        let start = Instant::now();
        let sending = async {
            self.sender.transfer.execute(self.source.clone().into(), addrs, plan).await;
            std::future::pending::<()>().await;
        };
        let collecting = async {
            while !waiting.is_empty() {
                let (addr, result) = results.recv().await.unwrap();
                if let Some(at) = waiting.iter().position(|other| Some(*other) == addr.ip()) {
                    assert_eq!(result.unwrap().failures(), []);
                    waiting.remove(at);
                }
            }
        };
        tokio::select! {
            biased;
            () = collecting => {}
            () = sending => {}
        }
        start.elapsed().as_secs_f64()
    }
}

/// Tries each handicap at each position, with a source of this number of files.
async fn assert_short_delays(size: usize, files: usize, max_seconds: f64) {
    let mut too_slow = Vec::new();
    for handicap in [Handicap::Downlink, Handicap::Policer, Handicap::Uplink, Handicap::Silence] {
        for position in 0..HOSTS {
            let fleet = Fleet::new(HOSTS, size, files);
            let hindering = fleet.hinder(position, handicap);
            let ((), seconds) = tokio::join!(hindering, fleet.send(Some(position)));
            let delay = seconds - size as f64 / FAST as f64;
            eprintln!("{handicap:?} at position {position}: a delay of {delay:.1} s");
            if delay > max_seconds {
                too_slow.push(format!("{handicap:?} at position {position}: {delay:.1} s"));
            }
        }
    }
    assert_eq!(too_slow, [""; 0]);
}

#[simulated]
async fn file_passes_a_slow_host() {
    assert_short_delays(SIZE, 1, 5.0).await;
}

/// Each file is too short for the sender to take a receiver over. The slow host needs 28 s. The
/// delay includes the uploads to the hosts that leave the chain, at 1.7 s each.
#[simulated]
async fn directory_of_medium_files_passes_a_slow_host() {
    assert_short_delays(20 * (BLOCK + 1), 20, 12.0).await;
}

#[simulated]
async fn directory_of_small_files_passes_a_slow_host() {
    assert_short_delays(SIZE, 192, 5.0).await;
}

#[simulated]
async fn chain_keeps_its_benefit_on_a_full_uplink() {
    for (size, files) in [(SIZE, 1), (12 * (BLOCK + 1), 12), (SIZE, 192)] {
        for latency in [1, 40].map(Duration::from_millis) {
            let fleet = Fleet::new(4, size, files);
            loopback::set_link(fleet.sender.addr(), Link { latency, ..uplink(0, SLOW) });
            let uploads = fleet.send(None).await / (size as f64 / SLOW as f64);
            assert!(uploads < 1.12, "{files} files, {latency:?}: the time of {uploads} uploads");
        }
    }
}

#[simulated]
async fn new_hosts_stay_in_the_chain_beside_hosts_with_an_older_version() {
    const FILES: usize = 20;
    let size = FILES * 3 * BLOCK / 2;
    let fleet = Fleet::new(4, size, FILES);
    for (n, part) in content(size).chunks(size / FILES).enumerate() {
        for host in &fleet.hosts[..2] {
            put(&host.inbox().join("tree"), &n.to_string(), &part[..part.len() - 1]);
        }
    }
    for host in &fleet.hosts {
        host.open_trees(|inbox| inbox.existing(Existing::Replace));
    }

    loopback::set_link(fleet.sender.addr(), uplink(0, SLOW));
    let uploads = fleet.send(None).await / (size as f64 / SLOW as f64);
    // The differences are small, and the new hosts get the rest from the others.
    assert!(uploads < 0.12, "the time of {uploads} uploads");
}

/// The slow host needs 28 s. The older versions have nothing in common with the new files.
#[simulated]
async fn update_passes_a_slow_host() {
    const FILES: usize = 20;
    // The length of each host's older version, beyond a block.
    let cases = [
        [Some(2); HOSTS],
        [Some(2), Some(3), Some(4)],
        [Some(2), None, None],
        [None, Some(2), Some(2)],
    ];
    for older in cases {
        let fleet = Fleet::new(HOSTS, FILES * (BLOCK + 1), FILES);
        for (host, extra) in fleet.hosts.iter().zip(older) {
            host.open_trees(|inbox| inbox.existing(Existing::Replace));
            let Some(extra) = extra else { continue };
            for n in 0..FILES {
                put(&host.inbox().join("tree"), &n.to_string(), &vec![7; BLOCK + extra]);
            }
        }

        fleet.hinder(0, Handicap::Downlink).await;
        let seconds = fleet.send(Some(0)).await;
        assert!(seconds < 14.0, "{older:?}: {seconds} s");
    }
}
