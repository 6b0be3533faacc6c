//! The memory and the open files of the transfers that continue after their quorum.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use bytes::Bytes;
use octopii_testkit::{eventually, loopback, simulated};
use octopii_transfer::{
    Destination, Existing, Offer, Source, Topology, TransferError, TransferOptions, TransferPlan,
};

use crate::nodes::{Event, Node, content, has_own_process, next_event};

const CHUNK: usize = 300_000;

/// A writer with two fast replicas, and one that answers after seconds.
struct Replicas {
    writer: Node,
    peers: Vec<Node>,
    /// What the slow replica has received.
    late: Receiver<Event>,
    plan: TransferPlan,
}

impl Replicas {
    fn new(topology: Topology, limit: usize) -> Self {
        let options = TransferOptions { max_unfinished_memory: limit as u64, ..Default::default() };
        let writer = Node::with(1, octopii_vfs::RealVfs::shared(), options);
        let peers: Vec<_> = (2..5).map(Node::new).collect();
        let receive = |peer: &Node| {
            let existing = Existing::KeepBoth;
            peer.receive_into(
                "file",
                Destination::File { dir: peer.inbox(), name: "f".into(), existing },
            )
        };
        let late = peers.iter().map(receive).collect::<Vec<_>>().remove(2);
        let link = loopback::Link { latency: Duration::from_secs(1), ..loopback::Link::default() };
        loopback::set_link(peers[2].addr(), link);

        let mut plan = TransferPlan::push();
        plan.set_purpose("file".into()).set_quorum(Some(2)).set_topology(topology);
        Self { writer, peers, late, plan }
    }

    /// Writes to all replicas, and returns the error of the slow one.
    async fn write(&self, source: impl Into<Source>) -> TransferError {
        let peers = self.peers.iter().map(Node::addr).collect();
        let mut results =
            self.writer.transfer.execute(source.into(), peers, self.plan.clone()).await;
        let slow = results.remove(2);
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        slow.unwrap_err()
    }
}

/// Content that counts in `_alive` for as long as anything keeps it.
struct Counted {
    content: Vec<u8>,
    _alive: Arc<()>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

#[simulated]
async fn a_slow_replica_does_not_fill_the_memory_of_a_quorum_writer() {
    for topology in [Topology::Direct, Topology::Chain] {
        let replicas = Replicas::new(topology, 3 * CHUNK + CHUNK / 2);
        let alive = Arc::new(());
        let kept = || Arc::strong_count(&alive) - 1;
        let mut errors = Vec::new();
        for n in 0..10 {
            let chunk = Counted { content: content(CHUNK + n), _alive: Arc::clone(&alive) };
            errors.push(replicas.write(Bytes::from_owner(chunk)).await);
            assert!(kept() <= 4, "{topology:?}: the writer keeps {} chunks", kept());
        }
        let (unfinished, cancelled) = errors.split_at(3);
        assert!(unfinished.iter().all(|it| matches!(it, TransferError::Unfinished)), "{errors:?}");
        let is_behind =
            |error: &TransferError| matches!(error, TransferError::ReplicaBehind { .. });
        assert!(cancelled.iter().all(is_behind), "{errors:?}");
        assert_eq!(replicas.writer.endpoint.monitor().limit_hits()["unfinished_transfers"], 7);

        eventually("the slow replica catches up", async || kept() == 0).await;
        let mut sizes = Vec::from_iter(replicas.late.try_iter().map(|it| it.received().size));
        sizes.sort_unstable();
        assert_eq!(sizes, [0, 1, 2].map(|n| (CHUNK + n) as u64), "{topology:?}");
        assert!(matches!(replicas.write(content(CHUNK)).await, TransferError::Unfinished));
    }
}

#[simulated]
async fn one_chunk_of_any_size_and_all_files_continue() {
    let replicas = Replicas::new(Topology::Direct, 0);
    assert!(matches!(replicas.write(content(CHUNK)).await, TransferError::Unfinished));
    for n in 1..3 {
        let file = replicas.writer.source(&format!("{n}"), &content(CHUNK + n));
        assert!(matches!(replicas.write(file).await, TransferError::Unfinished));
    }
    for _ in 0..3 {
        next_event(&replicas.late).await.received();
    }
}

/// A node whose log cannot open a file stops.
#[simulated]
async fn a_slow_replica_does_not_take_all_open_files_of_a_quorum_writer() {
    let name = "quorum_memory::a_slow_replica_does_not_take_all_open_files_of_a_quorum_writer";
    if !has_own_process(name) {
        return;
    }

    let replicas = Replicas::new(Topology::Direct, 0);
    let mut unfinished = 0;
    for n in 0..300 {
        let file = replicas.writer.source(&format!("{n}"), &content(1000 + n));
        match replicas.write(file).await {
            TransferError::Unfinished => unfinished += 1,
            error => assert!(error.to_string().contains("limit of 256 open files"), "{error}"),
        }
    }
    // Any peer gets 16 files, and 48 descriptors are spare.
    assert!((64..300).contains(&unfinished), "{unfinished}");
    for _ in 0..unfinished {
        next_event(&replicas.late).await.received();
    }
}

#[cfg(target_os = "linux")]
#[simulated]
async fn small_chunks_stay_within_the_memory_for_a_dead_replica() {
    const LIMIT: usize = 8 << 20;
    if !has_own_process("quorum_memory::small_chunks_stay_within_the_memory_for_a_dead_replica") {
        return;
    }
    let heap = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<usize>().unwrap() << 10
    };
    let options = TransferOptions { max_unfinished_memory: LIMIT as u64, ..Default::default() };
    let writer = Node::with(1, octopii_vfs::RealVfs::shared(), options);
    let replicas = [Node::new(2), Node::new(3)];
    for replica in &replicas {
        replica.transfer.receive("inbox", |_: &Offer| Ok(Destination::Memory { limit: 100 }));
    }
    let peers = replicas.each_ref().map(Node::addr);
    let mut plan = TransferPlan::push();
    plan.set_quorum(Some(1));
    let write = || writer.transfer.execute(content(10).into(), peers.into(), plan.clone());
    write().await;

    loopback::drop_where(move |_, to, _| to == peers[1]);
    let before = heap();
    while matches!(write().await[1], Err(TransferError::Unfinished)) {}
    assert_eq!(writer.endpoint.monitor().limit_hits()["unfinished_transfers"], 1);
    let kept = heap() - before;
    assert!(kept < LIMIT + LIMIT / 4, "the writer keeps {kept} bytes");
}
