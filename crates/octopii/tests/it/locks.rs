//! Tests of renewals and of the queues of locks.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::{join_all, try_join_all};
use octopii::{Code, Kv, OctopiiNode, testing};
use octopii_raft::{
    DiskStateMachine, KvCommand, KvStore, MachineError, Rejected, StateView, StateWriter,
};
use octopii_testkit::{eventually, loopback, simulated};
use tokio::time::Instant;

use crate::fixture;
use crate::kv::with_cluster;

const LONG: Duration = Duration::from_secs(3600);

/// Waits until the lock has `count` waiters, and returns their leases.
async fn waiters(kv: &Kv, name: &str, count: usize) -> Vec<u64> {
    eventually("the waiters", async || {
        let list = kv.list(&*format!("lock-queue/{name}/0")).await.unwrap();
        let leases: Vec<_> = list.map_ok(|entry| entry.lease.unwrap()).try_collect().await.unwrap();
        if leases.len() == count { Ok(leases) } else { Err(leases) }
    })
    .await
}

async fn upgrade(nodes: &[OctopiiNode]) {
    for node in nodes {
        fixture::upgrade(node).await;
    }
}

#[simulated]
async fn renewals_need_no_command() {
    with_cluster(3, async |nodes, client| {
        upgrade(nodes).await;
        let kv = client.kv();
        let leases = try_join_all((0..100).map(|_| kv.grant_lease(LONG))).await.unwrap();
        for kv in nodes.iter().map(OctopiiNode::kv).chain([client.kv()]) {
            let before = kv.revision().await.unwrap();
            try_join_all(leases.iter().map(|lease| kv.renew_lease(*lease))).await.unwrap();
            assert_eq!(kv.revision().await.unwrap(), before);
        }
        kv.revoke_lease(leases[0]).await.unwrap();
        let renewed =
            join_all([leases[0], leases[1], 0, u64::MAX].map(|lease| kv.renew_lease(lease))).await;
        let codes: Vec<_> =
            renewed.into_iter().map(|renewed| renewed.err().map(|status| status.code)).collect();
        let ended = Some(Code::FailedPrecondition);
        assert_eq!(codes, [ended, None, ended, ended]);
    })
    .await;
}

#[simulated]
async fn waiters_get_the_lock_in_order_with_one_command_each() {
    with_cluster(1, async |nodes, client| {
        upgrade(nodes).await;
        let kv = &client.kv();
        let leases = try_join_all((0..6).map(|_| kv.grant_lease(LONG))).await.unwrap();
        let first = kv.lock_with_ttl("job", LONG).await.unwrap();
        let token = first.token();
        let compete = async |(place, lease): (usize, &u64)| {
            waiters(kv, "job", place).await;
            let token = kv.lock_by_lease("job", *lease, LONG).await.unwrap().unwrap();
            assert!(kv.unlock("job", *lease, token).await.unwrap());
            token
        };
        let releasing = async {
            assert_eq!(waiters(kv, "job", 6).await, leases);
            // The waiters of a lock with a longer name are in another queue.
            assert!(kv.try_lock("job/0", LONG, Duration::ZERO).await.unwrap().is_some());
            let before = kv.revision().await.unwrap();
            first.release().await.unwrap();
            before
        };
        let (tokens, before) =
            tokio::join!(join_all(leases.iter().enumerate().map(compete)), releasing);
        assert!(token < before);
        assert_eq!(tokens, Vec::from_iter(before + 1..=before + 6));
        assert_eq!(kv.get("locks/job").await.unwrap(), None);
    })
    .await;
}

#[simulated]
async fn waiter_leaves_the_queue_when_it_gives_up_or_dies() {
    with_cluster(1, async |nodes, client| {
        upgrade(nodes).await;
        let (kv, short) = (client.kv(), Duration::from_millis(200));
        let (holder, rival) =
            (kv.grant_lease(LONG).await.unwrap(), kv.grant_lease(LONG).await.unwrap());
        let token = kv.lock_by_lease("job", holder, Duration::ZERO).await.unwrap();
        assert_eq!(kv.lock_by_lease("job", holder, LONG).await.unwrap(), token, "a repeated call");
        assert!(!kv.unlock("job", rival, token.unwrap()).await.unwrap());

        assert_eq!(kv.lock_by_lease("job", rival, short).await.unwrap(), None);
        assert!(kv.try_lock("job", LONG, short).await.unwrap().is_none());
        assert!(kv.list("lock-queue/").await.unwrap().next().await.is_none());
        tokio::select! {
            _ = kv.lock_by_lease("job", rival, LONG) => panic!("the lock is taken"),
            _ = waiters(&kv, "job", 1) => {}
        }
        waiters(&kv, "job", 0).await;
        tokio::select! {
            _ = kv.lock("job") => panic!("the lock is taken"),
            _ = waiters(&kv, "job", 1) => {}
        }
        client.close().await;
        let kv = nodes[0].kv();
        waiters(&kv, "job", 0).await;

        let dying = kv.grant_lease(short).await.unwrap();
        let ended = kv.lock_by_lease("job", dying, LONG).await.unwrap_err();
        assert!(
            ended.code == Code::FailedPrecondition && ended.message.contains("request a new"),
            "{ended}"
        );
        kv.revoke_lease(holder).await.unwrap();
        assert_eq!(kv.get("locks/job").await.unwrap(), None);
    })
    .await;
}

/// In a cluster of version 2, clients of 0.1.6 take a lock with a transaction.
#[simulated]
async fn queue_and_transactions_exclude_each_other() {
    with_cluster(1, async |nodes, client| {
        upgrade(nodes).await;
        let kv = client.kv();
        let claim = async || {
            let lease = kv.grant_lease(LONG).await.unwrap();
            let claim = kv
                .transaction()
                .when_absent("locks/job")
                .put_leased("locks/job", "", lease)
                .commit();
            (lease, claim.await.unwrap())
        };
        let (lease, first) = claim().await;
        let releasing = async {
            // A waiter that loses its key has not got the lock, and waits again.
            waiters(&kv, "job", 1).await;
            kv.transaction().delete_range("lock-queue/".into()).commit().await.unwrap();
            waiters(&kv, "job", 1).await;
            kv.revoke_lease(lease).await.unwrap();
            claim().await.1
        };
        let (lock, second) = tokio::join!(kv.lock_with_ttl("job", LONG), releasing);
        let lock = lock.unwrap();
        assert!(first.succeeded && !second.succeeded && lock.token() > first.revision);
        assert!(lock.remaining() > LONG / 2);
        assert!(kv.transaction().when_holding(&lock).commit().await.unwrap().succeeded);
        let token = lock.token();
        lock.release().await.unwrap();
        let third = claim().await.1;
        assert!(third.succeeded && third.revision > token);
        let invalid = kv.lock_with_ttl("job", 25 * LONG).await.unwrap_err();
        assert!(invalid.message.contains("between 100 ms and 24 h"), "{invalid}");
    })
    .await;
}

/// Rejects the commands of locks, like a cluster of version 2 under a leader of 0.1.6.
struct StoreWithoutQueues;

impl DiskStateMachine for StoreWithoutQueues {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        KvCommand::decode(command).map_err(|_| Rejected::new("no queues"))?;
        KvStore.apply(state, command)
    }

    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        KvStore.query(state, query)
    }
}

#[simulated]
async fn rejected_lock_fails_with_the_reason() {
    let configs = testing::configs(1);
    let builder = fixture::builder(configs[0].clone()).disk_state_machine(StoreWithoutQueues);
    let node = builder.start(&fixture::runtime()).await.unwrap();
    let kv = node.kv();
    let lease = kv.grant_lease(LONG).await.unwrap();
    for error in [
        kv.lock("job").await.unwrap_err(),
        kv.try_lock("job", LONG, LONG).await.unwrap_err(),
        kv.lock_by_lease("job", lease, LONG).await.unwrap_err(),
    ] {
        assert_eq!(error.code, Code::FailedPrecondition);
        assert!(error.message.contains("no queues"), "{error}");
    }
    assert_eq!(kv.get("locks/job").await.unwrap(), None);
    node.shutdown().await;
}

#[simulated]
async fn release_tells_whether_the_lock_has_lasted() {
    with_cluster(1, async |_, client| {
        let kv = client.kv();
        let first = kv.lock_with_ttl("job", LONG).await.unwrap();
        kv.delete("locks/job").await.unwrap();
        let second = kv.lock_with_ttl("job", LONG).await.unwrap();
        assert!(!first.release_checked().await.unwrap());
        assert!(second.release_checked().await.unwrap());
        assert_eq!(kv.get("locks/job").await.unwrap(), None);
    })
    .await;
}

#[simulated]
async fn value_goes_with_the_lock() {
    with_cluster(3, async |nodes, client| {
        upgrade(nodes).await;
        let kv = client.kv();
        let observer = nodes[0].kv();
        assert_eq!(observer.lock_holder("job").await.unwrap(), None);
        let (first, holder) = tokio::join!(
            kv.lock_with_value("job", "web1", LONG),
            observer.next_lock_holder("job", None),
        );
        let first = first.unwrap();
        let holder = holder.unwrap().unwrap();
        assert_eq!((&holder.value[..], holder.token), (&b"web1"[..], first.token()));

        let (second, next, ()) = tokio::join!(
            kv.lock_with_value("job", "web2", LONG),
            observer.next_lock_holder("job", Some(&holder)),
            async {
                waiters(&kv, "job", 1).await;
                assert_eq!(observer.lock_holder("job").await.unwrap().as_ref(), Some(&holder));
                first.release().await.unwrap();
            },
        );
        let second = second.unwrap();
        let next = next.unwrap().expect("the lock is never free between two holders");
        assert_eq!((&next.value[..], next.token), (&b"web2"[..], second.token()));

        second.release().await.unwrap();
        assert_eq!(observer.next_lock_holder("job", Some(&next)).await.unwrap(), None);
    })
    .await;
}

#[simulated]
async fn value_of_a_lock_has_a_limit() {
    with_cluster(1, async |nodes, client| {
        upgrade(nodes).await;
        let kv = client.kv();
        let error = kv.lock_with_value("job", [1; 4097], LONG).await.unwrap_err();
        assert_eq!(error.code, Code::FailedPrecondition);
        assert!(error.message.contains("at most 4 KiB"), "{error}");
        let lock = kv.try_lock_with_value("job", [1; 4096], LONG, Duration::ZERO).await.unwrap();
        assert!(lock.is_some());
    })
    .await;
}

#[simulated]
async fn leaving_in_an_outage_takes_seconds_and_is_completed_afterwards() {
    with_cluster(3, async |nodes, client| {
        upgrade(nodes).await;
        let kv = client.kv();
        let lock = kv.lock_with_ttl("job", LONG).await.unwrap();
        let holder = kv.lock_holder("job").await.unwrap();
        let lease = kv.lease(LONG).await.unwrap();
        lease.put("member", "up").await.unwrap();

        let (next, ()) = tokio::join!(kv.next_lock_holder("job", holder.as_ref()), async {
            loopback::drop_where(|_, _, _| true);
            let start = Instant::now();
            let (released, revoked) = tokio::join!(lock.release(), lease.revoke());
            assert!(released.is_err() && revoked.is_err());
            assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
            loopback::repair();
        });
        assert_eq!(next.unwrap(), None);
        eventually("the end of the lease", async || kv.get("member").await.unwrap().is_none())
            .await;
    })
    .await;
}

#[simulated]
async fn revocation_outlasts_the_timeout_of_its_client() {
    with_cluster(3, async |_, client| {
        let kv = client.kv();
        let lease = kv.lease(LONG).await.unwrap();
        lease.put("member", "up").await.unwrap();

        loopback::drop_where(|_, _, _| true);
        assert!(lease.revoke().await.is_err());
        tokio::time::sleep(Duration::from_secs(70)).await;
        loopback::repair();
        eventually("the end of the lease", async || matches!(kv.get("member").await, Ok(None)))
            .await;
    })
    .await;
}
