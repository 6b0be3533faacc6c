//! Transfer of one directory to several peers.

use std::fs;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{FailureCode, Offer, Refusal, TransferError, TransferOptions};
use octopii_transport::{Acceptor, StreamKind};
use octopii_vfs::RealVfs;

use super::raw_tree::{READY, RawTree, verdicts};
use super::{counts, put, read_tree};
use crate::compressed::text;
use crate::nodes::{Node, content, endpoint, quick, quick_or_soak};
use crate::raw::{ACCEPT, Raw, accept_body, message, read_offer};
use crate::sending::{Adjust, Sending, plan_for, tree_plan};

const MIB: usize = 1 << 20;

/// Returns the bytes that the transport of `a` has sent to these peers.
async fn uploaded(a: &Node, addrs: &[SocketAddr]) -> u64 {
    let mut sent = 0;
    for addr in addrs {
        sent += a.endpoint.connect(*addr).await.unwrap().stats().bytes_sent;
    }
    sent
}

/// Creates small files, and some that are too large for a pack. Returns their number and total
/// size.
fn create_files(a: &Node) -> (u64, u64) {
    let mut bytes = 0;
    let mut add = |path: String, len: usize| {
        put(&a.tree(), &path, &content(len));
        bytes += len as u64;
    };
    for n in 0..300 {
        add(format!("small/{}/{n}", n % 7), 9000 + 37 * n);
    }
    add("d/medium".to_owned(), MIB + 1);
    add("d/large".to_owned(), quick_or_soak(2, 9) * MIB + 5);
    (302, bytes)
}

/// Four separate transfers would upload four times as much.
#[simulated]
async fn directory_is_uploaded_about_once() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..6).map(Node::new).collect();
    peers.iter().for_each(|peer| drop(peer.open_trees(|inbox| inbox)));
    let (files, bytes) = create_files(&a);
    let addrs: Vec<_> = peers.iter().map(Node::addr).collect();
    let before = uploaded(&a, &addrs).await;
    let mut sent_bytes = 0;
    for result in a.transfer.send_tree_to_all(a.tree(), addrs.to_vec(), tree_plan("tree")).await {
        let report = result.unwrap();
        assert_eq!((counts(&report), report.stored_bytes), ((files, 0, 10, 0), bytes));
        sent_bytes += report.sent_bytes;
    }
    let sent = uploaded(&a, &addrs).await - before;
    for peer in &peers {
        assert_eq!(read_tree(&peer.inbox().join("tree")), read_tree(&a.tree()));
        assert_eq!(peer.hidden(true), [""; 0]);
    }
    assert!(sent * 10 <= bytes * 11, "{bytes} bytes, {sent} were sent");
    assert!(
        sent_bytes >= bytes && sent_bytes * 100 <= bytes * 103,
        "{bytes} bytes, {sent_bytes} sent"
    );
    // Remove different files at some of the peers. Only these files are sent again.
    for (peer, lost) in [
        (1, "d/large"),
        (1, "small/3"),
        (1, "small/4"),
        (2, "small/3"),
        (2, "small/4"),
        (3, "small/4"),
    ] {
        let lost = peers[peer].inbox().join("tree").join(lost);
        if lost.is_dir() {
            fs::remove_dir_all(lost).unwrap();
        } else {
            fs::remove_file(lost).unwrap();
        }
    }
    let results = a.transfer.send_tree_to_all(a.tree(), addrs.to_vec(), tree_plan("tree")).await;
    let reports: Vec<_> = results.into_iter().map(|result| result.unwrap()).collect();
    assert_eq!(reports.iter().map(|report| report.stored).collect::<Vec<_>>(), [0, 1 + 86, 86, 43]);
    let (lost, sent_bytes) =
        (reports[1].stored_bytes, reports.iter().map(|report| report.sent_bytes).sum::<u64>());
    assert!(sent_bytes < lost + lost / 20, "{lost} stored by the lost peer, {sent_bytes} sent");
    for peer in &peers {
        assert_eq!(read_tree(&peer.inbox().join("tree")), read_tree(&a.tree()));
    }
}

/// A peer stops while it relays files.
#[simulated]
async fn lost_relay_causes_no_second_upload() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..7).map(Node::new).collect();
    peers.iter().for_each(|peer| drop(peer.open_trees(|inbox| inbox)));
    let (files, bytes) = create_files(&a);
    let addrs: Vec<_> = peers.iter().map(Node::addr).collect();
    let mut connections = Vec::new();
    for addr in &addrs {
        connections.push(a.endpoint.connect(*addr).await.unwrap());
    }
    let sent = || connections.iter().map(|connection| connection.stats().bytes_sent).sum::<u64>();
    let slowly = plan_for("tree").with(|it| it.set_rate_limit(NonZeroU64::new(2 * MIB as u64)));
    let sending = a.transfer.send_tree_to_all(a.tree(), addrs.to_vec(), slowly);
    let killing = async {
        // At this rate, the transfer takes at least another second.
        eventually("the first files", async || sent() >= MIB as u64).await;
        peers[1].endpoint.close(Duration::ZERO).await;
    };
    let (results, ()) = tokio::join!(sending, killing);
    for (n, result) in results.into_iter().enumerate() {
        if n == 1 {
            let error = result.unwrap_err();
            assert!(matches!(error, TransferError::Lost(_) | TransferError::Connect(_)), "{error}");
            continue;
        }
        assert_eq!(counts(&result.unwrap()), (files, 0, 10, 0));
        assert_eq!(read_tree(&peers[n].inbox().join("tree")), read_tree(&a.tree()));
        assert_eq!(peers[n].hidden(true), [""; 0]);
    }
    assert!(sent() * 10 <= bytes * 11, "{bytes} bytes, {} were sent", sent());
}

/// Packs are compressed only if all peers accept it.
#[simulated]
async fn shared_packs_are_compressed() {
    let a = Node::new(1);
    let all = |decompress: &'static [bool]| {
        let with = |(id, decompress): (u64, &bool)| {
            let options = TransferOptions { decompress: *decompress, ..quick() };
            let node = Node::with(id, RealVfs::shared(), options);
            drop(node.open_trees(|inbox| inbox));
            node
        };
        (2..).zip(decompress).map(with).collect::<Vec<_>>()
    };
    let text = text(100 * 10_000);
    for (n, text) in text.chunks(10_000).enumerate() {
        put(&a.tree(), &n.to_string(), text);
    }
    for (decompress, smaller) in [(&[true, true, true][..], true), (&[true, false, true], false)] {
        let peers = all(decompress);
        let addrs: Vec<_> = peers.iter().map(Node::addr).collect();
        let plan = tree_plan("tree").with(|it| it.set_compress(Some(3)));
        let results = a.transfer.send_tree_to_all(a.tree(), addrs.clone(), plan).await;
        let sent_bytes: u64 = results.into_iter().map(|result| result.unwrap().sent_bytes).sum();
        peers.iter().for_each(|peer| {
            assert_eq!(read_tree(&peer.inbox().join("tree")), read_tree(&a.tree()));
        });
        let bytes = text.len() as u64;
        assert_eq!(sent_bytes < bytes / 2, smaller, "{sent_bytes}");
        assert!(sent_bytes < bytes + bytes / 50, "{sent_bytes}");
    }
}

/// A receiver that requests 100 small files and accepts the chunk of packs, but makes no progress
/// with it. Ends when the files have arrived directly.
async fn crawl(mut chunks: Acceptor, mut trees: Acceptor) {
    let direct = async {
        let mut hand = RawTree::accept(&mut trees).await;
        hand.read().await;
        hand.write(&message(READY, b"\0\x04tree")).await;
        assert_eq!(hand.read().await.0, 16);
        hand.write(&verdicts(0, &[2; 101])).await;
        let mut files = 0;
        while files < 100 {
            let (tag, body) = hand.read().await;
            match tag {
                6 => files += u16::from_le_bytes([body[0], body[1]]),
                // End of the manifest.
                8 => {}
                other => panic!("{other}"),
            }
        }
    };
    let crawling = async {
        let mut raw = Raw::accept(&mut chunks).await;
        read_offer(&mut raw).await;
        raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
        loop {
            raw.write(&message(6, &[0; 8])).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = direct => {}
        () = crawling => {}
    }
}

/// A peer gets small files directly if it refuses shared packs or is too slow. This also works if
/// no peer accepts shared packs.
#[simulated]
async fn unsuitable_peers_get_files_directly() {
    let a = Node::new(1);
    for n in 0..100 {
        put(&a.tree(), &n.to_string(), &content(10_000 + n));
    }
    for refusing in [&[1][..], &[0, 1, 2]] {
        let peers: Vec<_> = (2..5).map(Node::new).collect();
        peers.iter().for_each(|peer| drop(peer.open_trees(|inbox| inbox)));
        for peer in refusing {
            let refuse =
                |_: &Offer| Err(Refusal::new(FailureCode::StorageFull, "no room for that"));
            peers[*peer].transfer.receive("octopii.packs", refuse);
        }
        let crawler = endpoint(9);
        let addrs: Vec<_> = peers.iter().map(Node::addr).chain([crawler.local_addr()]).collect();
        let plan = tree_plan("tree").with(|it| it.set_idle_timeout(Duration::from_secs(5)));

        let [chunks, trees] =
            [StreamKind::Transfer, StreamKind::Tree].map(|kind| crawler.acceptor(kind).unwrap());
        let (results, ()) = tokio::join!(
            a.transfer.send_tree_to_all(a.tree(), addrs.clone(), plan),
            crawl(chunks, trees)
        );
        for (peer, result) in peers.iter().zip(&results) {
            assert_eq!(counts(result.as_ref().unwrap()), (100, 0, 1, 0));
            assert_eq!(read_tree(&peer.inbox().join("tree")), read_tree(&a.tree()));
        }
        assert!(results[3].is_err());
        let sent_bytes: Vec<_> = results.iter().flatten().map(|report| report.sent_bytes).collect();
        assert!(refusing.iter().all(|peer| sent_bytes[*peer] >= 1_000_000), "{sent_bytes:?}");
        if refusing.len() == 1 {
            // The other peers share one upload.
            assert!(sent_bytes.iter().sum::<u64>() < 2_200_000, "{sent_bytes:?}");
        }
    }
}

/// One peer is unreachable, one refuses the directory, and one address occurs twice. The other
/// transfers must succeed.
#[simulated]
async fn each_peer_has_its_own_result() {
    let (a, b, closed) = (Node::new(1), Node::new(2), Node::new(3));
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "large", &content(2 * MIB));
    let gone = Node::new(4).addr();
    let addrs = [closed.addr(), b.addr(), gone, b.addr()];
    let plan = tree_plan("tree").with(|it| it.set_retries(20));
    let results = a.transfer.send_tree_to_all(a.tree(), addrs.to_vec(), plan).await;
    assert!(matches!(&results[0], Err(TransferError::Refused { .. })), "{results:?}");
    assert!(matches!(&results[2], Err(TransferError::Connect(_))), "{results:?}");
    let of_b: Vec<_> = [1, 3].map(|at| counts(results[at].as_ref().unwrap())).to_vec();
    assert!(of_b.contains(&(1, 0, 1, 0)) && of_b.contains(&(0, 1, 1, 0)), "{results:?}");
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
}
