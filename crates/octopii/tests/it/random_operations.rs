//! Runs random public operations on three nodes, drops their futures at random polls, and shuts
//! nodes down or cuts them off at random moments. Nothing may hang, panic or leak, and no abandoned
//! put may overtake a later one.
//!
//! `OCTOPII_SEEDS=0..200` runs more seeds. A seed selects the operations, but the threads decide
//! their timing.

use std::future::poll_fn;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::{FutureExt, StreamExt, stream};
use octopii::internal::ECHO;
use octopii::rpc::Servers;
use octopii::rpc::{Context, Requests, Router};
use octopii::testing::{self, Configs};
use octopii::transfer::Digest;
use octopii::{ChunkSource, OctopiiNode, OctopiiRuntime, RuntimeOptions};
use octopii_testkit::{eventually, seeds};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::soon;

/// Timeout of all operations, so that a missing node does not use up the time of the test.
const LIMIT: Duration = Duration::from_millis(500);

/// Prefix of the names of the nodes' threads.
const THREADS: &str = "random";

/// Panics on these threads. tokio would only print them.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[test]
fn nothing_hangs_panics_leaks_or_overtakes() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().name().is_some_and(|name| name.starts_with(THREADS)) {
            PANICS.lock().unwrap().push(panic.to_string());
        }
        print(panic);
    }));
    for seed in seeds::requested_or(seeds::sweep(1, 20)) {
        println!("{}={seed}", seeds::VARIABLE);
        let application =
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        application.block_on(Box::pin(run(seed)));
        assert_eq!(*PANICS.lock().unwrap(), [""; 0]);
    }
}

async fn run(seed: u64) {
    let mut options = RuntimeOptions::default();
    THREADS.clone_into(&mut options.name);
    let runtime = OctopiiRuntime::with_options(options).unwrap();
    let world = World::new(runtime.clone());
    for at in 0..3 {
        world.start(at).await;
    }
    world.settle().await;
    let rng = |stream: u64| StdRng::seed_from_u64(seed * 16 + stream);
    let users = join_all((0..9).map(|user| world.work(user, rng(user as u64))));
    let (acknowledged, ()) = tokio::join!(users, world.disturb(rng(15)));

    world.settle().await;
    let keys = acknowledged.concat();
    assert!(!keys.is_empty(), "no put has succeeded");
    for key in keys {
        let value = eventually("a read", async || world.node(0).kv().get(&key).await).await;
        assert!(value.as_deref() == Some(b"new"), "{key} is lost or overtaken");
    }

    for at in 0..3 {
        world.stop(at).await;
    }
    // The directories must outlast the tasks.
    let World { nodes, configs: _configs, files: _files, canary, .. } = world;
    drop(nodes);
    let tasks = runtime.block_on(async { tokio::runtime::Handle::current().metrics() });
    // The runtime has one task of its own, which keeps a thread in the pool of tokio.
    eventually("the end of all tasks", async || tasks.num_alive_tasks() == 1).await;
    assert_eq!(Arc::strong_count(&canary), 1, "a router is still alive");
}

struct World {
    /// The latest start of each node. It may have been shut down.
    nodes: Mutex<[Option<OctopiiNode>; 3]>,
    /// The receive loop of each running node.
    loops: Mutex<[Option<JoinHandle<()>>; 3]>,
    /// Every router holds a clone.
    canary: Arc<()>,
    has_written: AtomicBool,
    is_over: AtomicBool,
    runtime: OctopiiRuntime,
    configs: Configs,
    files: TempDir,
}

impl World {
    fn new(runtime: OctopiiRuntime) -> Self {
        let files = tempfile::tempdir().unwrap();
        std::fs::create_dir(files.path().join("shared")).unwrap();
        for (name, len) in [("small", 100), ("large", 1_200_000)] {
            std::fs::write(files.path().join("shared").join(name), vec![7; len]).unwrap();
        }
        Self {
            nodes: Mutex::default(),
            loops: Mutex::default(),
            canary: Arc::default(),
            has_written: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            runtime,
            configs: testing::configs(3),
            files,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    fn node(&self, at: usize) -> OctopiiNode {
        self.nodes.lock().unwrap()[at].clone().unwrap()
    }

    /// Fails if the last shutdown has not freed the port and the directory.
    async fn start(&self, at: usize) {
        let (mut router, canary) = (Router::new(), Arc::clone(&self.canary));
        router.register("sleep", move |_: Context, millis: u64| {
            let canary = Arc::clone(&canary);
            sleep(Duration::from_millis(millis)).map(move |()| Ok(Arc::strong_count(&canary)))
        });
        router.register_server_stream("count", |_: Context, (): ()| async {
            Ok(stream::iter(0..50u64).map(Ok))
        });
        router.register_client_stream("length", |_: Context, items: Requests<u64>| {
            items.count().map(Ok)
        });
        let mut config = self.configs[at].clone();
        (config.call_timeout, config.raft.request_timeout, config.rpc.drain_timeout) =
            (LIMIT, LIMIT, LIMIT / 10);
        config.endpoint.connect_timeout = Some(LIMIT);
        let builder = OctopiiNode::builder(config).router(router).share(self.path("shared"));
        let node = soon("a start", builder.start(&self.runtime)).await.unwrap();
        self.nodes.lock().unwrap()[at] = Some(node.clone());
        let receiving = tokio::spawn(async move { while node.next_message().await.is_some() {} });
        self.loops.lock().unwrap()[at] = Some(receiving);
    }

    async fn stop(&self, at: usize) {
        soon("a shutdown", self.node(at).shutdown()).await;
        let receiving = self.loops.lock().unwrap()[at].take().unwrap();
        soon("a receive loop", receiving).await.unwrap();
    }

    /// Waits until every node can write.
    async fn settle(&self) {
        for at in 0..3 {
            eventually("a leader", async || self.node(at).kv().put("ready", "").await).await;
        }
    }

    async fn disturb(&self, mut rng: StdRng) {
        for _ in 0..4 {
            sleep(rng.random_range(LIMIT / 5..LIMIT)).await;
            let (at, pause) = (rng.random_range(0..3), rng.random_range(Duration::ZERO..LIMIT));
            let nodes = [0, 1, 2].map(|at| self.node(at));
            if rng.random_bool(0.25) {
                testing::partition([&nodes[at]], &nodes);
                sleep(pause * 2).await;
                testing::heal(&nodes);
            } else {
                drop_after(rng.random_range(0..3), nodes[at].shutdown().boxed_local()).await;
                self.stop(at).await;
                sleep(pause).await;
                self.start(at).await;
            }
        }
        // On a busy machine, all puts so far can have timed out.
        eventually("a put succeeds", async || self.has_written.load(Ordering::Relaxed)).await;
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Uses one node until the disturbances are over. Returns the keys whose last put was
    /// acknowledged.
    async fn work(&self, user: usize, mut rng: StdRng) -> Vec<String> {
        let mut acknowledged = Vec::new();
        for step in (0..).take_while(|_| !self.is_over.load(Ordering::Relaxed)) {
            let (node, name) = (self.node(user % 3), format!("{user}-{step}"));
            let polls = if rng.random_bool(0.6) { rng.random_range(1..6) } else { usize::MAX };
            // The first user of each node only writes, so that slow operations do not leave the
            // order untested.
            if user < 3 {
                let (kv, old) =
                    (node.kv(), vec![1; if rng.random_bool(0.1) { 200_000 } else { 3 }]);
                soon(
                    "a put",
                    drop_after(rng.random_range(1..3), kv.put(&name, old).map(drop).boxed_local()),
                )
                .await;
                if soon("a put", kv.put(&name, "new")).await.is_ok() {
                    acknowledged.push(name);
                    self.has_written.store(true, Ordering::Relaxed);
                }
            } else {
                let (kind, to) = (rng.random_range(0..OPERATIONS), rng.random_range(0..3));
                let operation = self.operation(kind, &node, to, name).boxed_local();
                soon(&format!("operation {kind} with {polls} polls"), drop_after(polls, operation))
                    .await;
            }
            sleep(Duration::from_millis(rng.random_range(1..20))).await;
        }
        acknowledged
    }

    /// Any operation can fail, because its nodes can be away. It only has to end.
    async fn operation(&self, kind: u32, node: &OctopiiNode, to: usize, name: String) {
        let (addr, all) = (self.configs[to].bind, self.configs.iter().map(|config| config.bind));
        let (peer, kv) = (node.peer(addr), node.kv());
        let memory = ChunkSource::Memory(name.clone().into());
        match kind {
            0 => drop(peer.call::<_, ()>(ECHO, &(), LIMIT).await),
            1 => drop(peer.call::<_, usize>("sleep", &100u64, LIMIT).await),
            2 => {
                if let Ok(items) =
                    node.rpc().server_stream::<_, u64>(addr, "count", &(), LIMIT).await
                {
                    items.count().await;
                }
            }
            3 => {
                if let Ok(mut upload) =
                    node.rpc().client_stream::<u64, usize>(addr, "length", LIMIT).await
                    && upload.send(&1).await.is_ok()
                    && let Ok(length) = upload.finish().await
                {
                    assert_eq!(length, 1);
                }
            }
            4 => drop(peer.send(name).await),
            5 => drop(timeout(LIMIT / 10, peer.recv()).await),
            6 => drop(timeout(LIMIT / 10, peer.recv_chunk_verified()).await),
            7 => drop(peer.reconnect().await),
            8 => drop(peer.transfer(memory).timeout(LIMIT).await),
            9 => drop(peer.transfer(self.path("shared")).timeout(LIMIT).await),
            10 => drop(node.transfer_to_all(self.path("shared/large"), all).timeout(LIMIT).await),
            11 => drop(node.fetch(addr, "shared", self.path(&name)).timeout(LIMIT).await),
            12 => {
                let mut watch = peer.transfer(self.path("shared")).watch().unwrap();
                drop(timeout(LIMIT, watch.next()).await);
            }
            13 => drop(kv.get("ready").await),
            14 => drop(kv.compare_and_set("swap", None, Some(b"1")).await),
            15 => drop(kv.try_lock("lock", LIMIT * 4, Duration::ZERO).await),
            16 => {
                if let Ok(mut watch) = kv.watch("").await {
                    drop(timeout(LIMIT, watch.next()).await);
                }
            }
            17 => {
                if let Ok(mut backup) = node.backup().await {
                    while let Ok(Some(_)) = backup.next().await {}
                }
            }
            18 => drop(node.wait_for_leader(LIMIT).await),
            19 => drop(node.metrics().await),
            20 => drop(node.transfer_leader(to as u64 + 1).await),
            21 => drop(
                timeout(LIMIT * 2, node.releases().put("site", self.path("shared/small"))).await,
            ),
            22 => drop(timeout(LIMIT, node.releases().follow("site", self.path(&name))).await),
            23 => drop(timeout(LIMIT, node.releases().get("site", None, self.path(&name))).await),
            24 => drop(
                node.rpc()
                    .intercept(|_| Ok(()))
                    .call::<_, usize>(Servers::new(all), "sleep", &100u64, LIMIT)
                    .await,
            ),
            25 => {
                if let Ok(items) =
                    node.rpc().server_stream::<_, u64>(Servers::new(all), "count", &(), LIMIT).await
                {
                    items.count().await;
                }
            }
            26 => {
                drop(kv.put(format!("servers/{to}"), addr.to_string()).await);
                if let Ok(servers) = Servers::from_prefix(&kv, "servers/").await {
                    drop(node.rpc().call::<_, ()>(servers, ECHO, &(), LIMIT).await);
                }
            }
            27 => drop(timeout(LIMIT, node.leader_changes().count()).await),
            28 => drop(
                node.fetch_digest(
                    Digest::of(&[7; 100]),
                    all,
                    self.path(&format!("cache{}/", node.node_id())),
                )
                .timeout(LIMIT)
                .await,
            ),
            29 => drop(timeout(LIMIT, node.releases().wait("site", 1, LIMIT)).await),
            OPERATIONS.. => unreachable!(),
        }
    }
}

const OPERATIONS: u32 = 30;

/// Polls `future` at most `polls` times, and drops it.
async fn drop_after(mut polls: usize, mut future: LocalBoxFuture<'_, ()>) {
    poll_fn(move |cx| {
        if polls == 0 || future.poll_unpin(cx).is_ready() {
            return Poll::Ready(());
        }
        polls -= 1;
        if polls == 0 { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
