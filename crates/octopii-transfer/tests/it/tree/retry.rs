//! Retries after an interruption.

use std::fs;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    ChunkSource, EntryOutcome, Existing, SourceError, TransferError, TransferId, TransferPlan,
    TreeInbox,
};

use super::raw_tree::{RawTree, content, end, file, file_with, large_meta, opening};
use super::{put, read_tree};
use crate::nodes::{Node, content as bytes, names, quick};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, plan_for};

const MIB: u64 = 1 << 20;

/// Returns options that call `act` when the receiver has stored the first file. A large file is
/// still in transfer then.
fn once_stored(retries: u32, act: impl Fn() + Send + Sync + 'static) -> TransferPlan {
    let done = AtomicBool::new(false);
    let send =
        plan_for("tree").with(|it| it.set_retries(retries).set_rate_limit(NonZeroU64::new(MIB)));
    send.with(|it| {
        it.on_entry(Arc::new(move |_, _, outcome| {
            if matches!(outcome, EntryOutcome::Stored { .. }) && !done.swap(true, Ordering::Relaxed)
            {
                act();
            }
        }))
    })
}

/// Returns a function that closes the connection of `from` to `to`.
fn cut(from: &Node, to: &Node) -> impl Fn() + Send + Sync + 'static {
    let (endpoint, to) = (from.endpoint.clone(), to.addr());
    move || {
        let endpoint = endpoint.clone();
        tokio::spawn(async move { endpoint.connect(to).await.unwrap().close("cut") });
    }
}

fn source(a: &Node) {
    for n in 0..20 {
        put(&a.tree(), &format!("small/{n}"), &bytes(1000 + n));
    }
    put(&a.tree(), "large", &bytes((1 << 20) + 1));
}

/// Like [`source`], with a file that travels for two more seconds after the first one.
fn long_source(a: &Node) {
    source(a);
    put(&a.tree(), "larger", &bytes(2 << 20));
}

#[simulated]
async fn directory_transfer_resumes_after_lost_connection() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    long_source(&a);
    let error =
        a.transfer.send_tree(b.addr(), a.tree(), once_stored(0, cut(&a, &b))).await.unwrap_err();
    assert!(matches!(error, TransferError::Lost(_)), "{error}");
    // A new name, so that all files are sent again.
    let mut options = once_stored(3, cut(&a, &b));
    options.set_name(Some("second".to_owned()));
    let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
    assert!(report.is_complete() && report.retries >= 1, "{report:?}");
    assert_eq!((report.stored + report.unchanged, report.directories), (22, 2), "{report:?}");
    assert!(report.stored_before >= 1 && report.unchanged >= report.stored_before, "{report:?}");
    assert!(report.stored_bytes_before >= 1000 * report.stored_before, "{report:?}");
    assert_eq!(read_tree(&b.inbox().join("second")), read_tree(&a.tree()));
    assert_eq!(names(&b.inbox()), ["second", "tree"], "a second directory was created");
}

/// An open handle to a removed directory lists no names. With this listing, the next attempt would
/// remove all files at the receiver.
#[simulated]
async fn replaced_source_removes_nothing() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    source(&a);
    a.send_tree(&b).await.unwrap();
    let before = read_tree(&b.inbox().join("tree")).into_keys().collect::<Vec<_>>();
    // With a rate limit, the files are sent one after the other.
    put(&a.tree(), "large", &bytes((1 << 20) + 2));
    put(&a.tree(), "larger", &bytes(2 << 20));
    let (tree, cut) = (a.tree(), cut(&a, &b));
    let make_anew = move || {
        fs::remove_dir_all(&tree).unwrap();
        fs::create_dir(&tree).unwrap();
        cut();
    };
    let options = once_stored(3, make_anew).with(|it| it.set_delete(true));
    let error = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(SourceError::Replaced(_))), "{error}");
    let mut left = read_tree(&b.inbox().join("tree"));
    left.retain(|path, _| before.contains(path));
    assert_eq!(left.into_keys().collect::<Vec<_>>(), before);
}

/// The timeout covers all attempts together.
#[simulated]
async fn time_limit_includes_all_attempts() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    long_source(&a);
    let endpoint = b.endpoint.clone();
    let leave = move || {
        let endpoint = endpoint.clone();
        tokio::spawn(async move { endpoint.close(Duration::from_secs(1)).await });
    };
    let mut options = once_stored(u32::MAX, leave);
    options.set_timeout(Some(Duration::from_secs(5)));
    let error = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap_err();
    assert!(matches!(error, TransferError::Timeout { .. }), "{error}");
}

/// A sender can start again before the receiver has noticed the lost connection. The new attempt
/// must end the old one, but no other transfer.
#[simulated]
async fn new_attempt_replaces_previous_one() {
    let (a, b, c) = (Node::new(1), Node::new(2), Node::new(3));
    b.open_trees(|inbox| inbox);
    let mut first = RawTree::open(&a, &b).await;
    first.page(&[file(b"1", 3), file(b"2", 3)]).await;
    first.pack(&[content(0, b"one")]).await;
    assert_eq!(first.results().await, [(0, (0, 0))]);
    // Another node with the same id.
    let mut other = RawTree::open_as(&c, &b, 7, "other").await;
    let mut second = RawTree::open(&a, &b).await;
    first.expect_fail(14).await;
    assert_eq!(second.page(&[file(b"1", 3), file(b"2", 3), end()]).await, [(1, 0), (2, 0), (2, 0)]);
    second.pack(&[content(1, b"two")]).await;
    second.finish_manifest().await;
    assert_eq!(second.expect_done().await, [1, 3, 1, 1, 0]);
    assert_eq!(other.page(&[end()]).await, [(2, 0)]);
    other.finish_manifest().await;
    assert_eq!(other.expect_done().await, [0, 0, 0, 1, 0]);
    // Another id of the same node. It does not end the current transfer.
    let mut third = RawTree::open_as(&a, &b, 8, "tree").await;
    let mut fourth = RawTree::silent(&a.endpoint, &b).await;
    fourth.write(&opening(9, b"tree")).await;
    fourth.expect_fail(6).await;
    third.page(&[end()]).await;
    third.finish_manifest().await;
    assert_eq!(third.expect_done().await, [0, 0, 0, 1, 0]);
}

/// The connection is lost while the receiver syncs a large file. The file then changes, but keeps
/// its size. The next attempt sends the new time, and must not combine it with the old content.
/// Later transfers would report the file as unchanged.
#[tokio::test(flavor = "multi_thread")]
async fn late_chunk_is_not_stored_as_newer_version() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox);
    let (old, new) = (vec![1; (1 << 20) + 5], vec![2; (1 << 20) + 5]);
    let entry = |seconds: u8| {
        file_with(b"large", old.len() as u64, 0o644, [seconds, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])
    };
    let send = |content: &[u8]| {
        let options = plan_for("octopii.tree").with(|it| it.set_meta(large_meta(TransferId(7), 0)));
        let (transfer, addr, chunk) =
            (a.transfer.clone(), b.addr(), ChunkSource::Memory(content.to_vec().into()));
        tokio::spawn(async move { transfer.send(addr, &chunk, options).await })
    };
    let mut first = RawTree::open(&a, &b).await;
    assert_eq!(first.page(&[entry(1)]).await, [(2, 0)]);
    vfs.hang_once(Op::SyncData);
    let sending = send(&old);
    eventually("the sync", async || vfs.hangs()).await;

    let mut second = RawTree::open(&a, &b).await;
    assert_eq!(second.page(&[entry(2), end()]).await, [(2, 0); 2]);
    vfs.release();
    sending.await.unwrap().unwrap();
    send(&new).await.unwrap().expect("the second attempt still waits for its own version");
    second.finish_manifest().await;
    assert_eq!(second.expect_done().await, [1, new.len() as u64, 0, 1, 0]);
    assert!(
        fs::read(b.inbox().join("tree/large")).unwrap() == new,
        "the old content has the new time"
    );
}

/// The sender loses the last acknowledgement. Its next attempt updates the complete directory. For
/// another transfer, the name is not available.
#[simulated]
async fn retry_after_lost_ack_updates_same_directory() {
    for existing in [Existing::Refuse, Existing::Skip] {
        let (a, b) = (Node::new(1), Node::new(2));
        let first = a.endpoint.connect(b.addr()).await.unwrap();
        let inbox =
            TreeInbox::new(b.inbox()).existing(existing).on_received(move |_| first.close("cut"));
        b.transfer.receive_trees("tree", inbox);
        put(&a.tree(), "f", b"x");
        let options = plan_for("tree").with(|it| it.set_retries(5));
        let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
        assert!(report.retries >= 1 && report.is_complete(), "{existing:?}: {report:?}");
        assert_eq!(names(&b.inbox()), ["tree"], "{existing:?}");
        let other = a.send_tree(&b).await;
        assert!(matches!(other, Err(TransferError::Refused { .. })), "{existing}: {other:?}");
    }
}
