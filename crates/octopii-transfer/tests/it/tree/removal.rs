//! Removal of files that the source does not have.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, symlink};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use octopii_testkit::simulated;
use octopii_transfer::{
    EntryOutcome, Exclude, Existing, FailureCode, FailureReason, SourceError, TransferError,
    TransferPlan, TreeLimits, TreeReport,
};

use super::raw_tree::{RawTree, directory, end};
use super::{chmod, counts, failures, put, read_tree, read_tree_entry};
use crate::nodes::{Node, names, operators_endpoint, quick};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, tree_plan};

/// Sends the directory with removal. Also returns the paths that were reported as removed.
async fn send(a: &Node, b: &Node) -> Result<(TreeReport, BTreeSet<String>), TransferError> {
    send_with(a, b, |options| options).await
}

async fn send_with(
    a: &Node,
    b: &Node,
    adjust: impl FnOnce(TransferPlan) -> TransferPlan,
) -> Result<(TreeReport, BTreeSet<String>), TransferError> {
    let removed = Arc::new(Mutex::new(BTreeSet::new()));
    let telling = Arc::clone(&removed);
    let options = tree_plan("tree").with(|it| {
        it.set_delete(true).on_entry(Arc::new(move |_, path, outcome| {
            if *outcome == EntryOutcome::Removed {
                assert!(
                    telling.lock().unwrap().insert(path.to_str().unwrap().to_owned()),
                    "told twice"
                );
            }
        }))
    });
    let report = a.transfer.send_tree(b.addr(), a.tree(), adjust(options)).await?;
    let removed = removed.lock().unwrap().clone();
    assert_eq!(report.removed, removed.len() as u64);
    Ok((report, removed))
}

fn nodes() -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    for path in ["a", "b", "d/1", "d/2", "gone/x/1", "gone/x/2", "gone/y", "keep/z"] {
        put(&a.tree(), path, path.as_bytes());
    }
    (a, b)
}

#[simulated]
async fn removal_is_limited_to_unlisted_files() {
    let (a, b) = nodes();
    send(&a, &b).await.unwrap();
    put(b.dir.path(), "outside/precious", b"precious");
    put(&b.inbox(), "another/f", b"");
    // Links to other directories are removed, but not followed.
    let tree = b.inbox().join("tree");
    symlink(b.dir.path().join("outside"), tree.join("link")).unwrap();
    symlink(b.dir.path().join("outside"), tree.join("gone/link")).unwrap();
    // Files of the receiver's user, and read-only directories.
    put(&tree, "d/theirs", b"");
    put(&tree, "\u{1}odd", b"");
    chmod(&tree.join("gone/x"), 0o500);
    chmod(&tree.join("d"), 0o555);
    fs::remove_dir_all(a.tree().join("gone")).unwrap();
    for path in ["b", "d/2"] {
        fs::remove_file(a.tree().join(path)).unwrap();
    }
    put(&a.tree(), "new", b"new");
    let (report, removed) = send(&a, &b).await.unwrap();
    assert_eq!((counts(&report), report.failures), ((1, 3, 3, 0), vec![]));
    assert_eq!(report.warnings, []);
    let gone = ["gone", "gone/link", "gone/x", "gone/x/1", "gone/x/2", "gone/y"];
    let others = ["\u{1}odd", "b", "d/2", "d/theirs", "link"];
    let expected = gone.into_iter().chain(others).map(str::to_owned).collect();
    assert_eq!(removed, expected);
    // The comparison includes times and modes of directories.
    assert_eq!(read_tree(&tree), read_tree(&a.tree()));
    assert_eq!(names(&b.inbox()), ["another", "tree"]);
    assert_eq!(fs::read(b.dir.path().join("outside/precious")).unwrap(), b"precious");
    let (report, _) = send(&a, &b).await.unwrap();
    assert_eq!((counts(&report), report.removed), ((0, 4, 3, 0), 0));
}

/// The patterns also apply to files that only the receiver has.
#[simulated]
async fn excluded_files_are_neither_sent_nor_removed() {
    let (a, b) = nodes();
    let excluding = |options: TransferPlan| {
        let mut exclude = Exclude::default();
        exclude.add("*.log\n/d/cache/");
        options.with(|it| it.set_exclude(exclude))
    };
    put(&a.tree(), "here.log", b"");
    put(&a.tree(), "d/cache/here", b"");
    symlink("a", a.tree().join("link.log")).unwrap();
    let (report, _) = send_with(&a, &b, excluding).await.unwrap();
    assert_eq!(counts(&report), (8, 0, 5, 0));
    let tree = b.inbox().join("tree");
    for path in ["there.log", "d/cache/there", "d/cache.txt", "gone/x/there.log", "gone/x/more"] {
        put(&tree, path, b"");
    }
    // The receiver has a link in place of the excluded directory.
    fs::rename(tree.join("d/cache"), b.inbox().join("cache")).unwrap();
    symlink("../../cache", tree.join("d/cache")).unwrap();
    fs::remove_dir_all(a.tree().join("gone")).unwrap();
    let (foretold, _) =
        send_with(&a, &b, |options| excluding(options).with(|it| it.set_dry_run(true)))
            .await
            .unwrap();
    let (report, removed) = send_with(&a, &b, excluding).await.unwrap();
    let expected =
        ["d/cache.txt", "gone/x/1", "gone/x/2", "gone/x/more", "gone/y"].map(str::to_owned).into();
    assert_eq!((removed, report.failed), (expected, 0));
    assert_eq!((foretold.removed, foretold.failed), (report.removed, 0));
    assert_eq!(names(&tree), ["a", "b", "d", "gone", "keep", "there.log"]);
    assert_eq!(names(&tree.join("d")), ["1", "2", "cache"]);
    assert_eq!(names(&tree.join("gone/x")), ["there.log"]);
    assert!(b.inbox().join("cache/there").exists());
    fs::remove_file(tree.join("d/cache")).unwrap();
    // Without the patterns, the receiver removes these files.
    send_with(&a, &b, |options| options.with(|it| it.set_links(true))).await.unwrap();
    assert_eq!(read_tree(&tree), read_tree(&a.tree()));
}

/// After the source's file system is unmounted, its mount point is an empty directory.
#[simulated]
async fn other_file_system_removes_nothing() {
    let (a, b) = nodes();
    let device = fs::metadata(a.tree()).unwrap().dev();
    send_with(&a, &b, |options| options.with(|it| it.set_device(Some(device)))).await.unwrap();
    fs::remove_dir_all(a.tree()).unwrap();
    let other = |options: TransferPlan| options.with(|it| it.set_device(Some(device + 1)));
    let error = send_with(&a, &b, other).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(SourceError::OtherFileSystem(_))), "{error}");
    assert!(b.inbox().join("tree/a").exists());
}

/// The source has an omitted link in place of one directory, and the receiver refuses another one.
#[simulated]
async fn failed_entry_protects_only_its_own_content() {
    let (a, b) = nodes();
    send(&a, &b).await.unwrap();
    b.open_trees(|inbox| {
        inbox.delete(true).limits(TreeLimits { depth: 1, ..TreeLimits::default() })
    });
    for path in ["b", "gone/x/1", "gone/y"] {
        fs::remove_file(a.tree().join(path)).unwrap();
    }
    fs::remove_dir_all(a.tree().join("d")).unwrap();
    symlink("a", a.tree().join("d")).unwrap();
    let (report, removed) = send(&a, &b).await.unwrap();
    assert_eq!((report.omitted, report.failed), (1, 3));
    assert_eq!(removed, ["b", "gone/y"].map(str::to_owned).into());
    assert!(["d/1", "gone/x/1"].iter().all(|path| b.inbox().join("tree").join(path).exists()));
}

/// The sender marks a directory that was replaced while it was read.
#[simulated]
async fn incomplete_listing_removes_nothing() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true).existing(Existing::Replace));
    put(&b.inbox(), "tree/d/precious", b"");
    let (mut hand, _) = RawTree::open_with(&a, &b, 0b10_0010, 7, "tree").await;
    let incomplete_end = [end(), vec![2]].concat();
    hand.extended_page(&[directory(b"d"), incomplete_end, [end(), vec![0]].concat()]).await;
    hand.finish_manifest().await;
    hand.expect_done().await;
    assert!(b.inbox().join("tree/d/precious").exists());
}

#[simulated]
async fn removal_needs_both_sides() {
    let (a, b) = nodes();
    send(&a, &b).await.unwrap();
    let before = read_tree(&b.inbox().join("tree"));
    fs::remove_file(a.tree().join("b")).unwrap();
    let plain = a.send_tree(&b).await.unwrap();
    assert_eq!((plain.removed, plain.failed), (0, 0));
    b.open_trees(|inbox| inbox);
    let error = send(&a, &b).await.unwrap_err();
    let is_refused = matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::Rejected);
    assert!(is_refused, "{error}");
    let now = read_tree(&b.inbox().join("tree"));
    assert_eq!(now.keys().collect::<Vec<_>>(), before.keys().collect::<Vec<_>>());
}

#[simulated]
async fn failed_removals_are_reported() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "d/f", b"");
    put(&a.tree(), "e/f", b"");
    put(&a.tree(), "kept", b"");
    send(&a, &b).await.unwrap();
    fs::remove_dir_all(a.tree().join("d")).unwrap();
    fs::remove_dir_all(a.tree().join("e")).unwrap();
    vfs.fail(Op::TreeRemove, 0, 1, ErrorKind::PermissionDenied);
    let (report, removed) = send(&a, &b).await.unwrap();
    assert_eq!(failures(&report), [("d".to_owned(), FailureReason::Io)]);
    assert_eq!(removed, ["d/f", "e", "e/f"].map(str::to_owned).into());
    // The removal must be durable before the transfer is complete.
    let record = vfs.record();
    let removing = record.iter().rposition(|op| *op == Op::TreeRemove).unwrap();
    assert_eq!(record.get(removing + 1), Some(&Op::TreeSync), "{record:?}");
    let (report, removed) = send(&a, &b).await.unwrap();
    assert_eq!((report.failed, removed), (0, ["d".to_owned()].into()));
}

/// Mounted file systems do not belong to the received directory.
#[simulated]
async fn mount_points_are_not_removed() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "f", b"");
    send(&a, &b).await.unwrap();
    for path in ["tree/mounted/precious", "tree/x/deep/precious", "tree/x/y"] {
        put(&b.inbox(), path, b"precious");
    }
    vfs.mount("tree/mounted");
    // A dry run reports the same outcomes.
    let (foretold, _) =
        send_with(&a, &b, |options| options.with(|it| it.set_dry_run(true))).await.unwrap();
    let (report, removed) = send(&a, &b).await.unwrap();
    assert_eq!(failures(&report), [("mounted".to_owned(), FailureReason::NameConflict)]);
    assert_eq!((foretold.failures, foretold.removed), (report.failures, report.removed));
    assert_eq!(foretold.warnings, report.warnings);
    assert_eq!(removed, ["x", "x/deep", "x/deep/precious", "x/y"].map(str::to_owned).into());
    assert!(b.inbox().join("tree/mounted/precious").exists());
}

/// On this file system, names are not case-sensitive. After a rename at the source, the receiver
/// still lists the old name. Removing it would delete the renamed file.
#[simulated]
async fn case_insensitive_rename_removes_nothing() {
    let vfs = RecordingVfs::default();
    vfs.set_folding();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true).links(true));
    put(&a.tree(), "photos/x", b"x");
    put(&a.tree(), "readme", b"read me");
    put(&a.tree(), "gone", b"");
    send(&a, &b).await.unwrap();
    let before = read_tree(&b.inbox().join("tree"));
    fs::rename(a.tree().join("photos"), a.tree().join("Photos")).unwrap();
    fs::rename(a.tree().join("readme"), a.tree().join("README")).unwrap();
    fs::remove_file(a.tree().join("gone")).unwrap();
    let (report, removed) = send(&a, &b).await.unwrap();
    let expected = [
        ("Photos", FailureReason::NameConflict),
        ("Photos/x", FailureReason::InRefusedDirectory),
        ("README", FailureReason::NameConflict),
    ];
    assert_eq!(failures(&report), expected.map(|(path, why)| (path.to_owned(), why)));
    assert!(removed.is_empty());
    let now = read_tree(&b.inbox().join("tree"));
    assert_eq!(now.keys().collect::<Vec<_>>(), before.keys().collect::<Vec<_>>());
}

fn is_refused(sent: Result<(TreeReport, BTreeSet<String>), TransferError>) -> bool {
    matches!(sent, Err(TransferError::Refused { refusal, .. }) if refusal.code == FailureCode::Rejected)
}

/// A sender chooses its source, but not its node id. Another node that names the same source gets a
/// directory of its own.
#[simulated]
async fn only_creator_and_operators_update_directory() {
    let (a, b, liar) = (Node::new(1), Node::new(2), Node::new(3));
    let operator = Node::on(operators_endpoint(4), octopii_vfs::RealVfs::shared(), quick());
    b.open_trees(|inbox| inbox.delete(true));
    let claimed =
        |options: TransferPlan| options.with(|it| it.set_source_id(Some("photos".to_owned())));
    let fill =
        || ["1", "2", "3", "4"].iter().for_each(|name| put(&a.tree(), name, name.as_bytes()));
    let there = || names(&b.inbox().join("tree"));
    fill();
    send_with(&a, &b, claimed).await.unwrap();
    put(&liar.tree(), "5", b"5");
    put(&liar.tree(), "1", b"a lie");
    let mut options = claimed(tree_plan("tree"));
    for dry_run in [true, false] {
        options.set_delete(true).set_dry_run(dry_run);
        let error =
            liar.transfer.send_tree(b.addr(), liar.tree(), options.clone()).await.unwrap_err();
        assert!(error.to_string().contains("it came from another node"), "{error}");
        assert_eq!(names(&b.inbox()), ["tree"]);
    }
    for (delete, dry_run) in [(false, true), (false, false), (true, true), (true, false)] {
        options.set_delete(delete).set_dry_run(dry_run);
        let report = liar.transfer.send_tree(b.addr(), liar.tree(), options.clone()).await.unwrap();
        assert_eq!(
            (report.name.to_str(), report.removed),
            (Some("tree (1)"), 0),
            "{delete} {dry_run}"
        );
    }
    assert_eq!(fs::read(b.inbox().join("tree/1")).unwrap(), b"1");
    assert_eq!(there(), ["1", "2", "3", "4"]);
    put(&operator.tree(), "1", b"1");
    send_with(&operator, &b, claimed).await.unwrap();
    assert_eq!(there(), ["1"]);
    fs::remove_file(a.tree().join("1")).unwrap();
    send_with(&a, &b, claimed).await.unwrap();
    assert_eq!(there(), ["2", "3", "4"]);
    b.open_trees(|inbox| inbox.delete(true).existing(Existing::Replace));
    send_with(&liar, &b, claimed).await.unwrap();
    assert_eq!(there(), ["1", "5"]);
    // The directory still belongs to the node that created it.
    b.open_trees(|inbox| inbox.delete(true));
    assert_eq!(send_with(&liar, &b, claimed).await.unwrap().0.name.to_str(), Some("tree (1)"));
    assert_eq!(send_with(&a, &b, claimed).await.unwrap().0.name.to_str(), Some("tree"));
}

/// A user of the receiver created this directory. The sender was allowed to update it once.
#[simulated]
async fn update_does_not_change_the_owner() {
    let (a, b) = (Node::new(1), Node::new(2));
    put(&b.inbox(), "tree/precious", b"");
    put(&a.tree(), "f", b"");
    b.open_trees(|inbox| inbox.existing(Existing::Replace));
    assert_eq!(a.send_tree(&b).await.unwrap().name.to_str(), Some("tree"));
    b.open_trees(|inbox| inbox.delete(true));
    let error = send(&a, &b).await.unwrap_err();
    assert!(error.to_string().contains("has no record"), "{error}");
    assert_eq!(names(&b.inbox()), ["tree"]);
    assert_eq!(names(&b.inbox().join("tree")), ["f", "precious"]);
}

/// Without creation times, a directory with the same inode and nothing else in common can be a new
/// one.
#[simulated]
async fn removal_requires_more_than_the_inode() {
    let vfs = RecordingVfs::default();
    vfs.set_ageless();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "1", b"1");
    send(&a, &b).await.unwrap();
    put(&b.inbox(), "tree/2", b"2");
    assert_eq!(send(&a, &b).await.unwrap().0.removed, 1);
    put(&b.inbox(), "tree/1", b"another");
    put(&b.inbox(), "tree/2", b"2");
    assert!(is_refused(send(&a, &b).await));
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (1, 0, 1, 0));
    assert!(is_refused(send(&a, &b).await), "an update proves nothing");
    assert_eq!(names(&b.inbox().join("tree")), ["1", "2"]);
    b.open_trees(|inbox| inbox.delete(true).existing(Existing::Replace));
    send(&a, &b).await.unwrap();
    assert_eq!(names(&b.inbox().join("tree")), ["1"]);
}

/// Here, the root of the received directory is affected.
#[simulated]
async fn unrestored_directory_time_is_reported() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "f", b"");
    send(&a, &b).await.unwrap();
    put(&b.inbox(), "tree/gone", b"");
    // Modes and times of the root are set first when it is complete, and again after the removal.
    // The second call fails.
    vfs.fail(Op::TreeAttributes, 1, 1, ErrorKind::Other);
    let (report, removed) = send(&a, &b).await.unwrap();
    assert_eq!(failures(&report), [(String::new(), FailureReason::Io)]);
    assert_eq!(removed, ["gone".to_owned()].into());
}

/// The next attempt continues an interrupted removal.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_removal_continues() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "f", b"");
    send(&a, &b).await.unwrap();
    // The receiver removes up to 1,024 entries in one step. The second step hangs.
    (0..1100).for_each(|n| put(&b.inbox(), &format!("tree/{n}"), b""));
    put(&b.inbox(), "tree/z/x", b"");
    vfs.hang(Op::TreeRemove);
    let (endpoint, addr, slow) = (a.endpoint.clone(), b.addr(), vfs.clone());
    let is_cut = AtomicBool::new(false);
    let cut = move |_, _: &std::path::Path, outcome: &EntryOutcome| {
        if *outcome == EntryOutcome::Removed && !is_cut.swap(true, Ordering::Relaxed) {
            let (endpoint, slow) = (endpoint.clone(), slow.clone());
            tokio::spawn(async move {
                slow.hanging_call().await;
                endpoint.connect(addr).await.unwrap().close("cut");
                slow.release();
            });
        }
    };
    let mut options = tree_plan("tree").with(|it| it.set_delete(true).on_entry(Arc::new(cut)));
    options.set_retries(5);
    let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
    assert!(report.retries >= 1 && report.is_complete(), "{report:?}");
    assert!(
        report.removed_before >= 1024 && report.removed + report.removed_before <= 1102,
        "{report:?}"
    );
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
}

/// The receiver changes the mode of the directory to remove its content. One entry cannot be
/// removed, so the mode must be restored.
#[simulated]
async fn mode_is_restored_after_failed_removal() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "f", b"");
    send(&a, &b).await.unwrap();
    let closed = b.inbox().join("tree/closed");
    put(&closed, "mounted/precious", b"precious");
    put(&closed, "extra", b"");
    chmod(&closed, 0o2050);
    let before = read_tree_entry(&closed);
    vfs.mount("tree/closed/mounted");
    let (report, removed) = send(&a, &b).await.unwrap();
    let failed = failures(&report).into_iter().map(|(path, _)| path).collect::<Vec<_>>();
    assert_eq!(
        (failed, removed),
        (vec!["closed".into(), "closed/mounted".into()], ["closed/extra".into()].into())
    );
    assert_eq!(read_tree_entry(&closed), before);
    // Otherwise, only root could remove the temporary directory.
    chmod(&closed, 0o700);
}
