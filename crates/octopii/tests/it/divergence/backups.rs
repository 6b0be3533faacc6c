//! Backups, restores and recoveries of a state that has diverged or is in dispute.

use std::time::Duration;

use octopii::internal::{BackupMark, restored_mark};
use octopii::metrics::EventKind;
use octopii::raft::{Recovery, RestoreError, RestoreOptions, restore, restore_with};
use octopii::{Config, testing};
use octopii_testkit::{eventually, simulated};
use tokio::time::sleep;

use super::fixture::Program::{New, Old};
use super::fixture::{
    DivergingCluster, Storage, ann, forced, has_event, has_event_with, is_diverged, try_start,
    until_diverged,
};
use crate::fixture::lead;

#[simulated]
async fn backup_of_a_diverged_state_says_so_until_its_restore() {
    let cluster = DivergingCluster::with_diverged_third(Storage::Disk).await;
    for (at, is_diverged) in [(0, false), (2, true)] {
        let (node, operator) = (&cluster.nodes[at], cluster.operator(&[at]));
        assert_eq!(node.backup().await.is_err(), is_diverged);
        assert_eq!(operator.backup().await.is_err(), is_diverged);
        assert_eq!(node.backup_with(forced()).await.unwrap().is_diverged(), is_diverged);
        assert_eq!(operator.backup_with(forced()).await.unwrap().is_diverged(), is_diverged);

        let (dir, backup) = (tempfile::tempdir().unwrap(), cluster.backup_through(&[at]).await);
        let restored = restore(dir.path(), &mut &backup[..]);
        assert_eq!(matches!(restored, Err(RestoreError::Doubtful)), is_diverged);
        restore_with(dir.path(), &mut &backup[..], &RestoreOptions::default().force()).unwrap();
        let mark = if is_diverged { BackupMark::Diverged } else { BackupMark::Unmarked };
        assert_eq!(restored_mark(dir.path()).unwrap(), Some(mark));
    }

    let in_memory = DivergingCluster::with_diverged_third(Storage::Memory).await;
    let dir = tempfile::tempdir().unwrap();
    restore(dir.path(), &mut &in_memory.backup_through(&[2]).await[..]).unwrap();
    assert_eq!(restored_mark(dir.path()).unwrap(), None);
}

#[simulated]
async fn backup_without_a_quorum_does_not_blame_the_network() {
    let cluster = DivergingCluster::with_diverged_third(Storage::Disk).await;
    cluster.nodes[0].shutdown().await;
    cluster.nodes[1].shutdown().await;
    let client = cluster.operator_with(&[2], Duration::from_secs(3));
    let error = client.backup_with(forced()).await.map(drop).unwrap_err();
    assert!(error.message.contains("quorum"), "{error}");
}

#[simulated]
async fn restore_and_recovery_know_of_a_dispute() {
    let mut cluster = DivergingCluster::start(Storage::Disk, &[New, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let backup = cluster.backup_through(&[1]).await;
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(restore(dir.path(), &mut &backup[..]), Err(RestoreError::Doubtful)));
    restore_with(dir.path(), &mut &backup[..], &RestoreOptions::default().force()).unwrap();
    assert_eq!(restored_mark(dir.path()).unwrap(), Some(BackupMark::Disputed));
    assert_eq!(cluster.ann_in_backup(&backup).await, "present");

    for node in &cluster.nodes {
        node.shutdown().await;
    }
    let mut recovery = Recovery::open(&cluster.configs[1].data_dir).unwrap();
    assert!(recovery.survivor().is_disputed);
    assert!(matches!(recovery.check(), Err(RestoreError::Doubtful)));
    recovery.force().commit().unwrap();
    cluster.restart(1, Old).await;
    assert!(!cluster.state_file(1, "disputed").exists());
}

#[simulated]
async fn diverged_survivor_can_be_recovered() {
    let mut cluster = DivergingCluster::start(Storage::Disk, &[New, Old, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    until_diverged(&cluster.nodes[0]).await;
    for node in &cluster.nodes {
        node.shutdown().await;
    }

    // The operator has tried a repair first.
    std::fs::write(cluster.state_file(0, "repair"), "").unwrap();
    assert!(!Recovery::open(&cluster.configs[1].data_dir).unwrap().survivor().is_diverged);
    let recovery = Recovery::open(&cluster.configs[0].data_dir).unwrap();
    assert!(recovery.survivor().is_diverged);
    recovery.force().commit().unwrap();
    cluster.restart(0, New).await;
    assert_eq!(ann(&cluster.nodes[0]).await, "absent");
    assert!(has_event_with(&cluster.nodes[0], "a recovery has made its state that of the cluster"));
    cluster.nodes[0].propose("+bob").await.unwrap();
}

/// A leader of an earlier release can make such a change.
#[simulated]
async fn only_voter_stays_diverged_until_a_recovery() {
    let mut cluster = DivergingCluster::start(Storage::Disk, &[New], u64::MAX).await;
    cluster.nodes[0].shutdown().await;
    std::fs::write(cluster.state_file(0, "diverged"), "1000000 1\n").unwrap();
    cluster.restart(0, New).await;
    sleep(Duration::from_secs(2)).await;
    assert!(is_diverged(&cluster.nodes[0]).await);

    cluster.nodes[0].shutdown().await;
    Recovery::open(&cluster.configs[0].data_dir).unwrap().force().commit().unwrap();
    cluster.restart(0, New).await;
    assert_eq!(ann(&cluster.nodes[0]).await, "present");
}

/// Both procedures make the revision jump, which the log does not show to a new member.
#[simulated]
async fn restore_and_recovery_raise_no_alarm() {
    for storage in [Storage::Disk, Storage::Memory] {
        let cluster = DivergingCluster::start(storage, &[New, New, New], u64::MAX).await;
        cluster.outlast_the_log(0).await;
        let backup = cluster.backup_through(&[0]).await;
        for node in &cluster.nodes {
            node.shutdown().await;
        }

        let restored = testing::configs(1);
        restore(&restored[0].data_dir, &mut &backup[..]).unwrap();
        grow_without_alarm(&restored[0], storage).await;

        Recovery::open(&cluster.configs[0].data_dir).unwrap().force().commit().unwrap();
        grow_without_alarm(&cluster.configs[0], storage).await;
    }
}

/// Starts the only member of a cluster, adds two empty nodes, and writes through all three.
async fn grow_without_alarm(first: &Config, storage: Storage) {
    let mut nodes = vec![try_start(first, storage, New).await.unwrap()];
    nodes[0].propose("+bob").await.unwrap();
    let empty = testing::configs(5);
    for config in &empty[3..] {
        let mut config = config.clone();
        config.identity = first.identity.clone();
        config.members.clear();
        let node = try_start(&config, storage, New).await.unwrap();
        nodes[0].add_learner(node.node_id(), config.bind).await.unwrap();
        assert_eq!(ann(&node).await, "present");
        eventually("the promotion", async || nodes[0].promote_learner(node.node_id()).await).await;
        nodes.push(node);
    }

    for node in &nodes {
        node.propose("+eve").await.unwrap();
    }
    sleep(Duration::from_secs(2)).await;
    for node in &nodes {
        assert!(!has_event(node, EventKind::Diverged), "{:?}", node.monitor().events());
        node.shutdown().await;
    }
}

#[simulated]
async fn second_state_with_the_same_revision_gets_its_own_backup() {
    for storage in [Storage::Disk, Storage::Memory] {
        let mut cluster = DivergingCluster::start(storage, &[Old, New, New], u64::MAX).await;
        for (command, backups) in [("!bob", 1), ("!eve", 2)] {
            // Only the first member applies the command, so the cluster's revision stays.
            lead(&cluster.nodes[0]).await;
            cluster.nodes[0].propose(command).await.unwrap();
            until_diverged(&cluster.nodes[0]).await;

            std::fs::write(cluster.state_file(0, "repair"), "").unwrap();
            cluster.restart(0, Old).await;
            ann(&cluster.nodes[0]).await;
            assert_eq!(cluster.saved_states(0).len(), backups);
        }
    }
}
