//! Durability of revocations. A successful call means that the revocation is in force and stored,
//! even with disk errors and concurrent calls.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::eventually;
use octopii_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, Revocation, RevocationStore, RevocationSubject,
    RevokeError,
};

use crate::{endpoint, endpoint_with};

/// A disk that can be full or slow.
#[derive(Debug, Default)]
struct Disk {
    kept: Mutex<Vec<u8>>,
    is_full: Mutex<bool>,
    tries: Mutex<u32>,
    slow: Mutex<()>,
}

impl RevocationStore for Disk {
    fn store(&self, revocations: &[u8]) -> io::Result<()> {
        *self.tries.lock().unwrap() += 1;
        let _slow = self.slow.lock().unwrap();
        if *self.is_full.lock().unwrap() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        *self.kept.lock().unwrap() = revocations.to_vec();
        Ok(())
    }
}

impl Disk {
    fn set_full(&self, full: bool) {
        *self.is_full.lock().unwrap() = full;
    }

    fn kept(&self) -> Vec<u8> {
        self.kept.lock().unwrap().clone()
    }

    fn tries(&self) -> u32 {
        *self.tries.lock().unwrap()
    }
}

fn on(disk: &Arc<Disk>, authority: &ClusterAuthority, node: u64) -> Endpoint {
    let options = EndpointOptions {
        revocations: disk.kept(),
        revocation_store: Some(Arc::<Disk>::clone(disk)),
        ..EndpointOptions::default()
    };
    endpoint_with(authority, node, options)
}

fn is_not_kept(outcome: &Result<(), RevokeError>) -> bool {
    matches!(outcome, Err(RevokeError::NotStored(_)))
}

/// The second attempt finds no new revocation, but must not succeed before the first one is stored.
#[tokio::test]
async fn a_repeated_revoke_stores_what_failed_before() {
    let authority = ClusterAuthority::generate().unwrap();
    let disk = Arc::new(Disk::default());
    let node = on(&disk, &authority, 1);
    let word = authority.revoke(RevocationSubject::Node(7), 1).unwrap();
    disk.set_full(true);
    for _ in 0..2 {
        let outcome = node.revoke(&word).await;
        assert!(is_not_kept(&outcome), "{outcome:?}");
        // The revocation is in force despite the error.
        assert_eq!(node.revocations(), std::slice::from_ref(&word));
    }
    disk.set_full(false);
    node.revoke(&word).await.unwrap();
    assert_eq!(disk.kept(), word.to_bytes());
    // A stored revocation is not stored again.
    let tries = disk.tries();
    node.revoke(&word).await.unwrap();
    assert_eq!(disk.tries(), tries);
    // Nor are revocations that the endpoint loaded when it started.
    on(&disk, &authority, 2).revoke(&word).await.unwrap();
    assert_eq!(disk.tries(), tries);
}

#[tokio::test]
async fn only_stored_revocations_count_as_durable() {
    let authority = ClusterAuthority::generate().unwrap();
    let disk = Arc::new(Disk::default());
    let node = on(&disk, &authority, 1);
    let words = [7, 8].map(|id| authority.revoke(RevocationSubject::Node(id), 1).unwrap());
    node.revoke(&words[0]).await.unwrap();
    disk.set_full(true);
    assert!(is_not_kept(&node.revoke(&words[1]).await));
    assert_eq!(node.durable_revocations(), words[..1]);
    assert_eq!(on(&disk, &authority, 2).durable_revocations(), words[..1]);
    disk.set_full(false);
    node.revoke(&words[1]).await.unwrap();
    assert_eq!(node.durable_revocations(), words);
}

/// The node first receives the revocation from a peer, and fails to store it.
#[tokio::test]
async fn revoke_stores_a_received_revocation_that_failed_before() {
    let authority = ClusterAuthority::generate().unwrap();
    let disk = Arc::new(Disk::default());
    let (teller, node) = (endpoint(&authority, 1), on(&disk, &authority, 2));
    teller.connect(node.local_addr()).await.unwrap();
    disk.set_full(true);
    let word = authority.revoke(RevocationSubject::Node(7), 1).unwrap();
    teller.revoke(&word).await.unwrap();
    eventually("the node tries to store it", async || disk.tries() > 0).await;
    let outcome = node.revoke(&word).await;
    assert!(is_not_kept(&outcome), "{outcome:?}");
    disk.set_full(false);
    node.revoke(&word).await.unwrap();
    assert_eq!(disk.kept(), word.to_bytes());
}

/// The first call has put the revocation in force, but its write is still in progress.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_revoke_waits_for_the_store() {
    let authority = ClusterAuthority::generate().unwrap();
    let disk = Arc::new(Disk::default());
    let node = on(&disk, &authority, 1);
    let word = authority.revoke(RevocationSubject::Node(7), 1).unwrap();
    let revoke = || {
        let (node, word) = (node.clone(), word.clone());
        tokio::spawn(async move { node.revoke(&word).await })
    };
    // A separate thread holds the lock, because a task must not hold it across an await.
    let (hold, held) = (Arc::clone(&disk), Arc::new(Mutex::new(false)));
    let (release, wait) = std::sync::mpsc::channel::<()>();
    let is_held = Arc::clone(&held);
    let holding = std::thread::spawn(move || {
        let _slow = hold.slow.lock().unwrap();
        *is_held.lock().unwrap() = true;
        wait.recv().unwrap();
    });
    eventually("the disk is blocked", async || *held.lock().unwrap()).await;
    let first = revoke();
    eventually("the first write has started", async || disk.tries() == 1).await;
    let mut second = revoke();
    let early = tokio::time::timeout(Duration::from_millis(300), &mut second).await;
    assert!(early.is_err(), "returned before the revocation was stored: {early:?}");
    release.send(()).unwrap();
    first.await.unwrap().unwrap();
    second.await.unwrap().unwrap();
    assert_eq!((disk.kept(), disk.tries()), (word.to_bytes().to_vec(), 1));
    holding.join().unwrap();
}

/// Concurrent calls compete for the last free entry. One succeeds, and the others return an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_full_list_returns_an_error() {
    const FULL: u64 = 4096;
    let authority = ClusterAuthority::generate().unwrap();
    let word = |id, at| authority.revoke(RevocationSubject::Node(id), at).unwrap();
    let known: Vec<u8> = (1..FULL).flat_map(|id| word(id, 5).to_bytes()).collect();
    let options = EndpointOptions { revocations: known, ..EndpointOptions::default() };
    let node = endpoint_with(&authority, 1, options);
    let words: Vec<Revocation> = (0..16).map(|i| word(FULL + 10 + i, 5)).collect();
    let (go, ready) = tokio::sync::watch::channel(false);
    let revoking: Vec<_> = words
        .iter()
        .cloned()
        .map(|word| {
            let (node, mut ready) = (node.clone(), ready.clone());
            tokio::spawn(async move {
                ready.wait_for(|go| *go).await.unwrap();
                (node.revoke(&word).await, word)
            })
        })
        .collect();
    go.send(true).unwrap();
    let mut said = 0;
    for task in revoking {
        let (outcome, word) = task.await.unwrap();
        assert_eq!(outcome.is_ok(), node.revocations().contains(&word), "{outcome:?}");
        assert!(outcome.is_ok() || outcome == Err(RevokeError::Full), "{outcome:?}");
        said += u32::from(outcome.is_ok());
    }
    assert_eq!(said, 1);
    // Another revocation of the same subject needs no free entry.
    for at in [4, 5, 6] {
        node.revoke(&word(3, at)).await.unwrap();
    }
    assert_eq!(node.revoke(&word(1 << 40, 7)).await, Err(RevokeError::Full));
}

/// Revocations that have ended with their authority are removed from the disk. The node would
/// otherwise warn about them after a restart.
#[tokio::test]
async fn ended_revocations_are_removed_from_the_store() {
    let old = ClusterAuthority::generate().unwrap();
    let new = old.successor().unwrap();
    let disk = Arc::new(Disk::default());
    let node = on(&disk, &old.with_successor(&new).unwrap(), 1);
    let lasting = new.revoke(RevocationSubject::Node(7), 1).unwrap();
    let hash = new.issue(9).unwrap().hash();
    node.revoke(&lasting).await.unwrap();
    let ended = new.successor().unwrap();
    node.set_identity(&new.issue(1).unwrap().trusting(&ended).unwrap()).unwrap();
    node.revoke(&ended.revoke(RevocationSubject::Certificate(hash), 1).unwrap()).await.unwrap();
    assert_eq!(disk.kept().len(), 2 * Revocation::LEN);
    node.set_identity(&new.without_predecessors().issue(1).unwrap()).unwrap();
    eventually("only the lasting revocation is stored", async || disk.kept() == lasting.to_bytes())
        .await;
}
