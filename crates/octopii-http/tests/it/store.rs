//! Keys, transactions, watches, leases and locks.

use octopii_testkit::DEADLINE;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::{Cluster, text};

#[tokio::test]
async fn keys_and_values_of_any_bytes_survive() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    let revision =
        user.send("PUT /v1/kv/a%2F..%2F%FF", &[], &b"\xff\x00"[..]).await.ok()["revision"].clone();
    assert_eq!(cluster.nodes[0].kv().get(b"a/../\xff").await.unwrap().unwrap(), b"\xff\x00");
    let entry = json!({ "key": { "base64": "YS8uLi//" }, "value": { "base64": "/wA=" }, "created": revision, "modified": revision, "lease": null });
    assert_eq!(user.ask("GET /v1/kv?prefix=a/", "").await.ok()["entries"], json!([entry]));
    assert_eq!(user.ask("GET /v1/kv/a%2F..%2F%FF?raw=true", "").await.body, &b"\xff\x00"[..]);
    let read =
        json!({ "then": [{ "get": { "key": entry["key"] } }, { "get": { "key": "missing" } }] });
    assert_eq!(user.ask("POST /v1/txn", read).await.ok()["entries"], json!([entry, null]));

    let first = text(&user.ask("PUT /v1/kv/a+b%20c?if_revision=0", "größe").await.ok()["revision"]);
    user.ask("PUT /v1/kv/a+b%20c?if_revision=0", "second").await.fails(412, "condition_failed");
    user.ask("DELETE /v1/kv/a+b%20c?if_revison=1", "").await.fails(400, "invalid_argument");
    assert_eq!(
        user.ask("GET /v1/kv?prefix=a%2Bb+c", "").await.ok()["entries"][0]["value"],
        "größe"
    );
    assert_eq!(
        user.ask(&format!("DELETE /v1/kv/a+b%20c?if_revision={first}"), "").await.ok()["deleted"],
        1
    );
    user.ask("GET /v1/kv/a+b%20c", "").await.fails(404, "not_found");
    user.ask("DELETE /v1/kv", "").await.fails(400, "invalid_argument");
    assert_eq!(user.ask("DELETE /v1/kv?all=true", "").await.ok()["deleted"], 1);
}

#[tokio::test]
async fn transactions_choose_a_branch_and_lists_continue() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    let puts: Vec<_> =
        (0..500).map(|n| json!({ "put": { "key": format!("k/{n:03}"), "value": "v" } })).collect();
    let create = json!({ "when": [{ "key": "k/000", "revision": "0" }], "then": puts, "otherwise": [{ "delete_prefix": { "prefix": "k/4" } }] });
    let outcome = |done: Value| (done["succeeded"].clone(), done["deleted"].clone());
    assert_eq!(outcome(user.ask("POST /v1/txn", &create).await.ok()), (json!(true), json!(0)));
    assert_eq!(outcome(user.ask("POST /v1/txn", &create).await.ok()), (json!(false), json!(100)));
    for (query, len, first, more) in [
        ("", 400, "k/000", false),
        ("&limit=3&after=k/009", 3, "k/010", true),
        ("&limit=1&after=k/398", 1, "k/399", false),
    ] {
        let list = user.ask(&format!("GET /v1/kv?prefix=k/{query}"), "").await.ok();
        assert_eq!(
            (list["entries"].as_array().unwrap().len(), text(&list["entries"][0]["key"])),
            (len, first.to_owned())
        );
        assert_eq!(list["more"], more);
    }
    for wrong in [
        json!({ "when": [{ "key": "a" }] }),
        json!({ "when": [{ "key": "a", "revision": 1 }] }),
        json!({ "if": [] }),
    ] {
        user.ask("POST /v1/txn", wrong).await.fails(400, "invalid_argument");
    }
}

#[tokio::test]
async fn watch_resumes_at_another_node_without_a_gap() {
    let mut cluster = Cluster::start(3).await;
    let (user, kv) = (cluster.user().await, cluster.nodes[1].kv());
    let mut events = user.events("GET /v1/watch?prefix=w/", &[], "").await;
    events.expect("ready").await;
    let first = kv.put("w/a", "line\nbreak").await.unwrap().to_string();
    let change = json!({ "revision": first, "events": [{ "key": "w/a", "value": "line\nbreak" }] });
    assert_eq!(events.next().await, Some(("change".to_owned(), Some(first.clone()), change)));
    cluster.servers.remove(0).shutdown().await;
    assert_eq!(events.expect("error").await["code"], "unavailable");
    assert_eq!(events.next().await, None);

    kv.put("other", "x").await.unwrap();
    kv.delete("w/a").await.unwrap();
    let mut events = user
        .at(&cluster.servers[1])
        .events("GET /v1/watch?prefix=w/&from=1", &[("last-event-id", &first)], "")
        .await;
    assert_eq!(events.expect("ready").await["revision"], first);
    assert_eq!(events.expect("change").await["events"], json!([{ "key": "w/a", "value": null }]));
}

#[tokio::test]
async fn idle_watch_reports_a_position_behind_the_changes_of_other_keys() {
    let cluster = Cluster::start(1).await;
    let (user, kv) = (cluster.user().await, cluster.nodes[0].kv());
    let mut events = user.events("GET /v1/watch?prefix=w/", &[], "").await;
    events.expect("ready").await;
    let other = kv.put("other", "").await.unwrap();
    timeout(DEADLINE, async { while events.next_id().await < other {} }).await.unwrap();
    let next = kv.put("w/a", "").await.unwrap();
    assert_eq!(events.expect("change").await["revision"], next.to_string());
    assert_eq!(events.next_id().await, next, "a client would skip or repeat a change");
}

#[tokio::test]
async fn lock_passes_to_the_waiting_lease() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    let (first, second) = (user.lease().await, user.lease().await);
    let held = user.ask("POST /v1/locks/a/b", json!({ "lease": first })).await.ok();
    assert_eq!(user.ask("POST /v1/locks/a/b", json!({ "lease": first })).await.ok(), held);
    user.ask("POST /v1/locks/a/b", json!({ "lease": second, "wait_ms": 50 }))
        .await
        .fails(409, "lock_held");
    let token = text(&held["token"]);
    user.ask(&format!("DELETE /v1/locks/a/b?lease={second}&token={token}"), "").await.ok();
    let fenced = json!({ "when": [{ "key": held["key"], "revision": held["token"] }] });
    assert_eq!(user.ask("POST /v1/txn", &fenced).await.ok()["succeeded"], true);
    let unlock = format!("DELETE /v1/locks/a/b?lease={first}&token={token}");
    let (next, _) = tokio::join!(
        user.ask("POST /v1/locks/a/b", json!({ "lease": second, "wait_ms": 60_000 })),
        user.ask(&unlock, "")
    );
    assert_ne!(next.ok()["token"], held["token"]);
    assert_eq!(user.ask("POST /v1/txn", &fenced).await.ok()["succeeded"], false);

    user.ask(&format!("POST /v1/leases/{second}/renew"), "").await.ok();
    for _ in 0..2 {
        user.ask(&format!("DELETE /v1/leases/{second}"), "").await.ok();
    }
    user.ask("GET /v1/kv/locks/a/b", "").await.fails(404, "not_found");
    user.ask(&format!("POST /v1/leases/{second}/renew"), "").await.fails(404, "not_found");
    user.ask(&format!("PUT /v1/kv/a?lease={second}"), "2").await.fails(404, "not_found");
    user.send("PUT /v1/kv/a", &[("allow-empty", "true")], "").await.ok();
}

#[tokio::test]
async fn every_documented_operation_exists_and_needs_a_token() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    let answer = user.ask("GET /v1/openapi.json", "").await;
    let (document, mut count) = (answer.ok(), 0);
    for reference in str::from_utf8(&answer.body).unwrap().split(r##""$ref":"#"##).skip(1) {
        let pointer = reference.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
    for (path, item) in document["paths"].as_object().unwrap() {
        for method in item.as_object().unwrap().keys() {
            let line = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
            user.send(&line, &[("authorization", "")], "").await.fails(401, "unauthenticated");
            count += 1;
        }
    }
    assert_eq!(count, 23);
}
