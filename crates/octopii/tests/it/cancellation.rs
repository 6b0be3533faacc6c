//! Tests of dropped futures and handles of the store, and of its end.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use octopii::identity::{ClusterAuthority, PeerRole};
use octopii::kv::WatchError;
use octopii::rpc::{Context, Router, ServerOptions};
use octopii::{
    Bytes, Client, Code, Config, IdentitySource, Kv, OctopiiNode, OctopiiRuntime, Status,
};
use octopii_rpc::{Server, StreamKind};
use octopii_testkit::{eventually, loopback, simulated};
use octopii_transport::EndpointOptions;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::evolution::configs;
use crate::fixture;
use crate::kv::with_cluster;

const LONG: Duration = Duration::from_secs(3600);

/// Gives up puts at different stages, and follows each with a short one. Large values travel more
/// slowly.
async fn overwrite_abandoned_puts(kv: &Kv, task: u64) {
    for n in 0..12 {
        let key = format!("{task}/{n}");
        let old = kv.put(&key, vec![1; if n % 4 == 0 { 3 } else { 400_000 }]);
        let _ = timeout(Duration::from_millis(n % 3), old).await;
        kv.put(&key, "new").await.unwrap();
    }
}

#[tokio::test]
async fn cancelled_put_does_not_overtake_a_later_one() {
    with_cluster(3, async |nodes, client| {
        client.kv().put("ready", "").await.unwrap();
        let follower = nodes.iter().find(|node| !node.is_leader()).unwrap();
        for (first, kv) in [(0, follower.kv()), (3, client.kv())] {
            // The open puts of the other tasks keep a put from settling the abandoned one.
            join_all((first..first + 3).map(|task| overwrite_abandoned_puts(&kv, task))).await;
        }
        for key in (0..6).flat_map(|task| (0..12).map(move |n| format!("{task}/{n}"))) {
            assert!(
                client.kv().get(&key).await.unwrap().unwrap() == b"new",
                "{key} has the older value"
            );
        }
    })
    .await;
}

/// The node never answers `slow`, and has no reply for `lost`.
#[simulated]
async fn client_settles_a_command_with_an_unknown_outcome_before_later_ones() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = loopback::endpoint(&authority.issue(1).unwrap(), EndpointOptions::default());
    let (mut router, received) = (Router::new(), Arc::new(Mutex::new(Vec::new())));
    let recording = Arc::clone(&received);
    router.register_raw("octopii.propose_numbered", move |_: Context, command: Bytes| {
        let number = |at: usize| u64::from_le_bytes(command[at..at + 8].try_into().unwrap());
        recording.lock().push((number(16), number(24)));
        async move {
            match &command[32..] {
                b"slow" => std::future::pending().await,
                b"lost" => Err(Status::new(Code::Unknown, "no reply")),
                _ => Ok(Bytes::new()),
            }
        }
    });
    router.register_raw("octopii.quorum", |_: Context, _: Bytes| async { Ok(Bytes::new()) });
    router.register("octopii.position", |_: Context, _: bool| async { Ok(None::<u64>) });
    let _server = Server::spawn(&node, StreamKind::Rpc, router, ServerOptions::default()).unwrap();
    let identity = authority.issue_as(9, PeerRole::Client).unwrap();
    let client = fixture::client(&identity, [node.local_addr()], LONG);

    let mut parked = Box::pin(client.propose("slow".into()));
    eventually("the first command", async || {
        (&mut parked).now_or_never().is_none() && received.lock().len() == 1
    })
    .await;
    client.propose("concurrent".into()).await.unwrap();
    client.propose("lost".into()).await.unwrap_err();
    client.propose("later".into()).await.unwrap();
    assert_eq!(
        *received.lock(),
        [(0, 0), (1, 0), (2, 0), (3, 3)],
        "sequence numbers, and what they settle"
    );
}

#[simulated]
async fn dropped_lock_is_released_only_on_request() {
    with_cluster(1, async |nodes, client| {
        for (name, kv) in [("own", nodes[0].kv()), ("remote", client.kv())] {
            drop(kv.lock_with_ttl(name, LONG).await.unwrap().release_on_drop());
            let lock =
                kv.lock_with_ttl(name, LONG).await.unwrap().release_on_drop().release_on_drop();
            assert!(kv.transaction().when_holding(&lock).commit().await.unwrap().succeeded);
            drop(lock.release());
            kv.lock_with_ttl(name, LONG).await.unwrap().release_on_drop().release().await.unwrap();
            drop(kv.lock_with_ttl(name, LONG).await.unwrap());
            assert!(kv.try_lock(name, LONG, Duration::from_millis(200)).await.unwrap().is_none());
        }
    })
    .await;
}

#[simulated]
async fn watches_leases_and_locks_end_with_their_client_or_node() {
    with_cluster(1, async |nodes, client| {
        for (name, kv) in [("remote", client.kv()), ("own", nodes[0].kv())] {
            let (lease, lock) =
                (kv.lease(LONG).await.unwrap(), kv.lock_with_ttl(name, LONG).await.unwrap());
            let (rival, early) =
                (kv.grant_lease(LONG).await.unwrap(), kv.watch("none").await.unwrap());
            let ends = async |mut watch: octopii::kv::KeyWatch| {
                let end = loop {
                    match watch.next().await {
                        Some(Err(WatchError::Interrupted(_))) => {}
                        end => break end,
                    }
                };
                assert!(
                    matches!(&end, Some(Err(WatchError::Refused(s))) if s.code == Code::Unavailable),
                    "{end:?}"
                );
                assert!(watch.next().await.is_none());
            };
            let ending = async {
                let queue = format!("lock-queue/{name}/");
                let waiters =
                    async || futures_util::StreamExt::count(kv.list(&*queue).await.unwrap()).await;
                eventually("both waiters", async || waiters().await == 2).await;
                if name == "own" { nodes[0].shutdown().await } else { client.close().await }
            };
            let waits = async {
                tokio::join!(kv.lock_with_ttl(name, LONG), kv.lock_by_lease(name, rival, LONG))
            };
            let ((waiter, by_lease), ..) =
                tokio::join!(waits, ending, ends(early), lease.lost(), lock.lost());
            assert!(waiter.is_err() && by_lease.is_err(), "{waiter:?} {by_lease:?}");
            assert_eq!((lease.remaining(), lock.remaining()), (Duration::ZERO, Duration::ZERO));
            ends(kv.watch("none").from(1).await.unwrap()).await;
            assert!(
                kv.put("key", "").await.is_err()
                    && kv.get("key").await.is_err()
                    && kv.list("").await.is_err()
            );
            assert!(kv.renew_lease(rival).await.is_err() && lock.release().await.is_err());
        }
    }).await;
}

#[test]
fn handles_keep_their_runtime_alive() {
    let (runtime, (configs, _dirs)) = (OctopiiRuntime::new(2), configs(1, 100_000));
    let authority = ClusterAuthority::generate().unwrap();
    let test = async {
        let identity = IdentitySource::Identity(authority.issue(1).unwrap());
        let config = Config { identity, ..configs[0].clone() };
        let node = OctopiiNode::start(config, &OctopiiRuntime::new(1)).await.unwrap();
        let client = || {
            let identity = authority.issue_as(9, PeerRole::Operator).unwrap();
            Client::new(&OctopiiRuntime::new(1), &identity, [node.local_addr()], LONG).unwrap()
        };
        let kv = client().kv();
        for key in 0..8 {
            kv.put([key], vec![key; 700_000]).await.unwrap();
        }
        let remote = client().kv().list("").await.unwrap();
        let mut backup = client().backup().await.unwrap();
        assert_eq!(
            futures_util::TryStreamExt::try_collect::<Vec<_>>(remote).await.unwrap().len(),
            8
        );
        while backup.next().await.unwrap().is_some() {}

        let mut own = node.kv().list("").await.unwrap();
        drop(node);
        assert_eq!(own.next().await.unwrap().unwrap().key, [0]);
    };
    runtime.block_on(async { timeout(Duration::from_secs(100), test).await.unwrap() });
}
