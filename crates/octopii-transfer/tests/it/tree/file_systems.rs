//! Directories on file systems that lack modes, fine times or creation times.

use std::fs;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use octopii_testkit::simulated;
use octopii_transfer::FailureReason;

use super::limited_dir::Limited;
use super::{counts, failures, put};
use crate::nodes::{Node, content, next_event, quick};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, tree_plan};

fn nodes(vfs: &Limited) -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::with(2, Arc::new(vfs.clone()), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "d/small", b"small");
    put(&a.tree(), "large", &content(1_500_000));
    (a, b)
}

#[simulated]
async fn refused_attributes_are_one_warning() {
    for kind in [ErrorKind::PermissionDenied, ErrorKind::Unsupported] {
        let (a, b) = nodes(&Limited { refuses: Some(kind), ..Limited::default() });
        let received = b.open_trees(|inbox| inbox);
        let report = a.send_tree(&b).await.unwrap();
        assert_eq!(
            (counts(&report), report.is_complete(), report.failures.len()),
            ((2, 0, 2, 0), true, 0)
        );
        let warnings: Vec<_> = report.warnings.iter().map(|it| it.message.clone()).collect();
        assert_eq!(
            warnings,
            [format!("the receiver cannot set mode or time: {kind}; the same applies to 3 more")]
        );
        assert_eq!(next_event(&received).await.report.warnings, report.warnings);
        assert_eq!(fs::read(b.inbox().join("tree/d/small")).unwrap(), b"small");
        assert!(fs::read(b.inbox().join("tree/large")).unwrap() == content(1_500_000));
    }
}

/// A network file system can report a failed write when the time is set.
#[simulated]
async fn other_errors_of_attributes_are_failures() {
    let (a, b) = nodes(&Limited { refuses: Some(ErrorKind::StorageFull), ..Limited::default() });
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!((counts(&report), report.warnings.len()), ((0, 0, 0, 4), 0));
}

fn set_time(a: &Node, path: &str, milliseconds: u64) {
    let file = fs::File::open(a.tree().join(path)).unwrap();
    file.set_modified(UNIX_EPOCH + Duration::from_millis(milliseconds)).unwrap();
}

#[simulated]
async fn coarse_times_send_only_changes() {
    let (a, b) = nodes(&Limited { is_coarse: true, ..Limited::default() });
    put(&a.tree(), "from 1970", b"");
    set_time(&a, "from 1970", 1000);
    set_time(&a, "d/small", 1_700_000_001_500);
    a.send_tree(&b).await.unwrap();
    let dry_run = tree_plan("tree").with(|it| it.set_dry_run(true));
    assert_eq!(
        counts(&a.transfer.send_tree(b.addr(), a.tree(), dry_run).await.unwrap()),
        (0, 3, 2, 0)
    );
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (0, 3, 2, 0));
    set_time(&a, "d/small", 1_700_000_002_000);
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (0, 3, 2, 0), "its digest is equal");
    let modified =
        |tree: std::path::PathBuf| tree.join("d/small").metadata().unwrap().modified().unwrap();
    assert_eq!(modified(b.inbox().join("tree")), modified(a.tree()));
}

/// The first version has a whole second, as after unpacking an archive.
#[simulated]
async fn fine_times_are_compared_exactly() {
    let (a, b) = nodes(&Limited::default());
    set_time(&a, "d/small", 1_700_000_000_000);
    a.send_tree(&b).await.unwrap();
    put(&a.tree(), "d/small", b"other");
    set_time(&a, "d/small", 1_700_000_000_001);
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (1, 1, 2, 0));
    assert_eq!(fs::read(b.inbox().join("tree/d/small")).unwrap(), b"other");
}

#[simulated]
async fn name_in_another_case_does_not_overwrite() {
    let (a, vfs) = (Node::new(1), RecordingVfs::default());
    vfs.set_folding();
    let (folding, exact) = (Node::with(2, vfs.shared(), quick()), Node::new(3));
    ["README", "Readme", "other", "readme"]
        .iter()
        .for_each(|name| put(&a.tree(), name, name.as_bytes()));
    folding.open_trees(|inbox| inbox);
    for _ in 0..2 {
        let expected =
            ["Readme", "readme"].map(|name| (name.to_owned(), FailureReason::NameConflict));
        assert_eq!(failures(&a.send_tree(&folding).await.unwrap()), expected);
        assert_eq!(fs::read(folding.inbox().join("tree/README")).unwrap(), b"README");
    }
    exact.open_trees(|inbox| inbox);
    assert_eq!(
        (counts(&a.send_tree(&exact).await.unwrap()), exact.hidden(true)),
        ((4, 0, 1, 0), vec![])
    );
}

/// APFS treats the composed and the decomposed form of a letter as equal.
#[simulated]
async fn names_that_differ_in_normalization_do_not_replace_each_other() {
    let (a, vfs) = (Node::new(1), RecordingVfs::default());
    vfs.set_folding();
    let (folding, exact) = (Node::with(2, vfs.shared(), quick()), Node::new(3));
    let (first, later) = (["Re\u{301}sume", "cafe\u{301}"], ["caf\u{e9}", "r\u{e9}sume"]);
    first.iter().chain(&later).for_each(|name| put(&a.tree(), name, name.as_bytes()));
    folding.open_trees(|inbox| inbox);
    let expected = later.map(|name| (name.to_owned(), FailureReason::NameConflict));
    assert_eq!(failures(&a.send_tree(&folding).await.unwrap()), expected);
    for name in first {
        assert_eq!(fs::read(folding.inbox().join("tree").join(name)).unwrap(), name.as_bytes());
    }
    exact.open_trees(|inbox| inbox);
    assert_eq!(
        (counts(&a.send_tree(&exact).await.unwrap()), exact.hidden(true)),
        ((4, 0, 1, 0), vec![])
    );
}

/// The probe for `A` and `a` fails.
#[simulated]
async fn failed_probe_is_repeated() {
    let (a, vfs) = (Node::new(1), RecordingVfs::default());
    vfs.set_folding();
    vfs.fail(Op::TreeAttributes, 0, 1, ErrorKind::Other);
    let b = Node::with(2, vfs.shared(), quick());
    b.open_trees(|inbox| inbox);
    ["d/A", "d/a", "e/B", "e/b"].iter().for_each(|name| put(&a.tree(), name, name.as_bytes()));
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!(failures(&report), [("e/b".to_owned(), FailureReason::NameConflict)]);
    assert_eq!(fs::read(b.inbox().join("tree/e/B")).unwrap(), b"e/B");
}

#[simulated]
async fn unchanged_directories_are_not_written() {
    let (a, vfs) = (Node::new(1), RecordingVfs::default());
    let b = Node::with(2, vfs.shared(), quick());
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "d/f", b"");
    a.send_tree(&b).await.unwrap();
    vfs.fail(Op::TreeAttributes, 0, usize::MAX, ErrorKind::Other);
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (0, 1, 2, 0));
}
