//! Tests that the data of commit ed3d945 opens.
//! `crates/octopii/tests/fixtures/data-dir-3/README.md` describes it.

#[path = "../../../octopii/tests/fixtures/unpack.rs"]
mod unpack;

use std::fs;
use std::path::Path;

use octopii::identity::HttpTokenRequest;
use octopii::transfer::Digest;
use octopii::{Config, IdentitySource, OctopiiNode, OctopiiRuntime, testing};
use octopii_http::HttpServer;
use octopii_testkit::DEADLINE;
use serde_json::{Value, json};

use self::unpack::{adopt_copy, hashed, unpack};
use crate::support::{User, settings, text};

const FIXTURE: &str = "data-dir-3";

/// The part in the tables of the store, and the part in the log.
const PARTS: [&str; 2] = ["early", "late"];

/// Returns the responses of the release.
fn expected() -> Value {
    serde_json::from_str(include_str!("../../../octopii/tests/fixtures/data-dir-3/expected.json"))
        .unwrap()
}

fn number(value: &Value) -> u64 {
    text(value).parse().unwrap()
}

/// Compares a response with that of the release. Objects can have further fields.
#[track_caller]
fn assert_same(found: &Value, released: &Value) {
    match (found, released) {
        (Value::Object(fields), Value::Object(released)) => {
            for (name, released) in released {
                assert!(fields.contains_key(name), "{found} lacks {name}");
                assert_same(&fields[name], released);
            }
        }
        (Value::Array(items), Value::Array(released)) if items.len() == released.len() => {
            items.iter().zip(released).for_each(|(item, released)| assert_same(item, released));
        }
        _ => assert_eq!(found, released),
    }
}

fn config(home: &Path) -> Config {
    let mut config = Config {
        // The default would select the recorded port, which another test may use.
        bind: "127.0.0.2:0".parse().unwrap(),
        identity: IdentitySource::File(home.join("node1.pem")),
        ..Config::new(home.join("data"))
    };
    (config.raft.request_timeout, config.transfer.min_free_space) = (DEADLINE, 0);
    config
}

struct Gateway {
    node: OctopiiNode,
    server: HttpServer,
}

impl Gateway {
    async fn start(config: Config, runtime: &OctopiiRuntime) -> Self {
        let node = OctopiiNode::start(config, runtime).await.unwrap();
        // The read waits until the node has applied its log.
        node.kv().revision().await.unwrap();
        Self { server: HttpServer::start(&node, &settings()).await.unwrap(), node }
    }

    /// Returns a client with the token `name` of a part, also if the node refuses that token.
    async fn user(&self, part: &str, name: &str) -> User {
        let tokens = &expected()[part]["tokens"];
        let token = self.node.find_http_token(&text(&tokens["writer"])).await.unwrap().unwrap();
        User { addr: self.server.local_addr(), secret: text(&tokens[name]), token }
    }

    async fn stop(self) {
        self.server.shutdown().await;
        self.node.shutdown().await;
    }

    async fn check_tokens(&self, part: &str) {
        for (name, description) in expected()[part]["descriptions"].as_object().unwrap() {
            assert_same(
                &self.user(part, name).await.ask("GET /v1/token", "").await.ok(),
                description,
            );
        }
        let reader = self.user(part, "reader").await;
        assert_eq!(
            reader.ask(&format!("GET /v1/kv/{part}/small"), "").await.ok()["value"],
            "value"
        );
        reader.ask(&format!("PUT /v1/kv/{part}/small"), "other").await.is_denied();
        reader.ask("GET /v1/kv/outside", "").await.is_denied();
        for name in ["expired", "revoked"] {
            self.user(part, name)
                .await
                .ask("GET /v1/token", "")
                .await
                .fails(401, "unauthenticated");
        }
    }

    async fn check_idempotency_keys(&self, part: &str) {
        let writer = self.user(part, "writer").await;
        let before = writer.ask("GET /v1/kv?prefix=", "").await.ok();
        for retry in expected()[part]["retries"].as_array().unwrap() {
            let key = text(&retry["key"]);
            let headers = [("idempotency-key", &*key)];
            let repeated = writer.send(&text(&retry["line"]), &headers, text(&retry["body"])).await;
            assert_same(&repeated.ok(), &retry["reply"]);
            writer
                .send("PUT /v1/kv/other", &headers, "1")
                .await
                .fails(422, "idempotency_key_reused");
        }
        assert_eq!(writer.ask("GET /v1/kv?prefix=", "").await.ok()["entries"], before["entries"]);
    }

    /// Passes the lock through its queue, and ends all leases of the part.
    async fn check_lock_and_leases(&self, part: &str) {
        let (released, kv, writer) =
            (&expected()[part], self.node.kv(), self.user(part, "writer").await);
        let [holder, first, second] = [0, 1, 2].map(|n| number(&released["leases"][n]));
        let lock = async || {
            let entry = kv.entry(format!("locks/{part}")).await.unwrap().1;
            entry.map(|entry| (entry.lease.unwrap(), entry.modified))
        };
        let fence = number(&released["fence"]);
        assert_eq!(lock().await, Some((holder, fence)));

        let renewal = format!("POST /v1/leases/{holder}/renew");
        writer.ask(&renewal, "").await.ok();
        let (secret, token) =
            self.node.create_http_token(&HttpTokenRequest::default()).await.unwrap();
        User { secret, token, ..writer.clone() }.ask(&renewal, "").await.is_denied();
        kv.renew_lease(second).await.unwrap();

        writer.ask(&format!("DELETE /v1/locks/{part}?lease={holder}&token={fence}"), "").await.ok();
        let (lease, next_fence) = lock().await.unwrap();
        assert!(lease == first && next_fence > fence, "lease {lease}, token {next_fence}");
        writer.ask(&format!("DELETE /v1/leases/{first}"), "").await.ok();
        assert_eq!(lock().await.unwrap().0, second);
        kv.revoke_lease(second).await.unwrap();
        assert_eq!(lock().await, None);
        let queue = writer.ask(&format!("GET /v1/kv?prefix=lock-queue/{part}/"), "").await.ok();
        assert_eq!(queue["entries"], json!([]));

        assert!(kv.get(format!("{part}/leased")).await.unwrap().is_some());
        writer.ask(&format!("DELETE /v1/leases/{holder}"), "").await.ok();
        assert_eq!(kv.get(format!("{part}/leased")).await.unwrap(), None);
    }
}

#[tokio::test]
async fn store_has_its_values_and_history() {
    let (home, runtime, expected) = (unpack(FIXTURE), OctopiiRuntime::new(1), expected());
    // The second start reads the files that this version has written.
    for _ in 0..2 {
        let gateway = Gateway::start(config(home.path()), &runtime).await;
        let purged = gateway.node.consensus_status().unwrap().purged;
        assert!(purged.is_some(), "the early part is only in the store");
        let user = gateway.user("late", "writer").await;
        assert_same(&user.ask("GET /v1/kv?prefix=", "").await.ok(), &expected["late"]["list"]);

        let mut history = user.events("GET /v1/watch?prefix=&from=1", &[], "").await;
        history.expect("ready").await;
        for change in expected["history"].as_array().unwrap() {
            assert_same(&history.expect("change").await, change);
        }
        drop(history);
        gateway.stop().await;
    }
}

#[tokio::test]
async fn tokens_idempotency_keys_leases_and_queues_continue() {
    let (home, runtime) = (unpack(FIXTURE), OctopiiRuntime::new(1));
    for is_last_start in [false, true] {
        let gateway = Gateway::start(config(home.path()), &runtime).await;
        for part in PARTS {
            gateway.check_tokens(part).await;
            gateway.check_idempotency_keys(part).await;
            if is_last_start {
                gateway.check_lock_and_leases(part).await;
            }
        }
        gateway.stop().await;
    }
}

#[tokio::test]
async fn backup_restores_the_early_part() {
    let (home, runtime, configs) = (unpack(FIXTURE), OctopiiRuntime::new(1), testing::configs(1));
    let (mut config, list) = (configs[0].clone(), &expected()["early"]["list"]);
    config.raft.request_timeout = DEADLINE;
    let mut backup = fs::File::open(home.path().join("store.backup")).unwrap();
    assert_eq!(
        octopii::raft::restore(&config.data_dir, &mut backup).unwrap(),
        number(&list["revision"])
    );

    let gateway = Gateway::start(config, &runtime).await;
    let found = gateway.user("early", "writer").await.ask("GET /v1/kv?prefix=", "").await.ok();
    assert_same(&found["entries"], &list["entries"]);
    gateway.check_tokens("early").await;
    gateway.check_idempotency_keys("early").await;
    gateway.check_lock_and_leases("early").await;
    gateway.stop().await;
}

#[tokio::test]
async fn partial_file_resumes_and_received_directory_is_updated() {
    let (home, runtime) = (unpack(FIXTURE), OctopiiRuntime::new(1));
    let home = &home.path().canonicalize().unwrap();
    let (inbox, records) =
        (home.join("data/inbox"), home.join("data/transfers/directories").join(hashed("photos")));
    // The place of the record depends on the path of the inbox, which an upgrade keeps.
    let record = records.join(hashed(&inbox));
    fs::rename(fs::read_dir(&records).unwrap().next().unwrap().unwrap().path(), &record).unwrap();
    adopt_copy(&record.join("owner"), &inbox.join("photos"));
    let large = [&b"first"[..], &vec![7; 8 << 20], b"last"].concat();
    for (dir, name, content) in [("shared", "large", &large[..]), ("changed", "b.txt", b"b\n")] {
        fs::create_dir(home.join(dir)).unwrap();
        fs::write(home.join(dir).join(name), content).unwrap();
    }

    // The first start must keep the partial file.
    OctopiiNode::start(config(home), &runtime).await.unwrap().shutdown().await;
    let node = OctopiiNode::start(config(home), &runtime).await.unwrap();
    let sender = Config {
        node_id: Some(2),
        consensus: false,
        authority: Some(home.join("octopii-authority.pem")),
        ..Config::new(home.join("sender"))
    };
    let sender =
        OctopiiNode::builder(sender).share(home.join("shared")).start(&runtime).await.unwrap();

    let fetch = node.fetch_digest(Digest::of(&large), [sender.local_addr()], inbox.join("large"));
    assert_eq!(fetch.await.unwrap().resumed, 4 << 20);
    assert!(fs::read(inbox.join("large")).unwrap() == large);

    for (source, name) in [("other", "photos (1)"), ("photos", "photos")] {
        let sending = sender.transfer(home.join("changed"), node.local_addr()).name("photos");
        assert_eq!(sending.source_id(source).await.unwrap().name.unwrap(), Path::new(name));
    }
    assert_eq!(fs::read(inbox.join("photos/2026/a.txt")).unwrap(), b"a\n");
    assert_eq!(fs::read(inbox.join("photos/b.txt")).unwrap(), b"b\n");
    assert!(inbox.join("photos/empty").is_dir());
    sender.shutdown().await;
    node.shutdown().await;
}
