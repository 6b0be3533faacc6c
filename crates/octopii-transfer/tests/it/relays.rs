//! Distributions in which the peers relay the chunk to each other.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::{eventually, loopback, simulated};
use octopii_transfer::{
    AckLevel, ChunkSource, Destination, Existing, Topology, TransferError, TransferOptions,
    TransferPlan, TransferResult, TransferStatus,
};
use octopii_vfs::{OpenMode, RealVfs, Vfs};

use crate::nodes::{
    BLOCK, CHECKPOINT, Event, Node, backdate, content, names, next_event, quick, quick_or_soak,
    read, slowly,
};
use crate::recording::RecordingVfs;
use crate::sending::{Adjust, Sending, plan_for};

fn chain(send: TransferPlan) -> TransferPlan {
    send.with(|it| it.set_topology(Topology::Chain))
}

fn addrs(peers: &[Node]) -> Vec<SocketAddr> {
    peers.iter().map(Node::addr).collect()
}

/// Returns the bytes of UDP payload that `node` has sent to `peers`.
async fn uploaded(node: &Node, peers: &[SocketAddr]) -> u64 {
    let mut sum = 0;
    for &peer in peers {
        sum += node.endpoint.connect(peer).await.unwrap().stats().bytes_sent;
    }
    sum
}

fn assert_all_have(peers: &[Node], results: &[TransferResult], data: &[u8]) {
    for (peer, result) in peers.iter().zip(results) {
        assert!(result.success && result.checksum_verified, "{result:?}");
        assert_eq!(result.bytes_transferred, data.len() as u64);
        assert!(read(&peer.inbox().join("f")) == data, "the received content differs");
        assert_eq!(names(&peer.inbox()), ["f"]);
    }
}

#[simulated]
async fn sender_uploads_chunk_about_once() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..quick_or_soak(5, 7)).map(Node::new).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    for len in [quick_or_soak(8, 12) * BLOCK + 77, 8 * BLOCK] {
        for peer in &peers {
            let _ = std::fs::remove_file(peer.inbox().join("f"));
        }
        let data = content(len);
        let source = ChunkSource::File(a.source("f", &data));
        let before = uploaded(&a, &addrs(&peers)).await;
        // The size of the chunk is enough to select a chain.
        let results = a.transfer.send_to_all(&source, addrs(&peers), plan_for("file")).await;
        assert_all_have(&peers, &results, &data);
        let sent = uploaded(&a, &addrs(&peers)).await - before;
        assert!(sent < len as u64 * 5 / 4, "{sent} bytes uploaded for {len}");
    }
}

#[simulated]
async fn relays_forward_blocks_before_they_have_all() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..5).map(Node::new).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    let to = addrs(&peers);
    let data = content(8 * BLOCK);
    let source = ChunkSource::File(a.source("f", &data));
    let watch = Watch::default();

    let sending = a.transfer.send_to_all(&source, to.clone(), chain(watch.options()));
    let halfway = async {
        eventually("half of the chunk", async || watch.of(to[0]).1 >= 4 * BLOCK as u64).await;
        to.iter().map(|peer| watch.of(*peer).1).collect::<Vec<_>>()
    };
    let (results, verified) = tokio::join!(sending, halfway);

    assert!(verified.iter().all(|bytes| (1..data.len() as u64).contains(bytes)), "{verified:?}");
    assert_all_have(&peers, &results, &data);
    assert!(uploaded(&a, &to).await < data.len() as u64 * 5 / 4, "the sender has supplied them");
}

#[tokio::test(flavor = "multi_thread")]
async fn small_and_empty_chunks_are_relayed() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..5).map(Node::new).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    for len in [0, 1, 256 << 10, (256 << 10) + 1, 3 * BLOCK] {
        for peer in &peers {
            let _ = std::fs::remove_file(peer.inbox().join("f"));
        }
        let data = content(len);
        let options = plan_for("file").with(|it| it.set_name(Some("f".into())));
        let source = ChunkSource::Memory(data.clone().into());
        let results = a.transfer.send_to_all(&source, addrs(&peers), chain(options)).await;
        assert_all_have(&peers, &results, &data);
    }
}

#[simulated]
async fn receivers_into_memory_do_not_relay() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..5).map(Node::new).collect();
    let data = content(BLOCK);
    let arrivals: Vec<_> = peers
        .iter()
        .map(|peer| peer.receive_into("file", Destination::Memory { limit: 64 << 20 }))
        .collect();
    let source = ChunkSource::Memory(data.clone().into());
    let results = a.transfer.send_to_all(&source, addrs(&peers), chain(plan_for("file"))).await;
    for (result, arrival) in results.iter().zip(arrivals) {
        assert!(result.success, "{result:?}");
        let chunk = next_event(&arrival).await.received();
        assert!(
            matches!(chunk.location, octopii_transfer::Location::Memory(bytes) if bytes == data)
        );
    }
}

/// Returns the bytes of UDP payload that `nodes` have sent to other nodes in `to`.
async fn traffic(nodes: &[&Node], to: &[SocketAddr]) -> u64 {
    let mut sum = 0;
    for node in nodes {
        let others: Vec<_> = to.iter().copied().filter(|&peer| peer != node.addr()).collect();
        sum += uploaded(node, &others).await;
    }
    sum
}

/// A receiver detects wrong bytes at the end of their block. They cost this block and the blocks in
/// flight behind it, and no file is wrong.
#[simulated]
async fn corrupt_relay_block_is_detected() {
    let a = Node::new(1);
    let disks: Vec<_> = (0..3).map(|_| RecordingVfs::default()).collect();
    let nodes = disks.iter().zip(2..);
    let peers: Vec<_> = nodes.map(|(disk, id)| Node::with(id, disk.shared(), quick())).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    // The files of the relays are correct. Only the reads for other receivers return a wrong byte.
    disks.iter().for_each(|disk| disk.rot(BLOCK as u64 + 123_456, 0, usize::MAX));
    let data = content(12 * BLOCK);
    let source = ChunkSource::File(a.source("f", &data));
    let results = a.transfer.send_to_all(&source, addrs(&peers), chain(plan_for("file"))).await;
    assert!(disks.iter().any(|disk| disk.lies() > 0), "no receiver relayed content");
    assert_all_have(&peers, &results, &data);
    let everyone: Vec<_> = peers.iter().chain([&a]).collect();
    let sent = traffic(&everyone, &addrs(&peers)).await;
    assert!(
        sent < 3 * data.len() as u64 + 6 * BLOCK as u64,
        "{sent} bytes for 3 receivers of {}",
        data.len()
    );
}

/// The sender reads each block twice: to hash it, and to send it.
#[simulated]
async fn source_read_error_is_detected() {
    for times in [1, usize::MAX] {
        let disk = RecordingVfs::default();
        let a = Node::with(1, disk.shared(), quick());
        let peers: Vec<_> = (2..4).map(Node::new).collect();
        let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
        // The blocks in flight behind the wrong one are lost. The chunk must be much longer.
        let data = content(20 * BLOCK);
        disk.rot(BLOCK as u64 + 123_456, 1, times);
        let source = ChunkSource::File(a.source("f", &data));
        let results = a.transfer.send_to_all(&source, addrs(&peers), chain(plan_for("file"))).await;
        assert!((1..20).contains(&disk.lies()), "{} wrong reads", disk.lies());
        if times == 1 {
            assert_all_have(&peers, &results, &data);
            let sent = traffic(&peers.iter().chain([&a]).collect::<Vec<_>>(), &addrs(&peers)).await;
            assert!(sent < 2 * data.len() as u64 + 16 * BLOCK as u64, "{sent} bytes");
            continue;
        }
        for (peer, result) in peers.iter().zip(results) {
            let error = result.error.expect("the source has no correct block");
            assert!(matches!(error, TransferError::DigestMismatch(_)), "{error}");
            eventually("the cleaning", async || names(&peer.inbox()).is_empty()).await;
        }
    }
}

#[simulated]
async fn lost_relay_is_bypassed() {
    for victim in 0..3 {
        let a = Node::new(1);
        let mut peers: Vec<_> = (2..6).map(Node::new).collect();
        let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
        let to = addrs(&peers);
        let doomed = peers.remove(victim);
        let (doomed_addr, doomed) = (doomed.addr(), Mutex::new(Some(doomed)));

        let data = content(2 * BLOCK);
        let source = ChunkSource::File(a.source("f", &data));
        let options = slowly().with(|it| {
            it
                // When the receiver has a part of the chunk, its endpoint ends without closing the
                // connection.
                .on_progress(Arc::new(move |progress| {
                    if progress.peer == doomed_addr
                        && progress.verified > 0
                        && let Some(node) = doomed.lock().unwrap().take()
                    {
                        drop(node);
                    }
                }))
        });
        let mut results = a.transfer.send_to_all(&source, to, chain(options)).await;
        let lost = results.remove(victim);
        assert!(!lost.success && lost.error.is_some() && !lost.checksum_verified, "{lost:?}");
        // The sender knows that the first receiver lacks blocks. The others have all digests, so
        // they could have finished with the blocks of their relays.
        let is_unknown = matches!(lost.error, Some(TransferError::OutcomeUnknown { .. }));
        assert_eq!(is_unknown, victim > 0, "{victim}: {lost:?}");
        assert_all_have(&peers, &results, &data);
    }
}

/// Lets a peer receive the file `f`, but delays each of its answers by a second.
fn receive_late(peer: &Node) -> Receiver<Event> {
    let link = loopback::Link { latency: Duration::from_secs(1), ..loopback::Link::default() };
    loopback::set_link(peer.addr(), link);
    let destination =
        Destination::File { dir: peer.inbox(), name: "f".into(), existing: Existing::KeepBoth };
    peer.receive_into("file", destination)
}

#[simulated]
async fn call_returns_with_quorum_and_others_continue() {
    for topology in [Topology::Direct, Topology::Chain] {
        let a = Node::new(1);
        let peers: Vec<_> = (2..5).map(Node::new).collect();
        let _inboxes: Vec<_> = peers[..2].iter().map(Node::open_inbox).collect();
        let events = receive_late(&peers[2]);
        let data = content(BLOCK);
        let source = ChunkSource::File(a.source("f", &data));
        let how = plan_for("file").with(|it| it.set_topology(topology).set_quorum(Some(2)));
        let results = a.transfer.send_to_all(&source, addrs(&peers), how).await;
        assert_all_have(&peers[..2], &results[..2], &data);
        assert!(matches!(results[2].error, Some(TransferError::Unfinished)), "{results:?}");
        assert_eq!(next_event(&events).await.received().size, data.len() as u64);
        assert!(read(&peers[2].inbox().join("f")) == data);
    }
}

/// The remaining transfers must not keep the service running after its last handle.
#[simulated]
async fn background_transfers_end_with_service() {
    for topology in [Topology::Direct, Topology::Chain] {
        let a = Node::new(1);
        let peers: Vec<_> = (2..4).map(Node::new).collect();
        let _inbox = peers[0].open_inbox();
        let events = receive_late(&peers[1]);
        let source = ChunkSource::Memory(content(BLOCK).into());
        let send = plan_for("file").with(|it| it.set_name(Some("f".into())));
        let how = send.with(|it| it.set_topology(topology).set_quorum(Some(1)));
        let results = a.transfer.send_to_all(&source, addrs(&peers), how).await;
        assert!(matches!(results[1].error, Some(TransferError::Unfinished)), "{results:?}");

        // The call can return before the offer arrives, and without an offer nothing fails.
        eventually("the partial file", async || !parts(&peers[1].inbox()).is_empty()).await;
        let Node { endpoint: _open, transfer, .. } = a;
        drop(transfer);
        let ended = next_event(&events).await;
        assert!(matches!(ended, Event::Failed(_)), "{topology:?}: {ended:?}");
    }
}

#[simulated]
async fn call_returns_if_quorum_is_impossible() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..5).map(Node::new).collect();
    receive_late(&peers[2]);
    let source = ChunkSource::Memory("abc".into());
    let how = plan_for("file").with(|it| it.set_quorum(Some(2)));
    let results = a.transfer.send_to_all(&source, addrs(&peers), how).await;
    assert!(matches!(results[0].error, Some(TransferError::Refused { .. })), "{results:?}");
    assert!(matches!(results[2].error, Some(TransferError::Unfinished)), "{results:?}");
}

/// Dropping the call ends the transfers to all receivers.
#[simulated]
async fn dropped_call_leaves_no_partial_files() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..5).map(Node::new).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    let watch = Watch::default();
    let source = ChunkSource::File(a.source("f", &content(6 * BLOCK)));
    let has_begun = async || peers.iter().all(|peer| watch.of(peer.addr()).1 > 0);
    let sending = a.transfer.send_to_all(&source, addrs(&peers), chain(watch.options()));
    tokio::select! {
        results = sending => panic!("{results:?}"),
        () = eventually("content at every peer", has_begun) => {}
    }
    for peer in &peers {
        eventually("cleaning up", async || names(&peer.inbox()).is_empty()).await;
    }
}

#[simulated]
async fn chosen_id_applies_to_first_peer() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..4).map(Node::new).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    let id = octopii_transfer::TransferId::random();
    let options = plan_for("file").with(|it| it.set_id(Some(id)).set_name(Some("f".into())));
    let source = ChunkSource::Memory(content(BLOCK).into());
    let results = a.transfer.send_to_all(&source, addrs(&peers), chain(options)).await;
    assert!(results.iter().all(|r| r.success), "{results:?}");
    let status = a.transfer.status(peers[0].addr(), id).await.unwrap();
    assert!(
        matches!(&status, TransferStatus::Finished(ack) if ack.level == AckLevel::Durable),
        "{status:?}"
    );
}

/// For each peer: the bytes it had at the start of its latest attempt, and the bytes it has
/// verified.
#[derive(Clone, Default)]
struct Watch(Arc<Mutex<BTreeMap<SocketAddr, (u64, u64)>>>);

impl Watch {
    fn of(&self, peer: SocketAddr) -> (u64, u64) {
        self.0.lock().unwrap().get(&peer).copied().unwrap_or_default()
    }

    /// Returns options that record the progress. The rate limit gives the tests time
    /// to interrupt the transfer.
    fn options(&self) -> TransferPlan {
        let seen = self.clone();
        slowly().with(|it| {
            it.on_progress(Arc::new(move |p| {
                seen.0.lock().unwrap().insert(p.peer, (p.resumed, p.verified));
            }))
        })
    }
}

#[simulated]
async fn interrupted_receiver_resumes() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..5).map(Node::new).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    let data = content(6 * BLOCK);
    let source = ChunkSource::File(a.source("f", &data));
    for victim in addrs(&peers) {
        for peer in &peers {
            let _ = std::fs::remove_file(peer.inbox().join("f"));
        }
        let watch = Watch::default();
        let how = chain(watch.options().with(|it| it.set_retries(3)));
        let cutting = async {
            eventually("a checkpoint", async || watch.of(victim).1 >= CHECKPOINT as u64).await;
            a.endpoint.connect(victim).await.unwrap().close("cut");
        };
        let sending = a.transfer.send_to_all(&source, addrs(&peers), how);
        let (results, ()) = tokio::join!(sending, cutting);
        assert_all_have(&peers, &results, &data);
        assert!(
            watch.of(victim).0 >= CHECKPOINT as u64,
            "the receiver did not resume: {:?}",
            watch.of(victim)
        );
    }
}

/// A distribution that was interrupted when each of its two receivers had passed a checkpoint.
struct CutOff {
    state: tempfile::TempDir,
    peers: Vec<Node>,
    data: Vec<u8>,
    source: ChunkSource,
}

impl CutOff {
    async fn new() -> Self {
        let peers: Vec<_> = (2..4).map(Node::new).collect();
        peers.iter().for_each(|peer| drop(peer.open_inbox()));
        let data = content(6 * BLOCK);
        let source = ChunkSource::File(peers[0].source("f", &data));
        let new = Self { state: tempfile::tempdir().unwrap(), peers, data, source };

        let first = new.sender(1, RealVfs::shared());
        let watch = Watch::default();
        let sending =
            first.transfer.send_to_all(&new.source, addrs(&new.peers), chain(watch.options()));
        let cutting = async {
            for peer in addrs(&new.peers) {
                eventually("a checkpoint", async || watch.of(peer).1 >= CHECKPOINT as u64).await;
            }
            first.endpoint.close(Duration::from_secs(5)).await;
        };
        tokio::join!(sending, cutting);
        for inbox in new.inboxes() {
            eventually("letting go", async || {
                parts(&inbox).iter().any(|name| RealVfs.lock(&inbox.join(name)).is_ok())
            })
            .await;
        }
        new
    }

    fn inboxes(&self) -> impl Iterator<Item = PathBuf> {
        self.peers.iter().map(Node::inbox)
    }

    /// Starts a sender with the state of the first one, like another process.
    fn sender(&self, id: u64, vfs: Arc<dyn Vfs>) -> Node {
        let state_dir = Some(self.state.path().join("state"));
        Node::with(id, vfs, TransferOptions { state_dir, ..quick() })
    }

    /// Sends the chunk again. Returns the number of bytes that both receivers already had.
    async fn go_on(&self, sender: &Node) -> u64 {
        let watch = Watch::default();
        let how = chain(watch.options());
        let results = sender.transfer.send_to_all(&self.source, addrs(&self.peers), how).await;
        assert_all_have(&self.peers, &results, &self.data);
        addrs(&self.peers).into_iter().map(|peer| watch.of(peer).0).min().unwrap()
    }
}

fn parts(inbox: &Path) -> Vec<String> {
    names(inbox).into_iter().filter(|name| name.ends_with(".part")).collect()
}

/// Another process sends the same file again. The receivers detect and repair a block that was
/// damaged on their disks in the meantime.
#[simulated]
async fn interrupted_distribution_resumes() {
    let cut_off = CutOff::new().await;
    for inbox in cut_off.inboxes() {
        let file = RealVfs.open(&inbox.join(&parts(&inbox)[0]), OpenMode::ReadWrite).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, 3 << 20).unwrap();
        file.write_all_at(&[byte[0] ^ 1], 3 << 20).unwrap();
    }
    let had = cut_off.go_on(&cut_off.sender(9, RealVfs::shared())).await;
    assert!(had >= CHECKPOINT as u64, "the receivers did not resume: {had}");
}

/// The sender must not hash content that all receivers have. For a large file, that
/// takes longer than they wait.
#[simulated]
async fn resumed_distribution_hashes_only_missing_content() {
    let (cut_off, disk) = (CutOff::new().await, RecordingVfs::default());
    let had = cut_off.go_on(&cut_off.sender(9, disk.shared())).await;
    assert!(had >= CHECKPOINT as u64, "the receivers did not resume: {had}");
    assert_eq!(disk.lowest_read(), Some(had));
}

/// The sender has vouched for the hashed content. If the source changes afterwards, it must not
/// send the new content again and again.
#[simulated]
async fn change_after_hashing_is_an_error() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..4).map(Node::new).collect();
    let _inboxes: Vec<_> = peers.iter().map(Node::open_inbox).collect();
    let path = a.source("f", &content(6 * BLOCK));
    backdate(&path);
    let changing = path.clone();
    let done = AtomicBool::new(false);
    let progress = Arc::new(move |p: octopii_transfer::Progress| {
        if p.verified > 0 && !done.swap(true, Ordering::Relaxed) {
            let file = RealVfs.open(&changing, OpenMode::ReadWrite).unwrap();
            file.write_all_at(b"another", 5 * BLOCK as u64).unwrap();
        }
    });

    let how = chain(slowly().with(|it| it.on_progress(progress)));
    let results = a.transfer.send_to_all(&ChunkSource::File(path), addrs(&peers), how).await;
    for result in results {
        assert!(matches!(result.error, Some(TransferError::SourceChanged(_))), "{result:?}");
    }
}
