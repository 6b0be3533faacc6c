//! Received files whose name exists, and the attributes of received files.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    AckLevel, ChunkSource, Destination, Digest, Existing, FailureCode, InboxPolicy, Offer, Receipt,
    TransferError, TransferId,
};
use octopii_vfs::{Metadata, RealVfs, Vfs, VfsLayer};

use crate::nodes::{BLOCK, Node, backdate, content, names, quick, sha256};
use crate::raw::{ACCEPT, ACK, FAIL, Raw, ack_body, data, done, opening};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Sending, plan_for};
use crate::tree::put;

const ALL: [Existing; 4] =
    [Existing::KeepBoth, Existing::Replace, Existing::Skip, Existing::Refuse];

/// Returns a sender, and a receiver whose inbox has the file `f.txt` with this content.
fn nodes(existing: Existing, old: &[u8]) -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.transfer.receive("file", InboxPolicy::new(b.inbox()).existing(existing));
    fs::create_dir(b.inbox()).unwrap();
    fs::write(b.inbox().join("f.txt"), old).unwrap();
    (a, b)
}

async fn send(a: &Node, b: &Node, new: &[u8]) -> Result<Receipt, TransferError> {
    let path = a.dir.path().join("f.txt");
    fs::write(&path, new).unwrap();
    a.transfer.send(b.addr(), &ChunkSource::File(path), plan_for("file")).await
}

fn path(name: &str) -> Option<&Path> {
    Some(Path::new(name))
}

fn code(result: Result<Receipt, TransferError>) -> FailureCode {
    match result {
        Err(TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. }) => {
            refusal.code
        }
        other => panic!("{other:?}"),
    }
}

#[simulated]
async fn policy_decides_about_existing_files() {
    for existing in ALL {
        let (a, b) = nodes(existing, b"old");
        let sent = send(&a, &b, b"new").await;
        let (there, expected) = match existing {
            Existing::KeepBoth => {
                assert_eq!(sent.unwrap().name.as_deref(), path("f (1).txt"));
                assert_eq!(fs::read(b.inbox().join("f (1).txt")).unwrap(), b"new");
                (vec!["f (1).txt", "f.txt"], b"old")
            }
            Existing::Replace => {
                assert_eq!(sent.unwrap().name.as_deref(), path("f.txt"));
                (vec!["f.txt"], b"new")
            }
            Existing::Skip => {
                assert_eq!(code(sent), FailureCode::Skipped);
                (vec!["f.txt"], b"old")
            }
            Existing::Refuse => {
                assert_eq!(code(sent), FailureCode::Exists);
                (vec!["f.txt"], b"old")
            }
        };
        assert_eq!(names(&b.inbox()), there, "{existing}");
        assert_eq!(fs::read(b.inbox().join("f.txt")).unwrap(), expected, "{existing}");
    }
}

/// Neither the policy nor the time of the existing file matters.
#[simulated]
async fn existing_content_is_neither_sent_nor_copied() {
    for existing in ALL {
        for len in [0, 10, BLOCK + 5] {
            let whole = content(len);
            let (a, b) = nodes(existing, &whole);
            backdate(&b.inbox().join("f.txt"));
            let receipt = send(&a, &b, &whole).await.unwrap();
            assert_eq!((receipt.sent_bytes, receipt.bytes), (0, len as u64), "{existing} {len}");
            assert_eq!((receipt.level, receipt.digest), (AckLevel::Durable, sha256(&whole)));
            assert_eq!(receipt.name.as_deref(), path("f.txt"));
            assert_eq!(names(&b.inbox()), ["f.txt"], "{existing} {len}");
        }
    }
}

/// A user has removed the first copies.
#[simulated]
async fn newest_of_many_copies_is_not_stored_again() {
    let (a, b) = nodes(Existing::KeepBoth, b"first");
    (5..=300).for_each(|n| put(&b.inbox(), &format!("f ({n}).txt"), n.to_string().as_bytes()));
    for (new, name) in
        [("300", "f (300).txt"), ("new", "f (301).txt"), ("new", "f (301).txt"), ("first", "f.txt")]
    {
        assert_eq!(send(&a, &b, new.as_bytes()).await.unwrap().name.as_deref(), path(name));
    }
    assert_eq!(names(&b.inbox()).len(), 298);
}

#[simulated]
async fn repeated_upload_succeeds_if_the_first_one_ends_during_its_start() {
    /// Creates `f.txt` just after the first look for it.
    #[derive(Debug)]
    struct FirstUpload;
    impl VfsLayer for FirstUpload {
        fn inner(&self) -> &dyn Vfs {
            &RealVfs
        }

        fn metadata(&self, path: &Path) -> std::io::Result<Metadata> {
            let found = RealVfs.metadata(path);
            if path.ends_with("f.txt") && found.is_err() {
                fs::write(path, "same").unwrap();
            }
            found
        }
    }
    let sender = Node::new(1);
    let node = Node::with(2, Arc::new(FirstUpload), quick());
    fs::create_dir(node.inbox()).unwrap();
    node.transfer.receive("file", InboxPolicy::new(node.inbox()).existing(Existing::Refuse));
    let offer = Offer {
        id: TransferId::random(),
        purpose: "file".to_owned(),
        name: Some("f.txt".to_owned()),
        size: Some(4),
        meta: Default::default(),
        peer: *node.endpoint.connect(sender.addr()).await.unwrap().peer(),
        remote_addr: sender.addr(),
    };

    let content = futures_util::stream::iter([Ok("same".into())]);
    node.transfer.receive_local(false, offer, None, Box::pin(content)).await.unwrap();
    assert_eq!(names(&node.inbox()), ["f.txt"]);
}

#[simulated]
async fn further_copy_costs_the_same_at_any_count() {
    #[derive(Debug, Default)]
    struct Counting(AtomicUsize);
    impl VfsLayer for Counting {
        fn inner(&self) -> &dyn Vfs {
            &RealVfs
        }

        fn metadata(&self, path: &Path) -> std::io::Result<Metadata> {
            self.0.fetch_add(
                usize::from(path.extension().is_some_and(|it| it == "txt")),
                Ordering::Relaxed,
            );
            RealVfs.metadata(path)
        }
    }
    let lookups = async |copies: usize| {
        let vfs = Arc::new(Counting::default());
        let (a, b) = (Node::new(1), Node::with(2, Arc::clone(&vfs) as _, quick()));
        b.open_inbox();
        put(&b.inbox(), "f.txt", b"");
        (1..copies).for_each(|n| put(&b.inbox(), &format!("f ({n}).txt"), b""));
        send(&a, &b, b"searched").await.unwrap();
        vfs.0.store(0, Ordering::Relaxed);
        let name = send(&a, &b, b"known").await.unwrap().name;
        assert_eq!(name.as_deref(), path(&format!("f ({}).txt", copies + 1)));
        vfs.0.load(Ordering::Relaxed)
    };
    assert_eq!(lookups(50).await, lookups(2000).await);
}

/// Two files can have the same sample. The digests of the whole files decide.
#[simulated]
async fn different_content_with_equal_sample_is_sent() {
    let new = content(4 * BLOCK);
    let mut old = new.clone();
    old[BLOCK + 5000] ^= 1;
    let (a, b) = nodes(Existing::KeepBoth, &old);
    // The second time, the numbered file has the content.
    for sent_bytes in [new.len() as u64, 0] {
        let receipt = send(&a, &b, &new).await.unwrap();
        assert_eq!((receipt.sent_bytes, receipt.name.as_deref()), (sent_bytes, path("f (1).txt")));
        assert!(fs::read(b.inbox().join("f (1).txt")).unwrap() == new);
        assert!(fs::read(b.inbox().join("f.txt")).unwrap() == old);
        assert_eq!(names(&b.inbox()), ["f (1).txt", "f.txt"]);
    }
}

/// Version and offer of the file `f` with the sample of `content`, which has at most 64 KiB.
fn offer_with_sample(id: u128, content: &[u8]) -> Vec<u8> {
    let mut bytes = opening(id, "file", Some(content.len() as u64), BLOCK as u32);
    *bytes.last_mut().unwrap() = 2;
    let sample = Digest::of(&[&(content.len() as u64).to_le_bytes()[..], content].concat());
    bytes.extend_from_slice(&sample.0);
    let len = bytes.len() as u32 - 6;
    bytes[2..6].copy_from_slice(&len.to_le_bytes());
    bytes
}

/// The receiver compares the file with the offer, and the sender confirms the digest later.
#[simulated]
async fn existing_file_that_changes_is_not_acknowledged() {
    let (a, b) = nodes(Existing::KeepBoth, b"");
    let path = b.inbox().join("f");
    let digest = Digest::of(b"same");
    let replace = |content: &str| {
        fs::write(b.inbox().join("other"), content).unwrap();
        fs::rename(b.inbox().join("other"), &path).unwrap();
    };
    let changes: [(&str, &dyn Fn()); 5] = [
        ("unchanged", &|| {}),
        ("written", &|| fs::write(&path, b"else").unwrap()),
        ("replaced", &|| replace("else")),
        ("replaced with equal content", &|| replace("same")),
        ("removed", &|| fs::remove_file(&path).unwrap()),
    ];
    for (id, (what, change)) in (0..).zip(changes) {
        fs::write(&path, b"same").unwrap();
        backdate(&path);
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&offer_with_sample(id, b"same")).await;
        let accept = [&[4][..], &4u64.to_le_bytes(), &digest.0].concat();
        assert_eq!(raw.read().await, (ACCEPT, accept), "{what}");
        change();
        raw.write(&done(4, digest)).await;
        match what {
            "unchanged" | "replaced with equal content" => {
                assert_eq!(raw.read().await, (ACK, [&ack_body(4, digest)[..], b"f"].concat()));
            }
            _ => raw.expect_failure(FAIL, 6).await,
        }
    }
}

/// The name was free when the receiver accepted the offer.
#[simulated]
async fn file_created_during_the_transfer_stays() {
    for (existing, code) in [(Existing::Skip, 18), (Existing::Refuse, 17)] {
        let (a, b) = nodes(existing, b"");
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&opening(1, "file", Some(3), BLOCK as u32)).await;
        raw.expect_accept().await;
        fs::write(b.inbox().join("f"), b"old").unwrap();
        raw.write(&[data(b"", b"new"), done(3, Digest::of(b"new"))].concat()).await;
        raw.expect_failure(FAIL, code).await;
        assert_eq!(fs::read(b.inbox().join("f")).unwrap(), b"old", "{existing}");
        assert_eq!(names(&b.inbox()), ["f", "f.txt"], "{existing}");
    }
}

#[simulated]
async fn old_file_stays_until_the_new_one_is_durable() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    let destination =
        Destination::File { dir: b.inbox(), name: "f.txt".into(), existing: Existing::Replace };
    let _events = b.receive_into("file", destination);
    fs::create_dir(b.inbox()).unwrap();
    fs::write(b.inbox().join("f.txt"), b"old").unwrap();
    vfs.fail(Op::SyncData, 0, 1, std::io::ErrorKind::Other);
    send(&a, &b, b"new").await.unwrap_err();
    assert_eq!(fs::read(b.inbox().join("f.txt")).unwrap(), b"old");
    assert_eq!(names(&b.inbox()), ["f.txt"]);
    send(&a, &b, b"new").await.unwrap();
    assert_eq!(fs::read(b.inbox().join("f.txt")).unwrap(), b"new");
}

/// Set-id and sticky bits are not sent.
#[simulated]
async fn files_keep_their_mode_and_time() {
    let (a, b) = nodes(Existing::KeepBoth, b"");
    let path = a.source("source", b"x");
    let time = SystemTime::UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789);
    File::options().write(true).open(&path).unwrap().set_modified(time).unwrap();
    fs::set_permissions(&path, PermissionsExt::from_mode(0o4751)).unwrap();
    a.transfer.send(b.addr(), &ChunkSource::File(path), plan_for("file")).await.unwrap();
    let received = fs::metadata(b.inbox().join("source")).unwrap();
    assert_eq!((received.mode() & 0o7777, received.modified().unwrap()), (0o751, time));
}

/// Linux reports a failed writeback once. A second sync succeeds, although the content is only in
/// memory.
#[simulated]
async fn existing_file_with_a_failed_sync_is_received_again() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.transfer.receive("file", InboxPolicy::new(b.inbox()).existing(Existing::Replace));
    put(&b.inbox(), "f.txt", b"same");
    vfs.fail(Op::SyncData, 0, 1, std::io::ErrorKind::Other);
    send(&a, &b, b"same").await.unwrap_err();
    assert_eq!(send(&a, &b, b"same").await.unwrap().sent_bytes, 4);
}

#[simulated]
async fn equal_content_gets_the_new_mode_only_if_it_is_replaced() {
    for existing in ALL {
        let (a, b) = nodes(existing, b"same");
        let path = a.source("f.txt", b"same");
        fs::set_permissions(&path, PermissionsExt::from_mode(0o751)).unwrap();
        a.transfer.send(b.addr(), &ChunkSource::File(path), plan_for("file")).await.unwrap();
        let mode = fs::metadata(b.inbox().join("f.txt")).unwrap().mode() & 0o777;
        assert_eq!(mode == 0o751, existing == Existing::Replace, "{existing}");
    }
}

/// Only a regular file is replaced. That also holds for an entry that appears during the transfer.
#[tokio::test(flavor = "multi_thread")]
async fn links_sockets_and_directories_are_not_replaced() {
    let kinds: [fn(&Path); 4] = [
        |path| std::os::unix::fs::symlink("f.txt", path).unwrap(),
        |path| std::os::unix::fs::symlink("missing", path).unwrap(),
        |path| drop(std::os::unix::net::UnixListener::bind(path).unwrap()),
        |path| fs::create_dir(path).unwrap(),
    ];
    for create in kinds {
        for is_late in [false, true] {
            let vfs = RecordingVfs::default();
            let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
            b.transfer.receive("file", InboxPolicy::new(b.inbox()).existing(Existing::Replace));
            put(&b.inbox(), "f.txt", b"old");
            let path = b.inbox().join("other");
            let source = ChunkSource::File(a.source("other", b"new"));
            let creating = async {
                if is_late {
                    vfs.hang_once(Op::SyncData);
                    eventually("the sync", async || vfs.hangs()).await;
                }
                create(&path);
                vfs.release();
            };
            let sending = a.transfer.send(b.addr(), &source, plan_for("file"));
            let ((), sent) = tokio::join!(biased; creating, sending);
            assert_eq!(matches!(sent, Err(TransferError::PeerFailed { .. })), is_late, "{sent:?}");
            assert_eq!(code(sent), FailureCode::Exists);
            assert!(!fs::symlink_metadata(&path).unwrap().is_file());
            assert_eq!(fs::read(b.inbox().join("f.txt")).unwrap(), b"old");
        }
    }
}
