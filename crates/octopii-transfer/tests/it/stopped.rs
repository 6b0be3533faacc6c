//! A receiver that its command stops or restarts: what it no longer changes, and which partial files it keeps.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use octopii_transfer::{
    ChunkSource, Existing, InboxPolicy, SendOptions, TransferOptions, TreeInbox, TreeOptions,
};
use octopii_vfs::RealVfs;

use crate::nodes::{BLOCK, Node, content, eventually, names, quick, read, send_and_cut};
use crate::recording::{Op, RecordingVfs};
use crate::resume::Scene;
use crate::tree::put;

/// The limits admit no partial file.
fn strict() -> TransferOptions {
    TransferOptions { max_partial_bytes: 1, ..quick() }
}

async fn interrupt(scene: &Scene) {
    let rate_limit = std::num::NonZeroU64::new(20 * BLOCK as u64);
    scene.cut_with(&scene.sender(1), 8 * BLOCK, SendOptions { rate_limit, ..SendOptions::new("file") }).await;
}

async fn send(scene: &Scene, path: &Path, to: &Node) -> u64 {
    let source = ChunkSource::File(path.to_owned());
    scene.sender(1).transfer.send(to.addr(), &source, SendOptions::new("file")).await.unwrap().resumed
}

#[tokio::test(flavor = "multi_thread")]
async fn first_sweep_spares_the_offered_file() {
    let scene = Scene::of(content(24 * BLOCK));
    interrupt(&scene).await;
    let restarted = Node::with(2, RealVfs::shared(), strict());
    let (dir, name) = (scene.b.inbox(), "copy".to_owned());
    restarted
        .receive_into("file", octopii_transfer::Destination::File { dir, name, existing: Existing::Replace });
    assert!(send(&scene, &scene.path, &restarted).await >= 4 << 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn command_keeps_a_partial_file_of_any_size_until_it_sweeps() {
    let b = Node::with(2, RealVfs::shared(), strict());
    b.transfer.defer_sweeps();
    let scene = Scene::at(b, content(24 * BLOCK));
    interrupt(&scene).await;
    send(&scene, &scene.b.source("other", b"other"), &scene.b).await;
    assert!(send(&scene, &scene.path, &scene.b).await >= 4 << 20);

    let abandoned = scene.b.source("abandoned", &content(23 * BLOCK));
    let options =
        SendOptions { rate_limit: std::num::NonZeroU64::new(20 * BLOCK as u64), ..SendOptions::new("file") };
    let sender = scene.sender(1);
    send_and_cut(&sender, &abandoned, &scene.b, 8 * BLOCK, options).await;
    eventually("the end of the transfer", || scene.b.transfer.stats().running.is_empty()).await;
    assert_eq!(names(&scene.b.inbox()).len(), 4);
    scene.b.transfer.sweep().await;
    assert_eq!(names(&scene.b.inbox()), ["other", "source"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_sweeps_expired_files_but_not_the_offered_one() {
    let disk = RecordingVfs::default();
    let b = Node::with(2, disk.shared(), quick());
    b.transfer.defer_sweeps();
    let scene = Scene::at(b, content(24 * BLOCK));
    interrupt(&scene).await;
    let last_week = SystemTime::now() - Duration::from_secs(7 * 24 * 3600);
    fs::File::open(scene.left(".journal")).unwrap().set_modified(last_week).unwrap();
    disk.set_free(0);
    let (sender, inbox) = (scene.sender(1), scene.b.inbox());
    for (path, left) in [(scene.path.clone(), 2), (scene.b.source("other", &content(2 * BLOCK)), 0)] {
        let source = ChunkSource::File(path);
        sender.transfer.send(scene.b.addr(), &source, SendOptions::new("file")).await.unwrap_err();
        assert_eq!(names(&inbox).len(), left);
    }
}

/// Aborts the receiver while `op` hangs.
async fn abort_during<T>(
    disk: &RecordingVfs,
    op: Op,
    receiver: &Node,
    transfer: impl Future<Output = T>,
) -> T {
    disk.hang(op);
    let aborting = async {
        eventually("the sync", || disk.hangs()).await;
        receiver.transfer.abort();
        disk.release();
    };
    tokio::join!(transfer, aborting).0
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_file_replaces_nothing_after_an_abort() {
    let disk = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, disk.shared(), quick()));
    b.transfer.receive("file", InboxPolicy::new(b.inbox()).existing(Existing::Replace));
    put(&b.inbox(), "f", b"old");
    let source = ChunkSource::File(a.source("f", b"new"));
    abort_during(&disk, Op::SyncData, &b, a.transfer.send(b.addr(), &source, SendOptions::new("file")))
        .await
        .unwrap_err();
    assert_eq!((names(&b.inbox()), read(&b.inbox().join("f"))), (vec!["f".to_owned()], b"old".to_vec()));
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_file_of_a_directory_replaces_nothing_after_an_abort_and_resumes() {
    let (disk, state) = (RecordingVfs::default(), tempfile::tempdir().unwrap());
    let a =
        Node::with(1, RealVfs::shared(), TransferOptions { state_dir: Some(state.path().into()), ..quick() });
    let b = Node::with(2, disk.shared(), quick());
    b.open_trees(|inbox| inbox.existing(Existing::Replace));
    put(&b.inbox(), "tree/f", b"old");
    put(&a.tree(), "f", &content(42 * BLOCK));
    abort_during(&disk, Op::TreeSync, &b, a.send_tree(&b)).await.unwrap_err();
    assert_eq!(read(&b.inbox().join("tree/f")), b"old");

    let restarted = Node::new(2);
    restarted.transfer.receive_trees("tree", TreeInbox::new(b.inbox()).existing(Existing::Replace));
    assert!(a.send_tree(&restarted).await.unwrap().resumed_bytes >= 4 << 20);
    assert!(read(&b.inbox().join("tree/f")) == content(42 * BLOCK));
    assert_eq!(b.hidden(true), [] as [String; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_ends_with_the_entry_that_it_has_begun() {
    let disk = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, disk.shared(), quick()));
    b.open_trees(|inbox| inbox.existing(Existing::Replace).delete(true));
    (0..20).for_each(|n| put(&b.inbox(), &format!("tree/{n}"), b"precious"));
    let options = TreeOptions { delete: true, ..TreeOptions::new("tree") };
    abort_during(&disk, Op::TreeRemove, &b, a.transfer.send_tree(b.addr(), a.tree(), options))
        .await
        .unwrap_err();
    assert_eq!(names(&b.inbox().join("tree")).len(), 19);
}
