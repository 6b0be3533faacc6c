//! Files that grow, or change otherwise, while they are sent.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use octopii_testkit::{eventually, simulated};
use octopii_transfer::internal::SharedDir;
use octopii_transfer::{
    ChunkSource, FailureReason, Topology, TransferError, TransferPlan, TreeLimits,
};
use octopii_vfs::{DirHandle, FileHandle, FileLayer, OpenMode, RealVfs, Vfs, VfsFile, VfsLayer};

use crate::nodes::{BLOCK, Node, backdate, content, names, quick, read, slowly};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, plan_for, tree_plan};
use crate::tree::{chmod, failures, put, read_tree, read_tree_entry};

fn append(path: &Path) {
    File::options().append(true).open(path).unwrap().write_all(b"one more line\n").unwrap();
}

/// Changes two bytes that no sample covers: one that was read, and one that was not.
fn rewrite(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    [10_000, SIZE as u64 - 10_000]
        .into_iter()
        .for_each(|at| file.write_all_at(b"new", at).unwrap());
}

const SIZE: usize = 5 * BLOCK + 5;

type Change = Box<dyn FnOnce() + Send>;

/// Makes the last of its changes when the sender reads the second block of a file, or opens the
/// directory `tree`.
#[derive(Clone, Default)]
struct Interfering(Arc<Mutex<Vec<Change>>>);

impl Interfering {
    fn change(&self) {
        self.0.lock().unwrap().pop().into_iter().for_each(|change| change());
    }
}

#[derive(Debug)]
struct InterferingFile(FileHandle, Interfering);

impl std::fmt::Debug for Interfering {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Interfering")
    }
}

impl VfsLayer for Interfering {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(InterferingFile(RealVfs.open(path, mode)?, self.clone())))
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        if path.ends_with("tree") {
            self.change();
        }
        RealVfs.open_dir(path)
    }
}

impl FileLayer for InterferingFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        if offset == BLOCK as u64 {
            self.1.change();
        }
        self.0.read_at(buf, offset)
    }
}

/// Returns a sender with the file `log`, which changes during its transfer.
fn sender(change: impl FnOnce(&Path) + Send + 'static) -> (Node, PathBuf) {
    let vfs = Interfering::default();
    let node = Node::with(1, Arc::new(vfs.clone()), quick());
    let path = node.source("log", &content(SIZE));
    let changed = path.clone();
    vfs.0.lock().unwrap().push(Box::new(move || change(&changed)));
    (node, path)
}

#[simulated]
async fn growing_file_arrives_up_to_its_length_at_the_start() {
    let rotate = |path: &Path| {
        append(path);
        fs::rename(path, path.with_extension("1")).unwrap();
        fs::write(path, content(SIZE + 1)).unwrap();
    };
    for (change, peers) in [(append as fn(&Path), 1), (append, 2), (rotate, 1)] {
        let (a, path) = sender(change);
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        let peers: Vec<_> = (2..2 + peers).map(Node::new).collect();
        let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
        let topology = if peers.len() > 1 { Topology::Chain } else { Topology::default() };
        let how = plan_for("file").with(|it| it.set_topology(topology).set_quorum(None));
        let addrs: Vec<_> = peers.iter().map(Node::addr).collect();
        for result in a.transfer.send_to_all(&ChunkSource::File(path.clone()), addrs, how).await {
            result.into_result().unwrap();
        }
        assert!(fs::metadata(&path).unwrap().len() > SIZE as u64);
        for copy in peers.iter().map(|peer| peer.inbox().join("log")) {
            assert!(read(&copy) == content(SIZE));
            assert_eq!(fs::metadata(copy).unwrap().modified().unwrap(), modified);
        }
    }
}

async fn assert_is_not_stored(a: &Node, path: PathBuf) {
    let b = Node::new(2);
    b.open_inbox();
    let error =
        a.transfer.send(b.addr(), &ChunkSource::File(path), plan_for("file")).await.unwrap_err();
    assert!(matches!(error, TransferError::SourceChanged(_)), "{error}");
    eventually("removal of the partial file", async || names(&b.inbox()).is_empty()).await;
}

#[simulated]
async fn file_that_grows_and_is_rewritten_is_not_stored() {
    let (a, path) = sender(|path| {
        rewrite(path);
        append(path);
    });
    assert_is_not_stored(&a, path).await;
    let (a, path) = sender(|path| fs::write(path, content(SIZE + 1)).unwrap());
    assert_is_not_stored(&a, path).await;
}

/// FAT stores every second second. The time lies in the future, so that it stays recent on a slow
/// machine.
#[simulated]
async fn rewrite_within_a_coarse_time_is_detected() {
    let time = SystemTime::UNIX_EPOCH
        + Duration::from_secs(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 600);
    let set_time = move |path: &Path| {
        File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
    };
    let (a, path) = sender(move |path| {
        rewrite(path);
        set_time(path);
    });
    set_time(&path);
    assert_is_not_stored(&a, path).await;
}

/// Returns a sender whose directory has three files that were idle for a day. They change after the
/// walk.
fn tree_sender(change: fn(&Path)) -> Node {
    let vfs = Interfering::default();
    let node = Node::with(1, Arc::new(vfs.clone()), quick());
    let tree = node.tree();
    for (name, len) in LOGS {
        put(&tree, name, &content(len));
        backdate(&tree.join(name));
    }
    // The first call opens the directory. The second one is for its mark. The third one ends the
    // walk.
    let second = move || LOGS.into_iter().for_each(|(name, _)| change(&tree.join(name)));
    vfs.0.lock().unwrap().extend([Box::new(second) as Change, Box::new(|| ()), Box::new(|| ())]);
    node
}

/// The second one outgrows a pack.
const LOGS: [(&str, usize); 3] = [("large", 2 * BLOCK + 5), ("limit", BLOCK), ("small", 100)];

/// The beginning of a rewritten file would be a damaged one.
#[simulated]
async fn idle_files_of_a_directory_that_become_longer_arrive_whole() {
    let rewrite = |path: &Path| fs::write(path, content(read(path).len() + 20)).unwrap();
    for (change, checksum) in [(append as fn(&Path), false), (append, true), (rewrite, false)] {
        let (a, b) = (tree_sender(change), Node::new(2));
        let _trees = b.open_trees(|inbox| inbox);
        let options = tree_plan("tree").with(|it| it.set_checksum(checksum));
        let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
        assert_eq!(report.stored, 3, "{:?}", report.failures);
        for (name, len) in LOGS {
            let copy = read(&b.inbox().join("tree").join(name));
            assert!(copy.len() > len && copy == read(&a.tree().join(name)), "{name}");
        }
        // They have the listed time, so the next transfer does not take them for unchanged.
        assert_eq!(a.send_tree(&b).await.unwrap().stored, 3);
    }
}

/// A rate limit holds up the transfer while the file changes.
#[simulated]
async fn large_file_of_a_directory_that_begins_to_grow_is_sent_once() {
    let listed = content(12 * BLOCK);
    for is_rewritten in [false, true] {
        let disk = RecordingVfs::default();
        let (a, b) = (Node::new(1), Node::with(2, disk.shared(), quick()));
        let (_trees, path) = (b.open_trees(|inbox| inbox), a.tree().join("log"));
        put(&a.tree(), "log", &listed);

        let changing = async {
            eventually("a write", async || disk.record().contains(&Op::Write)).await;
            if is_rewritten {
                rewrite(&path);
            }
            append(&path);
        };
        // Without a journal, the first write is content that the sender has read.
        let options = slowly().with(|it| it.set_resume(false).set_purpose("tree".into()));
        let (report, ()) =
            tokio::join!(a.transfer.send_tree(b.addr(), a.tree(), options), changing);
        assert_eq!(failures(&report.unwrap()), []);
        let copy = read(&b.inbox().join("tree/log"));
        if is_rewritten {
            assert!(copy == read(&path));
        } else {
            let sent = a.endpoint.connect(b.addr()).await.unwrap().stats().bytes_sent as usize;
            assert!(
                copy == listed && sent < listed.len() * 3 / 2,
                "{sent} bytes for {}",
                copy.len()
            );
        }
    }
}

/// Replaces a file like an editor.
fn save(path: &Path, content: &[u8]) {
    let new = path.parent().unwrap().with_file_name("new");
    fs::write(&new, content).unwrap();
    fs::rename(new, path).unwrap();
}

#[simulated]
async fn saved_files_of_a_directory_arrive() {
    let changes: [fn(&Path); 5] = [
        |path| fs::write(path, "short").unwrap(),
        |path| save(path, b""),
        |path| save(path, &vec![7; read(path).len()]),
        |path| save(path, &vec![7; read(path).len() - 1]),
        |path| {
            save(path, &vec![7; read(path).len() + 1]);
            chmod(path, 0o600);
        },
    ];
    for (at, change) in changes.into_iter().chain([changes[4]]).enumerate() {
        let (a, b) = (tree_sender(change), Node::new(2));
        let _trees = b.open_trees(|inbox| inbox.delete(true));
        let send = async || {
            let adjust = |request: TransferPlan| {
                request.with(|it| it.set_archive(at % 2 == 0).set_checksum(at == 3))
            };
            a.send_archive(&b, adjust).await.unwrap()
        };
        let (report, mut bytes) = (send().await, 0);
        for (name, _) in LOGS {
            let [(_, mode, time, content), copy] =
                [a.tree(), b.inbox().join("tree")].map(|root| read_tree_entry(&root.join(name)));
            // Only a longer file keeps the listed time, so that the next transfer sends it again.
            let has_right_time = if at < 4 { copy.2 == time } else { copy.2 < time };
            assert!(
                copy.3 == content && copy.1 == mode && has_right_time,
                "{at} {name}: {report:?}"
            );
            bytes += content.len() as u64;
        }
        assert_eq!((report.stored, report.stored_bytes, report.failed), (3, bytes, 0));
        send().await;
        assert!(read_tree(&a.tree()) == read_tree(&b.inbox().join("tree")));
    }
}

/// With the listed length and the listed time, the copy of the edit would stay for ever.
#[simulated]
async fn listed_version_that_returns_replaces_the_saved_one() {
    fn backup(path: &Path) -> PathBuf {
        path.parent().unwrap().with_file_name(path.file_name().unwrap())
    }
    let edit = |path: &Path| {
        fs::rename(path, backup(path)).unwrap();
        fs::write(path, vec![7; read(&backup(path)).len()]).unwrap();
    };
    let (a, b) = (tree_sender(edit), Node::new(2));
    let _trees = b.open_trees(|inbox| inbox);
    assert_eq!(a.send_tree(&b).await.unwrap().stored, 3);
    for path in LOGS.map(|(name, _)| a.tree().join(name)) {
        fs::rename(backup(&path), path).unwrap();
    }
    assert_eq!(a.send_tree(&b).await.unwrap().stored, 3);
    assert!(read_tree(&a.tree()) == read_tree(&b.inbox().join("tree")));
}

/// The other name still has the listed version, so a link would give it content that it never had.
#[simulated]
async fn hard_link_does_not_follow_a_replaced_first_name() {
    let (a, b) = (tree_sender(|path| save(path, &[7; 200])), Node::new(2));
    let _trees = b.open_trees(|inbox| inbox.delete(true));
    fs::hard_link(a.tree().join("small"), a.tree().join("twin")).unwrap();
    let report = a.send_archive(&b, |plan| plan).await.unwrap();
    assert_eq!(failures(&report), [("twin".to_owned(), FailureReason::Link)]);
    assert_eq!(names(&b.inbox().join("tree")), LOGS.map(|(name, _)| name));
}

/// Each version is gone before a verdict could return.
#[simulated]
async fn files_that_are_saved_all_the_time_reach_several_peers() {
    let a = Node::new(1);
    let (tree, peers) = (a.tree(), [Node::new(2), Node::new(3)]);
    let _inboxes = peers.each_ref().map(|peer| peer.open_trees(|inbox| inbox));
    let files = [("large", BLOCK + 1), ("medium", 600_000), ("small", 1)];
    let save_all = move |tree: &Path, n: u8| {
        files.iter().for_each(|(name, len)| save(&tree.join(name), &vec![n; len + usize::from(n)]));
    };
    save_all(&tree, 0);
    let saving = tokio::spawn(async move {
        for n in [2, 1, 3].into_iter().cycle() {
            save_all(&tree, n);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let to = peers.iter().map(Node::addr).collect();
    for result in a.transfer.send_tree_to_all(a.tree(), to, tree_plan("tree")).await {
        assert_eq!(failures(&result.unwrap()), []);
    }
    saving.abort();
    for (peer, (name, len)) in peers.iter().flat_map(|peer| files.map(|file| (peer, file))) {
        let copy = read(&peer.inbox().join("tree").join(name));
        assert!(copy == vec![copy[0]; len + usize::from(copy[0])], "{name}");
    }
}

#[simulated]
async fn growth_counts_for_the_limit_of_the_receiver() {
    let (a, b) = (tree_sender(append), Node::new(2));
    let bytes = LOGS.iter().map(|(_, len)| *len as u64).sum();
    let _trees = b.open_trees(|inbox| inbox.limits(TreeLimits { bytes, ..TreeLimits::default() }));
    let report = a.send_tree(&b).await.unwrap();
    // The refused file makes room for the others.
    assert_eq!(
        (report.stored, report.failed, failures(&report)[0].1),
        (2, 1, FailureReason::Limit)
    );
}

/// The peers share a chunk of packs, which lacks one of their files.
#[simulated]
async fn file_that_grows_among_shared_ones_reaches_every_peer() {
    let vfs = Interfering::default();
    let (a, peers) = (Node::with(1, Arc::new(vfs.clone()), quick()), [Node::new(2), Node::new(3)]);
    let _trees = peers.each_ref().map(|peer| peer.open_trees(|inbox| inbox));
    let files = ["a", "b", "c"];
    files.iter().zip(600_000..).for_each(|(name, len)| put(&a.tree(), name, &content(len)));
    // The fifth call ends the walk for the second peer.
    let log = a.tree().join("b");
    vfs.0.lock().unwrap().extend([
        Box::new(move || append(&log)) as Change,
        Box::new(|| ()),
        Box::new(|| ()),
        Box::new(|| ()),
        Box::new(|| ()),
    ]);
    let to = peers.iter().map(Node::addr).collect();
    for result in a.transfer.send_tree_to_all(a.tree(), to, tree_plan("tree")).await {
        assert_eq!(failures(&result.unwrap()), []);
    }
    assert!(read(&a.tree().join("b")).len() > 600_001);
    for (peer, name) in peers.iter().flat_map(|peer| files.map(|name| (peer, name))) {
        let copy = read(&peer.inbox().join("tree").join(name));
        assert!(copy.len() >= 600_000 && read(&a.tree().join(name)).starts_with(&copy), "{name}");
    }
}

/// A thread appends all the time, so each peer gets its own length.
#[tokio::test(flavor = "multi_thread")]
async fn busy_logs_reach_several_peers_and_can_be_fetched() {
    let a = Node::new(1);
    let (tree, peers) = (a.tree(), [Node::new(2), Node::new(3)]);
    let _inboxes = peers.each_ref().map(|peer| (peer.open_trees(|inbox| inbox), peer.open_inbox()));
    put(&tree, "large", &content(SIZE));
    put(&tree, "small", &content(100));
    let logs = [tree.join("large"), tree.join("small")];
    let writing = tokio::spawn(async move {
        loop {
            logs.iter().for_each(|log| append(log));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let to = peers.iter().map(Node::addr).collect();
    for result in a.transfer.send_tree_to_all(&tree, to, tree_plan("tree")).await {
        assert_eq!(failures(&result.unwrap()), []);
    }
    let shared = SharedDir::open(&RealVfs::shared(), &tree).unwrap();
    a.transfer
        .send(
            peers[0].addr(),
            octopii_transfer::Source::shared(shared, "large".into()),
            plan_for("file"),
        )
        .await
        .unwrap();
    writing.abort();
    for (peer, path) in
        [(0, "large"), (0, "tree/large"), (1, "tree/large"), (0, "tree/small"), (1, "tree/small")]
    {
        let (copy, name) =
            (read(&peers[peer].inbox().join(path)), path.trim_start_matches("tree/"));
        assert!(copy.len() >= 100 && read(&tree.join(name)).starts_with(&copy), "{path}");
    }
}
