//! Tests of reads without the leader.

use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use octopii::raft::{KvQuery, KvResponse};
use octopii::{Code, ConsensusError, testing};
use octopii_testkit::simulated;
use tokio::time::{sleep, timeout};

use crate::fixture::{self, Numbers, replicas};

#[simulated]
async fn replica_answers_without_a_quorum_and_waits_for_a_revision() {
    let configs = testing::configs(3);
    let nodes = replicas::<Numbers>(&configs).await;
    let read = async |revision| nodes[2].read_stale(revision, |numbers| numbers.0.clone()).await;
    nodes[0].propose(1).await.unwrap();
    let first = nodes[0].current_revision().await.unwrap();
    assert_eq!(read(first).await.unwrap(), (first, vec![1]));

    testing::partition_replicas([&nodes[2]], &nodes);
    nodes[0].propose(2).await.unwrap();
    assert!(matches!(read(first + 1).await, Err(ConsensusError::Unreadable(_))));
    assert_eq!(read(0).await.unwrap(), (first, vec![1]));

    testing::heal_replicas(&nodes);
    assert_eq!(read(first + 1).await.unwrap(), (first + 1, vec![1, 2]));
    nodes[2].shutdown().await;
    assert!(matches!(read(0).await, Err(ConsensusError::Stopped(_))));
}

/// The reads fall between the commands of one entry.
#[tokio::test]
async fn revision_is_that_of_the_state() {
    let configs = testing::configs(1);
    let node = replicas::<Numbers>(&configs).await.remove(0);
    let empty = node.current_revision().await.unwrap();
    let reading = async {
        loop {
            let (revision, len) = node.read_stale(0, |numbers| numbers.0.len()).await.unwrap();
            assert_eq!(revision, empty + len as u64);
        }
    };
    tokio::select! {
        biased;
        replies = join_all((0..500).map(|n| node.propose(n))) => assert!(replies.iter().all(Result::is_ok)),
        () = reading => {}
    }
}

#[simulated]
async fn store_and_raw_queries_answer_without_a_quorum() {
    let cluster = fixture::cluster(3).await;
    let revision = cluster[0].kv().put("a", "1").await.unwrap();
    let stale = cluster[2].stale_kv(revision);
    assert_eq!(stale.get("a").await.unwrap(), (revision, Some(b"1".to_vec())));

    testing::partition([&cluster[2]], cluster.iter());
    let later = cluster[0].kv().put("b", "2").await.unwrap();
    assert_eq!(cluster[2].stale_kv(later).get("b").await.unwrap_err().code, Code::Unavailable);
    assert_eq!(stale.entry("b").await.unwrap(), (revision, None));
    let list = stale.list("").await.unwrap();
    assert_eq!(list.revision(), revision);
    assert_eq!(list.map_ok(|entry| entry.key).try_collect::<Vec<_>>().await.unwrap(), [b"a"]);

    let query = KvQuery::Get { key: "a".into() }.encode();
    let (_, answer) = cluster[2].query_stale(0, &query).await.unwrap();
    assert_eq!(KvResponse::decode(&answer).unwrap(), KvResponse::Value(Some(b"1".to_vec())));
}

#[simulated]
async fn changes_are_reported_until_the_node_is_removed() {
    let cluster = fixture::cluster(3).await;
    let before = cluster[2].current_revision().await.unwrap();
    timeout(Duration::from_secs(6), cluster[2].changed_since(before)).await.unwrap_err();
    let revision = cluster[0].kv().put("a", "1").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster[2].changed_since(before).await.unwrap(), revision);

    cluster[0].remove_member(3).await.unwrap();
    let ended = cluster[2].changed_since(u64::MAX).await;
    assert!(matches!(ended, Err(ConsensusError::Removed { .. })), "{ended:?}");
    assert_eq!(cluster[2].stale_kv(0).get("a").await.unwrap_err().code, Code::Unavailable);
}
