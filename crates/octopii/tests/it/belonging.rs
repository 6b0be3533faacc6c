//! Tests of a client that meets several clusters.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use octopii::identity::{ClusterAuthority, PeerRole, local_authority};
use octopii::kv::WatchError;
use octopii::raft::restore;
use octopii::rpc::Advice;
use octopii::vfs::RealVfs;
use octopii::{Client, Code, Config, IdentitySource, OctopiiNode, OctopiiRuntime, testing};

use crate::{SOON, soon};

/// Starts the first node of `like` with another data directory, and waits until its cluster has an
/// id.
async fn start(like: &Config, data_dir: &Path, runtime: &OctopiiRuntime) -> OctopiiNode {
    let config = Config { data_dir: data_dir.to_owned(), ..like.clone() };
    let node = OctopiiNode::start(config, runtime).await.unwrap();
    soon("the upgrade", async { while node.upgrade().await.is_err() {} }).await;
    node
}

fn client(
    like: &Config,
    nodes: &[SocketAddr],
    timeout: Duration,
    runtime: &OctopiiRuntime,
) -> Client {
    let IdentitySource::LocalAuthority(dir) = &like.identity else { panic!() };
    let identity =
        local_authority(&RealVfs, dir).unwrap().issue_as(1 << 61, PeerRole::Client).unwrap();
    Client::new(runtime, &identity, nodes, timeout).unwrap()
}

async fn backup(node: &OctopiiNode) -> Vec<u8> {
    let (mut backup, mut bytes) = (node.backup().await.unwrap(), Vec::new());
    while let Some(part) = backup.next().await.unwrap() {
        bytes.extend(part);
    }
    bytes
}

#[test]
fn new_cluster_ends_watches_leases_and_locks_and_gets_no_command() {
    let (runtime, configs, home) =
        (OctopiiRuntime::new(2), testing::configs(1), tempfile::tempdir().unwrap());
    runtime.block_on(async {
        let first = start(&configs[0], &home.path().join("first"), &runtime).await;
        let kv = client(&configs[0], &[first.local_addr()], SOON, &runtime).kv();
        let (lease, lock) =
            (kv.lease(100 * SOON).await.unwrap(), kv.lock_with_ttl("job", 100 * SOON).await);
        let mut watch = kv.watch("key").await.unwrap();
        first.shutdown().await;

        let second = start(&configs[0], &home.path().join("second"), &runtime).await;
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
    });
}

#[test]
fn client_follows_a_restore_but_not_a_cluster_that_was_restored_earlier() {
    let (runtime, configs, home) =
        (OctopiiRuntime::new(2), testing::configs(1), tempfile::tempdir().unwrap());
    runtime.block_on(async {
        let start = async |name: &str| start(&configs[0], &home.path().join(name), &runtime).await;
        let id = async |node: &OctopiiNode| {
            let asking = client(&configs[0], &[], SOON, &runtime);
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
        let kv = client(&configs[0], &[own.local_addr()], SOON, &runtime).kv();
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
    });
}

#[test]
fn client_does_not_return_to_the_cluster_from_before_a_restore() {
    let (runtime, configs, home) =
        (OctopiiRuntime::new(2), testing::configs(1), tempfile::tempdir().unwrap());
    let elsewhere = testing::configs(1);
    runtime.block_on(async {
        let old = start(&configs[0], &home.path().join("old"), &runtime).await;
        let (old_addr, bytes) = (old.local_addr(), backup(&old).await);
        old.shutdown().await;
        restore(&home.path().join("new"), &mut &bytes[..]).unwrap();
        let like = Config { identity: configs[0].identity.clone(), ..elsewhere[0].clone() };
        let new = start(&like, &home.path().join("new"), &runtime).await;
        let kv =
            client(&like, &[new.local_addr(), old_addr], Duration::from_secs(4), &runtime).kv();
        new.kv().put("key", "new").await.unwrap();
        assert_eq!(kv.get("key").await.unwrap().unwrap(), b"new");

        new.shutdown().await;
        let old = start(&configs[0], &home.path().join("old"), &runtime).await;
        assert_eq!(kv.put("key", "lost").await.unwrap_err().code, Code::Unavailable);
        assert_eq!(old.kv().get("key").await.unwrap(), None);
        old.shutdown().await;
    });
}

#[test]
fn empty_first_node_is_not_taken_for_the_cluster() {
    let (runtime, lone) = (OctopiiRuntime::new(2), testing::configs(1));
    runtime.block_on(async {
        let real = testing::cluster(2, &runtime).await.unwrap();
        soon("the upgrade", async { while real[0].upgrade().await.is_err() {} }).await;
        real[1].kv().put("key", "real").await.unwrap();
        let like = Config { identity: real.configs()[0].identity.clone(), ..lone[0].clone() };
        let impostor = start(&like, &like.data_dir, &runtime).await;
        let nodes = [&impostor, &real[0]].map(OctopiiNode::local_addr);
        let kv = client(&like, &nodes, Duration::from_secs(4), &runtime).kv();
        assert_eq!(kv.get("key").await.unwrap().unwrap(), b"real");

        // One node of two does not prove that the cluster is gone, so this is an outage.
        real.shutdown().await;
        assert_eq!(kv.get("key").await.unwrap_err().code, Code::Unavailable);
        impostor.shutdown().await;
    });
}

#[test]
fn node_that_is_down_does_not_hide_a_rejected_certificate() {
    let runtime = OctopiiRuntime::new(2);
    let configs = testing::configs(1);
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let other_authority = ClusterAuthority::generate().unwrap();
    let identity = other_authority.issue_as(1 << 61, PeerRole::Client).unwrap();
    runtime.block_on(async {
        let node = OctopiiNode::start(configs[0].clone(), &runtime).await.unwrap();
        let nodes = [node.local_addr(), silent.local_addr().unwrap()];
        let client = Client::new(&runtime, &identity, nodes, SOON).unwrap();

        let error = client.query("x".into()).await.unwrap_err();
        assert!(error.message.contains("certificate"), "{error}");
        assert!(error.message.contains("no answer from"), "{error}");
        // The silent node may accept the certificate when it is back.
        assert_eq!(error.code, Code::Unavailable);
        assert_eq!(error.advice, Advice::Default);
    });
}
