//! Entries that change their type, or vanish.

use std::fs;
use std::os::unix::fs::symlink;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::FailureReason;

use super::snapshot::{assert_same, snapshot};
use super::{failures, put};
use crate::nodes::{Node, names, quick};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, tree_plan};

/// The receiver has the directory `d` with two files. The source has a file there.
async fn directory_became_file() -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    ["a", "d/1", "d/2"].iter().for_each(|path| put(&a.tree(), path, b""));
    a.send_tree(&b).await.unwrap();
    fs::remove_dir_all(a.tree().join("d")).unwrap();
    put(&a.tree(), "d", b"file");
    (a, b)
}

#[simulated]
async fn directory_with_content_needs_removal() {
    let (a, b) = directory_became_file().await;
    let copy = b.inbox().join("tree");
    let report = a.send_archive(&b, |plan| plan.with(|it| it.set_delete(false))).await.unwrap();
    assert_eq!(failures(&report), [("d".to_owned(), FailureReason::NameConflict)]);
    let foretold = a.send_archive(&b, |plan| plan.with(|it| it.set_dry_run(true))).await.unwrap();
    assert_eq!(names(&copy.join("d")), ["1", "2"]);
    let report = a.send_archive(&b, |plan| plan).await.unwrap();
    for report in [foretold, report] {
        assert_eq!((report.stored, report.removed, report.failed), (1, 3, 0));
    }
    assert_same(&snapshot(&a.tree()), &snapshot(&copy), "");
}

#[simulated]
async fn replaced_directory_counts_for_the_limit() {
    let (a, b) = directory_became_file().await;
    let copy = b.inbox().join("tree");
    fs::remove_file(a.tree().join("a")).unwrap();
    put(&a.tree(), "new", b"");
    let error =
        a.send_archive(&b, |plan| plan.with(|it| it.set_max_delete(Some(3)))).await.unwrap_err();
    assert!(error.to_string().contains("nothing was removed"), "{error}");
    assert_eq!(
        (names(&copy), names(&copy.join("d")).len()),
        (["a", "d", "new"].map(String::from).into(), 2)
    );
    assert_eq!(
        a.send_archive(&b, |plan| plan.with(|it| it.set_max_delete(Some(4))))
            .await
            .unwrap()
            .removed,
        4
    );
}

#[simulated]
async fn excluded_content_keeps_its_directory() {
    let (a, b) = directory_became_file().await;
    let report = a.send_archive(&b, |plan| plan.excluding("2")).await.unwrap();
    assert_eq!(failures(&report), [("d".to_owned(), FailureReason::NameConflict)]);
    assert_eq!(names(&b.inbox().join("tree/d")), ["2"]);
}

#[simulated]
async fn other_types_are_replaced_only_with_removal() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    let (tree, copy, outside) = (a.tree(), b.inbox().join("tree"), b.dir.path().join("outside"));
    put(&tree, "file", b"");
    fs::create_dir(tree.join("empty")).unwrap();
    a.send_tree(&b).await.unwrap();
    fs::create_dir(&outside).unwrap();
    symlink(&outside, copy.join("link")).unwrap();
    fs::remove_dir_all(&tree).unwrap();
    ["empty", "file/d/f", "link/f"].iter().for_each(|path| put(&tree, path, b""));
    for dry_run in [true, false] {
        let options = tree_plan("tree").with(|it| it.set_dry_run(dry_run));
        let report = a.transfer.send_tree(b.addr(), &tree, options.clone()).await.unwrap();
        assert_eq!((report.stored, report.failed), (0, 6));
        let options = options.with(|it| it.set_delete(true));
        let report = a.transfer.send_tree(b.addr(), &tree, options).await.unwrap();
        assert_eq!((report.stored, report.failures), (3, vec![]));
        assert_eq!(report.warnings, []);
    }
    assert_eq!((super::read_tree(&copy), names(&outside)), (super::read_tree(&tree), vec![]));
}

#[tokio::test(flavor = "multi_thread")]
async fn file_that_vanishes_after_the_listing_is_omitted() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true).links(true));
    put(&a.tree(), "small", b"x");
    put(&a.tree(), "large", &vec![1; 2 << 20]);
    // The receiver creates the link before it sends its verdicts.
    symlink("small", a.tree().join("link")).unwrap();
    vfs.hang_once(Op::TreeWrite);
    let removing = async {
        eventually("the link", async || vfs.hangs()).await;
        ["small", "large"].iter().for_each(|name| fs::remove_file(a.tree().join(name)).unwrap());
        vfs.release();
    };
    let (report, ()) = tokio::join!(a.send_archive(&b, |plan| plan), removing);
    let report = report.unwrap();
    assert_eq!((report.failed, report.omitted), (2, 2), "{report:?}");
}

/// The receiver can store neither files nor links. The hard link depends on `file`.
#[simulated]
async fn directory_stays_if_its_replacement_does_not_arrive() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true).links(true));
    let (tree, copy) = (a.tree(), b.inbox().join("tree"));
    ["file/old", "hard/old", "link/old"].iter().for_each(|path| put(&tree, path, b""));
    fs::create_dir(tree.join("empty")).unwrap();
    a.send_tree(&b).await.unwrap();
    let before = snapshot(&copy);
    fs::remove_dir_all(&tree).unwrap();
    ["empty", "file"].iter().for_each(|path| put(&tree, path, b"new"));
    fs::hard_link(tree.join("file"), tree.join("hard")).unwrap();
    symlink("file", tree.join("link")).unwrap();
    vfs.fail(Op::TreeWrite, 0, usize::MAX, std::io::ErrorKind::StorageFull);
    let report = a.send_archive(&b, |plan| plan).await.unwrap();
    assert_eq!((report.stored, report.removed, report.failed), (0, 0, 4));
    assert!(snapshot(&copy).keys().eq(before.keys()) && copy.join("empty").is_dir());
    vfs.fail(Op::TreeWrite, 0, 0, std::io::ErrorKind::StorageFull);
    let report = a.send_archive(&b, |plan| plan).await.unwrap();
    assert_eq!((report.stored, report.removed, report.failed), (4, 6, 0));
}
