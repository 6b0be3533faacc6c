//! Order of the operations on the disk, and effects of their errors.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    ChunkSource, Destination, Existing, FailureCode, InboxPolicy, Progress, TransferError,
    TransferOptions,
};
use octopii_vfs::{DirHandle, DirLayer, RealVfs, Vfs, VfsDir};

use crate::nodes::{BLOCK, Event, Node, content, names, quick};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, plan_for};

fn nodes_with(vfs: &RecordingVfs) -> (Node, Node, Receiver<Event>) {
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    RealVfs.create_dir_all(&b.inbox()).unwrap();
    let events = b.receive_into(
        "file",
        Destination::File { dir: b.inbox(), name: "f".into(), existing: Existing::KeepBoth },
    );
    (a, b, events)
}

async fn send(a: &Node, b: &Node, len: usize) -> Result<octopii_transfer::Receipt, TransferError> {
    a.transfer.send(b.addr(), &ChunkSource::Memory(content(len).into()), plan_for("file")).await
}

/// The receiver writes, syncs, renames, syncs the directory, calls the policy and sends the
/// acknowledgement, in this order. Each step ends before the next one. An earlier acknowledgement
/// would not be durable.
#[tokio::test(flavor = "multi_thread")]
async fn ack_follows_the_policy() {
    for existing in [Existing::KeepBoth, Existing::Replace] {
        let vfs = RecordingVfs::default();
        let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
        RealVfs.create_dir_all(&b.inbox()).unwrap();
        struct Noting(RecordingVfs, Destination);
        impl octopii_transfer::ReceivePolicy for Noting {
            fn accept(
                &self,
                _: &octopii_transfer::Offer,
            ) -> Result<Destination, octopii_transfer::Refusal> {
                Ok(self.1.clone())
            }
            fn received(&self, _: octopii_transfer::ReceivedChunk) {
                self.0.note(Op::Received);
            }
        }
        let destination = Destination::File { dir: b.inbox(), name: "f".into(), existing };
        b.transfer.receive("file", Noting(vfs.clone(), destination));
        vfs.set_delay(Duration::from_millis(40));
        send(&a, &b, 2 * BLOCK).await.unwrap();
        vfs.note(Op::Acknowledged);
        assert_eq!(
            vfs.record(),
            [
                Op::Allocate,
                Op::Write,
                Op::SyncData,
                Op::Rename,
                Op::SyncDir,
                Op::Received,
                Op::Acknowledged
            ]
        );
    }
}

/// Records the directories that are synced by their path, or with their whole file system.
#[derive(Debug)]
struct SyncedDirs {
    synced: Arc<Mutex<Vec<PathBuf>>>,
    has_syncfs: bool,
}

#[derive(Debug)]
struct OpenSyncedDir {
    dir: DirHandle,
    path: PathBuf,
    synced: Arc<Mutex<Vec<PathBuf>>>,
    has_syncfs: bool,
}

impl DirLayer for OpenSyncedDir {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn is_file_system_sync_reliable(&self) -> bool {
        self.has_syncfs
    }

    fn sync_file_system(&self) -> io::Result<()> {
        if self.has_syncfs {
            self.synced.lock().unwrap().extend(self.path.ancestors().map(Path::to_owned));
        }
        Ok(())
    }
}

impl octopii_vfs::VfsLayer for SyncedDirs {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.synced.lock().unwrap().push(path.to_owned());
        RealVfs.sync_dir(path)
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(OpenSyncedDir {
            dir: RealVfs.open_dir(path)?,
            path: path.to_owned(),
            synced: Arc::clone(&self.synced),
            has_syncfs: self.has_syncfs,
        }))
    }
}

/// A process has created the inbox, and was killed before it synced the name. A power cut would
/// lose all files in it.
#[simulated]
async fn name_of_an_existing_inbox_is_synced() {
    for content in ["new file", "existing file", "directory", "directory without syncfs"] {
        let has_syncfs = content == "directory";
        let vfs = Arc::new(SyncedDirs { synced: Arc::default(), has_syncfs });
        // Without a state directory, the record of a directory would cause the same sync.
        let state = tempfile::tempdir().unwrap();
        let options = TransferOptions { state_dir: Some(state.path().to_owned()), ..quick() };
        let (a, b) = (Node::new(1), Node::with(2, Arc::clone(&vfs) as _, options));
        RealVfs.create_dir_all(&b.inbox()).unwrap();
        let _inboxes = (b.open_inbox(), b.open_trees(|inbox| inbox));
        if content == "existing file" {
            b.source("inbox/f", b"content");
        }
        if content.starts_with("directory") {
            a.send_tree(&b).await.unwrap();
        } else {
            let source = ChunkSource::File(a.source("f", b"content"));
            let receipt = a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap();
            assert_eq!(receipt.sent_bytes > 0, content == "new file");
        }
        let is_above_inbox = |dir: &PathBuf| dir.file_name() == b.dir.path().file_name();
        assert!(vfs.synced.lock().unwrap().iter().any(is_above_inbox), "{content}");
    }
}

#[simulated]
async fn failed_disk_operation_leaves_no_file() {
    let faults = [
        (Op::Write, 0, ErrorKind::StorageFull),
        (Op::Write, 2, ErrorKind::StorageFull),
        (Op::Write, 1, ErrorKind::QuotaExceeded),
        (Op::Allocate, 0, ErrorKind::StorageFull),
        (Op::Write, 3, ErrorKind::PermissionDenied),
        (Op::SyncData, 0, ErrorKind::Other),
        (Op::SyncData, 0, ErrorKind::StorageFull),
        (Op::Rename, 0, ErrorKind::PermissionDenied),
    ];
    for (op, after, kind) in faults {
        let vfs = RecordingVfs::default();
        let (a, b, events) = nodes_with(&vfs);
        vfs.fail(op, after, usize::MAX, kind);
        let error = send(&a, &b, 4 * BLOCK + 1).await.unwrap_err();
        // The receiver removes its files before it reports the error.
        assert_eq!(names(&b.inbox()), [""; 0], "{op:?} {kind}");
        match kind {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                assert!(matches!(error, TransferError::StorageFull(_)), "{op:?} {kind}: {error}");
            }
            _ => assert!(
                matches!(&error, TransferError::PeerFailed { refusal, .. } if refusal.code == FailureCode::Io),
                "{op:?} {kind}: {error}"
            ),
        }
        assert!(!error.to_string().contains("inbox"), "the receiver's paths are its own: {error}");
        if op != Op::Allocate {
            events.try_recv().expect("the policy hears of it first").failed();
        }
        vfs.fail(op, 0, 0, kind);
        send(&a, &b, 10).await.expect("the next transfer works");
    }
}

/// Another transfer of the same content can have acknowledged the file since its rename.
#[simulated]
async fn file_keeps_its_name_after_a_failed_sync_of_the_directory() {
    let vfs = RecordingVfs::default();
    let (a, b, events) = nodes_with(&vfs);
    vfs.fail(Op::SyncDir, 0, usize::MAX, ErrorKind::Other);
    let error = send(&a, &b, 10).await.unwrap_err();
    assert!(matches!(error, TransferError::PeerFailed { .. }), "{error}");
    events.try_recv().unwrap().failed();
    assert_eq!(names(&b.inbox()), ["f"]);

    // A second sync would not show that this name is durable, so it is not acknowledged.
    vfs.fail(Op::SyncDir, 0, 0, ErrorKind::Other);
    send(&a, &b, 10).await.unwrap();
    assert_eq!(names(&b.inbox()), ["f", "f (1)"]);
}

/// After a failed sync, later syncs do not report the lost content. The transfer must fail even if
/// the final sync succeeds.
///
/// Long files are also synced during the transfer.
#[simulated]
async fn an_early_sync_that_fails_fails_the_transfer() {
    let vfs = RecordingVfs::default();
    let (a, b, _events) = nodes_with(&vfs);
    vfs.fail(Op::SyncData, 0, 1, ErrorKind::Other);
    let error = send(&a, &b, 34 * BLOCK).await.unwrap_err();
    assert!(matches!(error, TransferError::PeerFailed { .. }), "{error}");
    assert_eq!(names(&b.inbox()), [""; 0]);
}

#[simulated]
async fn full_disk_refuses_the_offer() {
    let vfs = RecordingVfs::default();
    let options = TransferOptions { min_free_space: 1000, ..quick() };
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), options));
    b.transfer.receive("file", InboxPolicy::new(b.inbox()));
    vfs.set_free(1999);
    let error = send(&a, &b, 1000).await.unwrap_err();
    assert!(matches!(error, TransferError::StorageFull(_)), "{error}");
    assert!(!vfs.record().contains(&Op::Write));
    assert_eq!(names(&b.inbox()), [""; 0]);
    vfs.set_free(2000);
    send(&a, &b, 1000).await.unwrap();
}

#[simulated]
async fn files_of_a_crash_are_removed_at_the_next_start() {
    let node = Node::new(1);
    let left = format!(".octopii-{:032x}.part", 0xdead);
    let theirs = ".octopii-or-not.part";
    for name in [left.as_str(), theirs, "report.part"] {
        node.source(name, b"half");
    }
    node.transfer.receive("file", InboxPolicy::new(node.dir.path()));
    eventually("the cleaning", async || !names(node.dir.path()).contains(&left)).await;
    assert_eq!(names(node.dir.path()), [theirs, "report.part"]);
}

/// A policy need not list its directories in advance.
#[simulated]
async fn first_transfer_sweeps_the_directory() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.source(&format!(".octopii-{:032x}.part", 1), b"half");
    let dir = b.dir.path().to_owned();
    b.receive_into(
        "file",
        Destination::File { dir: dir.clone(), name: "f".into(), existing: Existing::KeepBoth },
    );
    send(&a, &b, 10).await.unwrap();
    assert_eq!(names(&dir), ["f"]);
}

/// The stream window alone would allow 16 MiB, besides the blocks in the receiver's queues.
#[simulated]
async fn sender_does_not_run_ahead_of_a_blocked_disk() {
    let vfs = RecordingVfs::default();
    let a = Node::new(1);
    let b = Node::with_hanging_disk(2, &vfs, quick());
    b.open_inbox();
    vfs.hang(Op::Write);
    let sent = Arc::new(AtomicU64::new(0));
    let reported = Arc::clone(&sent);
    let progress =
        Arc::new(move |progress: Progress| reported.store(progress.sent, Ordering::Relaxed));
    let options = plan_for("file").with(|it| it.on_progress(progress));
    let source = ChunkSource::Memory(content(20 * BLOCK).into());
    let sending = a.transfer.send(b.addr(), &source, options);
    let watching = async {
        eventually("a write", async || vfs.hangs()).await;
        // The link could carry the whole chunk several times in this time.
        tokio::time::sleep(Duration::from_secs(1)).await;
        vfs.release();
        sent.load(Ordering::Relaxed)
    };
    let (receipt, sent) = tokio::join!(sending, watching);
    receipt.unwrap();
    assert!((8 * BLOCK as u64..=16 * BLOCK as u64).contains(&sent), "{sent} bytes were sent");
}
