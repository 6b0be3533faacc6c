//! Tokens and their limits.

use std::time::Duration;

use octopii::Code;
use octopii::identity::{HttpTokenRequest, PeerRole};
use serde_json::json;

use crate::support::{Cluster, User, text};

#[tokio::test]
async fn wrong_and_expired_tokens_are_refused() {
    let cluster = Cluster::start(1).await;
    let (user, expired) =
        (cluster.user().await, cluster.user_with(|token| token.ttl = Duration::ZERO).await);
    let last = if user.secret.ends_with('0') { "1" } else { "0" };
    let similar = format!("{}{last}", &user.secret[..user.secret.len() - 1]);
    for secret in [expired.secret, similar, "short".to_owned(), String::new()] {
        let stranger = User { secret, ..user.clone() };
        stranger.ask("GET /v1/kv", "").await.fails(401, "unauthenticated");
        stranger.ask("PUT /v1/kv/a", "").await.fails(401, "unauthenticated");
    }
    let answer = user.ask(&format!("GET /v1/kv?{0}={0}", user.secret), "").await;
    answer.fails(400, "invalid_argument");
    assert!(!format!("{:?}", answer.body).contains(&user.secret));
}

#[tokio::test]
async fn sender_that_has_seen_a_later_revision_is_refused() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    let revision = text(&user.ask("PUT /v1/kv/a", "1").await.ok()["revision"]);
    let later = (revision.parse::<u64>().unwrap() + 1).to_string();
    user.send("PUT /v1/kv/b", &[("octopii-revision", &later)], "1").await.fails(503, "unavailable");
    user.send("PUT /v1/kv/b", &[("octopii-revision", "soon")], "1")
        .await
        .fails(400, "invalid_argument");
    let answer = user.send("GET /v1/kv/b", &[("octopii-revision", &revision)], "").await;
    answer.fails(404, "not_found");
    assert_eq!(answer.headers["octopii-revision"], revision);
    // The revision of another cluster would shut the sender out of its own.
    let stranger = User { secret: "short".to_owned(), ..user.clone() };
    assert!(!stranger.ask("GET /v1/kv/a", "").await.headers.contains_key("octopii-revision"));
}

#[tokio::test]
async fn revoked_token_ends_its_writes_reads_and_watches() {
    let cluster = Cluster::start(1).await;
    let (user, node) = (cluster.user().await, &cluster.nodes[0]);
    let mut events = user.events("GET /v1/watch", &[], "").await;
    events.expect("ready").await;
    assert!(node.revoke_http_token(user.token.id()).await.unwrap());
    // A gateway that has not seen the revocation would propose this.
    assert_eq!(
        node.kv_for_token(&user.token, None).put("a", "1").await.unwrap_err().code,
        Code::PermissionDenied
    );
    user.ask("PUT /v1/kv/a", "1").await.fails(401, "unauthenticated");
    user.ask("GET /v1/kv", "").await.fails(401, "unauthenticated");
    node.kv().put("secret", "1").await.unwrap();
    assert_eq!(events.expect("error").await["code"], "unauthenticated");
}

#[tokio::test]
async fn reader_changes_nothing() {
    let cluster = Cluster::start(1).await;
    let reader = cluster.user_with(|token| token.is_read_only = true).await;
    cluster.nodes[0].kv().put("a", "1").await.unwrap();
    let delete = json!({ "when": [{ "key": "a", "revision": "0" }], "otherwise": [{ "delete": { "key": "a" } }] });
    reader.ask("POST /v1/txn", delete).await.is_denied();
    for line in [
        "PUT /v1/kv/a",
        "DELETE /v1/kv/a",
        "DELETE /v1/kv?all=true",
        "POST /v1/leases",
        "POST /v1/locks/a",
        "POST /v1/call/a",
        "PUT /v1/inbox/a",
    ] {
        reader.ask(line, "").await.is_denied();
    }
    let before = cluster.nodes[0].kv().revision().await.unwrap();
    reader.ask("POST /v1/txn", json!({ "then": [{ "get": { "key": "a" } }] })).await.is_denied();
    assert_eq!(cluster.nodes[0].kv().revision().await.unwrap(), before);
    assert_eq!(reader.ask("GET /v1/kv/a", "").await.ok()["value"], "1");
}

#[tokio::test]
async fn nothing_gets_round_a_prefix() {
    let cluster = Cluster::start(1).await;
    let user = cluster
        .user_with(|token| token.prefixes = vec![b"app/".to_vec(), b"locks/app".to_vec()])
        .await;
    let lease = json!({ "lease": user.lease().await });
    for line in [
        "PUT /v1/kv/app/a",
        "GET /v1/kv?prefix=app/",
        "DELETE /v1/kv?prefix=app/x",
        "POST /v1/locks/app",
    ] {
        user.ask(line, &lease).await.ok();
    }
    cluster.nodes[0].kv().put("a", "secret").await.unwrap();
    assert_eq!(
        user.ask("GET /v1/kv?prefix=app/&after=", "").await.ok()["entries"][0]["key"],
        "app/a"
    );
    for line in [
        "GET /v1/kv/app0",
        "PUT /v1/kv/app",
        "DELETE /v1/kv/a",
        "GET /v1/kv",
        "GET /v1/kv?prefix=app",
        "DELETE /v1/kv?prefix=ap",
        "GET /v1/watch",
        "GET /v1/watch?key=a",
        "POST /v1/locks/other",
        "DELETE /v1/locks/other?lease=1&token=1",
        "POST /v1/call/any",
        "GET /v1/methods",
        "GET /status.json",
        "GET /v1/ls",
        "GET /v1/files/a",
        "PUT /v1/inbox/a",
    ] {
        user.ask(line, &lease).await.is_denied();
    }
    for transaction in [
        json!({ "when": [{ "key": "a", "value": "secret" }] }),
        json!({ "then": [{ "get": { "key": "a" } }] }),
        json!({ "then": [{ "delete_prefix": { "prefix": "" } }] }),
        json!({ "when": [{ "key": "app/a", "revision": "0" }], "otherwise": [{ "put": { "key": "a", "value": "" } }] }),
    ] {
        user.ask("POST /v1/txn", transaction).await.is_denied();
    }
}

#[tokio::test]
async fn lease_and_its_keys_belong_to_their_token() {
    let cluster = Cluster::start(1).await;
    let (owner, other) = (cluster.user().await, cluster.user().await);
    let (lease, of_certificate) =
        (owner.lease().await, cluster.nodes[0].kv().lease(Duration::from_secs(600)).await.unwrap());
    owner.ask(&format!("PUT /v1/kv/held?lease={lease}"), "1").await.ok();
    let token = text(&owner.ask("POST /v1/locks/l", json!({ "lease": lease })).await.ok()["token"]);
    for id in [lease.clone(), of_certificate.id().to_string()] {
        for line in [
            "POST /v1/leases/ID/renew",
            "DELETE /v1/leases/ID",
            "PUT /v1/kv/new?lease=ID",
            "POST /v1/locks/new",
        ] {
            other.ask(&line.replace("ID", &id), json!({ "lease": id })).await.is_denied();
        }
    }
    for line in [
        "DELETE /v1/kv/held",
        "DELETE /v1/kv?prefix=h",
        &format!("DELETE /v1/locks/l?lease={lease}&token={token}"),
    ] {
        other.ask(line, "").await.is_denied();
    }
    other.ask("PUT /v1/kv/held", "2").await.is_denied();
    other.ask("PUT /v1/kv/held?if_revision=0", "2").await.fails(412, "condition_failed");
    assert_eq!(other.ask("GET /v1/kv/held", "").await.ok()["lease"], lease);
    owner.ask(&format!("PUT /v1/kv/held?lease={lease}"), "2").await.ok();
    let operator = cluster.user_with(|token| token.is_operator = true).await;
    assert_eq!(operator.ask("DELETE /v1/kv/held", "").await.ok()["deleted"], 1);
}

#[tokio::test]
async fn only_operators_change_tokens() {
    let cluster = Cluster::start(1).await;
    let (user, request) = (cluster.user().await, HttpTokenRequest::default());
    let id = user.token.id();
    for role in [PeerRole::Client, PeerRole::Member] {
        let client = cluster.client(role);
        assert_eq!(
            client.create_http_token(&request).await.unwrap_err().code,
            Code::PermissionDenied
        );
        assert_eq!(client.http_tokens().await.unwrap_err().code, Code::PermissionDenied);
        assert_eq!(client.revoke_http_token(id).await.unwrap_err().code, Code::PermissionDenied);
        // The bytes of a revocation in the log.
        let forged = [&[131, 128, 1, 253][..], &id.to_le_bytes()].concat();
        assert!(client.propose(forged.into()).await.unwrap_err().message.contains("reserved"));
        assert_eq!(client.kv().transaction().delete_all().commit().await.unwrap().deleted, 0);
    }
    assert_eq!(user.ask("GET /v1/token", "").await.ok()["id"], format!("{id:016x}"));
    let operator = cluster.client(PeerRole::Operator);
    assert_eq!(operator.http_tokens().await.unwrap(), [user.token]);
    assert!(operator.revoke_http_token(id).await.unwrap());
}
