//! Two members differ, and no majority of the voters has decided between them.

use std::time::Duration;

use octopii::internal::Verdict;
use octopii::metrics::EventKind;
use octopii::testing;
use octopii_testkit::{eventually, simulated};
use tokio::time::sleep;

use super::fixture::Program::{self, New, Old};
use super::fixture::{
    DivergingCluster, Storage, ann, assert_refused, has_event, has_event_with, is_diverged,
    try_start, until_diverged,
};
use crate::fixture::lead;

impl DivergingCluster {
    /// Starts three members. The third one has restarted, and has refused a snapshot from the first
    /// one. The second one is cut off.
    async fn with_refused_snapshot(storage: Storage, programs: [Program; 3]) -> Self {
        let mut cluster = Self::start(storage, &programs, 0).await;
        // No majority may compare, so the third member stops as soon as it has skipped the command.
        testing::partition([&cluster.nodes[1]], [&cluster.nodes[0], &cluster.nodes[2]]);
        cluster.nodes[0].propose("-ann").await.unwrap();
        assert_eq!(ann(&cluster.nodes[2]).await, "present");
        cluster.nodes[2].shutdown().await;
        testing::heal(&cluster.nodes[..2]);
        cluster.purge_the_log().await;

        testing::partition([&cluster.nodes[1]], [&cluster.nodes[0], &cluster.nodes[2]]);
        // A running comparison can already have the answer of the second member.
        sleep(Duration::from_secs(5)).await;
        cluster.restart(2, programs[2]).await;
        cluster.until_third_refuses().await;
        cluster
    }

    /// Starts three members, and stops the third one before the other two begin to differ. It will
    /// need a snapshot. Only the first member is still running.
    async fn with_third_behind_a_dispute(third: Program) -> Self {
        let cluster = Self::start(Storage::Disk, &[New, Old, third], 0).await;
        assert_eq!(ann(&cluster.nodes[2]).await, "present");
        cluster.nodes[2].shutdown().await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        cluster.purge_the_log().await;
        cluster.nodes[1].shutdown().await;
        cluster
    }

    /// Makes the first member purge the log that a stopped member needs. The leader keeps that log
    /// for a few seconds after the member's last answer.
    async fn purge_the_log(&self) {
        sleep(Duration::from_secs(5)).await;
        self.outlast_the_log(0).await;
        sleep(Duration::from_secs(5)).await;
    }

    async fn until_third_refuses(&self) {
        let third = &self.nodes[2];
        eventually("the refusal", async || has_event_with(third, "refuses the snapshots")).await;
    }

    async fn until_first_writes(&self) {
        eventually("a write", async || self.nodes[0].propose("+bob").await).await;
    }
}

#[simulated]
async fn members_keep_answering_until_a_majority_decides() {
    let mut cluster = DivergingCluster::start(Storage::Disk, &[New, Old, Old], u64::MAX).await;
    cluster.nodes[2].shutdown().await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(3)).await;
    for (node, expected) in cluster.nodes.iter().zip(["absent", "present"]) {
        assert!(has_event(node, EventKind::Diverged));
        assert_eq!(node.query(b"ann").await.unwrap(), expected);
    }

    cluster.restart(2, New).await;
    until_diverged(&cluster.nodes[1]).await;
    assert!(!is_diverged(&cluster.nodes[0]).await);
}

#[simulated]
async fn removal_does_not_decide_a_dispute() {
    let cluster = DivergingCluster::start(Storage::Disk, &[New, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    for id in [1, 2] {
        assert_refused(cluster.nodes[0].remove_member(id).await, "differs from another member");
    }
    cluster.operator(&[0]).force_removal(2, None).await.unwrap();
}

/// The third voter is lost, or there is none.
#[simulated]
async fn repair_of_either_member_ends_a_dispute() {
    let cases = [(&[New, Old][..], 0, "present"), (&[New, Old, Old], 1, "absent")];
    for (programs, wrong, expected) in cases {
        let mut cluster = DivergingCluster::start(Storage::Disk, programs, u64::MAX).await;
        if let Some(third) = cluster.nodes.get(2) {
            third.shutdown().await;
        }
        cluster.nodes[0].propose("-ann").await.unwrap();
        assert_refused(cluster.nodes[0].remove_member(2).await, "differs from another member");
        sleep(Duration::from_secs(5)).await;

        std::fs::write(cluster.state_file(wrong, "repair"), "").unwrap();
        cluster.restart(wrong, programs[1 - wrong]).await;
        for node in &cluster.nodes[..2] {
            assert_eq!(ann(node).await, expected);
        }
        // Both transfers need the end of the dispute.
        lead(&cluster.nodes[1]).await;
        lead(&cluster.nodes[0]).await;
    }
}

/// The fifth voter is lost.
#[simulated]
async fn two_wrong_members_can_be_repaired_after_both_have_stopped() {
    let mut cluster =
        DivergingCluster::start(Storage::Disk, &[New, New, Old, Old, Old], u64::MAX).await;
    cluster.nodes[4].shutdown().await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(5)).await;

    cluster.nodes[1].shutdown().await;
    for wrong in [0, 1] {
        std::fs::write(cluster.state_file(wrong, "repair"), "").unwrap();
        cluster.restart(wrong, Old).await;
        assert_eq!(ann(&cluster.nodes[wrong]).await, "present");
    }
}

#[simulated]
async fn member_that_differs_gets_no_leadership() {
    for programs in [&[New, Old][..], &[New, Old, New]] {
        let cluster = DivergingCluster::start(Storage::Disk, programs, u64::MAX).await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        assert_refused(cluster.nodes[0].transfer_leader(2).await, "so it cannot lead");
    }
}

#[simulated]
async fn member_that_died_before_it_was_outvoted_can_be_removed() {
    let cluster = DivergingCluster::start(Storage::Disk, &[New, New, Old], u64::MAX).await;
    cluster.nodes[1].shutdown().await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    eventually("the difference", async || has_event(&cluster.nodes[0], EventKind::Diverged)).await;
    cluster.nodes[2].shutdown().await;

    let _second = try_start(&cluster.configs[1], Storage::Disk, New).await.unwrap();
    let operator = cluster.operator(&[0]);
    let members = operator.status_of(cluster.configs[0].bind).await.unwrap().members;
    eventually("the decision", async || {
        let report = operator.report_of(&cluster.configs[0].bind.into()).await.unwrap();
        Verdict::new(&members, &[], &[report], &|_| false).consistency.diverged == [3].into()
    })
    .await;
    eventually("the removal", async || cluster.nodes[0].remove_member(3).await).await;
}

#[simulated]
async fn diverged_voter_decides_no_dispute() {
    let mut cluster = DivergingCluster::with_diverged_third(Storage::Disk).await;
    cluster.restart(0, Old).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(ann(&cluster.nodes[0]).await, "present");
    assert!(cluster.state_file(0, "disputed").exists());
}

/// With a copy of the leader's state, the third member would outvote the second one.
#[simulated]
async fn member_that_differs_keeps_its_state_until_the_leader_is_outvoted() {
    for storage in [Storage::Disk, Storage::Memory] {
        let cluster = DivergingCluster::with_refused_snapshot(storage, [New, Old, Old]).await;
        testing::heal(&cluster.nodes);
        until_diverged(&cluster.nodes[0]).await;
        for node in &cluster.nodes[1..] {
            assert_eq!(ann(node).await, "present");
        }
    }
}

/// After their restarts, the two can no longer compare themselves.
#[simulated]
async fn member_that_differs_keeps_its_state_across_restarts() {
    let mut cluster = DivergingCluster::with_refused_snapshot(Storage::Disk, [New, Old, Old]).await;
    sleep(Duration::from_secs(5)).await;
    cluster.nodes[1].shutdown().await;
    cluster.nodes[2].shutdown().await;
    cluster.restart(0, New).await;
    cluster.restart(2, Old).await;
    cluster.until_third_refuses().await;

    cluster.restart(1, Old).await;
    sleep(Duration::from_secs(60)).await;
    assert!(!is_diverged(&cluster.nodes[1]).await);
    assert_eq!(ann(&cluster.nodes[1]).await, "present");
}

/// After its restart, the second member cannot compare itself with the third one.
#[simulated]
async fn member_that_differs_saves_its_state_once_a_majority_confirms_the_leader() {
    let mut cluster =
        DivergingCluster::with_refused_snapshot(Storage::Memory, [New, New, Old]).await;
    cluster.restart(1, New).await;
    testing::heal(&cluster.nodes);
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
    assert_eq!(cluster.ann_in_saved_state(2).await, "present");
}

/// The leader has joined while the third member was down, so that member cannot call it.
#[simulated]
async fn member_that_differs_saves_its_state_before_it_copies_an_unknown_leader() {
    let mut cluster = DivergingCluster::with_refused_snapshot(Storage::Disk, [New, New, Old]).await;
    eventually("the marker", async || cluster.state_file(2, "disputed").exists()).await;
    cluster.nodes[2].shutdown().await;
    // After their restarts, the others can no longer outvote the third member.
    cluster.restart(0, New).await;
    cluster.restart(1, New).await;

    let empty = testing::configs(4);
    let mut config = empty[3].clone();
    config.identity = cluster.configs[0].identity.clone();
    config.members.clear();
    let fourth = try_start(&config, Storage::Disk, New).await.unwrap();
    cluster.until_first_writes().await;
    cluster.nodes[0].add_learner(4, config.bind).await.unwrap();
    eventually("the promotion", async || cluster.nodes[0].promote_learner(4).await).await;
    lead(&fourth).await;

    cluster.restart(2, Old).await;
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
    assert_eq!(cluster.ann_in_saved_state(2).await, "present");
}

/// Each attempt sends this state in full, because a state in memory has only one segment.
#[simulated]
async fn leader_pauses_after_a_refused_snapshot() {
    let cluster = DivergingCluster::with_refused_snapshot(Storage::Memory, [New, Old, Old]).await;
    let sent = async || cluster.nodes[0].metrics().await.transfers.sent.completed;
    let before = sent().await;
    sleep(Duration::from_secs(70)).await;
    let attempts = sent().await - before;
    assert!((1..=4).contains(&attempts), "{attempts} attempts");
}

#[simulated]
async fn member_that_has_refused_a_snapshot_catches_up_after_its_repair() {
    let mut cluster = DivergingCluster::with_refused_snapshot(Storage::Disk, [New, Old, Old]).await;
    cluster.nodes[1].shutdown().await;
    std::fs::write(cluster.state_file(2, "repair"), "").unwrap();
    cluster.restart(2, New).await;
    assert!(has_event_with(&cluster.nodes[2], "will count as a vote for that state"));
    cluster.until_first_writes().await;
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
}

/// The third member has never learnt that it differs.
#[simulated]
async fn member_that_cannot_compare_saves_its_state_before_it_copies_a_disputed_one() {
    let mut cluster = DivergingCluster::with_third_behind_a_dispute(Old).await;
    cluster.restart(0, New).await;
    cluster.restart(2, Old).await;
    cluster.until_first_writes().await;
    assert!(has_event_with(&cluster.nodes[2], "too far behind to compare itself"));
    assert_eq!(cluster.ann_in_saved_state(2).await, "present");
}

/// An earlier backup could take the disk space that the snapshot needs.
#[simulated]
async fn member_that_cannot_compare_saves_its_state_only_after_the_last_segment() {
    let mut cluster = DivergingCluster::with_third_behind_a_dispute(Old).await;
    cluster.configs[0].raft.snapshot_rate = 100;
    cluster.restart(0, New).await;
    cluster.restart(2, Old).await;
    let third = &cluster.nodes[2];
    eventually("the warning", async || has_event_with(third, "too far behind to compare")).await;
    sleep(Duration::from_secs(1)).await;
    assert!(cluster.saved_states(2).is_empty());

    cluster.until_first_writes().await;
    assert_eq!(cluster.ann_in_saved_state(2).await, "present");
}

#[simulated]
async fn member_that_cannot_compare_catches_up_although_its_backup_fails() {
    let mut cluster = DivergingCluster::with_third_behind_a_dispute(Old).await;
    cluster.nodes[0].shutdown().await;
    cluster.restart(2, Old).await;
    // The backup cannot create its temporary file.
    std::fs::create_dir(cluster.state_file(2, "diverged.tmp")).unwrap();

    cluster.restart(0, New).await;
    cluster.until_first_writes().await;
    assert!(has_event_with(&cluster.nodes[2], "too far behind to compare itself"));
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
    assert!(cluster.saved_states(2).is_empty());
}

/// The third member was behind before the difference arose.
#[simulated]
async fn two_good_voters_regain_their_quorum_in_a_dispute() {
    let mut cluster = DivergingCluster::with_third_behind_a_dispute(New).await;
    assert!(cluster.state_file(0, "disputed").exists());
    cluster.restart(2, New).await;
    cluster.until_first_writes().await;
    assert!(has_event_with(&cluster.nodes[0], "so it receives a snapshot"));
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
}

/// The majority has decided, although the third member has never learnt it.
#[simulated]
async fn member_that_died_with_a_difference_prevents_no_snapshot() {
    let mut cluster = DivergingCluster::start(Storage::Disk, &[New, New, Old], 0).await;
    testing::partition([&cluster.nodes[1]], [&cluster.nodes[2]]);
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(5)).await;
    cluster.nodes[1].shutdown().await;
    cluster.purge_the_log().await;
    cluster.nodes[2].shutdown().await;

    cluster.restart(1, New).await;
    assert_eq!(ann(&cluster.nodes[1]).await, "absent");
}
