//! Directories that are as deep as a path allows.

use octopii_transfer::{FailureReason, TreeOptions};
use octopii_transport::StreamKind;

use super::put;
use super::raw_tree::{READY, RawTree};
use crate::nodes::{Node, endpoint};
use crate::raw::message;

/// Version 0.1.0 refuses the origin in the open message, and ends the transfer at the 129th level.
#[tokio::test(flavor = "multi_thread")]
async fn earlier_receiver_gets_no_origin_and_128_levels() {
    let (a, b) = (Node::new(1), endpoint(2));
    put(&a.tree(), &format!("{}f", "d/".repeat(130)), b"");
    let mut acceptor = b.acceptor(StreamKind::Tree).unwrap();
    let answering = async {
        let mut hand = RawTree::accept(&mut acceptor).await;
        let (_, first) = hand.read().await;
        hand.write(&message(3, &[7, 0, 0, 0])).await;
        let mut hand = RawTree::accept(&mut acceptor).await;
        let (_, second) = hand.read().await;
        assert_eq!((first[0], second[0], &first[1..first.len() - 64]), (128, 0, &second[1..]));
        hand.write(&message(READY, b"\0\x04tree")).await;
        hand.read().await.1
    };
    let page = tokio::select! {
        page = answering => page,
        sent = a.transfer.send_tree(b.local_addr(), a.tree(), TreeOptions::new("tree")) => panic!("{sent:?}"),
    };
    let omitted = [5, 1, b'd', FailureReason::Limit.to_u16() as u8, 0];
    assert!(page[2..].starts_with(&[&[2, 1, b'd'].repeat(128)[..], &omitted].concat()));
}
