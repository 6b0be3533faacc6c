//! Tests of a member that returns after an absence, over a bad link or with older data.

use std::path::Path;
use std::time::Duration;

use octopii_raft::RaftConfig;
use octopii_testkit::loopback::{self, Link};
use octopii_testkit::{eventually, simulated};
use octopii_transport::EventKind;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Node, disconnect, leader, reconnect};
use crate::snapshots::{check, compacting, fill, stop_until_snapshot_needed};

/// Lets a snapshot of the tests take 10 s or more.
fn slow_snapshots() -> RaftConfig {
    RaftConfig { snapshot_rate: 50_000, ..compacting() }
}

/// Returns the leader, the other follower, and the member that has just returned and needs a
/// snapshot.
async fn begin_snapshot(cluster: &mut Cluster, link: Link) -> (Node, Node, Node) {
    let (mut nodes, behind) = stop_until_snapshot_needed(cluster).await;
    let leading = nodes.remove(leader(&nodes).await);
    // The leader has applied entries after its latest snapshot.
    while leading.consensus.status().snapshot == leading.consensus.status().applied {
        leading.consensus.check_commit().await.unwrap();
    }
    loopback::set_link(leading.addr(), link);
    (leading, nodes.remove(0), cluster.start(behind).await)
}

fn has_snapshot(node: &Node) -> bool {
    node.consensus.status().snapshot > Some(20)
}

/// Each pause costs the leader its quorum, so openraft cancels its call. The repeated call asks for
/// a later snapshot than the one in transit.
#[simulated]
async fn snapshot_continues_after_pauses_of_its_receiver() {
    for mut cluster in [Cluster::new(slow_snapshots()), Cluster::in_memory(slow_snapshots())] {
        let (leading, other, back) = begin_snapshot(&mut cluster, Link::default()).await;
        other.stop().await;
        sleep(Duration::from_secs(2)).await;
        let in_transit = leading.consensus.status().snapshot;
        drop(leading.consensus.backup().await.unwrap());

        let begun = Instant::now();
        while !has_snapshot(&back) {
            assert!(begun.elapsed() < Duration::from_secs(40), "the snapshot never ends");
            disconnect(&leading, &back);
            sleep(Duration::from_millis(500)).await;
            reconnect(&leading, &back);
            sleep(Duration::from_secs(3)).await;
        }
        assert_eq!(back.consensus.status().snapshot, in_transit);
        assert!(leading.consensus.status().snapshot > in_transit);
        let events = leading.endpoint.monitor().events();
        assert!(events.iter().any(|event| event.kind == EventKind::Snapshot), "{events:?}");

        fill(&leading, 50..52).await;
        check(&back, 0..52).await;
        let reverted = leading.consensus.member_faults().reverted;
        assert!(reverted.is_empty(), "the member was credited with entries that it lacked");
    }
}

#[simulated]
async fn snapshot_behind_a_deep_queue_causes_no_election() {
    // 8, 4, 1 and 0.6 Mbit/s.
    for rate in [1_000_000, 500_000, 125_000, 75_000] {
        let mut cluster = Cluster::new(compacting());
        cluster.mtu = Some(1452);
        let link = Link { rate, queue: Duration::from_secs(5), ..Link::default() };
        let (mut nodes, behind) = stop_until_snapshot_needed(&mut cluster).await;
        let leading = nodes.remove(leader(&nodes).await);
        fill(&leading, 50..150).await;
        let term = leading.consensus.status().term;
        sleep(Duration::from_secs(1)).await;

        loopback::set_link(leading.addr(), link);
        let back = cluster.start(behind).await;
        eventually("the snapshot", async || has_snapshot(&back)).await;
        assert_eq!(back.consensus.status().term, term, "at {rate} bytes per second");
        assert_eq!(nodes[0].consensus.status().term, term, "at {rate} bytes per second");
    }
}

#[simulated]
async fn snapshot_ends_with_the_term_of_its_sender() {
    let mut cluster = Cluster::new(slow_snapshots());
    let (first, second, back) = begin_snapshot(&mut cluster, Link::default()).await;
    let sent = || {
        let connections = first.endpoint.connections().into_iter();
        connections.filter(|it| it.peer.node_id == back.id).map(|it| it.bytes_sent).sum::<u64>()
    };
    eventually("the transfer", async || sent() > 100_000).await;
    first.consensus.transfer_leader(second.id).await.unwrap();
    eventually("the next leader", async || second.consensus.is_leader()).await;

    let before = sent();
    eventually("the snapshot of the next leader", async || has_snapshot(&back)).await;
    assert!(sent() < before + 20_000, "the former leader has sent {} bytes", sent() - before);
}

#[simulated]
async fn member_that_has_lost_acknowledged_entries_is_reported_and_catches_up() {
    let (mut cluster, mut nodes) = Cluster::of_three(RaftConfig::default()).await;
    let leading = nodes.remove(leader(&nodes).await);
    let id = nodes[0].id;
    nodes.remove(0).stop().await;
    cluster.open_log(&cluster.dir_of(id)).await.close().unwrap();
    cluster.copy_files(id, Path::new("/copy"));

    let member = cluster.start(id).await;
    fill(&leading, 0..10).await;
    check(&member, 0..10).await;
    assert!(leading.consensus.member_faults().reverted.is_empty());
    member.stop().await;

    // Unlike a copy, a volume that is rolled back does not know of its loss.
    cluster.roll_back(id, Path::new("/copy"));
    let member = cluster.start(id).await;
    check(&member, 0..10).await;
    assert_eq!(leading.consensus.member_faults().reverted, [id].into());
    let events = leading.endpoint.monitor().events();
    assert_eq!(events.iter().filter(|event| event.kind == EventKind::Reverted).count(), 1);

    leading.consensus.remove(id).await.unwrap();
    assert!(leading.consensus.member_faults().reverted.is_empty());
}

/// One missing entry is enough, because the time counts, and not the number.
#[simulated]
async fn member_that_stores_nothing_has_not_caught_up() {
    let (mut cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    let leading = &nodes[leader(&nodes).await];
    // A later upgrade would be a further entry that the learner lacks.
    leading.consensus.upgrade().await.unwrap();
    let learner = cluster.start(4).await;
    leading.consensus.add_learner(4, learner.addr()).await.unwrap();
    learner.consensus.current_revision().await.unwrap();
    let behind = || leading.consensus.member_faults().behind.unwrap();
    assert!(behind().is_empty());

    learner.stop().await;
    leading.put("one", "entry").await.unwrap();
    eventually("the member is behind", async || behind() == [4].into()).await;
    let refusal = leading.consensus.promote_learner(4).await.unwrap_err().to_string();
    assert!(refusal.contains("learner 4 lags by 1 "), "{refusal}");

    let _learner = cluster.start(4).await;
    eventually("the member has caught up", async || behind().is_empty()).await;
}
