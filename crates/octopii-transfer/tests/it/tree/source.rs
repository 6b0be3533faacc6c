//! Sources that change during the transfer.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use octopii_testkit::simulated;
use octopii_transfer::{FailureReason, TransferError};
use octopii_transport::StreamKind;

use super::raw_tree::{READY, RawTree, verdicts};
use super::{counts, failures, put};
use crate::nodes::{Node, endpoint, quick};
use crate::raw::message;
use crate::recording::RecordingVfs;
use crate::sending::{Adjust, Sending, tree_plan};

const PACK: u8 = 6;

/// Another user replaces a file or directory of the source by a link, after the sender has listed
/// it. The sender must not send the target, even if its size and time are equal.
#[simulated]
async fn target_of_a_new_link_is_not_sent() {
    for (len, of_directory) in [(10, true), (10, false), (3_000_000, true), (3_000_000, false)] {
        let (a, b) = (Node::new(1), endpoint(2));
        let secret = a.dir.path().join("secret");
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        let aged = |root: &Path, path: &str, byte: u8| {
            put(root, path, &vec![byte; len]);
            fs::File::open(root.join(path)).unwrap().set_modified(time).unwrap();
        };
        aged(&a.tree(), "d/f", 1);
        aged(&secret, "f", 2);
        // The sender lists these directories later. It therefore opens `d` again when it sends the
        // file.
        put(&a.tree(), "x/f", b"");
        put(&a.tree(), "y/f", b"");
        let mut acceptor = b.acceptor(StreamKind::Tree).unwrap();
        let mut chunks = b.acceptor(StreamKind::Transfer).unwrap();
        let receiving = async {
            let mut hand = RawTree::accept(&mut acceptor).await;
            hand.read().await;
            hand.write(&message(READY, b"\0\x04tree")).await;
            // The page has three directories with a file each, and the end of the root.
            hand.read().await;
            if of_directory {
                fs::rename(a.tree().join("d"), a.tree().join("moved")).unwrap();
                symlink(&secret, a.tree().join("d")).unwrap();
            } else {
                fs::remove_file(a.tree().join("d/f")).unwrap();
                symlink(secret.join("f"), a.tree().join("d/f")).unwrap();
            }
            hand.write(&verdicts(0, &[0, 2, 2, 0, 1, 2, 0, 1, 2, 2])).await;
            let pack = async {
                loop {
                    if let (PACK, body) = hand.read().await {
                        return body;
                    }
                }
            };
            let body = tokio::select! {
                body = pack => body,
                _ = chunks.accept() => panic!("{len} {of_directory}: the file is sent as a chunk"),
            };
            // One record for entry 1, with a reason instead of content.
            assert_eq!(body[..11], [1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1], "{len} {of_directory}");
            hand
        };
        let sending = a.transfer.send_tree(b.local_addr(), a.tree(), tree_plan("tree"));
        tokio::select! {
            ended = sending => panic!("{len} {of_directory}: {ended:?}"),
            _ = receiving => {}
        }
    }
}

/// Some file systems support names and link targets that are too long for the format. The sender
/// reports them and sends the rest.
#[simulated]
async fn too_long_name_is_reported() {
    let odd = RecordingVfs::default();
    let (a, b) = (Node::with(1, odd.shared(), quick()), Node::new(2));
    b.open_trees(|inbox| inbox.links(true));
    put(&a.tree(), "d/f", b"x");
    symlink("d", a.tree().join("l")).unwrap();
    odd.set_odd();
    let heard = Arc::new(Mutex::new(0));
    let hearing = Arc::clone(&heard);
    let options = tree_plan("tree").with(|it| {
        it.set_links(true).on_entry(Arc::new(move |_, _, _| *hearing.lock().unwrap() += 1))
    });
    let report = a.transfer.send_tree(b.addr(), a.tree(), options.clone()).await.unwrap();
    let long = "z".repeat(300);
    let expected = [
        (format!("d/{long}"), FailureReason::BadName),
        ("l".to_owned(), FailureReason::Link),
        (long, FailureReason::BadName),
    ];
    assert_eq!(failures(&report), expected);
    assert_eq!(counts(&report), (1, 0, 2, 3));
    assert_eq!(*heard.lock().unwrap(), 6);
    // The receiver never removes such names, so they do not prevent other removals.
    b.open_trees(|inbox| inbox.delete(true).links(true));
    put(&b.inbox(), "tree/d/theirs", b"");
    for dry_run in [true, false] {
        let options =
            tree_plan("tree").with(|it| it.set_delete(true).set_links(false).set_dry_run(dry_run));
        fs::remove_file(a.tree().join("l")).unwrap_or(());
        let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
        assert_eq!((report.removed, report.failed), (1, 2), "{report:?}");
        assert_eq!(b.inbox().join("tree/d/theirs").exists(), dry_run);
    }
    let options = options.with(|it| it.set_strict(true));
    let error = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(_)), "{error}");
}
