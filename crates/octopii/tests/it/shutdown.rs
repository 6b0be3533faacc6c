//! Tests that `shutdown` ends everything, and that the port and the data directory are then free.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use octopii::identity::ClusterAuthority;
use octopii::internal::LocalCall;
use octopii::network::ConnectError;
use octopii::rpc::{Context, Router};
use octopii::transfer::{
    Destination, FailureCode, Offer, Pairing, PairingError, PairingOptions, Refusal, Source,
    TicketUse,
};
use octopii::{Config, IdentitySource, NodeId, OctopiiNode, OctopiiRuntime, testing};
use octopii_testkit::eventually;
use tempfile::{TempDir, tempdir};
use tokio::sync::SetOnce;
use tokio::task::JoinHandle;

use crate::{SOON, fixture, plain_node, soon};

const DAY: Duration = Duration::from_secs(24 * 3600);

struct Members {
    home: TempDir,
    authority: ClusterAuthority,
    members: BTreeMap<NodeId, SocketAddr>,
}

impl Members {
    fn new(nodes: usize) -> Self {
        let members = (1..).take(nodes).map(|id| (id, crate::free_address())).collect();
        Self { home: tempdir().unwrap(), authority: ClusterAuthority::generate().unwrap(), members }
    }

    fn config(&self, id: NodeId) -> Config {
        Config {
            bind: self.members[&id],
            members: self.members.iter().map(|(id, addr)| (*id, (*addr).into())).collect(),
            identity: IdentitySource::Identity(self.authority.issue(id).unwrap()),
            ..Config::new(self.home.path().join(id.to_string()))
        }
    }
}

/// An application may keep peers and other handles after the shutdown. Each of them refers to the
/// node's port and directory.
#[test]
fn shutdown_frees_port_and_directory() {
    let cluster = Members::new(1);
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let other = Config { members: BTreeMap::new(), ..cluster.config(1) };
        let other = Config {
            bind: "127.0.0.1:0".parse().unwrap(),
            identity: IdentitySource::Identity(cluster.authority.issue(9).unwrap()),
            data_dir: cluster.home.path().join("other"),
            ..other
        };
        let other = OctopiiNode::start(other, &runtime).await.unwrap();
        let mut held = Vec::new();
        for _ in 0..5 {
            let node = OctopiiNode::start(cluster.config(1), &runtime)
                .await
                .expect("the port and the directory are free");
            node.joined().await.unwrap();
            let peer = node.connect(other.local_addr()).await.unwrap();
            // A dial without an answer is also in progress.
            let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
            let absent = node.peer(silent.local_addr().unwrap());
            let dialing = runtime.spawn(async move { absent.node_id().await.is_err() });
            tokio::task::yield_now().await;
            node.shutdown().await;
            held.push((peer, node.wal().cloned(), node, silent, dialing));
        }
        for (peer, ..) in &held {
            assert!(peer.send("too late").await.is_err());
        }
    });
}

/// The connection to the killed process of the member is silent, so neither side can close it in
/// order.
#[test]
fn shutdown_does_not_wait_for_lost_connections() {
    let cluster = Members::new(2);
    let (runtime, short_lived) = (OctopiiRuntime::new(2), OctopiiRuntime::new(2));
    let start = |id, on: &OctopiiRuntime| on.block_on(OctopiiNode::start(cluster.config(id), on));
    let first = start(1, &runtime).unwrap();
    let second = start(2, &short_lived).unwrap();
    for node in [&first, &second] {
        runtime.block_on(node.joined()).unwrap();
    }
    // The tasks end before they can send anything.
    short_lived.shutdown(Duration::from_secs(10));
    drop(second);
    let second = start(2, &runtime).unwrap();
    runtime.block_on(second.wait_for_leader(Duration::from_secs(30))).expect("a leader");
    runtime.block_on(first.shutdown());
    let first = start(1, &runtime).expect("the port and the directory are free");
    runtime.block_on(first.wait_for_leader(Duration::from_secs(30))).expect("a leader");
}

#[test]
fn a_dropped_node_starts_again_after_a_peer_has_restarted() {
    let (members, runtime) = (Members::new(2), OctopiiRuntime::new(2));
    let start = |id| {
        crate::until_unlocked(|| runtime.block_on(OctopiiNode::start(members.config(id), &runtime)))
    };
    let mut nodes = vec![start(1).unwrap(), start(2).unwrap()];
    for id in [1, 2, 1] {
        runtime.block_on(eventually("a put", async || nodes[1].kv().put("key", "value").await));
        drop(nodes.remove(0));
        nodes.push(start(id).unwrap());
    }
}

/// Returns methods that never end.
fn endless_methods() -> Router {
    let mut router = Router::new();
    router.register("wait", |_: Context, (): ()| std::future::pending::<Result<(), _>>());
    router.register_server_stream("follow", |_: Context, (): ()| async {
        Ok(stream::pending::<Result<(), _>>())
    });
    router
}

/// Starts operations that only the end of `node` can end. They run on the runtime of the test.
fn endless_operations(
    node: &OctopiiNode,
    to: SocketAddr,
    home: &Path,
) -> Vec<(&'static str, JoinHandle<()>)> {
    let mut tasks = Vec::new();
    macro_rules! spawn {
        ($name:literal, |$node:ident, $home:pat_param| $body:expr) => {{
            let ($node, $home) = (node.clone(), home.to_owned());
            tasks.push(($name, tokio::spawn(async move { $body })));
        }};
    }
    spawn!("next_message", |node, _| assert!(node.next_message().await.is_none()));
    spawn!("recv", |node, _| {
        assert!(matches!(node.peer(to).recv().await, Err(ConnectError::EndpointClosed)));
    });
    spawn!("recv_chunk_verified", |node, _| {
        assert!(matches!(
            node.peer(to).recv_chunk_verified().await,
            Err(ConnectError::EndpointClosed)
        ));
    });
    spawn!("consensus_stopped", |node, _| assert!(
        node.consensus_stopped().await.contains("shut down")
    ));
    spawn!("send", |node, _| assert!(node.peer(to).send("unread").await.is_err()));
    spawn!("call", |node, _| assert!(node.peer(to).call::<_, ()>("wait", &(), DAY).await.is_err()));
    spawn!("server_stream", |node, _| {
        if let Ok(mut responses) = node.rpc().server_stream::<_, ()>(to, "follow", &(), DAY).await {
            assert!(responses.next().await.unwrap().is_err());
        }
    });
    let follow =
        node.guest(1, false, to).methods().into_iter().find(|method| method.name == "follow");
    if let Some(follow) = follow {
        spawn!("call of a guest", |node, _| {
            let call = LocalCall::new(&follow, vec!["null".into()], DAY);
            assert!(node.guest(1, false, to).call(call).unwrap().next().await.unwrap().is_err());
        });
    }
    spawn!("upload of a guest", |node, _| {
        let guest = node.guest(1, false, to);
        assert!(
            guest.upload(false, "upload".to_owned(), None, None, stream::pending()).await.is_err()
        );
    });
    spawn!("transfer with retries", |node, home| {
        assert!(
            node.transfer(home.join("shared/large"), to)
                .rate_limit(1000)
                .retries(u32::MAX)
                .await
                .is_err()
        );
    });
    spawn!("transfer of a directory", |node, home| {
        let sending =
            node.transfer(home.join("shared"), to).name("slow").rate_limit(1000).retries(u32::MAX);
        assert!(sending.await.is_err());
    });
    spawn!("transfer of a silent stream", |node, _| {
        let (_writer, reader) = tokio::io::duplex(1);
        assert!(node.transfer(Source::stream(reader), to).name("silent").await.is_err());
    });
    spawn!("watch", |node, home| {
        let mut watch = node.transfer(home.join("shared/small"), to).watch().unwrap();
        while watch.next().await.is_some() {}
    });
    spawn!("fetch with retries", |node, home| {
        let fetching =
            node.fetch(to, "shared/large", home.join("copy")).rate_limit(1000).retries(u32::MAX);
        assert!(fetching.await.is_err());
    });
    spawn!("fetch into a full pipe", |node, _| {
        let (writer, _reader) = tokio::io::duplex(1);
        assert!(node.fetch_into(to, "shared/large", writer).await.is_err());
    });
    spawn!("watch of a fetch", |node, home| {
        let mut watch = node.fetch(to, "shared/small", home.join("mirror")).watch().unwrap();
        while watch.next().await.is_some() {}
    });
    tasks
}

async fn assert_everything_ends(end: impl AsyncFnOnce(&OctopiiNode, &OctopiiRuntime)) {
    let (home, runtimes) = (tempdir().unwrap(), [OctopiiRuntime::new(1), OctopiiRuntime::new(1)]);
    let home = home.path();
    std::fs::create_dir_all(home.join("shared/small")).unwrap();
    std::fs::write(home.join("shared/large"), crate::fetch::content(4 << 20)).unwrap();
    let mut config = Config { consensus: false, call_timeout: DAY, ..crate::config(home, "node") };
    config.rpc.drain_timeout = Duration::from_millis(50);
    let node =
        OctopiiNode::builder(config).router(endless_methods()).start(&runtimes[0]).await.unwrap();
    let peer = plain_node(home, "peer").router(endless_methods()).share(home.join("shared"));
    let peer = peer.start(&runtimes[1]).await.unwrap();

    let pending = endless_operations(&node, peer.local_addr(), home);
    eventually("the watches", async || {
        home.join("mirror").exists() && peer.inbox_dir().join("small").exists()
    })
    .await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    for (name, task) in &pending {
        assert!(!task.is_finished(), "ended before the node: {name}");
    }
    end(&node, &runtimes[0]).await;
    let all: Vec<_> =
        pending.into_iter().chain(endless_operations(&node, peer.local_addr(), home)).collect();
    // Shorter than the idle timeout of a transfer.
    let limit = tokio::time::Instant::now() + SOON / 2;
    let mut failed = Vec::new();
    for (at, (name, task)) in all.into_iter().enumerate() {
        if !matches!(tokio::time::timeout_at(limit, task).await, Ok(Ok(()))) {
            failed.push((at, name));
        }
    }
    assert!(failed.is_empty(), "these operations hang or have a wrong result: {failed:?}");
}

#[tokio::test]
async fn pending_and_later_operations_end_with_the_node() {
    assert_everything_ends(async |node, _| node.shutdown().await).await;
}

#[tokio::test]
async fn pending_and_later_operations_end_with_the_runtime() {
    assert_everything_ends(async |_, runtime| runtime.shutdown(SOON)).await;
}

#[tokio::test]
async fn the_wait_for_the_holder_of_a_ticket_ends_with_the_node() {
    let bind = Some(([127, 0, 0, 1], 0).into());
    let options = PairingOptions { bind, state_dir: None, ..PairingOptions::default() };
    let pairing = Pairing::issue(&OctopiiRuntime::new(1), TicketUse::Send, options).await.unwrap();
    let (received, ()) =
        soon("receive", async { tokio::join!(pairing.receive(), pairing.node().shutdown()) }).await;
    assert!(matches!(received, Err(PairingError::ShutDown)), "{received:?}");
}

/// The handler and the policy own their node, so the node must also drop them, or it would never be
/// freed.
#[tokio::test]
async fn a_handler_can_shut_its_node_down() {
    let (home, runtime, configs) =
        (tempdir().unwrap(), OctopiiRuntime::new(2), testing::configs(1));
    let own = Arc::new(SetOnce::<OctopiiNode>::new());
    let (mut router, for_handler, for_policy) = (Router::new(), Arc::clone(&own), Arc::clone(&own));
    router.register("stop", move |_: Context, (): ()| {
        let node = for_handler.get().unwrap().clone();
        async move {
            node.shutdown().await;
            Ok(())
        }
    });
    let policy = move |_: &Offer| -> Result<Destination, Refusal> {
        Err(Refusal::new(FailureCode::Rejected, format!("{:?}", for_policy.get())))
    };
    let mut config = fixture::patient(configs[0].clone());
    config.rpc.drain_timeout = Duration::from_millis(50);
    let builder = OctopiiNode::builder(config.clone()).router(router).receive("own", policy);
    let node = builder.start(&runtime).await.unwrap();
    own.set(node.clone()).unwrap();
    node.kv().put("key", "value").await.unwrap();

    let caller = Config {
        identity: config.identity.clone(),
        consensus: false,
        ..Config::new(home.path().join("a"))
    };
    let caller = OctopiiNode::start(caller, &runtime).await.unwrap();
    let status = caller.peer(node.local_addr()).call::<_, ()>("stop", &(), SOON).await.unwrap_err();
    assert!(status.code.is_outcome_unknown(), "{status}");
    let again =
        crate::until_unlocked(|| runtime.block_on(OctopiiNode::start(config.clone(), &runtime)))
            .unwrap();
    assert_eq!(again.kv().get("key").await.unwrap().unwrap(), b"value");
    eventually("the end of the handler and the policy", async || Arc::strong_count(&own) == 1)
        .await;
}

#[tokio::test]
async fn a_dropped_shutdown_completes() {
    let (runtime, configs) = (OctopiiRuntime::new(2), testing::configs(1));
    let node = OctopiiNode::start(configs[0].clone(), &runtime).await.unwrap();
    futures_util::FutureExt::now_or_never(node.shutdown());
    assert!(soon("the end of the loop", node.next_message()).await.is_none());
    crate::until_unlocked(|| runtime.block_on(OctopiiNode::start(configs[0].clone(), &runtime)))
        .unwrap();
}

#[tokio::test]
async fn an_unread_backup_does_not_hold_the_data_directory() {
    let (runtime, configs) = (OctopiiRuntime::new(2), testing::configs(1));
    let node = fixture::builder(configs[0].clone()).start(&runtime).await.unwrap();
    for key in ["a", "b", "c"] {
        node.kv().put(key, vec![7; 900_000]).await.unwrap();
    }
    let mut backup = node.backup().await.unwrap();
    node.shutdown().await;
    let _again = OctopiiNode::start(configs[0].clone(), &runtime).await.unwrap();
    soon("the backup", async { while let Ok(Some(_)) = backup.next().await {} }).await;
}
