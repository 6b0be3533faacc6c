//! Tests of a client that meets several clusters.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use octopii::identity::{ClusterAuthority, PeerRole};
use octopii::internal::local_authority;
use octopii::kv::WatchError;
use octopii::raft::restore;
use octopii::rpc::Advice;
use octopii::vfs::RealVfs;
use octopii::{Client, Code, Config, IdentitySource, OctopiiNode, testing};
use octopii_testkit::simulated;

use crate::{SOON, fixture, soon};

/// Starts the first node of `like` with another data directory, and waits until its cluster has an
/// id.
async fn start(like: &Config, data_dir: &Path) -> OctopiiNode {
    let config = Config { data_dir: data_dir.to_owned(), ..like.clone() };
    let node = fixture::start(config).await.unwrap();
    fixture::upgrade(&node).await;
    node
}

fn client(like: &Config, nodes: &[SocketAddr], timeout: Duration) -> Client {
    let IdentitySource::LocalAuthority(dir) = &like.identity else { panic!() };
    let identity =
        local_authority(&RealVfs, dir).unwrap().issue_as(1 << 61, PeerRole::Client).unwrap();
    fixture::client(&identity, nodes.iter().copied(), timeout)
}

async fn backup(node: &OctopiiNode) -> Vec<u8> {
    let (mut backup, mut bytes) = (node.backup().await.unwrap(), Vec::new());
    while let Some(part) = backup.next().await.unwrap() {
        bytes.extend(part);
    }
    bytes
}

#[simulated]
async fn new_cluster_ends_watches_leases_and_locks_and_gets_no_command() {
    let configs = testing::configs(1);
    let home = tempfile::tempdir().unwrap();
    let first = start(&configs[0], &home.path().join("first")).await;
    let kv = client(&configs[0], &[first.local_addr()], SOON).kv();
    let (lease, lock) =
        (kv.lease(100 * SOON).await.unwrap(), kv.lock_with_ttl("job", 100 * SOON).await);
    let mut watch = kv.watch("key").await.unwrap();
    first.shutdown().await;

    let second = start(&configs[0], &home.path().join("second")).await;
    // The revisions begin again, so the id of a lease can return.
    assert_eq!(second.kv().grant_lease(SOON).await.unwrap(), lease.id());
    let ending = async {
        loop {
            match watch.next().await.unwrap() {
                Err(WatchError::Interrupted(_)) => {}
                Err(WatchError::Refused(status)) => break status,
                other => panic!("{other:?}"),
            }
        }
    };
    let refusal = soon("the watch", ending).await;
    let lock = lock.unwrap();
    soon("the lock", lock.lost()).await;
    assert!(!lock.release_checked().await.unwrap());
    let (renewal, put) = (kv.renew_lease(lease.id()).await, kv.put("key", "value").await);
    for status in
        [refusal, renewal.unwrap_err(), put.unwrap_err(), kv.list("").await.err().unwrap()]
    {
        assert_eq!(status.code, Code::FailedPrecondition, "{status}");
        assert!(status.message.contains("another cluster"), "{status}");
    }
    assert_eq!(second.kv().get("key").await.unwrap(), None);
    second.shutdown().await;
}

/// The manual advises terms for fencing.
#[simulated]
async fn term_of_a_restored_cluster_is_above_all_earlier_ones() {
    let configs = testing::configs(1);
    let home = tempfile::tempdir().unwrap();
    let start = async |name: &str| start(&configs[0], &home.path().join(name)).await;
    let first = start("first").await;
    let bytes = backup(&first).await;
    let mut highest = first.consensus_status().unwrap().term;
    first.shutdown().await;

    for name in ["second", "third"] {
        restore(&home.path().join(name), &mut &bytes[..]).unwrap();
        let restored = start(name).await;
        let term = restored.consensus_status().unwrap().term;
        assert!(term > highest, "the term has gone from {highest} to {term}");
        highest = term;
        restored.shutdown().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[simulated]
async fn client_follows_a_restore_but_not_a_cluster_that_was_restored_earlier() {
    let configs = testing::configs(1);
    let home = tempfile::tempdir().unwrap();
    let start = async |name: &str| start(&configs[0], &home.path().join(name)).await;
    let id = async |node: &OctopiiNode| {
        let asking = client(&configs[0], &[], SOON);
        let found = asking.rpc().call(node.local_addr(), "octopii.formation", &(), SOON).await;
        found.map(|found: octopii_raft::internal::Formation| found.id.unwrap()).unwrap()
    };
    let other = start("other").await;
    other.kv().put("key", "other").await.unwrap();
    let (other_id, bytes) = (id(&other).await, backup(&other).await);
    other.shutdown().await;
    for name in ["earlier", "later"] {
        restore(&home.path().join(name), &mut &bytes[..]).unwrap();
    }
    start("earlier").await.shutdown().await;

    let own = start("own").await;
    let kv = client(&configs[0], &[own.local_addr()], SOON).kv();
    kv.put("key", "own").await.unwrap();
    own.shutdown().await;

    let earlier = start("earlier").await;
    assert_eq!(id(&earlier).await, other_id);
    assert_eq!(kv.get("key").await.unwrap_err().code, Code::FailedPrecondition);
    earlier.shutdown().await;

    // For the client, this looks like the restore of a backup from before its cluster had an
    // id.
    let later = start("later").await;
    assert_eq!(kv.get("key").await.unwrap().unwrap(), b"other");
    later.shutdown().await;
}

#[simulated]
async fn client_does_not_return_to_the_cluster_from_before_a_restore() {
    let configs = testing::configs(1);
    let home = tempfile::tempdir().unwrap();
    let elsewhere = testing::configs(1);
    let old = start(&configs[0], &home.path().join("old")).await;
    let (old_addr, bytes) = (old.local_addr(), backup(&old).await);
    old.shutdown().await;
    restore(&home.path().join("new"), &mut &bytes[..]).unwrap();
    let like = Config { identity: configs[0].identity.clone(), ..elsewhere[0].clone() };
    let new = start(&like, &home.path().join("new")).await;
    let kv = client(&like, &[new.local_addr(), old_addr], Duration::from_secs(4)).kv();
    new.kv().put("key", "new").await.unwrap();
    assert_eq!(kv.get("key").await.unwrap().unwrap(), b"new");

    new.shutdown().await;
    let old = start(&configs[0], &home.path().join("old")).await;
    assert_eq!(kv.put("key", "lost").await.unwrap_err().code, Code::Unavailable);
    assert_eq!(old.kv().get("key").await.unwrap(), None);
    old.shutdown().await;
}

/// The client asks the operating system whether the other port is open, so the sockets are real.
#[tokio::test]
async fn empty_first_node_is_not_taken_for_the_cluster() {
    let lone = testing::configs(1);
    let real = fixture::cluster(2).await;
    fixture::upgrade(&real[0]).await;
    real[1].kv().put("key", "real").await.unwrap();
    let like = Config { identity: real.configs()[0].identity.clone(), ..lone[0].clone() };
    let impostor = start(&like, &like.data_dir).await;
    let nodes = [&impostor, &real[0]].map(OctopiiNode::local_addr);
    let kv = client(&like, &nodes, Duration::from_secs(4)).kv();
    assert_eq!(kv.get("key").await.unwrap().unwrap(), b"real");

    // One node of two does not prove that the cluster is gone, so this is an outage.
    real.shutdown().await;
    assert_eq!(kv.get("key").await.unwrap_err().code, Code::Unavailable);
    impostor.shutdown().await;
}

#[simulated]
async fn node_that_is_down_does_not_hide_a_rejected_certificate() {
    let configs = testing::configs(1);
    let silent = fixture::silent_socket();
    let other_authority = ClusterAuthority::generate().unwrap();
    let identity = other_authority.issue_as(1 << 61, PeerRole::Client).unwrap();
    let node = fixture::start(configs[0].clone()).await.unwrap();
    let nodes = [node.local_addr(), silent.local_addr().unwrap()];
    let client = fixture::client(&identity, nodes, SOON);

    let error = client.query("x".into()).await.unwrap_err();
    assert!(error.message.contains("certificate"), "{error}");
    assert!(error.message.contains("no answer from"), "{error}");
    // The silent node may accept the certificate when it is back.
    assert_eq!(error.code, Code::Unavailable);
    assert_eq!(error.advice, Advice::Default);
}
