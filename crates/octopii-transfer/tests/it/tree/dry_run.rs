//! Dry runs.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::sync::{Arc, Mutex};

use octopii_testkit::simulated;
use octopii_transfer::{EntryOutcome, FailureCode, TransferError, TreeReport, display_path};

use super::{chmod, counts, put, read_tree};
use crate::nodes::{Node, content, quick};
use crate::recording::RecordingVfs;
use crate::sending::{Adjust, Sending, tree_plan};

type Told = BTreeSet<(String, String)>;

async fn send(a: &Node, b: &Node, dry_run: bool) -> Result<(TreeReport, Told), TransferError> {
    let told = Arc::new(Mutex::new(Told::new()));
    let telling = Arc::clone(&told);
    let options = tree_plan("tree").with(|it| {
        it.set_delete(true).set_dry_run(dry_run).set_links(true).on_entry(Arc::new(
            move |_, path, outcome: &EntryOutcome| {
                telling.lock().unwrap().insert((display_path(path), format!("{outcome:?}")));
            },
        ))
    });
    let report = a.transfer.send_tree(b.addr(), a.tree(), options).await?;
    let told = told.lock().unwrap().clone();
    Ok((report, told))
}

/// A dry run changes nothing, and its outcomes are those of the following transfer.
#[simulated]
async fn dry_run_predicts_the_transfer_and_changes_nothing() {
    let (a, b) = (Node::new(1), Node::new(2));
    let received = b.open_trees(|inbox| inbox.delete(true).links(true));
    for path in ["a", "b", "d/1", "d/2", "gone/x/1"] {
        put(&a.tree(), path, path.as_bytes());
    }
    put(&a.tree(), "large", &content(2_000_000));
    let error = send(&a, &b, true).await.unwrap_err();
    let is_refused = matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::Rejected);
    assert!(is_refused && !b.inbox().exists(), "{error}");
    fs::create_dir(b.inbox()).unwrap();
    for round in 0..3 {
        let before = read_tree(&b.inbox());
        let (foretold, of_each) = send(&a, &b, true).await.unwrap();
        assert_eq!(read_tree(&b.inbox()), before, "round {round}");
        assert!(received.try_recv().is_err(), "the policy hears of no arrival");
        let (report, done) = send(&a, &b, false).await.unwrap();
        assert_eq!((of_each, counts(&foretold)), (done, counts(&report)), "round {round}");
        assert_eq!(
            (foretold.stored_bytes, foretold.removed),
            (report.stored_bytes, report.removed)
        );
        assert_eq!((foretold.manifest, &foretold.name), (report.manifest, &report.name));
        assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()), "round {round}");
        received.try_recv().unwrap();
        // Prepare the next round: new, changed and removed files, a changed mode, and a read-only
        // directory.
        put(&a.tree(), &format!("new{round}/f"), b"new");
        put(&a.tree(), "b", format!("changed {round}").as_bytes());
        let _ = fs::remove_dir_all(a.tree().join("gone"));
        let _ = symlink("b", a.tree().join("link"));
        chmod(&a.tree().join("a"), 0o500 + round * 0o100);
        chmod(&b.inbox().join("tree/d"), 0o555);
    }
    // For another source, the dry run selects a new directory.
    let c = Node::new(3);
    put(&c.tree(), "f", b"");
    let options = tree_plan("tree").with(|it| it.set_dry_run(true));
    let foretold = c.transfer.send_tree(b.addr(), c.tree(), options).await.unwrap();
    assert_eq!(foretold.name.to_str(), Some("tree (1)"));
}

/// A dry run cannot read a directory whose mode forbids it. It must fail, and not assume an empty
/// directory.
#[simulated]
async fn dry_run_fails_at_an_unreadable_directory() {
    let vfs = RecordingVfs::default();
    vfs.set_unprivileged();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "d/f", b"");
    send(&a, &b, false).await.unwrap();
    put(&b.inbox(), "tree/d/extra/x", b"");
    for (dir, mode) in
        [("d", 0o000), ("d", 0o300), ("d", 0o600), ("d/extra", 0o000), ("d/extra", 0o600)]
    {
        let dir = b.inbox().join("tree").join(dir);
        chmod(&dir, mode);
        let error = send(&a, &b, true).await.unwrap_err();
        let is_told = matches!(&error, TransferError::PeerFailed { refusal, .. }
            if refusal.code == FailureCode::Rejected && refusal.message.contains("the mode of"));
        assert!(is_told, "{mode:o}: {error}");
        chmod(&dir, 0o755);
    }
    chmod(&b.inbox().join("tree/d"), 0o555);
    chmod(&b.inbox().join("tree/d/extra"), 0o500);
    let (foretold, _) = send(&a, &b, true).await.unwrap();
    assert_eq!(foretold.removed, 2);
    chmod(&b.inbox().join("tree/d/extra"), 0o000);
    let (report, _) = send(&a, &b, false).await.unwrap();
    assert_eq!((report.removed, report.failed), (2, 0));
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
}

/// A failed entry does not prevent other removals. The dry run must report the same.
#[simulated]
async fn dry_run_reports_removals_after_a_failure() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true).links(false));
    put(&a.tree(), "f", b"");
    send(&a, &b, false).await.unwrap();
    put(&b.inbox(), "tree/extra", b"");
    symlink("f", a.tree().join("link")).unwrap();
    for dry_run in [true, false] {
        // The link fails, because the receiver does not allow links.
        let (report, _) = send(&a, &b, dry_run).await.unwrap();
        assert_eq!((report.removed, report.failed), (1, 1), "{dry_run}");
    }
}
