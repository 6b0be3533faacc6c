//! Time limits for a side that waits without a result.

use std::time::Duration;

use octopii_testkit::loopback::{self, Link};
use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_transfer::{ChunkSource, Existing, TransferError, TransferOptions};
use octopii_transport::StreamKind;
use octopii_vfs::RealVfs;
use tokio::time::{Instant, sleep, timeout};

use super::put;
use super::raw_tree::{ALIVE, READY, REFUSE, RawTree, end, file, open_message, opening, verdicts};
use crate::nodes::{Node, content, endpoint, quick};
use crate::raw::{ACCEPT, Raw, accept_body, message, read_offer};
use crate::recording::RecordingVfs;
use crate::sending::{Adjust, Sending, plan_for};

/// If checksums are compared, the receiver reads all files of a page before it answers. Meanwhile
/// it holds the lock of the directory. It must stop when the sender disconnects.
#[tokio::test(flavor = "multi_thread")]
async fn lost_sender_releases_lock() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.existing(Existing::Replace));
    let size = 64 << 10;
    let mut entries = Vec::new();
    for n in 0..200 {
        put(&b.inbox(), &format!("tree/{n:03}"), &vec![0; size]);
        entries.push([&file(format!("{n:03}").as_bytes(), size as u64)[..], &[0; 32]].concat());
    }
    // The receiver reads each file in two steps, which takes longer than the deadline in total.
    vfs.set_read_delay(DEADLINE / 300);
    let (mut first, _) = RawTree::open_with(&a, &b, 1, 7, "tree").await;
    first.tell(&entries).await;
    eventually("the first read", async || vfs.lowest_read().is_some()).await;

    // The same sender starts again.
    let (mut second, _) = RawTree::open_with(&a, &b, 1, 7, "tree").await;
    second.tell(&entries).await;
    // These messages exceed the capacity of the queue. The busy receiver therefore does not read
    // the end of the stream.
    for n in 0..8 {
        second.tell(&[[&file(format!("a{n}").as_bytes(), 1)[..], &[0; 32]].concat()]).await;
    }
    sleep(Duration::from_millis(300)).await;
    drop(second);
    // Another transfer follows. The receiver waits a second for the lock, then refuses it.
    let mut third = eventually("the release of the lock", async || {
        let mut third = RawTree::silent(&a.endpoint, &b).await;
        third.write(&opening(8, b"tree")).await;
        (third.read().await.0 == READY).then_some(third)
    })
    .await;
    third.page(&[end()]).await;
    third.finish_manifest().await;
    third.expect_done().await;
}

/// The receiver repeats its progress and reports that it works, but has no result.
#[simulated]
async fn receiver_without_results_times_out() {
    let a = Node::new(1);
    let size = (1 << 20) + 1;
    put(&a.tree(), "large", &vec![1; size]);
    let get_nowhere = async |id, takes_all| {
        let c = endpoint(id);
        let mut trees = c.acceptor(StreamKind::Tree).unwrap();
        let mut chunks = c.acceptor(StreamKind::Transfer).unwrap();
        let tree = async {
            let mut hand = RawTree::accept(&mut trees).await;
            hand.read().await;
            hand.write(&message(READY, b"\0\x04tree")).await;
            hand.read().await;
            hand.write(&verdicts(0, &[2, 2])).await;
            loop {
                hand.write(&message(11, &[1])).await;
                sleep(Duration::from_millis(20)).await;
            }
        };
        let chunk = async {
            let mut raw = Raw::accept(&mut chunks).await;
            read_offer(&mut raw).await;
            raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
            let mut verified = 0;
            if takes_all {
                // Read all content first. The sender then assumes that the receiver syncs the file.
                while raw.read().await.0 != 5 {}
                verified = size as u64;
            }
            loop {
                raw.write(&message(6, &verified.to_le_bytes())).await;
                sleep(Duration::from_millis(20)).await;
            }
        };
        let options = plan_for("tree").with(|it| it.set_idle_timeout(Duration::from_millis(400)));
        let sent = tokio::select! {
            sent = timeout(Duration::from_secs(60), a.transfer.send_tree(c.local_addr(), a.tree(), options)) => sent,
            ((), ()) = async { tokio::join!(tree, chunk) } => unreachable!("neither ends"),
        };
        let error = sent.expect("the sender is held").unwrap_err();
        assert!(matches!(error, TransferError::Stalled { .. }), "{error}");
    };
    tokio::join!(get_nowhere(2, false), get_nowhere(3, true));
}

/// The content fits into one block, and takes fifty idle timeouts to arrive.
#[simulated]
async fn slow_link_is_no_stall() {
    let sender = Node::new(1);
    let idle_timeout = Duration::from_secs(2);
    let receiver = Node::with(2, RealVfs::shared(), TransferOptions { idle_timeout, ..quick() });
    receiver.open_inbox();
    receiver.open_trees(|inbox| inbox);
    loopback::set_link(sender.addr(), Link { rate: 8_000, queue: DEADLINE, ..Link::default() });
    let data = content(800_000);
    let options = |purpose| plan_for(purpose).with(|it| it.set_idle_timeout(idle_timeout));

    let source = ChunkSource::File(sender.source("f", &data));
    sender.transfer.send(receiver.addr(), &source, options("file")).await.unwrap();

    put(&sender.tree(), "f", &data);
    sender.transfer.send_tree(receiver.addr(), sender.tree(), options("tree")).await.unwrap();
}

/// Two at a time, these files would need almost 60 round trips.
#[simulated]
async fn large_files_share_the_round_trips_of_a_far_link() {
    let sender = Node::new(1);
    let receiver = Node::new(2);
    receiver.open_trees(|inbox| inbox);
    let latency = Duration::from_millis(50);
    for node in [&sender, &receiver] {
        loopback::set_link(node.addr(), Link { latency, ..Link::default() });
    }
    for n in 0..36 {
        put(&sender.tree(), &n.to_string(), &vec![n; (1 << 20) + 1]);
    }

    let start = Instant::now();
    let report = sender.send_tree(&receiver).await.unwrap();
    assert_eq!(report.stored, 36);
    let round_trips = start.elapsed().div_duration_f64(2 * latency);
    assert!(round_trips < 30.0, "{round_trips}");
}

/// Together, the senders offer more files than the receiver takes at once.
#[simulated]
async fn large_file_without_a_slot_needs_no_retry() {
    let receiver = Node::new(9);
    receiver.open_trees(|inbox| inbox);
    let latency = Duration::from_millis(50);
    loopback::set_link(receiver.addr(), Link { latency, ..Link::default() });
    let send = async |id| {
        let sender = Node::new(id);
        for n in 0..24 {
            put(&sender.tree(), &n.to_string(), &vec![n + 1; (1 << 20) + 1]);
        }
        let options = plan_for("tree").with(|it| it.set_retries(0));
        sender.transfer.send_tree(receiver.addr(), sender.tree(), options).await.unwrap().stored
    };
    assert_eq!(tokio::join!(send(1), send(2), send(3)), (24, 24, 24));
    assert_eq!(receiver.endpoint.monitor().limit_hits()["transfers"], 0, "no cause for an alert");
}

/// The sender of 0.1.6 expects the answer as the first message, and repeats a refused offer.
#[simulated]
async fn only_a_sender_that_asks_for_reports_waits_in_the_queue() {
    const QUEUED: u8 = 28;
    let a = Node::new(1);
    let b = Node::with(2, RealVfs::shared(), TransferOptions { max_incoming: 1, ..quick() });
    b.open_trees(|inbox| inbox);
    let running = RawTree::open(&a, &b).await;

    let mut plain = RawTree::silent(&a.endpoint, &b).await;
    plain.write(&open_message(128, 8, b"plain")).await;
    let (tag, body) = timeout(Duration::from_millis(500), plain.read()).await.unwrap();
    assert_eq!((tag, &body[..2]), (REFUSE, &[6, 0][..]));
    assert!(body[4..].starts_with(b"the receiver is at its limit of"));

    let mut asking = RawTree::silent(&a.endpoint, &b).await;
    asking.write(&[open_message(128, 9, b"asking"), message(ALIVE, &[0])].concat()).await;
    // Bit 33 says that the running directory is one of this sender.
    for _ in 0..10 {
        assert_eq!(asking.read().await, (QUEUED, vec![1, 0, 0, 0, 2, 0, 0, 0x80]));
    }
    drop(running);
    let mut tag = QUEUED;
    while tag == QUEUED {
        (tag, _) = asking.read().await;
    }
    assert_eq!(tag, READY);
}
