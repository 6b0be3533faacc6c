//! `Idempotency-Key`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii::{OctopiiNode, testing};
use octopii_http::HttpServer;
use octopii_testkit::{DEADLINE, eventually};
use octopii_vfs::{RealVfs, Vfs, VfsLayer};
use serde_json::json;

use crate::support::{Cluster, settings};

#[tokio::test]
async fn retried_write_is_applied_once_at_any_node() {
    let cluster = Cluster::start(3).await;
    let (user, kv, key) =
        (cluster.user().await, cluster.nodes[0].kv(), [("idempotency-key", "one")]);
    let [a, b, c] = [0, 1, 2].map(|n| user.at(&cluster.servers[n]));
    let (first, second) =
        tokio::join!(a.send("PUT /v1/kv/a", &key, "old"), b.send("PUT /v1/kv/a", &key, "old"));
    assert_eq!(first.ok(), second.ok());
    kv.put("a", "new").await.unwrap();
    assert_eq!(c.send("PUT /v1/kv/a", &key, "old").await.ok(), first.ok());
    assert_eq!(kv.get("a").await.unwrap().unwrap(), b"new");

    let create = json!({ "when": [{ "key": "b", "revision": "0" }], "then": [{ "put": { "key": "b", "value": "" } }] });
    for (line, body) in [
        ("POST /v1/txn", create),
        ("POST /v1/leases", json!({ "ttl_ms": 60_000 })),
        ("DELETE /v1/kv?prefix=b", json!(0)),
    ] {
        let key = [("idempotency-key", line)];
        assert_eq!(
            a.send(line, &key, body.to_string()).await.ok(),
            c.send(line, &key, body.to_string()).await.ok()
        );
    }
}

#[tokio::test]
async fn key_belongs_to_one_request_of_one_token() {
    let cluster = Cluster::start(1).await;
    let (user, other, key) =
        (cluster.user().await, cluster.user().await, [("idempotency-key", "one")]);
    let first = user.send("PUT /v1/kv/a", &key, "1").await.ok();
    user.send("PUT /v1/kv/a", &key, "2").await.fails(422, "idempotency_key_reused");
    assert_ne!(other.send("PUT /v1/kv/a", &key, "1").await.ok(), first);
    user.send("POST /v1/call/any", &key, "").await.fails(400, "invalid_argument");
    user.send("PUT /v1/kv/a", &[("idempotency-key", &"x".repeat(256))], "")
        .await
        .fails(400, "invalid_argument");
}

#[tokio::test]
async fn tokens_keys_and_owners_survive_a_restore() {
    let cluster = Cluster::start(1).await;
    let (user, other, key) =
        (cluster.user().await, cluster.user().await, [("idempotency-key", "one")]);
    let (first, lease) = (user.send("PUT /v1/kv/a", &key, "1").await.ok(), user.lease().await);
    let (mut backup, mut bytes, configs) =
        (cluster.nodes[0].backup().await.unwrap(), Vec::new(), testing::configs(1));
    while let Some(part) = backup.next().await.unwrap() {
        bytes.extend(part);
    }
    assert!(!bytes.windows(user.secret.len()).any(|window| window == user.secret.as_bytes()));
    octopii::raft::restore(&configs[0].data_dir, &mut &bytes[..]).unwrap();
    let mut config = configs[0].clone();
    config.raft.request_timeout = DEADLINE;
    let node = OctopiiNode::start(config, &cluster.runtime).await.unwrap();
    // The lookup of a token would wait only briefly for the node to apply its log.
    node.kv().revision().await.unwrap();
    let server = HttpServer::start(&node, &settings()).await.unwrap();
    assert_eq!(user.at(&server).send("PUT /v1/kv/a", &key, "1").await.ok(), first);
    other.at(&server).ask(&format!("DELETE /v1/leases/{lease}"), "").await.is_denied();
    user.at(&server).ask(&format!("POST /v1/leases/{lease}/renew"), "").await.ok();
}

/// Reports this free space.
#[derive(Debug)]
struct Disk(AtomicU64);

impl VfsLayer for Disk {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, _: &Path) -> std::io::Result<u64> {
        Ok(self.0.load(Ordering::Relaxed))
    }
}

#[tokio::test]
async fn full_store_answers_copies_and_deletes_but_stores_no_values_in_replies() {
    let disk = Arc::new(Disk(AtomicU64::new(512 << 20)));
    let cluster = Cluster::with(1, |builder| builder.vfs(Arc::clone(&disk) as Arc<dyn Vfs>)).await;
    let user = cluster.user().await;
    let key = |key| [("idempotency-key", key)];
    let first = user.send("PUT /v1/kv/a", &key("put"), "1").await.ok();
    disk.0.store(32 << 20, Ordering::Relaxed);
    eventually("a full store", async || user.ask("PUT /v1/kv/b", "2").await.status != 200).await;
    assert_eq!(user.send("PUT /v1/kv/a", &key("put"), "1").await.ok(), first);
    user.send("PUT /v1/kv/a", &key("new"), "1").await.fails(409, "failed_precondition");

    let take = json!({ "then": [{ "get": { "key": "a" } }, { "delete": { "key": "b" } }] });
    user.send("POST /v1/txn", &key("take"), take.to_string())
        .await
        .fails(409, "failed_precondition");
    assert_eq!(user.ask("POST /v1/txn", take).await.ok()["entries"][0]["value"], "1");
    assert_eq!(user.send("DELETE /v1/kv/a", &key("delete"), "").await.ok()["deleted"], 1);
}
