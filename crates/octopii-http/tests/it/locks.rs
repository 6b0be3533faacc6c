//! Requests for locks that are late or interrupted.

use octopii_testkit::{DEADLINE, eventually};
use serde_json::json;

use crate::support::{Answer, Cluster, User, text};

async fn lock(user: &User, lease: &str) -> Answer {
    user.ask("POST /v1/locks/l", json!({ "lease": lease, "wait_ms": 600_000 })).await
}

/// Takes the lock, and returns the request that frees it.
async fn hold(user: &User, lease: &str) -> String {
    format!(
        "DELETE /v1/locks/l?lease={lease}&token={}",
        text(&lock(user, lease).await.ok()["token"])
    )
}

async fn wait_for_waiter(user: &User) {
    eventually("a waiter", async || {
        user.ask("GET /v1/kv?prefix=lock-queue/", "").await.ok()["entries"] != json!([])
    })
    .await;
}

#[tokio::test]
async fn delayed_unlock_leaves_a_later_holding() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    let lease = user.lease().await;
    let unlock = hold(&user, &lease).await;
    user.ask(&unlock, "").await.ok();
    assert_ne!(hold(&user, &lease).await, unlock);
    user.ask(&unlock, "").await.ok();
    user.ask(&format!("DELETE /v1/locks/l?lease={lease}"), "").await.fails(400, "invalid_argument");
    assert_eq!(user.ask("GET /v1/kv/locks/l", "").await.ok()["lease"], lease);
}

#[tokio::test]
async fn revoked_waiter_neither_gets_nor_blocks_the_lock() {
    let cluster = Cluster::start(1).await;
    let holder = cluster.user().await;
    for is_freed_at_once in [true, false] {
        let (unlock, waiter) = (hold(&holder, &holder.lease().await).await, cluster.user().await);
        let lease = waiter.lease().await;
        let (answer, ()) = tokio::join!(lock(&waiter, &lease), async {
            wait_for_waiter(&holder).await;
            assert!(cluster.nodes[0].revoke_http_token(waiter.token.id()).await.unwrap());
            if is_freed_at_once {
                holder.ask(&unlock, "").await.ok();
            }
        });
        answer.fails(401, "unauthenticated");
        holder.ask(&unlock, "").await.ok();
        assert_eq!(holder.ask("GET /v1/kv?prefix=lock", "").await.ok()["entries"], json!([]));
    }
}

/// Leaves a lease in the queue without a request, as the death of its node does.
async fn strand(cluster: &Cluster, user: &User, lease: &str) {
    let kv = cluster.nodes[0].kv();
    let mut waiting = Box::pin(kv.lock_by_lease("l", lease.parse().unwrap(), DEADLINE));
    tokio::select! {
        _ = &mut waiting => panic!("the lock is taken"),
        () = wait_for_waiter(user) => std::mem::forget(waiting),
    }
}

#[tokio::test]
async fn refused_lease_leaves_the_place_of_an_earlier_request() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    let (unlock, lease) = (hold(&user, &user.lease().await).await, user.lease().await);
    strand(&cluster, &user, &lease).await;
    user.ask("POST /v1/locks/l", json!({ "lease": lease })).await.fails(409, "lock_held");
    user.ask(&unlock, "").await.ok();
    assert_eq!(user.ask("GET /v1/kv?prefix=lock", "").await.ok()["entries"], json!([]));
}

#[tokio::test]
async fn repeated_wait_keeps_its_place() {
    let cluster = Cluster::start(1).await;
    let (user, kv) = (cluster.user().await, cluster.nodes[0].kv());
    hold(&user, &user.lease().await).await;
    let lease = user.lease().await;
    strand(&cluster, &user, &lease).await;
    let mut changes = kv.watch("lock").await.unwrap();
    user.ask("POST /v1/locks/l", json!({ "lease": lease, "wait_ms": 50 }))
        .await
        .fails(409, "lock_held");
    let last = kv.put("lock-end", "").await.unwrap();
    // The only change of the queue is the departure at the end of the wait.
    assert_eq!(changes.next().await.unwrap().unwrap().events[0].value, None);
    assert_eq!(changes.next().await.unwrap().unwrap().revision, last);
}

#[tokio::test]
async fn shutdown_leaves_the_outcome_of_a_wait_unknown() {
    let mut cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    hold(&user, &user.lease().await).await;
    let lease = user.lease().await;
    let (answer, ()) = tokio::join!(lock(&user, &lease), async {
        wait_for_waiter(&user).await;
        cluster.servers.remove(0).shutdown().await;
    });
    answer.fails(504, "outcome_unknown");
}

#[tokio::test]
async fn waiter_brings_its_value_and_a_repeated_request_keeps_it() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    let unlock = hold(&user, &user.lease().await).await;
    let lease = user.lease().await;
    let request = |value: &str| json!({ "lease": lease, "wait_ms": 600_000, "value": value });
    let (held, ()) = tokio::join!(user.ask("POST /v1/locks/l", request("web2")), async {
        wait_for_waiter(&user).await;
        assert_eq!(user.ask("GET /v1/kv/locks/l", "").await.ok()["value"], "");
        user.ask(&unlock, "").await.ok();
    });
    let token = held.ok()["token"].clone();
    assert_eq!(user.ask("POST /v1/locks/l", request("other")).await.ok()["token"], token);
    let key = user.ask("GET /v1/kv/locks/l", "").await.ok();
    assert_eq!((&key["value"], &key["modified"]), (&json!("web2"), &token));
}
