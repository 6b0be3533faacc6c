//! Directories on a file system where a sync of the whole file system does nothing.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{FailureCode, TransferError};

use super::raw_tree::{RawTree, content, directory, file};
use super::{counts, failures, put, read_tree};
use crate::nodes::{Node, content as bytes, names, quick};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, tree_plan};

/// The receiver's file system also refuses to rename an unsynced file.
fn nodes() -> (Node, Node, RecordingVfs) {
    let vfs = RecordingVfs::default();
    vfs.ignore_file_system_syncs();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true).links(true));
    (a, b, vfs)
}

/// Returns the unsynced paths, except the receiver's hidden files.
fn unsynced(vfs: &RecordingVfs) -> Vec<PathBuf> {
    vfs.unsynced()
        .unwrap()
        .into_iter()
        .filter(|path| !path.to_string_lossy().contains(".octopii-"))
        .collect()
}

#[simulated]
async fn each_file_and_directory_is_synced() {
    let (a, b, vfs) = nodes();
    put(&a.tree(), "d/e/small", b"small");
    put(&a.tree(), "large", &bytes(1_500_000));
    fs::create_dir(a.tree().join("empty")).unwrap();
    symlink("large", a.tree().join("link")).unwrap();
    let options = tree_plan("tree").with(|it| it.set_links(true));
    let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
    assert_eq!((counts(&report), unsynced(&vfs)), ((3, 0, 4, 0), vec![]));
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
}

/// A file has its result before the ends of its directories have arrived.
#[simulated]
async fn result_follows_the_syncs_of_new_directories() {
    let (a, b, vfs) = nodes();
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[directory(b"d"), directory(b"e"), file(b"f", 3)]).await;
    hand.pack(&[content(2, b"one")]).await;
    assert_eq!((hand.results().await, unsynced(&vfs)), (vec![(2, (0, 0))], vec![]));
}

/// Another program can have written the file a moment ago.
#[simulated]
async fn unchanged_files_are_synced() {
    let (a, b, vfs) = nodes();
    put(&a.tree(), "f", b"x");
    a.send_tree(&b).await.unwrap();
    vfs.set_synced(Path::new("tree/f"), false);
    assert_eq!((counts(&a.send_tree(&b).await.unwrap()), unsynced(&vfs)), ((0, 1, 1, 0), vec![]));
    vfs.fail(Op::TreeSyncEntry, 0, 1, ErrorKind::Other);
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (1, 0, 1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn removals_are_synced() {
    let (a, b, vfs) = nodes();
    fs::create_dir(a.tree().join("d")).unwrap();
    a.send_tree(&b).await.unwrap();
    let mut options = tree_plan("tree").with(|it| it.set_delete(true));
    options = options.excluding("*.log");
    for path in ["tree/d/gone", "tree/old/gone", "tree/stays/gone", "tree/stays/a.log"] {
        put(&b.inbox(), path, b"");
    }
    let report = a.transfer.send_tree(b.addr(), a.tree(), options.clone()).await.unwrap();
    assert_eq!((report.removed, unsynced(&vfs)), (4, vec![]));

    put(&b.inbox(), "tree/old/gone", b"");
    vfs.hang_once(Op::TreeRemove);
    let failing = async {
        eventually("the removal", async || vfs.hangs()).await;
        vfs.fail(Op::TreeSyncEntry, 0, 1, ErrorKind::Other);
        vfs.release();
    };
    let (sent, ()) = tokio::join!(a.transfer.send_tree(b.addr(), a.tree(), options), failing);
    assert!(is_io(&sent.unwrap_err()));
}

#[simulated]
async fn failed_syncs_are_not_acknowledged() {
    let (a, b, vfs) = nodes();
    put(&a.tree(), "f", b"x");
    vfs.fail(Op::TreeSyncEntry, 0, 1, ErrorKind::Other);
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[file(b"f", 1)]).await;
    hand.pack(&[content(0, b"x")]).await;
    assert_eq!(hand.results().await, [(0, (1, 5))]);
    assert_eq!(
        (names(&b.inbox().join("tree")), b.hidden(false)),
        (vec![octopii_vfs::internal::staging_name()], vec![])
    );
    // The syncs of the file, and then of its directory.
    vfs.fail(Op::TreeSyncEntry, 1, 1, ErrorKind::Other);
    hand.page(&[file(b"g", 1)]).await;
    hand.pack(&[content(1, b"x")]).await;
    hand.expect_fail(12).await;
    assert_eq!(failures(&a.send_tree(&b).await.unwrap()), []);
}

fn is_io(error: &TransferError) -> bool {
    matches!(error, TransferError::PeerFailed { refusal, .. } if refusal.code == FailureCode::Io)
}

/// Such a file system can report a failed write only to the handle that has made it.
#[simulated]
async fn large_file_is_synced_through_its_own_handle() {
    let (a, b, vfs) = nodes();
    put(&a.tree(), "large", &bytes(2 << 20));
    vfs.fail(Op::SyncData, 0, usize::MAX, ErrorKind::Other);
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!((report.stored, report.failed), (0, 1));
}
