//! A receiver that its command stops or restarts: what it no longer changes, and which partial
//! files it keeps.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{ChunkSource, Existing, InboxPolicy, TransferOptions, TreeInbox};
use octopii_vfs::{Attributes, DirEntry, DirHandle, DirLayer, RealVfs, Vfs, VfsDir, VfsLayer};

use crate::nodes::{BLOCK, Node, content, names, quick, read};
use crate::recording::{Op, RecordingVfs};
use crate::resume::Scene;
use crate::sending::{Adjust, Sending, plan_for, tree_plan};
use crate::tree::put;

/// The limits admit no partial file.
fn strict() -> TransferOptions {
    TransferOptions { max_partial_bytes: 1, ..quick() }
}

/// Starts a later command that receives into the inbox of the scene.
fn command(scene: &Scene, vfs: Arc<dyn Vfs>) -> Node {
    let node = Node::with(2, vfs, strict());
    node.transfer.defer_sweeps();
    node.transfer.receive("file", InboxPolicy::new(scene.b.inbox()));
    node
}

async fn send(scene: &Scene, path: &Path, to: &Node) -> u64 {
    let source = ChunkSource::File(path.to_owned());
    scene.sender(1).transfer.send(to.addr(), &source, plan_for("file")).await.unwrap().resumed
}

#[simulated]
async fn first_sweep_spares_the_offered_file() {
    let scene = Scene::of(content(6 * BLOCK));
    scene.interrupt().await;
    let restarted = Node::with(2, RealVfs::shared(), strict());
    let (dir, name) = (scene.b.inbox(), "copy".to_owned());
    restarted.receive_into(
        "file",
        octopii_transfer::Destination::File { dir, name, existing: Existing::Replace },
    );
    assert!(send(&scene, &scene.path, &restarted).await >= 4 << 20);
}

#[simulated]
async fn command_keeps_a_partial_file_of_any_size_and_sweeps_only_those_of_others() {
    let b = Node::with(2, RealVfs::shared(), strict());
    b.transfer.defer_sweeps();
    let scene = Scene::at(b, content(6 * BLOCK));
    scene.interrupt().await;
    scene.b.transfer.sweep().await;
    assert_eq!(names(&scene.b.inbox()).len(), 2);

    let next = command(&scene, RealVfs::shared());
    send(&scene, &scene.b.source("other", b"other"), &next).await;
    assert_eq!(names(&scene.b.inbox()).len(), 3);
    next.transfer.sweep().await;
    assert_eq!(names(&scene.b.inbox()), ["other"]);
}

/// Counts how often an entry with the name `neighbour` is examined.
#[derive(Debug, Default)]
struct NeighbourCounter(Arc<AtomicUsize>);

#[derive(Debug)]
struct CountedDir(DirHandle, Arc<AtomicUsize>);

impl VfsLayer for NeighbourCounter {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.0.fetch_add(path.join("neighbour").exists().into(), Ordering::Relaxed);
        RealVfs.read_dir(path)
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(CountedDir(RealVfs.open_dir(path)?, Arc::clone(&self.0))))
    }
}

impl DirLayer for CountedDir {
    fn inner(&self) -> &dyn VfsDir {
        &*self.0
    }

    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        self.1.fetch_add(path.starts_with("neighbour").into(), Ordering::Relaxed);
        self.0.attributes(path)
    }
}

#[simulated]
async fn command_that_receives_a_file_does_not_examine_its_neighbours() {
    let scene = Scene::of(content(10));
    put(&scene.b.inbox(), "neighbour", b"");
    let examined = Arc::new(AtomicUsize::new(0));
    let receiver = command(&scene, Arc::new(NeighbourCounter(Arc::clone(&examined))));
    receiver.transfer.receive_trees("tree", TreeInbox::new(scene.b.inbox()));
    send(&scene, &scene.path, &receiver).await;
    receiver.transfer.sweep().await;
    assert_eq!(examined.load(Ordering::Relaxed), 0);
}

#[simulated]
async fn full_disk_sweeps_other_files_but_not_the_offered_one() {
    let scene = Scene::of(content(6 * BLOCK));
    scene.interrupt().await;
    let disk = RecordingVfs::default();
    disk.set_free(0);
    for (path, left) in [(scene.path.clone(), 2), (scene.b.source("other", &content(2 * BLOCK)), 0)]
    {
        let (sender, receiver) = (scene.sender(1), command(&scene, disk.shared()));
        let source = ChunkSource::File(path);
        sender.transfer.send(receiver.addr(), &source, plan_for("file")).await.unwrap_err();
        assert_eq!(names(&scene.b.inbox()).len(), left);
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
        eventually("the sync", async || disk.hangs()).await;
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
    abort_during(&disk, Op::SyncData, &b, a.transfer.send(b.addr(), &source, plan_for("file")))
        .await
        .unwrap_err();
    assert_eq!(
        (names(&b.inbox()), read(&b.inbox().join("f"))),
        (vec!["f".to_owned()], b"old".to_vec())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_file_of_a_directory_replaces_nothing_after_an_abort_and_resumes() {
    stop_before_the_rename(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_file_of_a_directory_resumes_after_a_kill() {
    stop_before_the_rename(true).await;
}

async fn stop_before_the_rename(is_killed: bool) {
    let (disk, state) = (RecordingVfs::default(), tempfile::tempdir().unwrap());
    let a = Node::with(
        1,
        RealVfs::shared(),
        TransferOptions { state_dir: Some(state.path().into()), ..quick() },
    );
    let b = Node::with(2, disk.shared(), quick());
    b.open_trees(|inbox| inbox.existing(Existing::Replace));
    put(&b.inbox(), "tree/f", b"old");
    put(&a.tree(), "f", &content(18 * BLOCK));
    abort_during(&disk, Op::TreeSync, &b, a.send_tree(&b)).await.unwrap_err();
    assert_eq!(read(&b.inbox().join("tree/f")), b"old");

    if is_killed {
        // A killed process leaves the file under its name for complete content.
        let staging = b.staging();
        let partial = names(&staging).into_iter().find(|name| name.ends_with(".part")).unwrap();
        let start = &octopii_transfer::Digest::of(b"tree/f").to_string()[..16];
        std::fs::rename(staging.join(partial), staging.join(format!("l{start}{:016x}", 7)))
            .unwrap();
    }
    let restarted = Node::new(2);
    restarted.transfer.defer_sweeps();
    restarted.transfer.receive_trees("tree", TreeInbox::new(b.inbox()).existing(Existing::Replace));
    assert!(a.send_tree(&restarted).await.unwrap().resumed_bytes >= 4 << 20);
    assert!(read(&b.inbox().join("tree/f")) == content(18 * BLOCK));
    assert_eq!(b.hidden(true), [] as [String; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_ends_with_the_entry_that_it_has_begun() {
    let disk = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, disk.shared(), quick()));
    b.open_trees(|inbox| inbox.existing(Existing::Replace).delete(true));
    (0..20).for_each(|n| std::fs::create_dir_all(b.inbox().join(format!("tree/{n}"))).unwrap());
    std::fs::create_dir(a.tree().join("0")).unwrap();
    let options = tree_plan("tree").with(|it| it.set_delete(true));
    abort_during(&disk, Op::TreeRemove, &b, a.transfer.send_tree(b.addr(), a.tree(), options))
        .await
        .unwrap_err();
    assert_eq!(names(&b.inbox().join("tree")).len(), 19);
}
