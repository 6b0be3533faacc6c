//! The limit for removals.

use std::net::SocketAddr;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{FailureCode, FailureReason, TransferError, TreeReport};

use super::{failures, put};
use crate::nodes::{Node, names, quick};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, tree_plan};

async fn send(
    a: &Node,
    to: SocketAddr,
    most: u64,
    dry_run: bool,
) -> Result<TreeReport, TransferError> {
    let mut request = tree_plan("tree").with(|it| it.set_delete(true).set_dry_run(dry_run));
    request = request.excluding("*.log");
    request.set_max_delete(Some(most));
    a.transfer.send_tree(to, a.tree(), request).await
}

/// Returns a receiver that has these files in addition to those of the sender.
async fn nodes(vfs: &RecordingVfs, extra: &[&str]) -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "kept", b"");
    send(&a, b.addr(), 0, false).await.unwrap();
    extra.iter().for_each(|path| put(&b.inbox().join("tree"), path, b""));
    (a, b)
}

/// The content of a directory counts too. Excluded files, and the directories above them, do not.
#[simulated]
async fn nothing_is_removed_over_the_limit() {
    let (a, b) = nodes(&RecordingVfs::default(), &["a", "d/1", "d/2", "logs/x.log"]).await;
    let tree = b.inbox().join("tree");
    put(&a.tree(), "new", b"");
    for (most, dry_run) in [(3, true), (0, false), (3, false)] {
        let error = send(&a, b.addr(), most, dry_run).await.unwrap_err();
        let is_limit = matches!(&error, TransferError::PeerFailed { refusal, .. } if refusal.code == FailureCode::TooLarge);
        assert!(is_limit, "{error}");
    }
    assert_eq!(names(&tree), ["a", "d", "kept", "logs", "new"]);
    assert_eq!(names(&tree.join("d")), ["1", "2"]);
    let report = send(&a, b.addr(), 4, false).await.unwrap();
    assert_eq!((report.removed, report.failed), (4, 0));
    assert_eq!(names(&tree), ["kept", "logs", "new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn limit_holds_if_entries_appear_after_the_count() {
    let vfs = RecordingVfs::default();
    let (a, b) = nodes(&vfs, &["d/1", "e/1"]).await;
    vfs.hang_once(Op::TreeRemove);
    let adding = async {
        eventually("the removal of d", async || vfs.hangs()).await;
        ["tree/e/2", "tree/e/3"].iter().for_each(|path| put(&b.inbox(), path, b""));
        vfs.release();
    };
    let (report, ()) = tokio::join!(send(&a, b.addr(), 4, false), adding);
    let report = report.unwrap();
    assert_eq!((report.removed, names(&b.inbox().join("tree/e"))), (4, vec!["3".to_owned()]));
    assert_eq!(failures(&report), ["e", "e/3"].map(|path| (path.to_owned(), FailureReason::Limit)));
}
