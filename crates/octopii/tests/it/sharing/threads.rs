//! The application blocks threads of a node, and the rest of the node continues.

use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::join_all;
use octopii::internal::ECHO;
use octopii::testing;
use octopii::transfer::{INBOX, InboxPolicy};
use octopii::{Bytes, OctopiiNode, OctopiiRuntime, Replica, Replicated, RuntimeOptions};
use octopii_testkit::{DEADLINE, Gate, eventually};
use serde::{Deserialize, Serialize};

use super::{alone, copies, sharing, store};
use crate::fixture::{self, Numbers};

async fn in_time<F: IntoFuture>(what: &str, future: F) -> F::Output {
    let output = tokio::time::timeout(DEADLINE, future).await;
    output.unwrap_or_else(|_| panic!("{what} waits for a blocked thread"))
}

/// Starts a single member with one worker, and a node that can call it.
async fn member<T: Replicated + Default>(
    configs: &testing::Configs,
    runtime: &OctopiiRuntime,
) -> (Replica<T>, OctopiiNode) {
    let mut config = configs[0].clone();
    config.members.remove(&2);
    let node = fixture::builder(config).replicate(T::default()).start(runtime).await.unwrap();
    fixture::upgrade(&node).await;
    (node, fixture::start(alone(&configs[1])).await.unwrap())
}

async fn assert_answers(node: &OctopiiNode, caller: &OctopiiNode) {
    let calling = caller.rpc().call_raw(node.local_addr(), ECHO, Bytes::new(), 2 * DEADLINE);
    in_time("a call", calling).await.unwrap();
}

type Blocker = Box<dyn Fn() + Send + Sync>;

/// What the command `true` of a [`Counter`] calls.
static SLOW_COMMAND: OnceLock<Blocker> = OnceLock::new();

#[derive(Default, Clone, Serialize, Deserialize)]
struct Counter(u64);

impl Replicated for Counter {
    type Command = bool;
    type Reply = ();

    fn apply(&mut self, is_slow: bool) {
        if is_slow {
            SLOW_COMMAND.wait()();
        }
        self.0 += 1;
    }
}

/// A leader whose workers all wait sends no heartbeats either, and is deposed.
#[tokio::test(flavor = "multi_thread")]
async fn stale_reads_during_a_slow_command_do_not_freeze_the_node() {
    let (configs, runtime, gate) = (testing::configs(2), OctopiiRuntime::new(1), Gate::default());
    SLOW_COMMAND.get_or_init(|| Box::new(gate.blocker()));
    let (node, caller) = member::<Counter>(&configs, &runtime).await;
    // A history of fast commands does not make the next one fast.
    for _ in 0..100 {
        node.propose(false).await.unwrap();
    }

    let proposer = node.clone();
    let slow = tokio::spawn(async move { proposer.propose(true).await });
    gate.until_blocked(1).await;
    let read = |_| {
        let reader = node.clone();
        runtime.spawn(async move { reader.read_stale(0, |counter| counter.0).await })
    };
    let reads = Vec::from_iter((0..200).map(read));
    assert_answers(&node, &caller).await;

    drop(gate);
    slow.await.unwrap().unwrap();
    for read in join_all(reads).await {
        assert_eq!(read.unwrap().unwrap().1, 101);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_waits_for_a_slow_reader_does_not_freeze_the_node() {
    let (configs, runtime, gate) = (testing::configs(2), OctopiiRuntime::new(1), Gate::default());
    let (node, caller) = member::<Numbers>(&configs, &runtime).await;
    for number in 0..100 {
        node.propose(number).await.unwrap();
    }

    let (reader, block) = (node.clone(), gate.blocker());
    let own_runtime = tokio::runtime::Handle::current();
    let reading = move || own_runtime.block_on(reader.read_stale(0, |_| block()));
    let reading = tokio::task::spawn_blocking(reading);
    gate.until_blocked(1).await;
    let committed = node.consensus_status().unwrap().committed;
    let proposer = node.clone();
    let proposing = tokio::spawn(async move { proposer.propose(100).await });
    eventually("the commit", async || node.consensus_status().unwrap().committed > committed).await;
    assert_answers(&node, &caller).await;

    drop(gate);
    reading.await.unwrap().unwrap();
    proposing.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_consumers_leave_threads_for_everything_else() {
    const THREADS: usize = 4;
    let (configs, dir, gate) = (testing::configs(2), tempfile::tempdir().unwrap(), Gate::default());
    let mut options = RuntimeOptions::default();
    options.blocking_threads = THREADS;
    let runtime = OctopiiRuntime::with_options(options).unwrap();
    let mut config = configs[0].clone();
    config.members.remove(&2);
    let block = gate.blocker();
    let consumer = InboxPolicy::new(dir.path().join("inbox")).on_received(move |_| block());
    let peer = sharing(&configs[1], dir.path()).await;
    let builder =
        fixture::builder(config).receive(INBOX, consumer).share(dir.path().join("chunks"));
    let node = builder.start(&runtime).await.unwrap();
    fixture::upgrade(&node).await;
    let digest = store(dir.path(), &[7; 100_000]);

    for n in 0..2 * THREADS {
        tokio::spawn(peer.transfer(vec![n as u8], node.local_addr()).into_future());
    }
    gate.until_blocked(THREADS).await;

    let kv = node.kv();
    // Applying such a value needs a thread.
    in_time("a put", kv.put("large", vec![7; 100_000])).await.unwrap();
    let lease = in_time("a lease", kv.grant_lease(Duration::from_secs(3600))).await.unwrap();
    in_time("a renewal", kv.renew_lease(lease)).await.unwrap();
    in_time("a list", kv.list("")).await.unwrap();
    in_time("a backup", node.backup()).await.unwrap();
    let fetch = node.fetch_digest(digest, [peer.local_addr()], copies(dir.path()));
    let fetched = in_time("a fetch", fetch).await.unwrap();
    let served = peer.fetch_digest(digest, [node.local_addr()], dir.path().join("served"));
    in_time("the fetch of a peer", served).await.unwrap();
    in_time("a push", node.transfer(&fetched.path, peer.local_addr())).await.unwrap();
    in_time("a release", node.releases().put("site", &fetched.path)).await.unwrap();
}
