//! Files with holes. Holes are neither sent nor stored.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    ChunkSource, Destination, FailureCode, Location, Receipt, Topology, TransferError,
};
use octopii_vfs::{OpenMode, RealVfs, Vfs};

use crate::compressed::text;
use crate::nodes::{
    BLOCK, CHECKPOINT, Node, backdate, content, names, next_event, quick, quick_or_soak, read,
    sha256, slowly,
};
use crate::recording::{Op, RecordingVfs};
use crate::resume::Scene;
use crate::sending::{Adjust, Sending, plan_for};

pub(crate) const PAGE: usize = 4096;
/// Disk space that a file system can need to describe the positions of the content.
pub(crate) const SLACK: u64 = 64 << 10;

/// Offsets, and the content at each of them.
type Stretches<'a> = Vec<(usize, &'a [u8])>;

/// Creates a file of `len` bytes with these stretches of content. The rest is holes.
pub(crate) fn sparse(node: &Node, name: &str, len: usize, stretches: &[(usize, &[u8])]) -> PathBuf {
    let path = node.dir.path().join(name);
    let file = RealVfs.open(&path, OpenMode::CreateNew).unwrap();
    file.set_len(len as u64).unwrap();
    stretches.iter().for_each(|(at, content)| file.write_all_at(content, *at as u64).unwrap());
    file.sync_data().unwrap();
    assert!(
        taken(&path) < len as u64 || len < PAGE,
        "the file system of {} has no holes",
        path.display()
    );
    path
}

pub(crate) async fn send(from: &Node, to: &Node, path: &Path) -> Result<Receipt, TransferError> {
    send_to(from, to.addr(), path).await
}

pub(crate) async fn send_to(
    from: &Node,
    to: SocketAddr,
    path: &Path,
) -> Result<Receipt, TransferError> {
    let source = ChunkSource::File(path.to_owned());
    from.transfer.send(to, &source, plan_for("file")).await
}

/// Returns the disk space of a file in bytes.
pub(crate) fn taken(path: &Path) -> u64 {
    std::fs::metadata(path).unwrap().blocks() * 512
}

pub(crate) fn is_zero(page: &[u8]) -> bool {
    page == &[0; PAGE][..page.len()]
}

/// Returns the number of bytes in pages with content.
pub(crate) fn in_pages(content: &[u8]) -> u64 {
    content.chunks(PAGE).filter(|page| !is_zero(page)).map(|page| page.len() as u64).sum()
}

#[simulated]
async fn holes_are_neither_sent_nor_stored() {
    let a = Node::new(1).on_disk();
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    let some = content(3 * BLOCK);
    let cases: [(&str, usize, Stretches<'_>); 10] = [
        ("only a hole", 6 * BLOCK, vec![]),
        ("only a short hole", 100_000, vec![]),
        ("at the beginning", 6 * BLOCK, vec![(5 * BLOCK, &some[..BLOCK])]),
        ("at the end", 6 * BLOCK, vec![(0, &some[..BLOCK])]),
        ("at the end, in a partial page", 6 * BLOCK + 77, vec![(0, &some[..100])]),
        ("in the middle", 6 * BLOCK, vec![(0, &some[..BLOCK]), (5 * BLOCK, &some[..BLOCK])]),
        ("smaller than a block", 2 * BLOCK, vec![(0, &some[..BLOCK / 2]), (BLOCK, &some[..BLOCK])]),
        (
            "in pieces of blocks",
            6 * BLOCK + 5,
            vec![(BLOCK / 2 + 9, &some[..]), (6 * BLOCK, b"end")],
        ),
        (
            "around bytes",
            6 * BLOCK,
            vec![(PAGE - 1, b"xy"), (3 * BLOCK - 1, b"xy"), (5 * BLOCK, b"z")],
        ),
        (
            "everywhere",
            2 * BLOCK,
            (0..2 * BLOCK).step_by(2 * PAGE).map(|at| (at, &some[..PAGE])).collect(),
        ),
    ];
    for (name, len, stretches) in cases {
        let source = sparse(&a, name, len, &stretches);
        let whole = read(&source);
        let receipt = send(&a, &b, &source).await.unwrap();
        assert_eq!((receipt.bytes, receipt.digest), (len as u64, sha256(&whole)), "{name}");
        assert_eq!(receipt.sent_bytes, in_pages(&whole), "{name}");
        let stored = b.inbox().join(name);
        assert!(read(&stored) == whole, "{name}");
        assert!(
            taken(&stored) <= taken(&source) + SLACK,
            "{name}: {} for {}",
            taken(&stored),
            taken(&source)
        );
    }
}

/// The callback for progress must not run for every piece.
#[simulated]
async fn progress_is_reported_per_block() {
    let a = Node::new(1).on_disk();
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    let page = content(PAGE);
    let stretches: Stretches<'_> =
        (0..4 * BLOCK).step_by(2 * PAGE).map(|at| (at, &page[..])).collect();
    let source = sparse(&a, "f", 4 * BLOCK, &stretches);
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let progress = Arc::new(move |_: octopii_transfer::Progress| {
        counted.fetch_add(1, Ordering::Relaxed);
    });
    let options = plan_for("file").with(|it| it.on_progress(progress));
    let receipt = a.transfer.send(b.addr(), &ChunkSource::File(source), options).await.unwrap();
    assert_eq!(receipt.sent_bytes, 2 * BLOCK as u64);
    let calls = calls.load(Ordering::Relaxed);
    assert!(calls < stretches.len() / 4, "{calls} calls for {} pieces", stretches.len());
}

/// Written zeroes take disk space at the source, so they also take it at the receiver.
#[simulated]
async fn written_zeroes_are_stored_but_not_sent() {
    let a = Node::new(1).on_disk();
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    let whole = [content(BLOCK), vec![0; 3 * BLOCK], content(9)].concat();
    let options = |name: &str| plan_for("file").with(|it| it.set_name(Some(name.into())));
    let file = ChunkSource::File(a.source("source", &whole));
    let receipt = a.transfer.send(b.addr(), &file, options("file")).await.unwrap();
    assert_eq!((receipt.digest, receipt.sent_bytes), (sha256(&whole), in_pages(&whole)));
    let memory = ChunkSource::Memory(whole.clone().into());
    let receipt = a.transfer.send(b.addr(), &memory, options("memory")).await.unwrap();
    assert_eq!((receipt.digest, receipt.sent_bytes), (sha256(&whole), in_pages(&whole)));
    let stream =
        a.transfer.send_stream(b.addr(), std::io::Cursor::new(whole.clone()), options("stream"));
    let receipt = stream.await.unwrap();
    assert_eq!(receipt.digest, sha256(&whole));
    assert!(receipt.sent_bytes < 2 * BLOCK as u64, "{}", receipt.sent_bytes);
    for name in ["file", "memory", "stream"] {
        assert!(read(&b.inbox().join(name)) == whole, "{name}");
        assert!(taken(&b.inbox().join(name)) >= whole.len() as u64, "{name}");
    }
}

#[simulated]
async fn holes_are_zeroes_in_memory() {
    let a = Node::new(1).on_disk();
    let b = Node::new(2).on_disk();
    let events = b.receive_into("file", Destination::Memory { limit: 64 << 20 });
    let source =
        sparse(&a, "f", 5 * BLOCK + 1, &[(BLOCK + 1, b"here"), (3 * BLOCK, &content(BLOCK))]);
    let receipt = send(&a, &b, &source).await.unwrap();
    assert_eq!(receipt.sent_bytes, (PAGE + BLOCK) as u64);
    let chunk = next_event(&events).await.received();
    assert!(matches!(chunk.location, Location::Memory(bytes) if bytes == read(&source)));
    // Holes take memory, and count towards the limit.
    let large = sparse(&a, "large", 65 << 20, &[]);
    let error = send(&a, &b, &large).await;
    assert!(
        matches!(&error, Err(TransferError::Refused { refusal, .. }) if refusal.code == FailureCode::TooLarge),
        "{error:?}"
    );
}

/// The transfer and the disk space are much smaller than the length of the file.
#[simulated]
async fn large_sparse_file_is_a_small_transfer() {
    // The receiver syncs a file with holes once in this many bytes.
    const SYNC_STEP: usize = 256 * BLOCK;
    let steps = quick_or_soak(1, 4);
    let len = steps * SYNC_STEP + 4 * BLOCK;
    let (disk, other) = (RecordingVfs::default(), RecordingVfs::default());
    let (a, b) = (Node::with(1, disk.shared(), quick()), Node::with(2, other.shared(), quick()));
    let _arrived = b.open_inbox();
    let some = content(BLOCK + 9);
    let source = sparse(&a, "f", len, &[(len / 3, &some), (len - 100, &some[..100])]);
    // If the sender reads the hole, it gets another byte, and `lies` counts that.
    disk.rot(len as u64 / 2, 0, usize::MAX);
    let receipt = send(&a, &b, &source).await.unwrap();
    assert_eq!((receipt.bytes, disk.lies()), (len as u64, 0), "the sender has read a hole");
    let bytes_sent = a.endpoint.connect(b.addr()).await.unwrap().stats().bytes_sent;
    assert!(bytes_sent < 2 * BLOCK as u64, "{bytes_sent} bytes of packets");
    let stored = b.inbox().join("f");
    assert_eq!(std::fs::metadata(&stored).unwrap().len(), len as u64);
    assert!(taken(&stored) < 2 * BLOCK as u64, "{}", taken(&stored));
    // A killed receiver must lose only the latest content. But a long hole must not cause a
    // sync every few milliseconds.
    let syncs = other.record().iter().filter(|op| **op == Op::SyncData).count();
    assert!((steps + 1..10 * steps).contains(&syncs), "{syncs}");
    let file = RealVfs.open(&stored, OpenMode::Read).unwrap();
    for (at, expected) in [(len / 3, &some[..]), (len - 100, &some[..100])] {
        let mut found = vec![0; expected.len()];
        file.read_exact_at(&mut found, at as u64).unwrap();
        assert!(found == expected);
    }
}

/// The content then differs from the hashed content.
#[simulated]
async fn filled_hole_changes_the_source() {
    let a = Node::new(1).on_disk();
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    let source = sparse(&a, "f", 12 * BLOCK, &[(0, &content(4 * BLOCK))]);
    backdate(&source);
    let (filled, path) = (AtomicBool::new(false), source.clone());
    let progress = Arc::new(move |_: octopii_transfer::Progress| {
        if !filled.swap(true, Ordering::Relaxed) {
            RealVfs
                .open(&path, OpenMode::ReadWrite)
                .unwrap()
                .write_all_at(b"x", 11 * BLOCK as u64)
                .unwrap();
        }
    });
    let options = plan_for("file").with(|it| it.on_progress(progress));
    let error = a.transfer.send(b.addr(), &ChunkSource::File(source), options).await.unwrap_err();
    assert!(matches!(error, TransferError::SourceChanged(_)), "{error}");
    eventually("removal of the partial file", async || names(&b.inbox()).is_empty()).await;
}

/// Returns content in which every second block is a hole. The other blocks begin and
/// end with pages of zeroes.
fn striped(blocks: usize) -> Vec<u8> {
    let mut whole = content(blocks * BLOCK);
    for (n, block) in whole.chunks_mut(BLOCK).enumerate() {
        match n % 2 {
            0 => block.fill(0),
            _ => {
                block[..5 * PAGE].fill(0);
                block[BLOCK - 3 * PAGE..].fill(0);
            }
        }
    }
    whole
}

/// Returns a scene in which the source has a hole for every page of zeroes.
fn scene(data: &[u8]) -> Scene {
    let scene = Scene::at(Node::new(2).on_disk(), data.to_vec());
    let file = RealVfs.open(&scene.path, OpenMode::ReadWrite).unwrap();
    let pages = data.chunks(PAGE).map(is_zero);
    let pages: Vec<_> = pages.enumerate().collect();
    for run in pages.chunk_by(|a, b| a.1 == b.1).filter(|run| run[0].1) {
        file.punch_hole((run[0].0 * PAGE) as u64, (run.len() * PAGE) as u64).unwrap();
    }
    scene
}

/// Old content of the partial file must not show through a hole, neither in the resumed part nor
/// behind it.
#[simulated]
async fn interrupted_sparse_file_resumes() {
    for stale in [false, true] {
        let whole = striped(12);
        let scene = scene(&whole);
        scene.cut_with(&scene.sender(1), 2 * CHECKPOINT, slowly()).await;
        let part = scene.left(".part");
        assert!(taken(&part) < RealVfs.open(&part, OpenMode::Read).unwrap().len().unwrap() * 3 / 4);
        if stale {
            let file = RealVfs.open(&part, OpenMode::ReadWrite).unwrap();
            // In a hole, at the edge of one, and around the end of the synced content.
            for (at, blocks) in [(2 * BLOCK + 5, 1), (5 * BLOCK - 3, 1), (7 * BLOCK + 7, 4)] {
                file.write_all_at(&vec![0xee; blocks * BLOCK], at as u64).unwrap();
            }
        }
        let receipt = send(&scene.sender(3), &scene.b, &scene.path).await.unwrap();
        assert!(receipt.resumed >= 2 * CHECKPOINT as u64, "{}", receipt.resumed);
        scene.arrived_whole(&receipt);
        let (stored, source) = (taken(&scene.b.inbox().join("source")), taken(&scene.path));
        assert!(stored <= source + SLACK, "{stored} for {source}, stale: {stale}");
    }
}

/// Relays omit holes, as the sender does.
#[simulated]
async fn relays_omit_holes() {
    let a = Node::new(1).on_disk();
    let peers: Vec<_> = (2..5).map(Node::new).map(Node::on_disk).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    let some = content(BLOCK / 4);
    let source = sparse(&a, "f", 8 * BLOCK, &[(3 * BLOCK + 7, &some), (5 * BLOCK, &some)]);
    let chunk = ChunkSource::File(source.clone());
    let addrs: Vec<_> = peers.iter().map(Node::addr).collect();
    let chain = plan_for("file").with(|it| it.set_topology(Topology::Chain));
    for result in a.transfer.send_to_all(&chunk, addrs.clone(), chain).await {
        assert!(result.success, "{result:?}");
    }
    for peer in &peers {
        let stored = peer.inbox().join("f");
        assert!(read(&stored) == read(&source));
        assert!(taken(&stored) <= taken(&source) + SLACK, "{}", taken(&stored));
    }
    let mut sum = 0;
    for node in peers.iter().chain([&a]) {
        for &addr in addrs.iter().filter(|addr| **addr != node.addr()) {
            sum += node.endpoint.connect(addr).await.unwrap().stats().bytes_sent;
        }
    }
    assert!(sum < 5 * BLOCK as u64, "{sum} bytes for 512 KiB to 3 peers");
}

/// A block is compressed only if the frame is smaller than the block without its pages of zeroes.
#[simulated]
async fn sparse_blocks_are_compressed_if_smaller() {
    let a = Node::new(1).on_disk();
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    let (noise, lines) = (content(BLOCK / 2), text(BLOCK / 2));
    let source =
        sparse(&a, "f", 8 * BLOCK, &[(BLOCK, &noise), (3 * BLOCK, &lines), (5 * BLOCK, &lines)]);
    let whole = read(&source);
    let options = plan_for("file").with(|it| it.set_compress(Some(3)));
    let receipt =
        a.transfer.send(b.addr(), &ChunkSource::File(source.clone()), options).await.unwrap();
    assert_eq!(receipt.digest, sha256(&whole));
    let least = noise.len() as u64;
    assert!(
        (least..least + BLOCK as u64 / 2).contains(&receipt.sent_bytes),
        "{}",
        receipt.sent_bytes
    );
    assert!(read(&b.inbox().join("f")) == whole);
    assert!(taken(&b.inbox().join("f")) <= taken(&source) + SLACK);
    // Here, compression would make the block longer than it is without its pages of zeroes.
    let source = sparse(&a, "noise", 3 * BLOCK, &[(BLOCK, &noise)]);
    let options = plan_for("file").with(|it| it.set_compress(Some(3)));
    let receipt = a.transfer.send(b.addr(), &ChunkSource::File(source), options).await.unwrap();
    assert_eq!(receipt.sent_bytes, noise.len() as u64);
}

/// A large file of a directory is sent as a chunk.
#[simulated]
async fn directories_keep_the_holes_of_large_files() {
    let a = Node::new(1).on_disk();
    let b = Node::new(2).on_disk();
    let trees = b.open_trees(|inbox| inbox);
    sparse(&a, "large", 4 * BLOCK, &[(2 * BLOCK + 1, b"here")]);
    std::fs::rename(a.dir.path().join("large"), a.tree().join("large")).unwrap();
    a.send_tree(&b).await.unwrap();
    next_event(&trees).await;
    let stored = b.inbox().join("tree/large");
    assert!(read(&stored) == read(&a.tree().join("large")));
    assert!(taken(&stored) < SLACK, "{}", taken(&stored));
}
