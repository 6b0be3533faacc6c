//! Durability of received directories, and recovery after errors and interruptions.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_transfer::{
    EntryOutcome, FailureCode, FailureReason, ReceivedTree, Refusal, TransferError,
    TransferOptions, TreeDestination, TreeOffer, TreePolicy,
};

use super::raw_tree::{READY, RawTree, content, directory, end, file, opening, packs};
use super::{counts, failures, put, read_tree, read_tree_entry};
use crate::nodes::{
    BLOCK, CHECKPOINT, Node, content as bytes, endpoint, impatient, names, quick, slowly,
};
use crate::raw::message;
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, plan_for, tree_plan};

/// Records when the policy gets the outcome of a stored file.
struct Noting(RecordingVfs, PathBuf);

impl TreePolicy for Noting {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        Ok(TreeDestination::new(&self.1, &offer.name))
    }

    fn entry(&self, _: &TreeOffer, _: &Path, outcome: &EntryOutcome) {
        if matches!(outcome, EntryOutcome::Stored { .. }) {
            self.0.note(Op::Received);
        }
    }

    fn received(&self, tree: ReceivedTree) {
        drop(tree);
    }
}

/// The receiver must write, sync, rename and sync all files, then report to the policy and to the
/// sender. Any other order would acknowledge files that are not durable.
#[tokio::test(flavor = "multi_thread")]
async fn ack_follows_the_sync() {
    let small = [Op::TreeWrite];
    let large = [Op::Allocate, Op::Write, Op::Rename];
    for (size, writing) in [(4096, &small[..]), (3_000_000, &large[..])] {
        let vfs = RecordingVfs::default();
        let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
        fs::create_dir(b.inbox()).unwrap();
        b.transfer.receive_trees("tree", Noting(vfs.clone(), b.inbox()));
        for name in ["1", "dir/2", "dir/3"] {
            put(&a.tree(), name, &bytes(size));
        }
        if size > 1 << 20 {
            fs::remove_dir_all(a.tree().join("dir")).unwrap();
        }
        vfs.set_delay(Duration::from_millis(20));
        let noting = vfs.clone();
        let options = tree_plan("tree").with(|it| {
            it.on_entry(Arc::new(move |_, _, outcome| {
                if matches!(outcome, EntryOutcome::Stored { .. }) {
                    noting.note(Op::Acknowledged);
                }
            }))
        });
        a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
        let record = vfs.record();
        // The record of the owner is announced, and becomes a note, before the files.
        let files = record
            .strip_prefix(&[Op::SyncDir, Op::TreeRemove])
            .unwrap_or_else(|| panic!("the owner comes first: {record:?}"));
        let committing = [Op::TreeSync, Op::TreeRename, Op::TreeSync, Op::Received];
        let expected = [writing, &committing].concat();
        assert_eq!(files[..expected.len()], expected, "{record:?}");
        let rest: Vec<_> =
            files[expected.len()..].iter().filter(|op| **op == Op::Acknowledged).collect();
        assert_eq!(rest.len(), 1, "told once, and only now: {record:?}");
    }
}

#[simulated]
async fn a_file_that_cannot_be_written_is_reported_and_the_others_arrive() {
    for (op, kind, failure) in [
        (Op::TreeWrite, ErrorKind::StorageFull, FailureReason::StorageFull),
        (Op::TreeWrite, ErrorKind::PermissionDenied, FailureReason::Io),
        (Op::TreeRename, ErrorKind::PermissionDenied, FailureReason::Io),
    ] {
        let vfs = RecordingVfs::default();
        let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
        b.open_trees(|inbox| inbox);
        for name in ["1", "2", "3"] {
            put(&a.tree(), name, name.as_bytes());
        }
        vfs.fail(op, 1, 1, kind);
        let report = a.send_tree(&b).await.unwrap();
        assert_eq!(failures(&report), [("2".to_owned(), failure)], "{op:?} {kind}");
        assert_eq!(counts(&report), (2, 0, 1, 1));
        assert_eq!(b.hidden(true), [""; 0], "{op:?} {kind}");
        let again = a.send_tree(&b).await.unwrap();
        assert_eq!(counts(&again), (1, 2, 1, 0));
        assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
    }
}

/// When the sender gets the result of a transfer, it can start the next one at once.
#[tokio::test(flavor = "multi_thread")]
async fn lock_is_released_before_the_result() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "f", b"x");
    vfs.set_unlock_delay(Duration::from_millis(300));
    a.send_tree(&b).await.unwrap();
    assert_eq!(vfs.held(), 0, "told of its success while it was locked");
    vfs.fail(Op::TreeSync, 0, 1, ErrorKind::Other);
    a.send_tree(&b).await.unwrap_err();
    assert_eq!(vfs.held(), 0, "told of its failure while it was locked");
}

/// The receiver waits a short time for the lock of a directory, then refuses the transfer.
#[simulated]
async fn receiver_waits_briefly_for_the_lock() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "f", b"x");
    a.send_tree(&b).await.unwrap();
    let lock = || b.lock_tree().unwrap();

    let held = lock();
    let before = vfs.locked_out();
    let letting_go = async {
        eventually("the offer that finds it locked", async || vfs.locked_out() > before).await;
        drop(held);
    };
    let (sent, ()) = tokio::join!(a.send_tree(&b), letting_go);
    assert_eq!(counts(&sent.unwrap()), (0, 1, 1, 0));

    let (held, before) = (lock(), vfs.locked_out());
    let error = a.send_tree(&b).await.unwrap_err();
    let is_busy = matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::Busy);
    assert!(is_busy, "{error}");

    // A retry after such a refusal does not count as an interruption.
    let refused = vfs.locked_out();
    let tries = refused - before;
    let options = plan_for("tree").with(|it| it.set_retries(100));
    let letting_go = async {
        eventually("a second attempt", async || vfs.locked_out() > refused + tries).await;
        drop(held);
    };
    let (sent, ()) = tokio::join!(a.transfer.send_tree(b.addr(), a.tree(), options), letting_go);
    assert_eq!(sent.unwrap().retries, 0);
}

/// A slow disk can still rename files after the transfer has timed out. Until then, the directory
/// must remain locked. Otherwise, these files could replace those of the next transfer.
#[tokio::test(flavor = "multi_thread")]
async fn lock_is_held_until_pending_renames_end() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), impatient()));
    b.open_trees(|inbox| inbox);
    vfs.hang(Op::TreeSync);
    // All messages leave together, so that the short timeout cannot expire between them.
    let page = message(4, &[vec![2, 0], file(b"f", 3), end()].concat());
    let mut hand = RawTree::silent(&a.endpoint, &b).await;
    hand.write(&[opening(7, b"tree"), page, packs(&[content(0, b"one")])].concat()).await;
    eventually("the sync", async || vfs.hangs()).await;
    drop(hand);
    let open = async |name: &[u8]| {
        let mut hand = RawTree::silent(&a.endpoint, &b).await;
        hand.write(&opening(rand::random(), name)).await;
        let (tag, body) = hand.read().await;
        (tag == READY, String::from_utf8_lossy(&body).into_owned())
    };
    let try_until = async |name: &[u8], wanted: &dyn Fn(bool, &str) -> bool| {
        eventually("the expected answer", async || {
            let (ready, text) = open(name).await;
            if wanted(ready, &text) { Ok(ready) } else { Err(text) }
        })
        .await
    };
    let connection = b.endpoint.connect(a.addr()).await.unwrap();
    eventually("the timeout of the first transfer", async || connection.streams_open() == 0).await;
    let taken =
        try_until(b"tree", &|ready, text| ready || text.contains("is being received")).await;
    assert!(!taken && vfs.hangs(), "the directory was not locked");
    vfs.release();
    try_until(b"tree", &|ready, _| ready).await;
}

/// After a complete transfer, the policy gets no failure, even if the sender has disconnected.
#[tokio::test(flavor = "multi_thread")]
async fn complete_directory_does_not_fail() {
    let (a, b) = (Node::new(1), Node::new(2));
    let (entered, entering) = std::sync::mpsc::channel();
    let (leave, leaving) = std::sync::mpsc::channel();
    let policy =
        Slow { dir: b.inbox(), entered: Mutex::new(entered), leaving: Mutex::new(leaving) };
    b.transfer.receive_trees("tree", policy);
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[end()]).await;
    hand.finish_manifest().await;
    let told = || entering.try_recv().ok();
    eventually("its arrival", async || told() == Some("received")).await;
    drop(hand);
    // No event shows that the receiver has noticed the end. On a slow machine, the test is less
    // strict.
    tokio::time::sleep(Duration::from_millis(200)).await;
    leave.send(()).unwrap();
    let free = async || b.lock_tree().is_some();
    eventually("the end of the session", free).await;
    assert_eq!(told(), None);
}

/// Policy that blocks in `received` until the test releases it.
struct Slow {
    dir: PathBuf,
    entered: Mutex<Sender<&'static str>>,
    leaving: Mutex<Receiver<()>>,
}

impl TreePolicy for Slow {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        Ok(TreeDestination::new(&self.dir, &offer.name))
    }

    fn received(&self, _: ReceivedTree) {
        self.entered.lock().unwrap().send("received").unwrap();
        self.leaving.lock().unwrap().recv_timeout(DEADLINE).unwrap();
    }

    fn failed(&self, _: &TreeOffer, _: &TransferError) {
        let _ = self.entered.lock().unwrap().send("failed");
    }
}

/// Alive messages without work must not keep a transfer open, on either side.
#[simulated]
async fn alive_messages_without_work_time_out() {
    let idle = Duration::from_millis(200);
    let options = TransferOptions { idle_timeout: idle, ..quick() };
    let (a, b) = (Node::new(1), Node::with(2, octopii_vfs::RealVfs::shared(), options));
    let (failed, failures) = std::sync::mpsc::channel();
    let (_leave, leaving) = std::sync::mpsc::channel();
    let policy = Slow { dir: b.inbox(), entered: Mutex::new(failed), leaving: Mutex::new(leaving) };
    b.transfer.receive_trees("tree", policy);
    let mut hand = RawTree::open(&a, &b).await;
    tokio::select! {
        () = hand.idle() => {}
        () = eventually("the end", async || failures.try_recv() == Ok("failed")) => {}
    }
    hand.expect_fail(13).await;

    let c = endpoint(3);
    let mut acceptor = c.acceptor(octopii_transport::StreamKind::Tree).unwrap();
    put(&a.tree(), "f", b"x");
    let options = plan_for("tree").with(|it| it.set_idle_timeout(idle));
    let idling = async {
        let mut hand = RawTree::accept(&mut acceptor).await;
        hand.read().await;
        hand.write(&message(READY, b"\0\x04tree")).await;
        // Answers the greeting, and reads the page.
        hand.read().await;
        hand.idle().await;
    };
    let sending = a.transfer.send_tree(c.local_addr(), a.tree(), options);
    let sent = tokio::time::timeout(Duration::from_secs(20), async {
        tokio::select! {
            sent = sending => sent,
            () = idling => unreachable!("it idles for ever"),
        }
    });
    let error = sent.await.expect("an end").unwrap_err();
    assert!(matches!(error, TransferError::Stalled { .. }), "{error}");
}

/// While its disk is slow, the receiver reports that it works.
#[simulated]
async fn alive_messages_report_work() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with_hanging_disk(2, &vfs, quick()));
    b.open_trees(|inbox| inbox);
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[file(b"f", 3), end()]).await;
    vfs.hang(Op::TreeSync);
    hand.pack(&[content(0, b"abc")]).await;
    eventually("the sync", async || vfs.hangs()).await;
    // The first message can refer to the page.
    hand.works().await;
    assert!(hand.works().await);
    vfs.release();
    while hand.works().await {}
}

/// While its disk is slow, the receiver reads no messages. It must not treat the sender as stalled.
#[simulated]
async fn a_sender_is_not_given_up_for_a_slow_disk_here() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with_hanging_disk(2, &vfs, impatient()));
    b.open_trees(|inbox| inbox);
    let mut hand = RawTree::open(&a, &b).await;
    let entries: Vec<_> = (0..6u8).map(|n| file(&[b'a' + n], 3)).chain([end()]).collect();
    hand.page(&entries).await;
    vfs.hang(Op::TreeWrite);
    for n in 0..6 {
        hand.pack(&[content(n, b"abc")]).await;
    }
    eventually("the first write", async || vfs.hangs()).await;
    // More than twice the idle timeout.
    tokio::time::sleep(Duration::from_millis(2000)).await;
    vfs.release();
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [6, 18, 0, 1, 0]);
}

/// After a failed sync, the state of the written files is unknown. The receiver must not
/// acknowledge them. If the first sync fails, it must not rename them either.
#[simulated]
async fn failed_sync_ends_the_directory_transfer() {
    for after in [0, 1] {
        let vfs = RecordingVfs::default();
        let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
        b.open_trees(|inbox| inbox);
        put(&a.tree(), "f", b"x");
        vfs.fail(Op::TreeSync, after, 1, ErrorKind::Other);
        let told = Arc::new(Mutex::new(Vec::new()));
        let telling = Arc::clone(&told);
        let options = tree_plan("tree").with(|it| {
            it.on_entry(Arc::new(move |_, path, _| telling.lock().unwrap().push(path.to_owned())))
        });
        let error = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap_err();
        assert!(
            matches!(&error, TransferError::PeerFailed { refusal, .. } if refusal.code == FailureCode::Io),
            "{error}"
        );
        assert!(!error.to_string().contains("inbox"), "the receiver's paths are its own: {error}");
        assert!(told.lock().unwrap().is_empty());
        if after == 0 {
            assert_eq!((b.inbox().join("tree/f").exists(), b.hidden(false)), (false, vec![]));
        }
        let again = a.send_tree(&b).await.unwrap();
        assert!(again.is_complete(), "{again:?}");
        assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
    }
}

#[simulated]
async fn too_large_files_are_refused_before_they_are_sent() {
    let vfs = RecordingVfs::default();
    let options = TransferOptions { min_free_space: 1000, ..quick() };
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), options));
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "1", &[1; 600]);
    put(&a.tree(), "2", &[2; 600]);
    put(&a.tree(), "3", &[3; 400]);
    vfs.set_free(2000);
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!(failures(&report), [("2".to_owned(), FailureReason::StorageFull)]);
    assert_eq!(counts(&report), (2, 0, 1, 1));
}

/// The sender disconnects during the transfer. The next attempt must send only the files without an
/// acknowledgement.
#[simulated]
async fn interrupted_directory_resumes() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let entries = [directory(b"d"), file(b"1", 3), file(b"2", 3), end(), file(b"f", 3), end()];
    let mut hand = RawTree::open(&a, &b).await;
    assert_eq!(hand.page(&entries).await, [(0, 0), (2, 0), (2, 0), (2, 0), (2, 0), (2, 0)]);
    hand.pack(&[content(1, b"one")]).await;
    assert_eq!(hand.results().await, [(1, (0, 0))]);
    hand.pack(&[content(2, b"two")]).await;
    drop(hand);
    // The lock is released when the first session has cleaned up.
    let free = async || b.lock_tree().is_some();
    eventually("the end of the first session", free).await;
    assert_eq!(b.hidden(false), [""; 0]);

    let mut hand = RawTree::open(&a, &b).await;
    let verdicts = hand.page(&entries).await;
    assert_eq!((verdicts[1], verdicts[4]), ((1, 0), (2, 0)));
    let missing: Vec<_> = [(2, &b"two"[..]), (4, b"eff")]
        .into_iter()
        .filter(|(n, _)| verdicts[*n as usize] == (2, 0))
        .map(|(n, bytes)| content(n, bytes))
        .collect();
    hand.pack(&missing).await;
    hand.finish_manifest().await;
    let done = hand.expect_done().await;
    assert_eq!((done[0] + done[2], done[3], done[4]), (3, 2, 0));
    assert_eq!(fs::read(b.inbox().join("tree/d/2")).unwrap(), b"two");
}

/// Dropping the future ends the tasks of both sides and releases the lock.
#[simulated]
async fn cancelled_directory_keeps_complete_files_only() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    for n in 0..200 {
        put(&a.tree(), &format!("{n}"), &bytes(10_000));
    }
    put(&a.tree(), "large", &bytes(3_000_000));
    let begun = Arc::new(tokio::sync::Notify::new());
    let beginning = Arc::clone(&begun);
    let options = slowly()
        .with(|it| it.set_purpose("tree".into()))
        .with(|it| it.on_entry(Arc::new(move |_, _, _| beginning.notify_one())));
    tokio::select! {
        ended = a.transfer.send_tree(b.addr(), a.tree(), options) => panic!("{ended:?}"),
        () = begun.notified() => {}
    }
    let free = async || b.lock_tree().is_some();
    eventually("the end of the session", free).await;
    let complete = read_tree(&a.tree());
    for name in names(&b.inbox().join("tree"))
        .iter()
        .filter(|name| **name != octopii_vfs::internal::staging_name())
    {
        let seen = read_tree_entry(&b.inbox().join("tree").join(name));
        assert_eq!(seen, complete[Path::new(name)], "{name}");
    }
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!((report.stored + report.unchanged, report.failed), (201, 0));
    assert_eq!(read_tree(&b.inbox().join("tree")), complete);
}

/// Another process of the sender can resume the large file of an interrupted transfer.
#[simulated]
async fn large_file_of_a_directory_resumes() {
    let state = tempfile::tempdir().unwrap();
    let b = Node::new(2);
    let options = || TransferOptions { state_dir: Some(state.path().join("state")), ..quick() };
    let a = Node::with(1, octopii_vfs::RealVfs::shared(), options());
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "large", &bytes(CHECKPOINT + 3 * BLOCK));
    let connection = a.endpoint.connect(b.addr()).await.unwrap();
    let cutting = async {
        eventually("a checkpoint", async || {
            connection.stats().bytes_sent > (CHECKPOINT + BLOCK) as u64
        })
        .await;
        a.endpoint.close(Duration::from_secs(5)).await;
    };
    let slow = slowly().with(|it| it.set_purpose("tree".into()));
    let (cut, ()) = tokio::join!(a.transfer.send_tree(b.addr(), a.tree(), slow), cutting);
    assert!(cut.is_err(), "{cut:?}");
    let free = async || b.lock_tree().is_some();
    eventually("the end of the session", free).await;
    assert_eq!(
        names(&b.inbox().join("tree")),
        [octopii_vfs::internal::staging_name()],
        "nothing half under its name"
    );

    let again = Node::with(1, octopii_vfs::RealVfs::shared(), options());
    let report = again.transfer.send_tree(b.addr(), a.tree(), tree_plan("tree")).await.unwrap();
    assert!(report.is_complete() && report.stored == 1, "{report:?}");
    assert!(report.resumed_bytes >= CHECKPOINT as u64, "{report:?}");
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
    assert_eq!(b.hidden(true), [""; 0]);
}
