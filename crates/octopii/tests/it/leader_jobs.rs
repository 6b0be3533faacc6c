//! Tests of what a job needs that runs only on the leader.

use std::time::Duration;

use octopii::testing;
use octopii_testkit::{eventually, simulated};
use tokio::time::{sleep, timeout};

use crate::fixture::{Numbers, lead, replicas};
use crate::{SOON, soon};

#[simulated]
async fn slow_reader_gets_none_between_two_terms_of_one_leader() {
    let configs = testing::configs(3);
    let nodes = replicas::<Numbers>(&configs).await;
    let mut changes = nodes[0].leader_changes();
    assert_eq!(changes.next().await, Some(Some(1)));

    lead(&nodes[1]).await;
    nodes[1].propose(1).await.unwrap();
    lead(&nodes[0]).await;
    assert_eq!(soon("the end of the term", changes.next()).await, Some(None));
    assert_eq!(changes.next().await, Some(Some(1)));
}

#[simulated]
async fn silent_leader_ends_no_wait() {
    let configs = testing::configs(3);
    let nodes = replicas::<Numbers>(&configs).await;
    testing::partition_replicas([&nodes[0]], &nodes);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(nodes[0].wait_for_leader(Duration::from_secs(1)).await, None);
    assert_eq!(nodes[0].consensus_status().unwrap().leader, Some(1));

    testing::heal_replicas(&nodes);
    assert!(nodes[0].wait_for_leader(SOON).await.is_some());
}

/// Both commands are in one batch.
#[simulated]
async fn only_an_awaited_proposal_goes_to_the_next_leader() {
    let configs = testing::configs(3);
    let nodes = replicas::<Numbers>(&configs).await;
    testing::partition_replicas([&nodes[0]], &nodes);
    let giving_up = async {
        timeout(Duration::from_millis(100), nodes[0].propose(1)).await.unwrap_err();
        nodes[1].propose(2).await.unwrap();
        testing::heal_replicas(&nodes);
    };
    let ((), awaited) = tokio::join!(giving_up, nodes[0].propose(3));
    awaited.unwrap();
    assert_eq!(nodes[1].read(|numbers| numbers.0.clone()).await.unwrap(), [2, 3]);
}

#[simulated]
async fn crashed_leader_tells_nobody() {
    let configs = testing::configs(3);
    let nodes = replicas::<Numbers>(&configs).await;
    nodes[0].propose(1).await.unwrap();
    let watching = async {
        sleep(Duration::from_millis(100)).await;
        assert_eq!(nodes[1].consensus_status().unwrap().leader, Some(1));
        assert!(nodes[1].connections().iter().any(|peer| peer.remote == configs[0].bind));
    };
    tokio::join!(testing::crash(&nodes[0]), watching);
    eventually("a successor", async || nodes[1].is_leader() || nodes[2].is_leader()).await;
}
