//! A peer that lacks a part of the protocols gets a clear error, and nothing is lost.

use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, Digest, Existing, Source, TransferError};
use octopii_transport::StreamKind;
use octopii_transport::internal::RUNS_OLDER_VERSION;

use crate::nodes::{BLOCK, Node, content, endpoint, names};
use crate::raw::{ACCEPT, ACK, REFUSE, Raw, accept_body, ack_body, message, opening, read_offer};
use crate::sending::{Adjust, Sending, plan_for, tree_plan};
use crate::tree::put;
use crate::tree::raw_tree::{
    self, ALIVE, EXCLUDE, FAIL, READY, RawTree, WELCOME, end, open_message, verdicts,
};

const DELETE: u8 = 2;
const EXTENDED: u8 = 32;
const ORIGIN: u8 = 128;

fn assert_blames(side: &str, error: &str) {
    assert!(error.contains(&format!("the {side} {RUNS_OLDER_VERSION}")), "{error}");
}

/// Checks that a message has the `expected` tag, and blames the sender's version.
fn assert_blames_sender((tag, body): (u8, Vec<u8>), expected: u8) {
    let text = String::from_utf8_lossy(&body);
    assert_eq!((tag, body[0]), (expected, 7), "{text}");
    assert_blames("sender", &text);
}

#[simulated]
async fn offer_of_version_1_or_with_references_is_refused() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let offer = opening(1, "file", Some(3), BLOCK as u32);
    let without_extension = &offer[6..offer.len() - 1];
    let version_1 = [vec![1], message(1, without_extension)].concat();
    let with_references = [vec![2], message(1, &[without_extension, &[4]].concat())].concat();

    for offer in [version_1, with_references] {
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&offer).await;
        assert_blames_sender(raw.read().await, REFUSE);
    }
}

#[simulated]
async fn unparsed_offer_is_not_repeated() {
    let (a, b) = (Node::new(1), endpoint(2));
    let mut acceptor = b.acceptor(StreamKind::Transfer).unwrap();
    let source = ChunkSource::Memory(content(2 * BLOCK).into());
    for code in [7, 9] {
        let refusing = async {
            let mut raw = Raw::accept(&mut acceptor).await;
            read_offer(&mut raw).await;
            raw.write(&message(REFUSE, &[code, 0, 0, 0])).await;
            raw
        };
        let sending = a.transfer.send(b.local_addr(), &source, plan_for("file"));
        let (sent, _raw) = tokio::join!(sending, refusing);
        assert_blames("receiver", &sent.unwrap_err().to_string());
    }
}

/// Version 0.1.6 refuses the flag by which a pipe replaces no file.
#[simulated]
async fn pipe_is_offered_again_without_its_flag() {
    let (a, b) = (Node::new(1), endpoint(2));
    let mut acceptor = b.acceptor(StreamKind::Transfer).unwrap();
    let receiving = async {
        let mut first = Raw::accept(&mut acceptor).await;
        first.read_version().await;
        assert_eq!(first.read().await.1.last(), Some(&32));
        first.write(&message(REFUSE, &[7, 0, 0, 0])).await;

        let mut second = Raw::accept(&mut acceptor).await;
        second.read_version().await;
        assert_eq!(second.read().await.1.last(), Some(&0));
        second.write(&message(ACCEPT, &accept_body(0, b""))).await;
        while second.read().await.0 != 5 {}
        second.write(&message(ACK, &ack_body(1, Digest::of(b"x")))).await;
        second
    };
    let sending = a.transfer.send(b.local_addr(), Source::pipe(&b"x"[..]), plan_for("file"));
    let (sent, _raw) = tokio::join!(sending, receiving);
    sent.unwrap();
}

/// The directory at the receiver could be the sender's source.
#[simulated]
async fn sender_without_origin_or_greeting_removes_nothing() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true).existing(Existing::Replace));
    put(&b.inbox(), "tree/precious", b"");

    for flags in [0, DELETE | EXTENDED, DELETE | ORIGIN] {
        let mut hand = RawTree::silent(&a.endpoint, &b).await;
        hand.write(&open_message(flags, 7, b"tree")).await;
        assert_blames_sender(hand.read().await, raw_tree::REFUSE);
    }

    let patterns = message(EXCLUDE, b"*.tmp\n");
    let needs_digests_in_chunks = message(EXCLUDE, b"#octopii:source 2 0");
    for first in [Vec::new(), patterns, needs_digests_in_chunks] {
        let mut hand = RawTree::silent(&a.endpoint, &b).await;
        hand.write(&open_message(DELETE | EXTENDED | ORIGIN, 7, b"tree")).await;
        assert_eq!(hand.read().await.0, READY);
        hand.write(&first).await;
        hand.extended_page(&[[end(), vec![0]].concat()]).await;
        hand.finish_manifest().await;
        assert_blames_sender(hand.read().await, FAIL);
    }
    assert_eq!(names(&b.inbox().join("tree")), ["precious"]);
}

/// Mirrors a directory to a receiver that sends `answer`, and then only alive messages. Checks that
/// the receiver gets nothing behind the greeting.
async fn mirror_to_idle_receiver(answer: &[u8]) -> TransferError {
    let (a, b) = (Node::new(1), endpoint(2));
    put(&a.tree(), "f", b"");
    let mut acceptor = b.acceptor(StreamKind::Tree).unwrap();
    let receiving = async {
        let mut raw = Raw::accept(&mut acceptor).await;
        raw.read_version().await;
        assert_eq!(raw.read_but(ALIVE).await.0, 1);
        assert_eq!(raw.read_but(ALIVE).await.0, EXCLUDE);
        raw.write(answer).await;
        let mut alive = [0; 6];
        while raw.recv.read_exact(&mut alive).await.is_ok() {
            assert_eq!(alive[0], ALIVE, "the manifest has begun");
            raw.write(&message(ALIVE, &[0])).await;
        }
    };
    let plan = tree_plan("tree").with(|it| it.set_delete(true));
    let (sent, ()) = tokio::join!(a.transfer.send_tree(b.local_addr(), a.tree(), plan), receiving);
    sent.unwrap_err()
}

fn ready() -> Vec<u8> {
    message(READY, b"\0\x04tree")
}

#[simulated]
async fn unparsed_open_message_is_not_repeated() {
    let error = mirror_to_idle_receiver(&message(raw_tree::REFUSE, &[7, 0, 0, 0])).await;
    assert_blames("receiver", &error.to_string());
}

/// Such a receiver does not look for the source in its destination, and could remove it.
#[simulated]
async fn receiver_that_ignores_the_greeting_gets_no_manifest() {
    let error = mirror_to_idle_receiver(&ready()).await;
    assert_blames("receiver", &error.to_string());
    assert!(!error.is_retryable());
}

#[simulated]
async fn verdict_before_the_welcome_ends_the_transfer() {
    let error = mirror_to_idle_receiver(&[ready(), verdicts(0, &[2])].concat()).await;
    assert!(matches!(error, TransferError::Protocol(_)), "{error}");
}

#[simulated]
async fn receiver_that_needs_digests_in_chunks_gets_no_manifest() {
    let error = mirror_to_idle_receiver(&[ready(), message(WELCOME, &[0; 8])].concat()).await;
    assert_blames("receiver", &error.to_string());
}
