//! Tests of watches that a node pushes changes to: sharing, limits, and the switch to polling and
//! back.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use octopii::identity::{ClusterAuthority, PeerRole};
use octopii::internal::{ECHO, local_authority};
use octopii::kv::{KeyRange, KeyWatch, KvChange, WatchError};
use octopii::rpc::{Context, Router, ServerOptions};
use octopii::vfs::RealVfs;
use octopii::{Client, Code, IdentitySource, Kv, OctopiiNode, testing};
use octopii_rpc::{Server, StreamKind};
use octopii_testkit::{eventually, loopback, simulated};
use octopii_transport::EndpointOptions;
use tokio::time::timeout;

use crate::fixture;

const PATIENCE: Duration = Duration::from_secs(60);

struct Setup {
    authority: ClusterAuthority,
    nodes: Vec<OctopiiNode>,
}

/// Runs a test with nodes that serve `max` watches each.
async fn with_nodes(count: usize, max: usize, test: impl AsyncFnOnce(&Setup)) {
    let (configs, mut nodes) = (testing::configs(count), Vec::new());
    for mut config in configs.iter().cloned() {
        config.watches.max = max;
        (config.raft.history_bytes, config.raft.request_timeout) = (4 << 20, PATIENCE);
        // A shutdown must not wait for the streams of watches.
        config.rpc.drain_timeout = 10 * PATIENCE;
        nodes.push(fixture::builder(config).start(&fixture::runtime()).await.unwrap());
    }
    let IdentitySource::LocalAuthority(dir) = &configs[0].identity else { panic!() };
    let setup = Setup { authority: local_authority(&RealVfs, dir).unwrap(), nodes };
    let running = async {
        test(&setup).await;
        join_all(setup.nodes.iter().map(OctopiiNode::shutdown)).await;
    };
    timeout(2 * PATIENCE, Box::pin(running)).await.expect("the test ends");
}

impl Setup {
    fn client_of(&self, nodes: impl IntoIterator<Item = SocketAddr>) -> Client {
        let identity =
            self.authority.issue_as(rand::random_range(100..1 << 40), PeerRole::Client).unwrap();
        fixture::client(&identity, nodes, PATIENCE)
    }

    fn client(&self) -> Kv {
        self.client_of(self.nodes.iter().map(OctopiiNode::local_addr)).kv()
    }

    async fn wait_for_watches(&self, node: usize, count: u64) {
        eventually("the number of watches", async || {
            self.nodes[node].watch_stats().watches == count
        })
        .await;
    }
}

async fn next(watch: &mut KeyWatch) -> KvChange {
    watch.next().await.unwrap().unwrap()
}

#[simulated]
async fn change_travels_once_for_all_watches_of_a_client() {
    with_nodes(1, 1000, async |setup| {
        let (node, kv, key) = (&setup.nodes[0], setup.client(), "k".repeat(100));
        let (from, mut watches) = (kv.revision().await.unwrap() + 1, Vec::new());
        for n in 0..10_000 {
            watches.push(kv.watch(&key[..=n % 100]).from(from).await.unwrap());
        }
        setup.wait_for_watches(0, 100).await;
        let sent = || node.connections().iter().map(|peer| peer.bytes_sent).sum::<u64>();
        let (before, revision) = (sent(), node.kv().put(&key, vec![7; 20_000]).await.unwrap());
        for watch in &mut watches {
            let change = next(watch).await;
            assert_eq!(
                (change.revision, change.events[0].value.as_ref().unwrap().len()),
                (revision, 20_000)
            );
        }
        assert!(sent() - before < 200_000, "{} bytes", sent() - before);
        drop(watches);
        setup.wait_for_watches(0, 0).await;
    })
    .await;
}

#[simulated]
async fn watches_from_different_revisions_become_one() {
    with_nodes(1, 1000, async |setup| {
        for kv in [setup.nodes[0].kv(), setup.client()] {
            let (mut revisions, mut watches) = (Vec::new(), Vec::new());
            for _ in 0..10 {
                revisions.push(kv.put("k", "").await.unwrap());
            }
            for (at, from) in revisions.iter().enumerate().rev() {
                watches.push((at, kv.watch("k").from(*from).await.unwrap()));
            }
            for _ in 0..2 {
                revisions.push(kv.put("k", "").await.unwrap());
                for (at, watch) in &mut watches {
                    for revision in &revisions[std::mem::replace(at, revisions.len())..] {
                        assert_eq!(next(watch).await.revision, *revision);
                    }
                }
                setup.wait_for_watches(0, 1).await;
            }
        }
    })
    .await;
}

/// The node applies commands while it reads the history, so they are also in the queue.
#[tokio::test]
async fn watch_from_the_past_repeats_nothing_in_a_busy_store() {
    with_nodes(1, 1000, async |setup| {
        let kv = &setup.nodes[0].kv();
        let start = kv.put("other", "").await.unwrap();
        let write = |_| async {
            loop {
                kv.put("k", "").await.unwrap();
            }
        };
        let watching = async {
            for _ in 0..20 {
                let (mut watch, now) =
                    (kv.watch("k").from(start).await.unwrap(), kv.revision().await.unwrap());
                for revision in start + 1..now + 10 {
                    assert_eq!(next(&mut watch).await.revision, revision);
                }
            }
        };
        tokio::select! {
            () = watching => {}
            _ = join_all((0..4).map(write)) => {}
        }
    })
    .await;
}

#[simulated]
async fn full_node_refuses_new_watches_and_serves_the_others() {
    with_nodes(1, 3, async |setup| {
        let (own, remote) = (setup.nodes[0].kv(), setup.client());
        // Long keys count more.
        let mut long = remote.watch(KeyRange::key([1; 600])).await.unwrap();
        let mut short = own.watch("a").await.unwrap();
        setup.wait_for_watches(0, 2).await;
        for kv in [&own, &remote] {
            let mut refused = kv.watch("b").await.unwrap();
            let Some(Err(WatchError::Refused(status))) = refused.next().await else {
                panic!("not refused")
            };
            assert!(
                status.code == Code::ResourceExhausted
                    && status.message.contains("limit of 3 watches")
            );
            assert!(refused.next().await.is_none());
        }
        assert_eq!(setup.nodes[0].watch_stats().refused, 2);
        let revision =
            own.transaction().put([1; 600], "").put("a", "").commit().await.unwrap().revision;
        assert_eq!(
            [next(&mut long).await.revision, next(&mut short).await.revision],
            [revision; 2]
        );
        drop(long);
        let mut accepted = remote.watch("a").from(revision).await.unwrap();
        assert_eq!(next(&mut accepted).await.revision, revision);
    })
    .await;
}

#[simulated]
async fn watch_waits_for_room_on_the_next_node() {
    with_nodes(3, 1, async |setup| {
        let nodes = &setup.nodes;
        let kv = setup.client_of([nodes[0].local_addr(), nodes[1].local_addr()]).kv();
        let (mut watch, writer) = (kv.watch("k").await.unwrap(), nodes[2].kv());
        assert_eq!(writer.put("k", "").await.unwrap(), next(&mut watch).await.revision);
        assert_eq!(nodes[0].watch_stats().watches, 1);
        let other = nodes[1].kv().watch("other").await.unwrap();
        setup.wait_for_watches(1, 1).await;
        nodes[0].shutdown().await;
        let revision = writer.put("k", "").await.unwrap();
        let Some(Err(WatchError::Interrupted(status))) = watch.next().await else {
            panic!("not interrupted")
        };
        assert_eq!(status.code, Code::ResourceExhausted);
        drop(other);
        let change = loop {
            match watch.next().await.unwrap() {
                Err(WatchError::Interrupted(_)) => {}
                item => break item.unwrap(),
            }
        };
        assert_eq!(change.revision, revision);
    })
    .await;
}

#[simulated]
async fn slow_watch_reads_the_history_and_returns() {
    with_nodes(1, 1000, async |setup| {
        for kv in [setup.nodes[0].kv(), setup.client()] {
            let (mut slow, mut prompt) =
                (kv.watch("k").await.unwrap(), kv.watch("").await.unwrap());
            setup.wait_for_watches(0, 2).await;
            let mut revisions = Vec::new();
            for _ in 0..30 {
                revisions.push(kv.put("k", vec![0; 50_000]).await.unwrap());
                assert_eq!(Some(&next(&mut prompt).await.revision), revisions.last());
            }
            setup.wait_for_watches(0, 1).await;
            for revision in revisions {
                assert_eq!(next(&mut slow).await.revision, revision);
            }
            setup.wait_for_watches(0, 2).await;
            assert_eq!(kv.put("k", "").await.unwrap(), next(&mut slow).await.revision);
            drop((slow, prompt));
            setup.wait_for_watches(0, 0).await;
        }
    })
    .await;
}

#[simulated]
async fn revision_beyond_the_queue_of_the_node_arrives_whole() {
    with_nodes(1, 1000, async |setup| {
        let kv = setup.client();
        for part in 0..3 {
            let puts =
                (0..2000).fold(kv.transaction(), |puts, n| puts.put(format!("k/{part}/{n}"), ""));
            puts.commit().await.unwrap();
        }
        let mut watch = kv.watch("k/").await.unwrap();
        setup.wait_for_watches(0, 1).await;
        kv.transaction().delete_range("k/".into()).commit().await.unwrap();
        let revision = kv.put("k/last", "").await.unwrap();
        assert_eq!(next(&mut watch).await.events.len(), 6000);
        assert_eq!(next(&mut watch).await.revision, revision);
        assert_eq!(setup.nodes[0].watch_stats().overflows, 1);
    })
    .await;
}

#[simulated]
async fn idle_watch_continues_on_another_node_after_the_history_was_replaced() {
    with_nodes(3, 1000, async |setup| {
        let (kv, writer) = (setup.client(), setup.nodes[2].kv());
        let (mut idle, mut busy) =
            (kv.watch("idle").await.unwrap(), kv.watch("busy").await.unwrap());
        for _ in 0..10 {
            writer.put("other", vec![0; 600_000]).await.unwrap();
            assert_eq!(writer.put("busy", "").await.unwrap(), next(&mut busy).await.revision);
        }
        setup.nodes[0].shutdown().await;
        assert_eq!(writer.put("idle", "").await.unwrap(), next(&mut idle).await.revision);
    })
    .await;
}

#[simulated]
async fn bounds_beyond_the_size_of_a_request_select_the_same_keys() {
    with_nodes(1, 1000, async |setup| {
        let (kv, longest) = (setup.client(), vec![b'k'; 65_000]);
        let mut before =
            kv.watch(KeyRange { start: vec![], end: Some(vec![b'k'; 17 << 20]) }).await.unwrap();
        let mut after =
            kv.watch(KeyRange { start: vec![b'k'; 17 << 20], end: None }).await.unwrap();
        let (first, second) = (kv.put(&longest, "").await.unwrap(), kv.put("l", "").await.unwrap());
        assert_eq!(
            [next(&mut before).await.revision, next(&mut after).await.revision],
            [first, second]
        );
    })
    .await;
}

/// The proxy has only the methods of an earlier release.
#[simulated]
async fn client_polls_a_node_that_does_not_push() {
    with_nodes(1, 1000, async |setup| {
        let (node, mut router) = (&setup.nodes[0], Router::new());
        for method in [ECHO, "octopii.watch_keys"] {
            let client = setup.client_of([node.local_addr()]);
            router.register_raw(method, move |_: Context, body: Bytes| {
                let client = client.clone();
                async move { client.rpc().call_raw(&client.nodes()[0], method, body, PATIENCE).await }
            });
        }
        let options =
            EndpointOptions { bind: ([127, 0, 0, 1], 0).into(), ..EndpointOptions::default() };
        let proxy =
            loopback::endpoint(&setup.authority.issue(50).unwrap(), options);
        let _server =
            Server::spawn(&proxy, StreamKind::Rpc, router, ServerOptions::default()).unwrap();
        let first = node.kv().put("k", "").await.unwrap();
        let mut watch =
            setup.client_of([proxy.local_addr()]).kv().watch("k").from(first).await.unwrap();
        assert_eq!(next(&mut watch).await.revision, first);
        assert_eq!(node.kv().put("k", "").await.unwrap(), next(&mut watch).await.revision);
        assert_eq!(node.watch_stats().watches, 0);
    }).await;
}
