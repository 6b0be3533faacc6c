//! Transfers of changed directories only.

use std::fs;
use std::path::Path;

use octopii_testkit::simulated;
use octopii_transfer::{FailureCode, TransferError, TreeReport};
use octopii_vfs::internal::ChangedDirs;

use super::{counts, put, read_tree};
use crate::nodes::{Node, names};
use crate::sending::{Adjust, Sending, tree_plan};

/// Sends these directories, and removes files that they no longer have.
async fn send(a: &Node, b: &Node, dirs: &[&str]) -> Result<TreeReport, TransferError> {
    let mut changed = ChangedDirs::default();
    dirs.iter().for_each(|dir| changed.add(Path::new(dir)));
    let options = tree_plan("tree").with(|it| it.set_delete(true).set_changed(Some(changed)));
    a.transfer.send_tree(b.addr(), a.tree(), options).await
}

async fn in_step() -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    for path in ["f", "d/e/1", "d/e/2", "d/kept/1", "kept/d/1"] {
        put(&a.tree(), path, path.as_bytes());
    }
    a.send_tree(&b).await.unwrap();
    (a, b)
}

#[simulated]
async fn other_directories_keep_their_content() {
    let (a, b) = in_step().await;
    fs::remove_file(a.tree().join("d/e/1")).unwrap();
    put(&a.tree(), "d/e/3", b"3");
    // The caller does not report this change, so it must not arrive.
    fs::remove_file(a.tree().join("kept/d/1")).unwrap();
    let report = send(&a, &b, &["d/e"]).await.unwrap();
    // Stored `3`. Unchanged are `2` and `f`. The directories are `d/e`, `d` and the root.
    assert_eq!((counts(&report), report.removed), ((1, 2, 3, 0), 1));
    let tree = b.inbox().join("tree");
    assert_eq!(names(&tree.join("d/e")), ["2", "3"]);
    assert_eq!(names(&tree.join("kept/d")), ["1"]);
    let report = send(&a, &b, &["kept/d"]).await.unwrap();
    assert_eq!((counts(&report), report.removed), ((0, 1, 3, 0), 1));
    assert_eq!(read_tree(&tree), read_tree(&a.tree()));
}

/// The user of the receiver has removed a directory. The sender must send it again before anything
/// is removed.
#[simulated]
async fn missing_directory_ends_the_transfer() {
    let (a, b) = in_step().await;
    let tree = b.inbox().join("tree");
    fs::remove_dir_all(tree.join("kept")).unwrap();
    fs::remove_file(a.tree().join("d/e/1")).unwrap();
    let error = send(&a, &b, &["d/e"]).await.unwrap_err();
    let is_refused = matches!(&error, TransferError::PeerFailed { refusal, .. } if refusal.code == FailureCode::Rejected);
    assert!(is_refused && tree.join("d/e/1").exists(), "{error}");
    a.transfer
        .send_tree(b.addr(), a.tree(), tree_plan("tree").with(|it| it.set_delete(true)))
        .await
        .unwrap();
    assert_eq!(read_tree(&tree), read_tree(&a.tree()));
}
