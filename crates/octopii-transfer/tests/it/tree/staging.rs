//! Hidden files in a received directory: their place, and their removal.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, symlink};

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{Existing, TransferOptions};
use octopii_vfs::RealVfs;
use octopii_vfs::internal::staging_name;

use super::raw_tree::{RawTree, content, directory, file};
use super::{chmod, counts, put, read_tree};
use crate::nodes::{Node, content as bytes, names, quick};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, tree_plan};

const PART: &str = ".octopii-00000000000000000000000000000007.part";

/// Creates the files of a killed receiver, also in a read-only directory that the source does not
/// have.
fn leave_files(b: &Node) {
    let tree = b.inbox().join("tree");
    for dir in ["", "d", "gone"].map(|dir| tree.join(dir)) {
        put(&dir, ".octopii-1f-2.new", b"small");
        put(&dir.join(staging_name()), PART, b"without a journal");
        put(&dir.join(staging_name()), "l0123456789abcdef0123456789abcdef", b"large");
    }
    chmod(&tree.join("gone"), 0o555);
}

async fn received() -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "d/f", b"x");
    a.send_tree(&b).await.unwrap();
    (a, b)
}

#[simulated]
async fn next_transfer_removes_the_files_of_a_crash() {
    let (a, b) = received().await;
    leave_files(&b);
    let mut expected = read_tree(&a.tree());
    expected.insert("gone".into(), super::read_tree_entry(&b.inbox().join("tree/gone")));
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (0, 1, 2, 0));
    assert_eq!(read_tree(&b.inbox().join("tree")), expected);
}

#[simulated]
async fn file_that_the_disk_fails_to_remove_is_removed_later() {
    for (failures, is_left) in [(1, false), (usize::MAX, true)] {
        let vfs = RecordingVfs::default();
        let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
        b.open_trees(|inbox| inbox);
        put(&a.tree(), "d/name", b"x");
        a.send_tree(&b).await.unwrap();

        // For such a name, the receiver probes with a hidden file whether its disk ignores case.
        put(&a.tree(), "d/NAME", b"y");
        vfs.fail(Op::TreeUnlink, 0, failures, ErrorKind::Other);
        a.send_tree(&b).await.unwrap();
        assert_eq!(!b.hidden(false).is_empty(), is_left, "after {failures} failures");

        vfs.fail(Op::TreeUnlink, 0, 0, ErrorKind::Other);
        a.send_tree(&b).await.unwrap();
        assert_eq!(b.hidden(true), [""; 0]);
        assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
    }
}

/// An error in one directory must not affect the others.
#[simulated]
async fn next_start_removes_the_files_of_a_crash() {
    let (_, b) = received().await;
    leave_files(&b);
    put(&b.inbox().join("a"), &staging_name(), b"not a directory");
    b.open_trees(|inbox| inbox);
    eventually("the cleaning", async || b.hidden(false).is_empty()).await;
    assert_eq!(fs::read(b.inbox().join("tree/d/f")).unwrap(), b"x");
}

/// The directory `tree/d` is the root of another transfer.
#[simulated]
async fn files_of_a_running_transfer_stay() {
    let (a, b) = received().await;
    leave_files(&b);
    let dir = octopii_vfs::Vfs::open_dir(&RealVfs, &b.inbox()).unwrap();
    let _held = dir.lock_dir("tree/d".as_ref()).unwrap();
    a.send_tree(&b).await.unwrap();
    assert_eq!(b.hidden(true).len(), 4);
    assert!(b.inbox().join("tree/d/.octopii-1f-2.new").exists());
}

/// Only there does it get the file system, the group and the default ACL of its directory.
#[tokio::test(flavor = "multi_thread")]
async fn file_is_written_in_its_own_directory() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "d/small", b"x");
    put(&a.tree(), "e/large", &bytes(1_500_000));
    vfs.hang(Op::TreeSync);
    let (tree, own) = (b.inbox().join("tree"), staging_name());
    let looking = async {
        let has_small = || names(&tree.join("d")).iter().any(|name| name.ends_with(".new"));
        eventually("both files", async || {
            has_small() && !names(&tree.join("e").join(&own)).is_empty()
        })
        .await;
        vfs.release();
    };
    let (sent, ()) = tokio::join!(a.send_tree(&b), looking);
    assert_eq!(
        (counts(&sent.unwrap()), names(&b.inbox())),
        ((2, 0, 3, 0), vec!["tree".to_owned()])
    );
    assert_eq!(read_tree(&tree), read_tree(&a.tree()));
}

#[simulated]
async fn shared_directory_keeps_its_bits_and_its_parent_is_untouched() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.existing(Existing::Replace));
    put(&a.tree(), "new/f", b"x");
    fs::create_dir_all(b.inbox().join("tree")).unwrap();
    chmod(&b.inbox().join("tree"), 0o3555);
    chmod(&b.inbox(), 0o555);
    let metadata = |path| fs::metadata(b.inbox().join(path)).unwrap();
    let before = metadata("").modified().unwrap();
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (1, 0, 2, 0));
    assert_eq!(["tree", "tree/new"].map(|path| metadata(path).mode() & 0o7000), [0o3000, 0o2000]);
    assert_eq!(metadata("").modified().unwrap(), before);
    chmod(&b.inbox(), 0o755);
}

/// The receivers share nothing but the destination.
#[simulated]
async fn second_receiver_is_locked_out() {
    let (a, b, c) = (Node::new(1), Node::new(2), Node::new(3));
    b.open_trees(|inbox| inbox);
    c.transfer.receive_trees(
        "tree",
        octopii_transfer::TreeInbox::new(b.inbox()).existing(Existing::Replace),
    );
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[directory(b"d"), file(b"f", 1)]).await;
    let error = a.send_tree(&c).await.unwrap_err();
    assert!(error.to_string().contains("is being received"), "{error}");
    hand.pack(&[content(1, b"x")]).await;
    assert_eq!(hand.results().await, [(1, (0, 0))]);
}

/// Any user who can write to the destination can create this link.
#[simulated]
async fn staging_directory_is_not_followed_as_a_link() {
    let (a, b) = received().await;
    put(&a.tree(), "d/large", &bytes(1_500_000));
    let outside = b.dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    symlink(&outside, b.inbox().join("tree/d").join(staging_name())).unwrap();
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!((report.failed, names(&outside)), (1, vec![]));
}

/// The source is itself a directory that a receiver of either version has written to.
#[simulated]
async fn own_files_in_the_source_are_ignored() {
    let (a, b) = received().await;
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), ".octopii-trees/0/owner", b"");
    put(&a.tree().join("d").join(staging_name()), PART, b"");
    put(&b.inbox(), "tree/gone", b"");
    let options = tree_plan("tree").with(|it| it.set_delete(true));
    let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
    assert_eq!((counts(&report), report.removed, b.hidden(true)), ((0, 1, 2, 0), 1, vec![]));
}

/// With `max_incoming: 1`, the directory takes the only slot. Its large files must not need another
/// one.
#[simulated]
async fn directory_and_its_files_share_a_slot() {
    let options = TransferOptions { max_incoming: 1, ..quick() };
    let (a, b) = (Node::new(1), Node::with(2, RealVfs::shared(), options));
    b.open_trees(|inbox| inbox);
    for name in ["1", "2", "3"] {
        put(&a.tree(), name, &vec![7; 2 << 20]);
    }
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!(counts(&report), (3, 0, 1, 0), "{report:?}");
}
