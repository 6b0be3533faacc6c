//! Tests of messages and chunks between peers, and of their errors.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use octopii::rpc::{Context, Router};
use octopii::transfer::{
    Destination, EntryOutcome, Location, Offer, ReceivePolicy, ReceivedChunk, ReceivedTree,
    Refusal, Topology, TransferError, TreeDestination, TreeInbox, TreeOffer, TreePolicy,
};
use octopii::vfs::{RealVfs, Vfs};
use octopii::{ChunkSource, Code, Config, OctopiiNode, OctopiiRuntime};
use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_vfs::VfsLayer;
use tempfile::tempdir;

use crate::{config, fixture, plain_node, soon};

#[test]
fn chunks_and_messages_are_received_by_sender() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = OctopiiNode::start(config(home.path(), "b"), &runtime).await.unwrap();
        let c = OctopiiNode::start(config(home.path(), "c"), &runtime).await.unwrap();
        let at_b =
            (a.connect(b.local_addr()).await.unwrap(), c.connect(b.local_addr()).await.unwrap());
        let from_a = b.connect(a.local_addr()).await.unwrap();
        let from_c = b.connect(c.local_addr()).await.unwrap();

        let memory = |byte| ChunkSource::Memory(vec![byte; 50_000].into());
        at_b.1.send_chunk_verified(&memory(3)).await.unwrap();
        let receipt = at_b.0.send_chunk_verified(&memory(1)).await.unwrap();
        // The chunk from `c` arrived first, but this call returns the one from `a`.
        let chunk = from_a.recv_chunk_verified().await.unwrap();
        assert_eq!((chunk.digest, chunk.size), (receipt.digest, 50_000));
        let Location::File(path) = chunk.location else {
            panic!("a received chunk must be a file")
        };
        assert_eq!(std::fs::read(path).unwrap(), vec![1; 50_000]);
        assert_eq!(from_c.recv_chunk_verified().await.unwrap().offer.peer.node_id, c.node_id());

        // Messages and chunks have separate queues.
        let (sent, got) = tokio::join!(at_b.1.send("from c"), from_c.recv());
        sent.unwrap();
        assert_eq!(got.unwrap(), "from c");

        // The order of a queue must be that of the arguments of `octopii send`.
        assert!(!a.files().takes_any_order(at_b.0.addr()).await);
    });
}

/// The literal is an `i32`. The peer would decode its bytes as the `u64` 1400.
#[test]
fn calls_with_another_type_fail() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let mut router = Router::new();
    router.register("same", |_: Context, n: u64| async move { Ok(n) });
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = OctopiiNode::builder(config(home.path(), "b"))
            .router(router)
            .start(&runtime)
            .await
            .unwrap();
        let (peer, limit) = (a.peer(b.local_addr()), DEADLINE);
        let status = peer.call::<_, u64>("same", &700, limit).await.unwrap_err();
        assert_eq!(status.code, Code::InvalidArgument, "{status}");
        assert!(status.message.contains("i32") && status.message.contains("u64"), "{status}");
        assert_eq!(peer.call::<_, u64>("same", &700u64, limit).await.unwrap(), 700);
    });
}

#[test]
fn failed_peer_does_not_affect_the_others() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = OctopiiNode::start(config(home.path(), "b"), &runtime).await.unwrap();
        let stranger_config = Config {
            identity: octopii::IdentitySource::LocalAuthority(home.path().join("another")),
            ..config(home.path(), "stranger")
        };
        let stranger = OctopiiNode::start(stranger_config, &runtime).await.unwrap();
        let file = home.path().join("file.bin");
        std::fs::write(&file, vec![9; 1_200_000]).unwrap();
        let peers = vec![stranger.local_addr(), b.local_addr()];
        let results =
            a.transfer_chunk_to_peers(ChunkSource::File(file.clone()), peers, DEADLINE).await;
        assert!(!results[0].success && !results[0].checksum_verified);
        let told = results[0].error.as_ref().unwrap().to_string();
        assert!(told.contains("not a member of this cluster"), "{told}");
        assert!(results[1].success && results[1].checksum_verified);
        assert_eq!(results[1].bytes_transferred, 1_200_000);
        assert!(!stranger.inbox_dir().exists(), "the stranger has received a file");
        let refused = stranger.peer(a.local_addr()).send("let me in").await.unwrap_err();
        assert_eq!(refused.code, Code::Unavailable);
    });
}

#[derive(Debug)]
struct NearlyFull;

impl VfsLayer for NearlyFull {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, _: &Path) -> io::Result<u64> {
        Ok(500 << 20)
    }
}

#[test]
fn received_files_reserve_space_for_consensus() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let start = |config| OctopiiNode::builder(config).vfs(Arc::new(NearlyFull)).start(&runtime);
        let b = start(config(home.path(), "b")).await.unwrap();
        let chunk = ChunkSource::Memory(vec![7; 1000].into());
        let refused = a.peer(b.local_addr()).send_chunk_verified(&chunk).await.unwrap_err();
        assert!(refused.to_string().contains("must stay free"), "{refused}");

        let mut less = config(home.path(), "c");
        less.transfer.min_free_space = 400 << 20;
        let c = start(less).await.unwrap();
        a.peer(c.local_addr()).send_chunk_verified(&chunk).await.unwrap();
    });
}

fn chunk(text: &str) -> ChunkSource {
    ChunkSource::Memory(text.to_owned().into())
}

fn content(chunk: ReceivedChunk) -> String {
    let Location::File(path) = chunk.location else { panic!("a received chunk must be a file") };
    std::fs::read_to_string(path).unwrap()
}

#[tokio::test]
async fn chunks_can_be_taken_after_both_nodes_have_stopped() {
    let (home, runtime) = (tempdir().unwrap(), OctopiiRuntime::new(2));
    let sender = plain_node(home.path(), "a").start(&runtime).await.unwrap();
    let receiver = plain_node(home.path(), "b").start(&runtime).await.unwrap();
    let connected = receiver.connect(sender.local_addr()).await.unwrap();
    for text in ["1", "2", "3"] {
        sender.peer(receiver.local_addr()).send_chunk_verified(&chunk(text)).await.unwrap();
    }
    sender.shutdown().await;
    eventually("the end of the connection", async || receiver.connections().is_empty()).await;
    assert_eq!(content(connected.recv_chunk_verified().await.unwrap()), "1");
    assert_eq!(
        content(receiver.peer(sender.local_addr()).recv_chunk_verified().await.unwrap()),
        "2"
    );
    receiver.shutdown().await;
    assert_eq!(content(connected.recv_chunk_verified().await.unwrap()), "3");
    assert!(connected.recv_chunk_verified().await.is_err());
}

#[tokio::test]
async fn a_busy_peer_displaces_only_its_own_chunks() {
    let (home, runtime) = (tempdir().unwrap(), OctopiiRuntime::new(2));
    let receiver = Config { chunk_queue: 3, consensus: false, ..config(home.path(), "a") };
    let receiver = OctopiiNode::start(receiver, &runtime).await.unwrap();
    let quiet = plain_node(home.path(), "b").start(&runtime).await.unwrap();
    let busy = plain_node(home.path(), "c").start(&runtime).await.unwrap();
    for (sender, text) in [(&quiet, "only"), (&busy, "1"), (&busy, "2"), (&busy, "3"), (&busy, "4")]
    {
        sender.peer(receiver.local_addr()).send_chunk_verified(&chunk(text)).await.unwrap();
    }
    let gap = receiver.peer(busy.local_addr()).recv_chunk_verified().await;
    assert!(matches!(gap, Err(octopii::network::ConnectError::ChunksSkipped(2))), "{gap:?}");
    for (sender, text) in [(&quiet, "only"), (&busy, "3"), (&busy, "4")] {
        let taken = soon(text, receiver.peer(sender.local_addr()).recv_chunk_verified()).await;
        assert_eq!(content(taken.unwrap()), text);
    }
}

#[simulated]
async fn unread_messages_of_one_peer_block_no_other() {
    let home = tempdir().unwrap();
    let mut receiver = Config { consensus: false, ..config(home.path(), "a") };
    receiver.messages.queue = 4;
    let receiver = fixture::start(receiver).await.unwrap();
    let quiet = plain_node(home.path(), "b").start(&fixture::runtime()).await.unwrap();
    let busy =
        Config { consensus: false, call_timeout: crate::SOON * 2, ..config(home.path(), "c") };
    let busy = fixture::start(busy).await.unwrap();
    let noise: Vec<_> = (0..20)
        .map(|_| busy.peer(receiver.local_addr()))
        .map(|peer| tokio::spawn(async move { peer.send("noise").await }))
        .collect();
    eventually("the noise", async || {
        receiver.connections().iter().any(|peer| peer.streams_open >= 20)
    })
    .await;
    let (to, from) = (quiet.peer(receiver.local_addr()), receiver.peer(quiet.local_addr()));
    for _ in 0..3 {
        let (sent, received) =
            soon("a message", async { tokio::join!(to.send("urgent"), from.recv()) }).await;
        assert_eq!((sent, received.unwrap()), (Ok(()), "urgent".into()));
    }
    for _ in &noise {
        assert_eq!(soon("the noise", receiver.next_message()).await.unwrap().1, "noise");
    }
    for sending in noise {
        sending.await.unwrap().unwrap();
    }
}

#[simulated]
async fn a_peer_that_is_named_twice_receives_once() {
    let home = tempdir().unwrap();
    let sender = plain_node(home.path(), "a").start(&fixture::runtime()).await.unwrap();
    let receiver = plain_node(home.path(), "b").start(&fixture::runtime()).await.unwrap();
    let (to, tree) = (receiver.local_addr(), home.path().join("tree"));
    std::fs::create_dir(&tree).unwrap();
    std::fs::write(tree.join("file"), vec![7; 2 << 20]).unwrap();

    let mut outcomes = sender.transfer_to_all(&tree, [to, to]).await;
    for (name, topology) in [("direct", Topology::Direct), ("chain", Topology::Chain)] {
        outcomes.extend(
            sender.transfer_to_all(tree.join("file"), [to, to]).name(name).topology(topology).await,
        );
    }
    assert!(
        outcomes.len() == 6 && outcomes.iter().all(|(_, outcome)| outcome.is_ok()),
        "{outcomes:?}"
    );
    let results = sender.transfer_chunk_to_peers(chunk("memory"), vec![to, to], crate::SOON).await;
    assert!(results.len() == 2 && results.iter().all(|result| result.success), "{results:?}");
    let names =
        std::fs::read_dir(receiver.inbox_dir()).unwrap().map(|entry| entry.unwrap().file_name());
    let names: Vec<_> = names.filter(|name| !name.as_encoded_bytes().starts_with(b".")).collect();
    assert_eq!(names.len(), 4, "{names:?}");

    // The silent socket stands for a peer that is away. One receiver must not make a quorum of two.
    let silent = fixture::silent_socket();
    let sending =
        sender.transfer_to_all(chunk("quorum"), [to, to, silent.local_addr().unwrap()]).quorum(2);
    let outcomes = sending.timeout(Duration::from_secs(1)).await;
    assert!(!matches!(outcomes[2].1, Ok(_) | Err(TransferError::Unfinished)), "{outcomes:?}");
}

/// Panics in the method with this name, and counts that.
#[derive(Clone)]
struct Panics(&'static str, PathBuf, Arc<AtomicUsize>);

impl Panics {
    fn at(&self, method: &str) {
        if method == self.0 {
            self.2.fetch_add(1, Ordering::SeqCst);
            panic!("a defect of the application");
        }
    }
}

impl ReceivePolicy for Panics {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        self.at("accept");
        Ok(Destination::Memory { limit: 1 << 30 })
    }

    fn min_free_space(&self) -> Option<u64> {
        self.at("terms");
        None
    }

    fn progress(&self, _: &Offer, _: u64) {
        self.at("progress");
    }

    fn received(&self, _: ReceivedChunk) {
        self.at("received");
    }
}

impl TreePolicy for Panics {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        self.at("accept");
        TreeInbox::new(&self.1).accept(offer)
    }

    fn is_fresh(&self) -> bool {
        self.at("terms");
        false
    }

    fn entry(&self, _: &TreeOffer, _: &Path, _: &EntryOutcome) {
        self.at("progress");
    }

    fn received(&self, _: ReceivedTree) {
        self.at("received");
    }
}

/// A panic in a decision refuses the transfer. A panic in a notification does not affect it,
/// unless it loses a chunk in memory.
#[simulated]
async fn a_panic_of_a_receive_policy_does_not_look_like_a_lost_connection() {
    octopii_testkit::expect_panics();
    let home = tempdir().unwrap();
    let sender = plain_node(home.path(), "a").start(&fixture::runtime()).await.unwrap();
    let tree = home.path().join("tree");
    std::fs::create_dir(&tree).unwrap();
    std::fs::write(tree.join("file"), vec![7; 2 << 20]).unwrap();
    for (method, decides) in
        [("accept", true), ("terms", true), ("progress", false), ("received", false)]
    {
        let policy = Panics(method, home.path().join(method).join("trees"), Arc::default());
        let receiver = plain_node(home.path(), method).receive("own", policy.clone());
        let receiver =
            receiver.receive_trees("own", policy.clone()).start(&fixture::runtime()).await.unwrap();
        for source in [tree.join("file"), tree.clone()] {
            let is_lost = method == "received" && source.is_file();
            match sender
                .transfer(&source, receiver.local_addr())
                .purpose("own")
                .rate_limit(2 << 20)
                .await
            {
                Ok(_) => assert!(!decides && !is_lost, "{method}"),
                Err(error) if is_lost => {
                    assert!(error.to_string().contains("application has panicked"), "{error}");
                }
                Err(error) => {
                    let is_named = error.to_string().contains("the receive policy has panicked");
                    assert!(decides && is_named && !error.is_retryable(), "{method}: {error}");
                }
            }
            assert!(
                policy.2.swap(0, Ordering::SeqCst) > 0,
                "{method} was not called for {source:?}"
            );
        }
    }
}
