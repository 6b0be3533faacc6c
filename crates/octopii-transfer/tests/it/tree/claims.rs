//! Checks of the sender for the final claims of a receiver.

use std::os::unix::fs::symlink;

use octopii_testkit::simulated;
use octopii_transfer::{TransferError, TreeReport};
use octopii_transport::StreamKind;

use super::put;
use super::raw_tree::{READY, RawTree, results, verdicts};
use crate::nodes::{Node, endpoint};
use crate::raw::message;
use crate::sending::{Adjust, Sending, tree_plan};

/// Sends to a receiver that answers the manifest with `answer`, then sends `more` and a done
/// message with `counts`.
async fn sent(
    a: &Node,
    delete: bool,
    answer: &[u8],
    more: Vec<u8>,
    counts: [u64; 6],
) -> Result<TreeReport, TransferError> {
    let b = endpoint(2);
    let mut acceptor = b.acceptor(StreamKind::Tree).unwrap();
    let answering = async {
        let mut hand = RawTree::accept(&mut acceptor).await;
        hand.read().await;
        hand.write(&message(READY, b"\0\x04tree")).await;
        // The page and the end.
        hand.read().await;
        let (_, told) = hand.read().await;
        hand.write(answer).await;
        hand.write(&results(&[1])).await;
        hand.write(&more).await;
        let counts: Vec<u8> = counts.iter().flat_map(|n| n.to_le_bytes()).collect();
        hand.write(&message(9, &[&counts[..], &told[8..40]].concat())).await;
        hand
    };
    let options = tree_plan("tree").with(|it| it.set_delete(delete));
    let sending = a.transfer.send_tree(b.local_addr(), a.tree(), options);
    let (sent, _hand) = tokio::join!(sending, answering);
    sent
}

fn is_protocol_error(sent: Result<TreeReport, TransferError>) -> bool {
    matches!(sent, Err(TransferError::Protocol(_)))
}

/// Encodes a removed message for one path. `outcome` is 0 for removed, or 1 and an input/output
/// error.
fn removed(path: &[u8], outcome: &[u8]) -> Vec<u8> {
    message(12, &[&[1, 0][..], &(path.len() as u16).to_le_bytes(), path, outcome].concat())
}

/// The receiver must refuse omitted entries.
#[simulated]
async fn omitted_entries_must_be_refused() {
    let a = Node::new(1);
    symlink("elsewhere", a.tree().join("l")).unwrap();
    for answer in [verdicts(0, &[0, 2]), verdicts(0, &[1, 2]), verdicts(0, &[2, 2])] {
        // The counts contain no failed entry.
        let sent = sent(&a, false, &answer, Vec::new(), [0, 0, 0, 1, 0, 0]).await;
        assert!(is_protocol_error(sent), "{answer:?}");
    }
}

#[simulated]
async fn wrong_counts_are_rejected() {
    let a = Node::new(1);
    put(&a.tree(), "f", b"abc");
    let (there, right) = (verdicts(0, &[1, 2]), [0, 0, 1, 1, 0, 1]);
    let gone = || removed(b"x/y", &[0]);
    let report = sent(&a, true, &there, gone(), right).await.unwrap();
    assert_eq!((report.unchanged, report.removed, report.failed), (1, 1, 0));
    for at in 0..right.len() {
        let mut wrong = right;
        wrong[at] += 1;
        assert!(is_protocol_error(sent(&a, true, &there, gone(), wrong).await), "{wrong:?}");
    }
}

#[simulated]
async fn invalid_removals_are_rejected() {
    let a = Node::new(1);
    put(&a.tree(), "f", b"abc");
    let there = verdicts(0, &[1, 2]);
    // The sender has not requested removal.
    assert!(is_protocol_error(
        sent(&a, false, &there, removed(b"x", &[0]), [0, 0, 1, 1, 0, 1]).await
    ));
    // A removal before the verdicts.
    let early = [removed(b"x", &[0]), there.clone()].concat();
    assert!(is_protocol_error(sent(&a, true, &early, Vec::new(), [0, 0, 1, 1, 0, 1]).await));
    // The root itself can fail, but cannot be removed.
    let report =
        sent(&a, true, &there, removed(b"", &[1, 5, 0, 0]), [0, 0, 1, 1, 1, 0]).await.unwrap();
    assert_eq!(report.failures.len(), 1);
    assert!(is_protocol_error(
        sent(&a, true, &there, removed(b"", &[0]), [0, 0, 1, 1, 0, 1]).await
    ));
    let hostile: [&[u8]; 10] =
        [b"/etc", b"..", b"../x", b"x/../y", b"x/..", b"./x", b"x//y", b"x/", b"a\0b", b"/"];
    for path in hostile {
        let sent = sent(&a, true, &there, removed(path, &[0]), [0, 0, 1, 1, 0, 1]).await;
        assert!(is_protocol_error(sent), "{path:?}");
    }
}
