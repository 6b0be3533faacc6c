//! Figures, events and readiness belong to one node, and agree with what happened.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use octopii::identity::{ClusterAuthority, RevocationSubject};
use octopii::internal::Verdict;
use octopii::metrics::{EventKind, Metrics, NotReady};
use octopii::rpc::{Context, Router};
use octopii::vfs::{RealVfs, Vfs};
use octopii::{Bytes, Code, Config, IdentitySource, OctopiiNode, Status, testing};
use octopii_testkit::{eventually, simulated};
use octopii_vfs::VfsLayer;

use crate::fixture;

const LONG: Duration = Duration::from_secs(60);

/// Waits until the figures of `node` satisfy a condition, and returns them.
async fn metrics_when(node: &OctopiiNode, condition: impl Fn(&Metrics) -> bool) -> Metrics {
    eventually("the figures", async || {
        let metrics = node.metrics().await;
        if condition(&metrics) { Ok(metrics) } else { Err(metrics) }
    })
    .await
}

/// Waits for an event that contains `text`.
async fn event(node: &OctopiiNode, kind: EventKind, text: &str) {
    eventually(&format!("{kind:?}: {text}"), async || {
        let events = node.monitor().events();
        let is_found =
            events.iter().any(|event| event.kind == kind && event.message.contains(text));
        if is_found { Ok(()) } else { Err(events) }
    })
    .await;
}

fn without_consensus(home: &tempfile::TempDir, name: &str) -> Config {
    Config { consensus: false, ..crate::config(home.path(), name) }
}

#[simulated]
async fn calls_and_limits_are_counted_by_the_node_that_serves() {
    let home = tempfile::tempdir().unwrap();
    let mut router = Router::new();
    router.register("sleep", |_: Context, _: Vec<u8>| async {
        tokio::time::sleep(Duration::from_millis(30)).await;
        Ok(())
    });
    router.register("fail", |_: Context, _: Vec<u8>| async {
        Err::<(), _>(Status::new(Code::NotFound, "no"))
    });
    let mut config = without_consensus(&home, "server");
    config.rpc.max_request = 1 << 20;
    let server = fixture::builder(config).router(router).start(&fixture::runtime()).await.unwrap();
    let client = fixture::start(without_consensus(&home, "client")).await.unwrap();
    let peer = client.connect(server.local_addr()).await.unwrap();
    let call = async |method, len| peer.call::<_, ()>(method, &vec![0u8; len], LONG).await;
    // The first calls also exchange their types.
    call("sleep", 1).await.unwrap();
    call("fail", 1).await.unwrap_err();
    let before = metrics_when(&server, |now| now.calls.active == 0).await;
    assert_eq!(before.limit_hits["request_size"], 0);

    // Small calls use a lane, and large ones a stream of their own.
    for len in [1, 500_000] {
        call("sleep", len).await.unwrap();
        call("fail", len).await.unwrap_err();
    }
    call("sleep", 2 << 20).await.unwrap_err();
    let after = metrics_when(&server, |now| now.calls.active == 0).await;
    assert_eq!(
        (after.calls.total - before.calls.total, after.calls.failed - before.calls.failed),
        (4, 2)
    );
    assert_eq!(after.calls.latency.count(), after.calls.total);
    assert!(after.calls.latency.sum() - before.calls.latency.sum() >= Duration::from_millis(60));
    assert_eq!(after.limit_hits["request_size"], 1);

    let other = client.metrics().await;
    assert_eq!((other.calls.total, other.limit_hits.values().sum::<u64>()), (0, 0));
    assert_eq!(server.check_ready(LONG).await, Ok(()));
    server.shutdown().await;
    assert_eq!(server.check_ready(LONG).await, Err(NotReady::ShuttingDown));
}

#[simulated]
async fn transfers_show_their_progress_and_count_once() {
    let home = tempfile::tempdir().unwrap();
    let sender = fixture::start(without_consensus(&home, "sender")).await.unwrap();
    let receiver = fixture::start(without_consensus(&home, "receiver")).await.unwrap();
    let (to, site) = (receiver.local_addr(), home.path().join("site"));
    fs::create_dir(&site).unwrap();
    fs::write(site.join("small"), [1; 1000]).unwrap();
    fs::write(site.join("large"), vec![2; 3 << 20]).unwrap();
    // The second transfer finds both files unchanged, and a dry run is no transfer.
    sender.transfer(&site, to).await.unwrap();
    sender.transfer(&site, to).await.unwrap();
    sender.transfer(&site, to).dry_run().await.unwrap();
    sender.transfer(Bytes::from(vec![3; 500]), to).name("memory").await.unwrap();
    let (sent, received) = (sender.metrics().await.transfers, receiver.metrics().await.transfers);
    assert_eq!((sent.sent.completed, sent.sent.failed, sent.sent.bytes), (3, 0, (3 << 20) + 1500));
    assert_eq!((received.received, received.sent), (sent.sent, sent.received));

    let slow = sender
        .transfer(Bytes::from(vec![4; 8 << 20]), to)
        .name("<b>\x1b")
        .compress(None)
        .rate_limit(1 << 20);
    let is_running =
        |now: &Metrics| now.transfers.running.iter().any(|transfer| transfer.bytes > 0);
    let seen = tokio::select! {
        ended = slow.into_future() => panic!("{ended:?}"),
        seen = async { [metrics_when(&receiver, is_running).await, metrics_when(&sender, is_running).await] } => seen,
    };
    for (metrics, is_incoming) in seen.iter().zip([true, false]) {
        let [transfer] = &metrics.transfers.running[..] else { panic!("{metrics:?}") };
        assert_eq!((transfer.is_incoming, transfer.total), (is_incoming, Some(8 << 20)));
        assert_eq!(transfer.name.as_deref(), Some(r"<b>\u{1b}"));
    }
    metrics_when(&sender, |now| now.transfers.running.is_empty() && now.transfers.sent.failed == 1)
        .await;
    metrics_when(&receiver, |now| {
        now.transfers.running.is_empty() && now.transfers.received.failed == 1
    })
    .await;
}

#[simulated]
async fn a_cluster_reports_its_leader_its_quorum_and_its_members() {
    let cluster = fixture::cluster(3).await;
    for node in cluster.iter() {
        event(node, EventKind::Elected, "is the leader in term").await;
        event(
            node,
            EventKind::Joined,
            &format!("node {} has joined the cluster as a voter", node.node_id()),
        )
        .await;
    }
    cluster[0].kv().put("key", "value").await.unwrap();
    cluster[0].kv().get("key").await.unwrap();
    let has_served = |now: &Metrics| {
        let stats = &now.consensus.as_ref().unwrap().stats;
        stats.has_quorum
            && stats.queries.latency.count() > 0
            && stats.syncs.count() > 0
            && now.disk.is_some()
    };
    let metrics = metrics_when(&cluster[0], has_served).await;
    assert!(
        metrics.disk.is_some_and(|disk| disk.data_free > Some(0) && disk.log.unwrap().syncs > 0)
    );
    let proposals = metrics.consensus.unwrap().stats.proposals;
    assert_eq!((proposals.latency.count(), proposals.failed), (1, 0));
    assert!((Duration::from_micros(1)..LONG).contains(&proposals.latency.sum()));
    assert_eq!(cluster[1].metrics().await.consensus.unwrap().stats.proposals.latency.count(), 0);
    assert_eq!(cluster[1].check_ready(LONG).await, Ok(()));

    cluster[1].shutdown().await;
    cluster[2].shutdown().await;
    let survivor = &cluster[0];
    metrics_when(survivor, |now| !now.consensus.as_ref().unwrap().stats.has_quorum).await;
    event(survivor, EventKind::QuorumLost, "need 2 of 3 voters").await;
    assert_eq!(survivor.check_ready(LONG).await, Err(NotReady::NoQuorum));

    let config = &cluster.configs()[1];
    let returned = fixture::start(config.clone()).await.unwrap();
    event(survivor, EventKind::QuorumRestored, "").await;
    // Only the leader that has missed a member reports its return.
    fixture::lead(survivor).await;
    let term = survivor.consensus_status().unwrap().term;
    eventually("the leader misses node 3 in this term", async || {
        let events = survivor.monitor().events();
        let election = format!("node 1 is the leader in term {term}");
        let mut later = events.iter().skip_while(|event| event.message != election);
        later.any(|event| {
            event.kind == EventKind::Unreachable && event.message.starts_with("node 3 at")
        })
    })
    .await;
    let last = fixture::start(cluster.configs()[2].clone()).await.unwrap();
    event(&last, EventKind::CaughtUp, "node 3 has caught up").await;
    event(survivor, EventKind::CaughtUp, "node 3 has caught up").await;
    survivor.remove_member(3).await.unwrap();
    event(survivor, EventKind::Removed, "node 3 has been removed").await;
    event(&last, EventKind::Removed, "node 3 has been removed").await;
    assert_eq!(last.check_ready(LONG).await, Err(NotReady::Removed));
    for node in [survivor, &returned, &last] {
        node.shutdown().await;
    }
}

/// A disk with the free space that a test sets.
#[derive(Debug)]
struct FreeSpace(AtomicU64);

impl VfsLayer for FreeSpace {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, _: &std::path::Path) -> io::Result<u64> {
        Ok(self.0.load(Ordering::Relaxed))
    }
}

#[simulated]
async fn a_full_disk_and_a_revocation_are_events() {
    let home = tempfile::tempdir().unwrap();
    let (configs, disk) = (testing::configs(1), Arc::new(FreeSpace(AtomicU64::new(100 << 20))));
    let node = fixture::builder(configs[0].clone())
        .vfs(disk.clone())
        .start(&fixture::runtime())
        .await
        .unwrap();
    event(&node, EventKind::DiskLow, "room for only").await;
    node.kv().put("key", "value").await.unwrap();
    node.upgrade().await.unwrap();
    disk.0.store(1 << 20, Ordering::Relaxed);
    event(&node, EventKind::DiskLow, "refuses writes").await;
    node.kv().put("key", "other").await.unwrap_err();
    let metrics = metrics_when(&node, |now| now.disk.is_some()).await;
    assert_eq!(
        (metrics.limit_hits["store_space"], metrics.disk.unwrap().data_free),
        (1, Some(1 << 20))
    );
    assert_eq!(metrics.consensus.unwrap().stats.store_room, Some(0));
    let (status, report) = metrics.answers;
    let verdict = Verdict::new(&status.members, &[&status], &[report], &|_| false);
    assert!(
        verdict.warnings[0].starts_with("the store refuses writes: the disk of node 1"),
        "{verdict:?}"
    );
    assert_eq!(verdict.full, [1].into());
    assert_eq!(node.check_ready(LONG).await, Ok(()));
    disk.0.store(1 << 40, Ordering::Relaxed);
    event(&node, EventKind::DiskRecovered, "").await;
    node.shutdown().await;

    let authority = ClusterAuthority::generate().unwrap();
    let identity = IdentitySource::Identity(authority.issue(1).unwrap());
    let node = fixture::start(Config { identity, ..Config::new(home.path()) }).await.unwrap();
    assert_eq!(node.check_ready(LONG).await, Err(NotReady::NoMember));
    node.revoke(&authority.revoke(RevocationSubject::Node(9), 1).unwrap()).await.unwrap();
    event(&node, EventKind::Revoked, "node 9 was revoked").await;
    assert_eq!(node.metrics().await.revocations, 1);
    node.shutdown().await;
}
