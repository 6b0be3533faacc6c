//! What an earlier attempt has left never makes a transfer fail. Only a full disk takes a retry.

use std::fs;
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use octopii_testkit::loopback::{self, Link};
use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    ChunkSource, Destination, Digest, Existing, FailureCode, InboxPolicy, Offer, Receipt,
    ReceivePolicy, ReceivedChunk, Refusal, Topology, TransferError, TransferId, TransferPlan,
};
use octopii_transport::StreamKind;
use octopii_vfs::{LockGuard, OpenMode, RealVfs, Vfs, VfsLayer};
use tokio::time::{sleep, timeout};

use crate::nodes::{BLOCK, CHECKPOINT, Node, content, endpoint, next_event, quick, read, sha256};
use crate::raw::{
    ACCEPT, FAIL, Raw, accept_body, ack_body, acknowledge, message, opening, read_offer,
};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Sending, plan_for};
use crate::tree::{put, read_tree};

const SIZE: usize = CHECKPOINT + 2 * BLOCK;

/// Receivers as they are over ssh, and a source for them.
struct Scene {
    peers: Vec<Node>,
    home: tempfile::TempDir,
    /// Lets any sender resume at a receiver that is an ordinary node.
    digest: Option<Digest>,
}

impl Scene {
    fn new(peers: u64) -> Self {
        Self::with((2..2 + peers).map(Node::new).collect())
    }

    fn with(peers: Vec<Node>) -> Self {
        for peer in &peers {
            peer.transfer.resume_by_destination();
            let policy = InboxPolicy::new(peer.inbox()).existing(Existing::Replace);
            peer.transfer.receive("tree", policy);
            peer.open_trees(|inbox| inbox.existing(Existing::Replace));
        }
        Self { peers, home: tempfile::tempdir().unwrap(), digest: None }
    }

    fn source(&self) -> PathBuf {
        self.home.path().join("source")
    }

    fn plan(&self) -> TransferPlan {
        let mut plan = TransferPlan::push();
        plan.set_purpose("tree".to_owned()).set_digest(self.digest);
        if self.peers.len() == 1 {
            // As in a fetch.
            plan.set_id(Some(TransferId::random()));
        } else {
            plan.set_topology(Topology::Chain);
        }
        plan
    }

    async fn execute(
        &self,
        from: &Node,
        plan: TransferPlan,
    ) -> Vec<Result<Receipt, TransferError>> {
        let addrs = self.peers.iter().map(Node::addr).collect();
        from.transfer.execute(self.source().into(), addrs, plan).await
    }

    /// Loses the sender when all receivers have all but the last two blocks of a file of `size`.
    async fn interrupt(&self, size: usize) {
        let sender = Node::new(1);
        let mut plan = self.plan();
        plan.set_rate_limit(NonZeroU64::new(BLOCK as u64));
        let is_long = |path: &PathBuf| path.metadata().unwrap().len() >= (size - 2 * BLOCK) as u64;
        let cutting = async {
            let has_enough = |peer: &Node| find(&peer.inbox(), "part").iter().any(is_long);
            eventually("the content", async || self.peers.iter().all(has_enough)).await;
            sender.endpoint.close(Duration::from_secs(5)).await;
        };
        let (results, ()) = tokio::join!(self.execute(&sender, plan), cutting);
        assert!(results.iter().all(Result::is_err), "{results:?}");

        sleep(Duration::from_secs(1)).await;
        assert_eq!(self.leftovers("journal").len(), self.peers.len());
    }

    fn leftovers(&self, extension: &str) -> Vec<PathBuf> {
        self.peers.iter().flat_map(|peer| find(&peer.inbox(), extension)).collect()
    }

    /// Sends the source from a new process, and compares the copies. Returns the resumed bytes.
    async fn repeat(&self, case: &str) -> u64 {
        let source = self.source();
        let sender = Node::new(9);
        // A second offer can overtake the cancellation of the first.
        let jitter = Duration::from_millis(20);
        loopback::set_link(sender.addr(), Link { jitter, ..Link::default() });
        let results = self.execute(&sender, self.plan()).await;
        let mut resumed = 0;
        for (peer, result) in self.peers.iter().zip(results) {
            let receipt = result.unwrap_or_else(|e| panic!("{case}: {e}"));
            assert_eq!(receipt.failures(), [], "{case}");
            resumed += receipt.resumed;

            let copy = peer.inbox().join("source");
            if source.is_dir() {
                assert!(read_tree(&copy) == read_tree(&source), "{case}");
            } else {
                assert!(read(&copy) == read(&source), "{case}");
            }
        }
        resumed
    }
}

/// Returns the files below `dir` with this extension.
pub(crate) fn find(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in RealVfs.read_dir(dir).unwrap_or_default() {
        let path = dir.join(entry.name);
        if path.is_dir() {
            found.extend(find(&path, extension));
        } else if path.extension().is_some_and(|own| own == extension) {
            found.push(path);
        }
    }
    found
}

fn overwrite(path: &Path, offset: usize) {
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(b"damaged", offset as u64).unwrap();
}

/// The number of peers, and the path of the large file.
const JOBS: [(u64, &str); 4] = [(1, "source"), (2, "source"), (1, "source/d/f"), (2, "source/d/f")];

#[simulated]
async fn source_can_change_between_the_attempts() {
    for (peers, path) in JOBS {
        for new_len in [SIZE, SIZE + 1, CHECKPOINT + 1] {
            let scene = Scene::new(peers);
            put(scene.home.path(), path, &content(SIZE));
            scene.interrupt(SIZE).await;

            put(scene.home.path(), path, &content(new_len + 1)[1..]);
            let case = format!("{path} with {new_len} bytes to {peers} peers");
            assert_eq!(scene.repeat(&case).await, 0, "{case}");
            assert!(scene.leftovers("part").is_empty(), "{case}");
        }
    }
}

#[simulated]
async fn source_can_change_its_type_between_the_attempts() {
    let changes = [
        ("source", "source/f"),
        ("source/f", "source"),
        ("source/f", "source/f/g"),
        ("source/d/f", "source/d"),
    ];
    for (old, new) in changes {
        let scene = Scene::new(1);
        put(scene.home.path(), old, &content(SIZE));
        scene.interrupt(SIZE).await;

        fs::rename(scene.source(), scene.home.path().join("old")).unwrap();
        put(scene.home.path(), new, b"new");
        scene.repeat(&format!("{old} has become {new}")).await;
    }
}

#[simulated]
async fn named_file_replaces_no_directory_of_the_user() {
    for has_file in [false, true] {
        let scene = Scene::new(1);
        let copy = scene.peers[0].inbox().join("source");
        fs::create_dir_all(&copy).unwrap();
        if has_file {
            put(&scene.source(), "f", &content(SIZE));
            scene.interrupt(SIZE).await;
            put(&copy, "own", b"own");
            fs::remove_dir_all(scene.source()).unwrap();
        }

        fs::write(scene.source(), b"new").unwrap();
        scene.execute(&Node::new(9), scene.plan()).await.remove(0).unwrap_err();
        assert!(copy.is_dir());
        assert_eq!(scene.leftovers("part").len(), usize::from(has_file));
    }
}

#[simulated]
async fn directory_that_a_running_transfer_uses_is_not_replaced() {
    type Use = fn(&Path) -> Option<Box<dyn LockGuard>>;
    let uses: [Use; 4] = [
        |partial| Some(RealVfs.open_locked(partial).unwrap().1),
        |partial| lock_dir(partial.parent().unwrap()),
        |partial| lock_dir(partial.ancestors().nth(2).unwrap()),
        |partial| {
            put(partial.ancestors().nth(2).unwrap(), ".octopii-0-1.new", b"staged");
            None
        },
    ];
    for (n, begin) in uses.into_iter().enumerate() {
        let scene = Scene::new(1);
        put(&scene.source(), "d/f", &content(SIZE));
        scene.interrupt(SIZE).await;
        let _lock = begin(&scene.leftovers("part")[0]);

        fs::remove_dir_all(scene.source().join("d")).unwrap();
        put(&scene.source(), "d", b"new");
        let receipt = scene
            .execute(&Node::new(9), scene.plan())
            .await
            .remove(0)
            .unwrap_err()
            .into_receipt()
            .unwrap();
        assert_eq!(receipt.failures().len(), 1, "use {n}");
        assert!(scene.peers[0].inbox().join("source/d").is_dir(), "use {n}");
    }
}

fn lock_dir(dir: &Path) -> Option<Box<dyn LockGuard>> {
    RealVfs.open_dir(dir).unwrap().lock_dir(Path::new("")).unwrap()
}

#[simulated]
async fn leftovers_can_be_damaged() {
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 4] = [
        ("part", |path| overwrite(path, BLOCK)),
        ("part", |path| overwrite(path, 2 * SIZE)),
        ("journal", |path| overwrite(path, 100)),
        ("journal", |path| fs::remove_file(path).unwrap()),
    ];
    for (peers, path) in JOBS {
        for (n, (extension, damage)) in damages.into_iter().enumerate() {
            let scene = Scene::new(peers);
            put(scene.home.path(), path, &content(SIZE));
            scene.interrupt(SIZE).await;

            scene.leftovers(extension).iter().for_each(|path| damage(path));
            scene.repeat(&format!("damage {n} of {path} at {peers} peers")).await;
        }
    }
}

#[simulated]
async fn journal_can_be_unreadable() {
    let disk = RecordingVfs::default();
    let scene = Scene::with(vec![Node::with(2, disk.shared(), quick())]);
    fs::write(scene.source(), content(SIZE)).unwrap();
    scene.interrupt(SIZE).await;

    disk.fail(Op::Read, 0, 1, ErrorKind::Other);
    assert_eq!(scene.repeat("a bad sector").await, 0);
}

/// A transfer repairs at most 256 blocks. Between nodes, those of a chain have 256 KiB.
#[simulated]
async fn partial_file_can_be_damaged_beyond_repair() {
    let peer = Node::new(2);
    let file =
        Destination::File { dir: peer.inbox(), name: "source".into(), existing: Existing::Replace };
    let events = peer.receive_into("tree", file);
    let other = Node::new(3);
    other.transfer.receive("tree", InboxPolicy::new(other.inbox()));
    // Zeroes take no time to send.
    let data = [vec![0; 68 * BLOCK], content(2 * BLOCK)].concat();
    let home = tempfile::tempdir().unwrap();
    let scene = Scene { peers: vec![peer, other], home, digest: Some(sha256(&data)) };
    fs::write(scene.source(), &data).unwrap();
    scene.interrupt(data.len()).await;
    next_event(&events).await.failed();

    let partial = &scene.leftovers("part")[0];
    (0..68 * BLOCK).step_by(BLOCK / 4).for_each(|offset| overwrite(partial, offset));
    scene.repeat("all blocks are damaged").await;

    let error = next_event(&events).await.failed();
    assert!(matches!(error, TransferError::Unacceptable(why) if why.code == FailureCode::Busy));
}

/// A disk with room for one copy of the source.
#[derive(Debug)]
struct SmallDisk;

impl VfsLayer for SmallDisk {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        let taken = |path: &PathBuf| path.metadata().unwrap().blocks() * 512;
        let inbox = dir.ancestors().find(|dir| dir.ends_with("inbox")).unwrap();
        let taken: u64 = find(inbox, "part").iter().map(taken).sum();
        Ok((SIZE as u64 + 100_000).saturating_sub(taken))
    }
}

#[simulated]
async fn space_that_a_killed_receiver_has_reserved_is_used_again() {
    let scene = Scene::with(vec![Node::with(2, Arc::new(SmallDisk), quick())]);
    // As over ssh.
    scene.peers[0].transfer.defer_sweeps();
    fs::write(scene.source(), content(SIZE)).unwrap();
    scene.interrupt(SIZE).await;

    let partial = RealVfs.open(&scene.leftovers("part")[0], OpenMode::ReadWrite).unwrap();
    partial.allocate(SIZE as u64).unwrap();
    assert_eq!(scene.repeat("a full disk").await, CHECKPOINT as u64);
}

#[simulated]
async fn useless_partial_file_takes_no_space_from_the_new_files() {
    // The path of the new files, their number, and the bytes that are resumed.
    for (new, files, resumed) in
        [("g", 1, 0), ("other/f", 1, 0), ("small", 64, 0), ("d/f", 1, CHECKPOINT)]
    {
        let scene = Scene::with(vec![Node::with(2, Arc::new(SmallDisk), quick())]);
        scene.peers[0].transfer.defer_sweeps();
        put(&scene.source(), "d/f", &content(SIZE));
        scene.interrupt(SIZE).await;

        fs::remove_file(scene.source().join("d/f")).unwrap();
        for (n, part) in content(SIZE).chunks(SIZE / files).enumerate() {
            put(&scene.source(), &format!("{new}{}", "x".repeat(n)), part);
        }
        let mut plan = scene.plan();
        plan.set_retries(1);
        let receipt = scene.execute(&Node::new(9), plan).await.remove(0).unwrap();
        assert_eq!(receipt.failures(), [], "{new}");
        assert_eq!(receipt.resumed, resumed as u64, "{new}");
        assert!(read_tree(&scene.peers[0].inbox().join("source")) == read_tree(&scene.source()));
    }
}

#[simulated]
async fn file_that_does_not_fit_costs_no_other_file_its_progress() {
    let scene = Scene::with(vec![Node::with(2, Arc::new(SmallDisk), quick())]);
    scene.peers[0].transfer.defer_sweeps();
    put(&scene.source(), "z", &content(SIZE));
    scene.interrupt(SIZE).await;

    for (n, part) in content(SIZE).chunks(SIZE / 64).enumerate() {
        put(&scene.source(), &format!("a{n}"), part);
    }
    let receipt = scene
        .execute(&Node::new(9), scene.plan())
        .await
        .remove(0)
        .unwrap_err()
        .into_receipt()
        .unwrap();
    assert_ne!(receipt.failures(), []);
    assert_eq!(receipt.resumed, CHECKPOINT as u64);
}

#[simulated]
async fn dry_run_of_a_named_file_keeps_the_abandoned_directory() {
    let scene = Scene::new(1);
    put(&scene.source(), "f", &content(SIZE));
    scene.interrupt(SIZE).await;
    fs::remove_dir_all(scene.source()).unwrap();
    fs::write(scene.source(), b"new").unwrap();

    let peer = &scene.peers[0];
    peer.transfer
        .receive("tree", DryRun(InboxPolicy::new(peer.inbox()).existing(Existing::Replace)));
    let error = scene.execute(&Node::new(9), scene.plan()).await.remove(0).unwrap_err();
    assert!(!error.to_string().contains("has this name"), "{error}");
    assert_eq!(scene.leftovers("part").len(), 1);
}

struct DryRun(InboxPolicy);

impl ReceivePolicy for DryRun {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        self.0.accept(offer)
    }

    fn received(&self, _: ReceivedChunk) {
        panic!("a dry run has received a file");
    }

    fn is_dry_run(&self) -> bool {
        true
    }
}

/// The offer and the cancellation are on different streams.
#[simulated]
async fn offer_can_overtake_the_cancellation_of_its_id() {
    let sender = endpoint(1);
    let receiver = Node::new(2);
    receiver.open_inbox();
    let offer = opening(7, "file", Some(10), BLOCK as u32);
    let mut first = Raw::open(&sender, receiver.addr()).await;
    first.write(&offer).await;
    first.expect_accept().await;

    let mut second = Raw::open(&sender, receiver.addr()).await;
    second.write(&offer).await;
    sleep(Duration::from_secs(1)).await;
    first.send.reset(0);
    second.expect_accept().await;
}

/// The new offer can need the id and the partial file of the cancelled transfer.
#[simulated]
async fn sender_offers_again_only_after_the_end_of_its_cancelled_transfer() {
    let sender = Node::new(1);
    let receiver = endpoint(2);
    let mut offers = receiver.acceptor(StreamKind::Transfer).unwrap();
    let data = content(SIZE);
    let source = ChunkSource::File(sender.source("f", &data));

    let receiving = async {
        let mut first = Raw::accept(&mut offers).await;
        read_offer(&mut first).await;
        first.write(&message(ACCEPT, &accept_body(CHECKPOINT as u64, b"other"))).await;
        let early = timeout(Duration::from_secs(3), offers.accept()).await;
        assert!(early.is_err(), "the sender has not waited");

        first.write(&message(FAIL, &[14, 0, 0, 0])).await;
        first.send.finish().unwrap();
        acknowledge(&mut offers, &ack_body(SIZE as u64, sha256(&data))).await;
    };
    let sending = sender.transfer.send(receiver.local_addr(), &source, plan_for("file"));
    let (sent, ()) = tokio::join!(sending, receiving);
    sent.unwrap();
}
