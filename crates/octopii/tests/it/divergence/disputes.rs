//! Two members differ, and no majority of the voters has decided between them.

use std::time::Duration;

use octopii::internal::Verdict;
use octopii::metrics::EventKind;
use octopii::testing;
use octopii_testkit::{DEADLINE, eventually, simulated};
use tokio::time::sleep;

use super::fixture::Program::{New, Old};
use super::fixture::{
    DivergingCluster, Storage, ann, assert_refused, has_event, has_event_with, try_start,
    until_diverged,
};
use crate::fixture::lead;

impl DivergingCluster {
    /// Starts three members. The third one has stopped in a dispute, and needs a snapshot.
    async fn with_third_in_a_dispute(storage: Storage) -> Self {
        let cluster = Self::start(storage, &[New, New, Old], 0).await;
        testing::partition([&cluster.nodes[1]], [&cluster.nodes[0], &cluster.nodes[2]]);
        cluster.nodes[0].propose("-ann").await.unwrap();
        eventually("the marker", async || cluster.state_file(2, "disputed").exists()).await;
        cluster.nodes[2].shutdown().await;
        testing::heal(&cluster.nodes[..2]);
        cluster.purge_the_log().await;
        cluster
    }

    /// Starts three members, and stops the third one before the other two begin to differ. It will
    /// need a snapshot.
    async fn with_third_behind_a_dispute() -> Self {
        let cluster = Self::start(Storage::Disk, &[New, Old, New], 0).await;
        assert_eq!(ann(&cluster.nodes[2]).await, "present");
        cluster.nodes[2].shutdown().await;
        cluster.purge_the_log().await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        sleep(Duration::from_secs(2)).await;
        cluster
    }

    /// Makes the first member purge the log that a stopped member needs. The leader keeps that log
    /// for a few seconds after the member's last answer.
    async fn purge_the_log(&self) {
        sleep(Duration::from_secs(5)).await;
        self.outlast_the_log(0).await;
        sleep(Duration::from_secs(5)).await;
    }

    async fn until_first_writes(&self) {
        eventually("a write", async || self.nodes[0].propose("+bob").await).await;
    }
}

#[simulated]
async fn members_give_no_answers_until_a_majority_decides() {
    let mut cluster = DivergingCluster::start(Storage::Disk, &[New, Old, Old], u64::MAX).await;
    cluster.nodes[2].shutdown().await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(3)).await;
    for node in &cluster.nodes[..2] {
        assert!(has_event(node, EventKind::Diverged));
        assert!(node.query(b"ann").await.is_err() && node.query_stale(0, b"ann").await.is_err());
        assert!(node.propose("+bob").await.is_err() && node.backup().await.is_err());
        assert!(node.check_ready(DEADLINE).await.is_err());
    }

    cluster.restart(2, New).await;
    until_diverged(&cluster.nodes[1]).await;
    assert_eq!(ann(&cluster.nodes[0]).await, "absent");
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
    assert!(cluster.nodes[0].query(b"ann").await.is_err());
    assert!(cluster.state_file(0, "disputed").exists());
}

#[simulated]
async fn member_that_differs_saves_its_state_once_a_majority_confirms_the_leader() {
    let mut cluster = DivergingCluster::with_third_in_a_dispute(Storage::Memory).await;
    // After their restarts, the others can no longer outvote the third member.
    cluster.restart(0, New).await;
    cluster.restart(1, New).await;
    cluster.restart(2, Old).await;
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
    assert_eq!(cluster.ann_in_saved_state(2).await, "present");
}

/// The leader has joined while the third member was down, so that member cannot call it.
#[simulated]
async fn member_that_differs_saves_its_state_before_it_copies_an_unknown_leader() {
    let mut cluster = DivergingCluster::with_third_in_a_dispute(Storage::Disk).await;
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

/// A copy would count as a vote for the state of whichever member happens to lead.
#[simulated]
async fn only_an_ordered_repair_copies_a_disputed_state() {
    let mut cluster = DivergingCluster::with_third_behind_a_dispute().await;
    cluster.nodes[0].shutdown().await;
    cluster.restart(2, New).await;
    sleep(Duration::from_secs(20)).await;
    assert!(cluster.nodes[2].query(b"ann").await.is_err());

    // The operator chooses the first member.
    cluster.nodes[1].shutdown().await;
    cluster.restart(0, New).await;
    sleep(Duration::from_secs(5)).await;
    std::fs::write(cluster.state_file(2, "repair"), "").unwrap();
    cluster.restart(2, New).await;
    assert!(has_event_with(&cluster.nodes[2], "will count as a vote for that state"));
    cluster.until_first_writes().await;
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
