//! Mistakes and edge cases of a program that embeds nodes, and the errors that it sees.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use octopii::raft::BootstrapError;
use octopii::rpc::{Context, Router, Status};
use octopii::{
    ChunkSource, Code, Config, OctopiiNode, OctopiiRuntime, Replica, Replicated, testing,
};
use octopii_testkit::{eventually, simulated};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, SetOnce};

use crate::evolution::{configs, start};
use crate::{SOON, fixture, plain_node, soon};

#[derive(Default, Clone, Serialize, Deserialize)]
struct Bank {
    accounts: HashMap<u8, u64>,
    #[serde(skip)]
    is_given: bool,
}

impl Replicated for Bank {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        let balance = self.accounts.entry(0).or_default();
        *balance = balance.checked_sub(amount).unwrap_or_else(|| panic!("{amount} is too much"));
        *balance
    }
}

async fn bank(balance: u64, config: &Config) -> Replica<Bank> {
    let initial =
        Bank { accounts: (0..20).map(|account| (account, balance)).collect(), is_given: true };
    fixture::builder(config.clone()).replicate(initial).start(&fixture::runtime()).await.unwrap()
}

#[derive(Default, Clone, Serialize, Deserialize)]
struct Sum(i64);

impl Replicated for Sum {
    type Command = i64;
    type Reply = ();

    fn apply(&mut self, amount: i64) {
        self.0 += amount;
    }
}

#[simulated]
async fn initial_members_with_other_types_form_no_cluster() {
    // Only the first member writes the membership.
    for odd in [0, 1] {
        let (configs, _dirs) = configs(2, 100_000);
        let sum = start::<Sum>(&configs[odd]).await;
        let other = start::<Bank>(&configs[1 - odd]).await;
        for node in [&*sum, &*other] {
            let error = soon("the refusal", node.joined()).await.unwrap_err();
            assert!(
                matches!(&error, BootstrapError::OtherMachine(why) if why.contains("`state` is")),
                "{error}"
            );
            assert!(node.consensus_status().unwrap().members.is_empty());
        }
        sum.shutdown().await;
        other.shutdown().await;
        let corrected = [start::<Sum>(&configs[0]).await, start(&configs[1]).await];
        assert_eq!(corrected[0].propose(1).await, Ok(()));
    }
}

#[simulated]
async fn a_restart_keeps_the_first_initial_state() {
    let (configs, _dirs) = configs(1, 100_000);
    // A node without a cluster can still change its mind.
    let alone = Config { members: Default::default(), ..configs[0].clone() };
    bank(5, &alone).await.shutdown().await;
    let node = bank(100, &configs[0]).await;
    assert_eq!(node.propose(30).await, Ok(70));
    node.shutdown().await;
    for balance in [50, 100] {
        let node = bank(balance, &configs[0]).await;
        let state = node.read(|bank| (bank.accounts[&0], bank.accounts[&1], bank.is_given)).await;
        assert_eq!(state, Ok((70, 100, balance == 100)));
        node.shutdown().await;
    }
}

#[simulated]
async fn a_panic_of_apply_is_reported_with_its_text_and_command() {
    octopii_testkit::expect_panics();
    let (configs, _dirs) = configs(1, 100_000);
    let node = bank(1, &configs[0]).await;
    let error = node.propose(2).await.unwrap_err().to_string();
    assert!(!error.contains("LogId"), "{error}");
    let reason = soon("the stop", node.consensus_stopped()).await;
    assert!(
        reason.contains("2 is too much") && reason.contains("a restart applies the command of"),
        "{reason}"
    );
}

#[tokio::test]
async fn a_pending_recv_waits_through_a_restart_of_its_peer() {
    let (home, runtime) = (tempfile::tempdir().unwrap(), OctopiiRuntime::new(2));
    let node = plain_node(home.path(), "node").start(&runtime).await.unwrap();
    let other = plain_node(home.path(), "other").start(&runtime).await.unwrap();
    let peer = node.connect(other.local_addr()).await.unwrap();
    let mut receiving = Box::pin(async { tokio::join!(peer.recv(), peer.recv_chunk_verified()) });
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut receiving).await.is_err());
    other.shutdown().await;
    assert!((&mut receiving).now_or_never().is_none());
    let back =
        plain_node(home.path(), "other").start(&runtime).await.unwrap().peer(node.local_addr());
    back.send_chunk_verified(&ChunkSource::Memory("chunk".into())).await.unwrap();
    let ((message, chunk), sent) =
        soon("both", async { tokio::join!(receiving, back.send("again")) }).await;
    assert_eq!((message.unwrap(), sent), ("again".into(), Ok(())));
    chunk.unwrap();
}

#[tokio::test]
async fn every_time_limit_can_be_the_longest_duration() {
    const MAX: Duration = Duration::MAX;
    let (runtime, configs) = (OctopiiRuntime::new(2), testing::configs(2));
    let mut nodes = Vec::new();
    for mut config in configs.iter().cloned() {
        let Config { raft, rpc, transfer, limits, .. } = &mut config;
        [
            raft.request_timeout,
            raft.bootstrap_timeout,
            raft.append_timeout,
            raft.snapshot_timeout,
        ] = [MAX; 4];
        [
            rpc.request_timeout,
            rpc.stream_idle,
            rpc.max_deadline,
            rpc.max_stream_deadline,
            rpc.drain_timeout,
        ] = [MAX; 5];
        [transfer.idle_timeout, transfer.offer_timeout, transfer.partial_file_ttl] = [MAX; 3];
        [limits.handshake_timeout, limits.stream_header_timeout] = [MAX; 2];
        [config.call_timeout, config.messages.receive_timeout] = [MAX; 2];
        nodes.push(OctopiiNode::start(config, &runtime).await.unwrap());
    }
    let using = async {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), vec![1; 2 << 20]).unwrap();
        for (node, other) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
            node.joined().await.unwrap();
            node.wait_for_leader(MAX).await.unwrap();
            node.kv().put("key", "value").await.unwrap();
            node.kv().try_lock("lock", SOON, MAX).await.unwrap().unwrap().release().await.unwrap();
            assert_eq!(
                node.kv().lock_with_ttl("lock", MAX).await.unwrap_err().code,
                Code::FailedPrecondition
            );
            node.promote_learner(other.node_id()).await.unwrap();
            node.transfer(dir.path(), other.local_addr())
                .name("dir")
                .idle_timeout(MAX)
                .await
                .unwrap();
            let large = vec![0u8; 1 << 20];
            let echo =
                node.rpc().call_raw(other.local_addr(), "octopii.echo", large.into(), MAX).await;
            assert_eq!(echo.unwrap().len(), 1 << 20);
        }
        for node in &nodes {
            node.shutdown().await;
        }
    };
    soon("the operations", Box::pin(using)).await;
}

#[simulated]
async fn a_shutdown_releases_the_lock_of_an_interrupted_handler() {
    let (mut configs, _dirs) = configs(3, 100_000);
    configs[0].rpc.drain_timeout = Duration::from_millis(50);
    let (shared, mut router) =
        (Arc::new((SetOnce::<OctopiiNode>::new(), Notify::new())), Router::new());
    let for_handler = Arc::clone(&shared);
    router.register("hold", move |_: Context, (): ()| {
        let shared = Arc::clone(&for_handler);
        async move {
            let _lock =
                shared.0.wait().await.kv().lock_with_ttl("job", 10 * SOON).await?.release_on_drop();
            shared.1.notify_one();
            std::future::pending::<Result<(), Status>>().await
        }
    });
    let holder = fixture::builder(configs[0].clone())
        .router(router)
        .start(&fixture::runtime())
        .await
        .unwrap();
    shared.0.set(holder.clone()).unwrap();
    let leader = fixture::start(configs[1].clone()).await.unwrap();
    let _third = fixture::start(configs[2].clone()).await.unwrap();
    fixture::lead(&leader).await;
    let peer = leader.peer(holder.local_addr());
    let stopping = async {
        soon("the lock", shared.1.notified()).await;
        holder.shutdown().await;
    };
    let (called, ()) = tokio::join!(peer.call::<_, ()>("hold", &(), SOON), stopping);
    assert!(called.unwrap_err().code.is_outcome_unknown());
    assert!(leader.kv().try_lock("job", SOON, SOON).await.unwrap().is_some());
}

#[simulated]
async fn a_node_that_cannot_propose_says_that_nothing_has_happened() {
    let home = tempfile::tempdir().unwrap();
    let cluster = fixture::cluster(1).await;
    cluster[0].joined().await.unwrap();
    cluster[0].shutdown().await;
    for node in
        [&cluster[0], &plain_node(home.path(), "plain").start(&fixture::runtime()).await.unwrap()]
    {
        assert_eq!(node.kv().put("key", "value").await.unwrap_err().code, Code::Unavailable);
    }
    assert_eq!(cluster[0].wait_for_leader(SOON).await, None);
    assert!(matches!(cluster[0].joined().await, Err(BootstrapError::Stopped(_))));
}

#[simulated]
async fn errors_name_the_missing_member_and_the_missing_majority() {
    let (mut configs, _dirs) = configs(2, 100_000);
    configs[0].raft.request_timeout = Duration::from_millis(300);
    let node = fixture::start(configs[0].clone()).await.unwrap();
    let missing = format!("from node 2 at {}", configs[1].bind);
    eventually("the name of the member", async || {
        node.kv().get("key").await.unwrap_err().message.contains(&missing)
    })
    .await;

    let other = fixture::start(configs[1].clone()).await.unwrap();
    fixture::lead(&node).await;
    testing::partition([&node], [&other]);
    let message = node.kv().get("key").await.unwrap_err().message;
    assert!(
        !message.contains("take effect") && !message.contains("node 1, did not answer"),
        "{message}"
    );
}

#[tokio::test]
async fn errors_name_the_end_of_the_runtime() {
    let (runtime, (configs, _dirs)) = (OctopiiRuntime::new(2), configs(1, 100_000));
    let node = OctopiiNode::start(configs[0].clone(), &runtime).await.unwrap();
    let kv = node.kv();
    let (_held, lease) = (kv.lock("job").await.unwrap(), kv.lease(SOON).await.unwrap());
    runtime.shutdown(Duration::MAX);
    let status = kv.lock_with("job", lease).await.unwrap_err();
    assert!(status.message.contains("has stopped"), "{status}");
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let status =
        node.peer(silent.local_addr().unwrap()).call::<_, ()>("any", &(), SOON).await.unwrap_err();
    assert!(!status.message.contains("within"), "{status}");
}

/// The usual error type of a web service. It must compile in a program that uses Octopii.
#[test]
fn application_converts_every_error_into_its_own() {
    struct AppError(String);
    impl<E: std::error::Error> From<E> for AppError {
        fn from(error: E) -> Self {
            Self(error.to_string())
        }
    }
    assert_eq!(AppError::from(std::io::Error::other("cause")).0, "cause");
}
