//! Interrupted transfers that are resumed.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    AckLevel, ChunkSource, Destination, Existing, FailureCode, InboxPolicy, Offer, Receipt,
    ReceivePolicy, ReceivedChunk, Refusal, Transfer, TransferError, TransferId, TransferOptions,
    TransferPlan, TransferStatus,
};
use octopii_vfs::{OpenMode, RealVfs, Vfs};

use crate::nodes::{
    BLOCK, CHECKPOINT, Node, backdate, content, endpoint, names, quick, quick_or_soak, read,
    send_and_cut, sha256, slowly,
};
use crate::raw::{ACCEPT, ACK, AGAIN, Raw, accept_body, data, done, opening_with, repair};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, plan_for};

const SIZE: usize = CHECKPOINT + 2 * BLOCK;

/// A lifetime of partial files that no test reaches in real time.
const TTL: Duration = Duration::from_secs(600);

/// A receiver, a file, and the state directory of its senders.
pub(crate) struct Scene {
    state: tempfile::TempDir,
    pub(crate) b: Node,
    data: Vec<u8>,
    pub(crate) path: PathBuf,
}

fn scene() -> Scene {
    Scene::of(content(SIZE))
}

impl Scene {
    pub(crate) fn of(data: Vec<u8>) -> Self {
        Self::at(Node::new(2), data)
    }

    pub(crate) fn at(b: Node, data: Vec<u8>) -> Self {
        b.open_inbox();
        let state = tempfile::tempdir().unwrap();
        let path = b.source("source", &data);
        Self { state, b, data, path }
    }

    /// Starts a sender with the shared state, like another process.
    pub(crate) fn sender(&self, id: u64) -> Node {
        self.sender_with(id, RealVfs::shared())
    }

    fn sender_with(&self, id: u64, vfs: Arc<dyn Vfs>) -> Node {
        let state_dir = Some(self.state.path().join("state"));
        Node::with(id, vfs, TransferOptions { state_dir, ..quick() })
    }

    /// Sends until the first checkpoint is verified, then closes the connection.
    pub(crate) async fn interrupt(&self) {
        self.cut_with(&self.sender(1), CHECKPOINT, slowly()).await;
    }

    pub(crate) async fn cut_with(&self, sender: &Node, bytes: usize, options: TransferPlan) {
        send_and_cut(sender, &self.path, &self.b, bytes, options).await;
        // Waits until the receiver has released the partial file.
        let inbox = self.b.inbox();
        eventually("letting go", async || {
            names(&inbox)
                .iter()
                .any(|name| name.ends_with(".part") && RealVfs.lock(&inbox.join(name)).is_ok())
        })
        .await;
        let hidden =
            names(&inbox).into_iter().filter(|name| name.starts_with('.')).collect::<Vec<_>>();
        assert_eq!(hidden.len(), 2, "a part and its journal: {hidden:?}");
    }

    pub(crate) fn left(&self, suffix: &str) -> PathBuf {
        let inbox = self.b.inbox();
        let name = names(&inbox).into_iter().find(|name| name.ends_with(suffix)).unwrap();
        inbox.join(name)
    }

    async fn send(&self, sender: &Node) -> Receipt {
        let source = ChunkSource::File(self.path.clone());
        sender.transfer.send(self.b.addr(), &source, plan_for("file")).await.unwrap()
    }

    pub(crate) fn arrived_whole(&self, receipt: &Receipt) {
        assert_eq!(receipt.digest, sha256(&self.data));
        assert_eq!(names(&self.b.inbox()), ["source"]);
        assert!(read(&self.b.inbox().join("source")) == self.data);
    }
}

fn flip(path: &std::path::Path, at: u64) {
    let file = RealVfs.open(path, OpenMode::ReadWrite).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

/// The new sender can have another process and another node id.
#[tokio::test(flavor = "multi_thread")]
async fn another_process_goes_on_from_what_was_synced() {
    let scene = Scene::of(content(5 * CHECKPOINT));
    // The first sender cannot finish, however late the cut comes. It must still reach the cut, and
    // it can read five blocks beyond a block before it sends that block.
    let disk = RecordingVfs::default();
    disk.hang_reads_from(Some(4 * CHECKPOINT as u64));
    let first = scene.sender_with(1, disk.shared());
    scene.cut_with(&first, 2 * CHECKPOINT, plan_for("file")).await;
    disk.hang_reads_from(None);

    let receipt = scene.send(&scene.sender(3)).await;
    assert!(receipt.resumed >= 2 * CHECKPOINT as u64, "{}", receipt.resumed);
    scene.arrived_whole(&receipt);
}

/// Every other MiB is new.
#[simulated]
async fn resumed_transfer_refers_to_the_older_version() {
    let scene = Scene::of(content(2 * SIZE));
    let mut old = scene.data.clone();
    old.chunks_mut(BLOCK).step_by(2).for_each(|new| new.fill(1));
    scene.b.transfer.receive("file", InboxPolicy::new(scene.b.inbox()).existing(Existing::Replace));
    std::fs::create_dir(scene.b.inbox()).unwrap();
    std::fs::write(scene.b.inbox().join("source"), &old).unwrap();
    scene.interrupt().await;
    let receipt = scene.send(&scene.sender(3)).await;
    assert!(receipt.resumed >= CHECKPOINT as u64, "{}", receipt.resumed);
    let missing = receipt.bytes - receipt.resumed;
    assert!(receipt.sent_bytes <= missing / 4 * 3, "{} of {missing}", receipt.sent_bytes);
    scene.arrived_whole(&receipt);
}

/// Every long piece has a change, and the sender disappears while it still refines the rest of the
/// file.
#[simulated]
async fn transfer_resumes_after_a_cut_during_refinement() {
    let scene = Scene::of(content(quick_or_soak(28, 96) * BLOCK));
    let mut old = scene.data.clone();
    old.iter_mut().step_by(50_000).for_each(|byte| *byte ^= 1);
    scene.b.transfer.receive("file", InboxPolicy::new(scene.b.inbox()).existing(Existing::Replace));
    std::fs::create_dir(scene.b.inbox()).unwrap();
    std::fs::write(scene.b.inbox().join("source"), &old).unwrap();
    let options = plan_for("file").with(|it| it.set_rate_limit(std::num::NonZeroU64::new(100_000)));
    scene.cut_with(&scene.sender(1), 8 * BLOCK, options).await;
    assert!(read(&scene.b.inbox().join("source")) == old);
    let receipt = scene.send(&scene.sender(3)).await;
    assert!((8 << 20..receipt.bytes).contains(&receipt.resumed), "{}", receipt.resumed);
    let missing = receipt.bytes - receipt.resumed;
    assert!(receipt.sent_bytes <= missing / 50, "{} of {missing}", receipt.sent_bytes);
    scene.arrived_whole(&receipt);
}

/// Files that can be resumed are synced during the transfer, at every requested level.
#[simulated]
async fn files_below_durable_resume() {
    for level in [AckLevel::Received, AckLevel::Verified] {
        let scene = scene();
        let sender = scene.sender(1);
        let options = slowly().with(|it| it.set_ack(Some(level)));

        scene.cut_with(&sender, CHECKPOINT, options.clone()).await;
        let (sender, source) = (scene.sender(3), ChunkSource::File(scene.path.clone()));
        let receipt = sender.transfer.send(scene.b.addr(), &source, options).await.unwrap();
        assert!(receipt.resumed >= CHECKPOINT as u64, "{}", receipt.resumed);
        assert_eq!(receipt.level, level);
        let inbox = scene.b.inbox();
        eventually("its name", async || names(&inbox) == ["source"]).await;
        scene.arrived_whole(&receipt);
    }
}

/// The tasks of the receiver are dropped during the transfer. The content in its journal must stay,
/// including the latest sync.
#[simulated]
async fn a_receiver_that_ends_in_the_middle_leaves_what_was_synced() {
    let Scene { state, b, data, path } = Scene::of(content(20 * BLOCK));
    let Node { endpoint, transfer, dir } = b;
    let inbox = dir.path().join("inbox");
    let a = Node::with(
        1,
        RealVfs::shared(),
        TransferOptions { state_dir: Some(state.path().join("state")), ..quick() },
    );

    let source = ChunkSource::File(path.clone());
    let dropping = async {
        // With one record in the journal. The file must be kept before the second sync starts.
        let journal = || names(&inbox).into_iter().find(|name| name.ends_with(".journal"));
        eventually("the first sync", async || {
            journal().is_some_and(|name| read(&inbox.join(name)).len() > 400)
        })
        .await;

        drop(transfer);
    };
    let (sent, ()) =
        tokio::join!(a.transfer.send(endpoint.local_addr(), &source, slowly()), dropping);
    assert!(matches!(sent, Err(TransferError::Lost(_))), "{sent:?}");
    endpoint.close(Duration::from_secs(5)).await;
    let again = Node { dir, ..Node::new(2) };
    again.open_inbox();
    let receipt = a.transfer.send(again.addr(), &source, plan_for("file")).await.unwrap();
    assert!(receipt.resumed >= 16 << 20, "{}", receipt.resumed);
    assert!(read(&inbox.join("source")) == data);
}

#[simulated]
async fn a_lost_connection_is_made_again_and_the_transfer_goes_on() {
    let scene = Scene::of(content(SIZE + CHECKPOINT));
    // The content is in memory, and there is no state directory.
    let a = Node::new(1);
    let endpoint = a.endpoint.clone();
    let (to, cut) = (scene.b.addr(), Arc::new(AtomicU64::new(0)));
    let cuts = Arc::clone(&cut);
    let progress = Arc::new(move |p: octopii_transfer::Progress| {
        let next = (cuts.load(Ordering::Relaxed) + 1) * CHECKPOINT as u64;
        if p.verified >= next {
            cuts.fetch_add(1, Ordering::Relaxed);
            let endpoint = endpoint.clone();
            tokio::spawn(async move { endpoint.connect(to).await.unwrap().close("cut") });
        }
    });

    let options =
        slowly().with(|it| it.on_progress(progress).set_retries(3).set_name(Some("source".into())));
    let source = ChunkSource::Memory(scene.data.clone().into());
    let receipt = a.transfer.send(to, &source, options).await.unwrap();
    assert_eq!((cut.load(Ordering::Relaxed), receipt.resumed), (2, 2 * CHECKPOINT as u64));
    scene.arrived_whole(&receipt);
}

/// The new transfer begins before the receiver has detected the end of the old one.
#[simulated]
async fn a_new_sender_takes_over_from_a_silent_one() {
    let scene = scene();
    let (first, second) = (scene.sender(1), scene.sender(3));
    let (started, moving) = tokio::sync::oneshot::channel();
    let started = std::sync::Mutex::new(Some(started));
    let progress = Arc::new(move |p: octopii_transfer::Progress| {
        if p.verified >= 4 * BLOCK as u64
            && let Some(started) = started.lock().unwrap().take()
        {
            let _ = started.send(());
        }
    });

    let options = slowly().with(|it| it.on_progress(progress));
    let source = ChunkSource::File(scene.path.clone());
    let sending = first.transfer.send(scene.b.addr(), &source, options);
    let taking_over = async {
        moving.await.unwrap();
        first.endpoint.block(scene.b.addr());
        let receipt = scene.send(&second).await;
        first.endpoint.unblock_all();
        receipt
    };
    let (given_up, receipt) = tokio::join!(sending, taking_over);
    assert!(matches!(given_up, Err(TransferError::PeerFailed { .. })), "{given_up:?}");
    assert!(receipt.resumed >= 4 << 20, "{}", receipt.resumed);
    scene.arrived_whole(&receipt);
}

#[simulated]
async fn a_busy_handler_is_not_taken_for_a_damaged_partial_file() {
    let scene = scene();
    scene.interrupt().await;
    let refusal = Refusal::new(FailureCode::Busy, "the database is down");
    let inbox = InboxPolicy::new(scene.b.inbox());
    scene.b.transfer.receive_with("file", inbox, move |_| std::future::ready(Err(refusal.clone())));

    let source = ChunkSource::File(scene.path.clone());
    let sender = scene.sender(3);
    let sending = sender.transfer.send(scene.b.addr(), &source, plan_for("file"));
    let error = sending.await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("database is down"), "{error}");
    assert_eq!(names(&scene.b.inbox()), ["source"]);
}

#[simulated]
async fn resume_repairs_damaged_block() {
    let scene = scene();
    scene.interrupt().await;
    flip(&scene.left(".part"), 2 * BLOCK as u64 + 7);
    let again = scene.sender(3);
    let receipt = scene.send(&again).await;
    assert!(receipt.resumed >= CHECKPOINT as u64, "{}", receipt.resumed);
    scene.arrived_whole(&receipt);
    // The rest, the damaged block, and the overhead of the packets.
    let sent = again.endpoint.connect(scene.b.addr()).await.unwrap().stats().bytes_sent;
    let needed = SIZE as u64 - receipt.resumed + BLOCK as u64;
    assert!(
        (needed..needed + BLOCK as u64 / 2).contains(&sent),
        "{sent} bytes, {needed} were needed"
    );
}

/// If the partial file or its journal is damaged, the content is sent again from the beginning.
#[simulated]
async fn what_cannot_be_believed_is_sent_again() {
    type Damage = fn(&Scene);
    let cases: [(&str, Damage); 5] = [
        ("the journal's header", |scene| flip(&scene.left(".journal"), 10)),
        ("the journal's first record", |scene| flip(&scene.left(".journal"), 100)),
        ("no journal", |scene| RealVfs.remove_file(&scene.left(".journal")).unwrap()),
        ("a part that is too short", |scene| {
            RealVfs
                .open(&scene.left(".part"), OpenMode::ReadWrite)
                .unwrap()
                .set_len(3 << 20)
                .unwrap();
        }),
        ("the sender's key", |scene| {
            let state = scene.state.path().join("state");
            flip(&state.join(&names(&state)[0]), 9);
        }),
    ];
    for (what, damage) in cases {
        let scene = scene();
        scene.interrupt().await;
        damage(&scene);
        let receipt = scene.send(&scene.sender(3)).await;
        assert_eq!(receipt.resumed, 0, "{what}");
        assert!(read(&scene.b.inbox().join("source")) == scene.data, "{what}");
    }
}

/// A resume key belongs to one version of the source.
#[simulated]
async fn a_source_that_changed_begins_anew() {
    let mut scene = scene();
    scene.interrupt().await;
    let modified = RealVfs.open(&scene.path, OpenMode::Read).unwrap().modified().unwrap().unwrap();
    flip(&scene.path, 1);
    scene.data[1] ^= 1;
    std::fs::OpenOptions::new()
        .write(true)
        .open(&scene.path)
        .unwrap()
        .set_modified(modified)
        .unwrap();
    let receipt = scene.send(&scene.sender(3)).await;
    assert_eq!(receipt.resumed, 0);
    assert!(read(&scene.b.inbox().join("source")) == scene.data);
}

#[simulated]
async fn a_source_that_grew_resumes_unless_its_beginning_changed() {
    for is_rewritten in [false, true] {
        let mut scene = scene();
        scene.interrupt().await;
        RealVfs
            .open(&scene.path, OpenMode::ReadWrite)
            .unwrap()
            .write_all_at(b"more", SIZE as u64)
            .unwrap();
        scene.data.extend(b"more");
        if is_rewritten {
            flip(&scene.path, 10_000);
            scene.data[10_000] ^= 1;
        }
        let receipt = scene.send(&scene.sender(3)).await;
        assert_eq!(receipt.resumed == 0, is_rewritten, "{}", receipt.resumed);
        assert!(read(&scene.b.inbox().join("source")) == scene.data);
    }
}

/// The sender compares the digest of the receiver's content with its own.
#[simulated]
async fn another_content_under_the_same_key_is_not_gone_on_with() {
    let scene = scene();
    scene.interrupt().await;
    // Leaves a partial file with other content under the same key, as if the source had
    // changed without a trace.
    let a = scene.sender(3);
    let mut other = scene.data.clone();
    other[1] ^= 1;
    let state = scene.state.path().join("state");
    let key: [u8; 16] = read(&state.join(&names(&state)[0]))[8..24].try_into().unwrap();
    for name in names(&scene.b.inbox()) {
        RealVfs.remove_file(&scene.b.inbox().join(name)).unwrap();
    }
    let mut raw = Raw::open(&a.endpoint, scene.b.addr()).await;
    raw.write(&opening_with(9, Some(key), "file", Some(SIZE as u64), BLOCK as u32)).await;
    assert_eq!(raw.read().await.0, ACCEPT);
    let mut bytes = Vec::new();
    for i in 0..4 {
        bytes.extend_from_slice(&data(&other[..i * BLOCK], &other[i * BLOCK..(i + 1) * BLOCK]));
    }
    raw.write(&bytes).await;

    wait_until_verified(&a, &scene.b, TransferId(9), CHECKPOINT).await;
    raw.connection.close("cut");
    drop(raw);
    eventually("letting go", async || RealVfs.lock(&scene.left(".part")).is_ok()).await;
    let receipt = scene.send(&scene.sender(4)).await;
    assert_eq!((receipt.resumed, receipt.digest), (0, sha256(&scene.data)));
    assert!(read(&scene.b.inbox().join("source")) == scene.data);
}

/// The receiver requests a damaged block on its disk as `formats/transfer.md` describes,
/// and verifies the repair.
#[simulated]
async fn a_damaged_block_of_an_earlier_transfer_is_asked_for_by_itself() {
    let scene = scene();
    let (by_hand, key) = (Node::new(1), Some([5; 16]));

    let offer = |id| opening_with(id, key, "file", Some(SIZE as u64), BLOCK as u32);
    let block = |i: usize| data(&scene.data[..i * BLOCK], &scene.data[i * BLOCK..(i + 1) * BLOCK]);
    let mut raw = Raw::open(&by_hand.endpoint, scene.b.addr()).await;
    raw.write(&offer(1)).await;
    assert_eq!(raw.read().await.0, ACCEPT);
    for i in 0..5 {
        raw.write(&block(i)).await;
    }
    let inbox = scene.b.inbox();
    wait_until_verified(&by_hand, &scene.b, TransferId(1), 5 * BLOCK).await;
    raw.connection.close("cut");
    drop(raw);
    eventually("letting go", async || RealVfs.lock(&scene.left(".part")).is_ok()).await;
    flip(&scene.left(".part"), 3 * BLOCK as u64);

    let mut raw = Raw::open(&by_hand.endpoint, scene.b.addr()).await;
    raw.write(&offer(2)).await;
    let (tag, body) = raw.read().await;
    assert_eq!((tag, body.len()), (ACCEPT, 41));
    let have = u64::from_le_bytes(body[1..9].try_into().unwrap()) as usize;
    assert_eq!(have, CHECKPOINT);
    assert_eq!(body[9..], sha256(&scene.data[..have]).0);
    for i in have / BLOCK..SIZE / BLOCK {
        raw.write(&block(i)).await;
    }
    raw.write(&done(SIZE as u64, sha256(&scene.data))).await;
    let (tag, body) = raw.read().await;
    assert_eq!((tag, &body[..8]), (AGAIN, &(3 * BLOCK as u64).to_le_bytes()[..]));
    raw.write(&repair(3 * BLOCK, &vec![0; BLOCK])).await;
    assert_eq!(raw.read().await.0, AGAIN);
    raw.write(&repair(3 * BLOCK, &scene.data[3 * BLOCK..4 * BLOCK])).await;
    assert_eq!(raw.read().await.0, ACK);
    assert!(read(&inbox.join("f")) == scene.data);
    assert_eq!(names(&inbox), ["f"]);
}

#[simulated]
async fn who_does_not_want_it_begins_anew_and_leaves_nothing() {
    let scene = scene();
    scene.interrupt().await;
    let a = scene.sender(3);
    let source = ChunkSource::File(scene.path.clone());
    let options = plan_for("file").with(|it| it.set_resume(false));
    let receipt = a.transfer.send(scene.b.addr(), &source, options).await.unwrap();
    assert_eq!(receipt.resumed, 0);
    // The older partial file stays for a transfer that resumes.
    assert_eq!(names(&scene.b.inbox()).len(), 3);
    // Otherwise, the receiver would not need the content.
    std::fs::remove_file(scene.b.inbox().join("source")).unwrap();
    let receipt = scene.send(&a).await;
    assert!(receipt.resumed > 0);
    assert_eq!(names(&scene.b.inbox()), ["source"]);
}

/// The options of the receiver limit the partial files, at each start and after each interruption.
#[simulated]
async fn abandoned_partial_files_are_removed() {
    let scene = scene();
    scene.interrupt().await;
    let options = TransferOptions { partial_file_ttl: Duration::ZERO, ..quick() };
    let later = endpoint(2);
    let transfer = Transfer::start(&later, RealVfs::shared(), options).unwrap();
    transfer.receive("file", InboxPolicy::new(scene.b.inbox()));
    eventually("the cleaning", async || names(&scene.b.inbox()).is_empty()).await;
}

/// Content below the first checkpoint is not kept. Other partial files expire, even if nothing else
/// happens.
#[simulated]
async fn what_is_of_no_use_any_more_goes() {
    let (cut, b) = (
        Cut::new(),
        Node::with(2, RealVfs::shared(), TransferOptions { partial_file_ttl: TTL, ..quick() }),
    );
    b.open_inbox();
    for (blocks, is_kept) in [(1, false), (5, true)] {
        cut.send(&b, "file", 0, blocks).await.connection.close("cut");
        if is_kept {
            kept(&b.inbox()).await;
            let_expire(&b.inbox()).await;
        }
        eventually("cleaning up", async || names(&b.inbox()).is_empty()).await;
    }
}

/// A sender by hand with 6 MiB of content under one resume key.
struct Cut {
    sender: Node,
    data: Vec<u8>,
}

impl Cut {
    fn new() -> Self {
        Self { sender: Node::new(1), data: content(6 * BLOCK) }
    }

    /// Offers the content and sends the blocks from `have` to `blocks`. Returns when they are
    /// verified.
    async fn send(&self, to: &Node, purpose: &str, have: usize, blocks: usize) -> Raw {
        let id = TransferId::random();
        let mut raw = Raw::open(&self.sender.endpoint, to.addr()).await;
        let (size, key) = (Some(self.data.len() as u64), Some([7; 16]));
        raw.write(&opening_with(id.0, key, purpose, size, BLOCK as u32)).await;
        let accepted = accept_body((have * BLOCK) as u64, &self.data[..have * BLOCK]);
        assert_eq!(raw.read().await, (ACCEPT, accepted));
        for (i, block) in self.data.chunks(BLOCK).enumerate().take(blocks).skip(have) {
            raw.write(&data(&self.data[..i * BLOCK], block)).await;
        }
        wait_until_verified(&self.sender, to, id, blocks * BLOCK).await;
        raw
    }
}

async fn wait_until_verified(sender: &Node, to: &Node, id: TransferId, bytes: usize) {
    let wanted = TransferStatus::Receiving { verified: bytes as u64 };
    eventually("the verification", async || {
        sender.transfer.status(to.addr(), id).await.unwrap() == wanted
    })
    .await;
}

/// Lets [`TTL`] pass. The files in `dir` have real times, which virtual time does not affect.
async fn let_expire(dir: &std::path::Path) {
    for name in names(dir) {
        backdate(&dir.join(name));
    }
    tokio::time::sleep(TTL).await;
}

async fn kept(dir: &std::path::Path) {
    let unlocked = |name: &String| RealVfs.lock(&dir.join(name)).is_ok();
    eventually("keeping", async || names(dir).iter().any(|n| n.ends_with(".part") && unlocked(n)))
        .await;
    assert_eq!(names(dir).len(), 2);
}

/// Later syncs do not report the content that a failed sync has lost. No transfer may resume from
/// this file.
#[simulated]
async fn partial_file_is_removed_after_failed_sync() {
    let disk = RecordingVfs::default();
    let (cut, b) = (Cut::new(), Node::with(2, disk.shared(), quick()));
    b.open_inbox();
    cut.send(&b, "file", 0, 5).await.connection.close("cut");
    kept(&b.inbox()).await;
    let raw = cut.send(&b, "file", 4, 5).await;
    disk.fail(Op::SyncData, 0, 1, std::io::ErrorKind::Other);
    raw.connection.close("cut");
    let inbox = b.inbox();
    eventually("cleaning up", async || names(&inbox).is_empty()).await;
    cut.send(&b, "file", 0, 1).await;
}

/// Partial files expire in every directory, for any number of directories.
#[simulated]
async fn partial_files_expire_in_every_directory() {
    struct Many(Vec<PathBuf>);
    impl ReceivePolicy for Many {
        fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
            Err(Refusal::rejected("it is not for that"))
        }
        fn received(&self, _: ReceivedChunk) {}
        fn directories(&self) -> Vec<PathBuf> {
            self.0.clone()
        }
    }

    let (cut, b) = (
        Cut::new(),
        Node::with(2, RealVfs::shared(), TransferOptions { partial_file_ttl: TTL, ..quick() }),
    );
    let last = b.dir.path().join("last");
    RealVfs.create_dir_all(&last).unwrap();
    let left = last.join(format!(".octopii-{:032x}.part", 7));
    octopii_vfs::internal::write_file_durable(&RealVfs, &left, b"of a crashed process").unwrap();
    let many = (0..1100).map(|n| b.dir.path().join(n.to_string())).chain([last.clone()]);
    b.transfer.receive("many", Many(many.collect()));
    eventually("the sweep of the last directory", async || names(&last).is_empty()).await;
    let late = b.dir.path().join("late");
    b.receive_into(
        "late",
        Destination::File { dir: late.clone(), name: "f".into(), existing: Existing::KeepBoth },
    );
    cut.send(&b, "late", 0, 5).await.connection.close("cut");
    kept(&late).await;
    let_expire(&late).await;
    eventually("its end", async || names(&late).is_empty()).await;
}

/// Without its name, the synced content would be lost after a power cut.
#[simulated]
async fn first_checkpoint_syncs_the_directory() {
    let disk = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, disk.shared(), quick()));
    std::fs::create_dir(b.inbox()).unwrap();
    b.open_inbox();
    let source = ChunkSource::File(a.source("f", &content(35 * BLOCK)));
    a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap();
    let mut syncs = disk.record();
    syncs.retain(|op| [Op::SyncData, Op::SyncDir, Op::Rename].contains(op));
    syncs.dedup();
    assert_eq!(syncs, [Op::SyncData, Op::SyncDir, Op::SyncData, Op::Rename, Op::SyncDir]);
}
