//! Directories that are as deep as a path allows.

use std::path::{Path, PathBuf};

use octopii_testkit::simulated;
use octopii_transfer::FailureReason;
use octopii_transport::StreamKind;
use octopii_vfs::{OpenMode, RealVfs, Vfs};

use super::put;
use super::raw_tree::{READY, RawTree};
use crate::nodes::{Node, content, endpoint, names};
use crate::raw::message;
use crate::sending::{Adjust, Sending, tree_plan};

/// The deepest path is too long for a system call as soon as it has the path of the source or the
/// inbox before it.
#[simulated]
async fn deepest_directory_is_sent_and_removed() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    let (source, mut path) = (RealVfs.open_dir(&a.tree()).unwrap(), PathBuf::new());
    for _ in 0..256 {
        path.push("d".repeat(15));
        source.create_dir(&path).unwrap();
    }
    assert_eq!(path.as_os_str().len(), 4095);
    let files = [("s".repeat(255), content(10)), ("large".to_owned(), content(1_500_000))];
    for (name, content) in &files {
        source
            .open(&path.join(name), OpenMode::CreateNew)
            .unwrap()
            .write_all_at(content, 0)
            .unwrap();
    }
    let options = || tree_plan("tree").with(|it| it.set_delete(true));
    let report = a.transfer.send_tree(b.addr(), a.tree(), options()).await.unwrap();
    assert_eq!((super::counts(&report), report.failures), ((2, 0, 257, 0), vec![]));
    assert_eq!(report.warnings, []);
    for (name, content) in &files {
        let at = Path::new("tree").join(&path).join(name);
        let (file, mut read) =
            (RealVfs.open_dir(&b.inbox()).unwrap().open(&at, OpenMode::Read), content.clone());
        read.fill(0);
        file.unwrap().read_exact_at(&mut read, 0).unwrap();
        assert!(read == *content);
    }
    std::fs::remove_dir_all(a.tree().join("d".repeat(15))).unwrap();
    let report = a.send_plan(&b, |plan| plan.set_delete(true).set_force(true)).await.unwrap();
    assert_eq!((report.removed, report.failed, names(&b.inbox().join("tree"))), (258, 0, vec![]));
}

/// Version 0.1.0 refuses the origin in the open message, and ends the transfer at the 129th level.
#[simulated]
async fn earlier_receiver_gets_no_origin_and_128_levels() {
    let (a, b) = (Node::new(1), endpoint(2));
    put(&a.tree(), &format!("{}f", "d/".repeat(130)), b"");
    let mut acceptor = b.acceptor(StreamKind::Tree).unwrap();
    let answering = async {
        let mut hand = RawTree::accept(&mut acceptor).await;
        let (_, first) = hand.read().await;
        hand.write(&message(3, &[7, 0, 0, 0])).await;
        let mut hand = RawTree::accept(&mut acceptor).await;
        let (_, second) = hand.read().await;
        assert_eq!((first[0], second[0], &first[1..first.len() - 64]), (128 | 32, 0, &second[1..]));
        hand.write(&message(READY, b"\0\x04tree")).await;
        hand.read().await.1
    };
    let page = tokio::select! {
        page = answering => page,
        sent = a.transfer.send_tree(b.local_addr(), a.tree(), tree_plan("tree")) => panic!("{sent:?}"),
    };
    let omitted = [5, 1, b'd', FailureReason::Limit.to_u16() as u8, 0];
    assert!(page[2..].starts_with(&[&[2, 1, b'd'].repeat(128)[..], &omitted].concat()));
}
