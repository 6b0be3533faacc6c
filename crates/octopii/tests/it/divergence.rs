//! Tests of members that skip a command, as during a careless rolling upgrade.

mod backups;
mod disputes;
mod fixture;

use std::time::Duration;

use octopii::metrics::EventKind;
use octopii::raft::ConsensusError;
use octopii::testing;
use octopii_testkit::{eventually, simulated};
use tokio::time::{Instant, sleep};

use self::fixture::Program::{New, Old};
use self::fixture::{
    DivergingCluster, Storage, ann, assert_refused, has_event, has_event_with, is_diverged,
    try_start, until_diverged,
};
use crate::evolution::assert_rejected;

/// The leader alone applies a new command, and the others cover their gap with snapshots.
#[simulated]
async fn outvoted_leader_stops_answering_until_its_repair() {
    for storage in [Storage::Disk, Storage::Memory] {
        let mut cluster = DivergingCluster::start(storage, &[New, Old, Old], u64::MAX).await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        let skipped = Instant::now();
        until_diverged(&cluster.nodes[0]).await;
        assert!(skipped.elapsed() < Duration::from_secs(1), "{:?}", skipped.elapsed());
        assert!(cluster.nodes.iter().all(|node| has_event(node, EventKind::Diverged)));
        let refused = cluster.nodes[0].query(b"ann").await;
        assert!(matches!(refused, Err(ConsensusError::Unreadable(_))), "{refused:?}");

        // It hands over, passes commands on, and still votes.
        cluster.outlast_the_log(0).await;
        assert!(!cluster.nodes[0].is_leader());
        let refusal = cluster.nodes[1].transfer_leader(1).await.unwrap_err().to_string();
        assert!(refusal.contains("node 1 has diverged"), "{refusal}");
        cluster.nodes[2].shutdown().await;
        cluster.nodes[1].propose("+bob").await.unwrap();

        // Without the third voter, only the marker on its disk says that it is outvoted.
        cluster.restart(0, New).await;
        assert!(is_diverged(&cluster.nodes[0]).await);
        cluster.restart(2, New).await;
        cluster.restart(1, New).await;
        sleep(Duration::from_secs(2)).await;
        assert!(is_diverged(&cluster.nodes[0]).await);

        let own = cluster.backup_through(&[0]).await;
        assert_eq!(cluster.ann_in_backup(&own).await, "absent");
        let of_majority = cluster.backup_through(&[0, 1]).await;
        assert_eq!(cluster.ann_in_backup(&of_majority).await, "present");

        std::fs::write(cluster.state_file(0, "repair"), "").unwrap();
        cluster.restart(0, New).await;
        for node in &cluster.nodes {
            assert_eq!(ann(node).await, "present");
            eventually("the end", async || has_event(node, EventKind::Converged)).await;
        }
        assert_eq!(cluster.ann_in_saved_state(0).await, "absent");
        assert!(!cluster.state_file(0, "repair").exists());
        assert!(!cluster.state_file(0, "diverged").exists());
    }
}

#[simulated]
async fn member_that_replays_the_command_with_the_new_program_agrees_again() {
    let mut cluster = DivergingCluster::start(Storage::Disk, &[New, New, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    until_diverged(&cluster.nodes[2]).await;
    assert_eq!(ann(&cluster.nodes[1]).await, "absent");

    cluster.restart(2, New).await;
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
}

#[simulated]
async fn state_is_saved_before_a_snapshot_of_the_leader_replaces_it() {
    for storage in [Storage::Disk, Storage::Memory] {
        let mut cluster = DivergingCluster::start(storage, &[New, New, Old], 0).await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        until_diverged(&cluster.nodes[2]).await;
        cluster.nodes[2].shutdown().await;
        sleep(Duration::from_secs(3)).await;
        cluster.outlast_the_log(0).await;
        sleep(Duration::from_secs(1)).await;

        cluster.restart(2, Old).await;
        assert_eq!(ann(&cluster.nodes[2]).await, "absent");
        assert_eq!(cluster.ann_in_saved_state(2).await, "present");
    }
}

#[simulated]
async fn second_skipped_command_does_not_end_the_divergence() {
    let mut cluster = DivergingCluster::start(Storage::Memory, &[New, New, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    until_diverged(&cluster.nodes[2]).await;
    assert_rejected(cluster.nodes[0].propose("!bob").await, &["unknown command"]);

    // The first restart replays both commands, and the second one finds them in a snapshot.
    for _ in 0..2 {
        cluster.restart(2, Old).await;
        cluster.outlast_the_log(0).await;
        sleep(Duration::from_secs(2)).await;
        assert!(is_diverged(&cluster.nodes[2]).await);
    }
}

#[simulated]
async fn removals_keep_the_good_state_unless_they_are_forced() {
    let mut cluster = DivergingCluster::with_diverged_third(Storage::Disk).await;
    assert_refused(cluster.nodes[0].remove_member(2).await, "node 3 has diverged");
    assert_refused(cluster.nodes[2].remove_member(1).await, "node 3 has diverged");

    // Without node 2, writes depend on node 3 anyway.
    cluster.nodes[1].shutdown().await;
    cluster.nodes[0].remove_member(2).await.unwrap();
    assert_refused(cluster.nodes[0].remove_member(1).await, "only good state");
    assert_eq!(ann(&cluster.nodes[0]).await, "absent");

    // The survivor serves even if it restarts before it has noticed the change.
    cluster.operator(&[2]).force_removal(1, None).await.unwrap();
    cluster.nodes[0].shutdown().await;
    cluster.restart(2, Old).await;
    assert_eq!(ann(&cluster.nodes[2]).await, "present");
    cluster.nodes[2].propose("+bob").await.unwrap();
    assert!(!cluster.state_file(2, "forced-voters").exists());
}

#[simulated]
async fn forced_removals_clear_the_mark_only_with_the_last_good_voter() {
    let cluster = DivergingCluster::with_diverged_third(Storage::Memory).await;
    let operator = cluster.operator(&[0]);
    operator.force_removal(2, None).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert!(is_diverged(&cluster.nodes[2]).await);

    operator.force_removal(1, None).await.unwrap();
    assert_eq!(ann(&cluster.nodes[2]).await, "present");
    assert!(has_event_with(&cluster.nodes[2], "a forced change of the voters has made its state"));
}

/// With its vote, the two faulty members would be the majority.
#[simulated]
async fn learner_with_the_same_fault_gets_no_vote() {
    let cluster = DivergingCluster::with_diverged_third(Storage::Disk).await;
    cluster.nodes[1].shutdown().await;
    cluster.nodes[0].remove_member(2).await.unwrap();

    let empty = testing::configs(4);
    let mut config = empty[3].clone();
    config.identity = cluster.configs[0].identity.clone();
    config.members.clear();
    let learner = try_start(&config, Storage::Disk, Old).await.unwrap();
    cluster.nodes[0].add_learner(4, config.bind).await.unwrap();
    eventually("the difference", async || has_event(&learner, EventKind::Diverged)).await;

    assert_refused(cluster.nodes[0].promote_learner(4).await, "only good state");
    assert_refused(cluster.nodes[0].replace_member(1, 4).await, "only good state");
    cluster.operator(&[0]).force_removal(3, Some(4)).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert!(!is_diverged(&cluster.nodes[0]).await);
}

#[simulated]
async fn diverged_member_reveals_no_revision_of_its_own() {
    let cluster = DivergingCluster::with_diverged_third(Storage::Disk).await;
    let diverged = &cluster.nodes[2];
    diverged.propose("+bob").await.unwrap();
    let revision = cluster.nodes[0].current_revision().await.unwrap();

    assert_eq!(diverged.applied_revision(), None);
    assert_eq!(diverged.cluster_revision().await.unwrap(), revision);
    let changed = diverged.changed_since(0).await;
    assert!(matches!(changed, Err(ConsensusError::Unreadable(_))), "{changed:?}");
}

#[simulated]
async fn diverged_member_serves_no_repair() {
    let cluster = DivergingCluster::start(Storage::Disk, &[New, Old, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    until_diverged(&cluster.nodes[0]).await;
    cluster.nodes[1].shutdown().await;
    cluster.nodes[2].shutdown().await;

    std::fs::write(cluster.state_file(2, "repair"), "").unwrap();
    let mut config = cluster.configs[2].clone();
    config.raft.bootstrap_timeout = Duration::from_secs(1);
    let error = try_start(&config, Storage::Disk, Old).await.unwrap_err().to_string();
    for part in ["cannot repair", "differs from that of a majority", "state/repair"] {
        assert!(error.contains(part), "{error}");
    }
}

#[simulated]
async fn leader_refuses_a_forwarded_command_that_its_program_rejects() {
    let cluster = DivergingCluster::start(Storage::Disk, &[Old, New, Old], u64::MAX).await;
    assert_rejected(cluster.nodes[1].propose("-ann").await, &["unknown command"]);
    sleep(Duration::from_secs(1)).await;
    for node in &cluster.nodes {
        assert_eq!(ann(node).await, "present");
        assert!(!has_event(node, EventKind::Diverged));
    }
}
