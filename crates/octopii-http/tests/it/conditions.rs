//! Conditional requests.

use std::fs;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;

use crate::support::{Answer, Cluster, text};

fn etag(answer: &Answer) -> String {
    answer.headers["etag"].to_str().unwrap().to_owned()
}

#[tokio::test]
async fn key_changes_only_if_its_etag_permits_it() {
    let cluster = Cluster::start(1).await;
    let (user, kv) = (cluster.user().await, cluster.nodes[0].kv());
    // `E` stands for the ETag. The flags tell whether the condition holds for an existing key, and
    // for an absent one.
    for (name, tags, holds) in [
        ("if-match", "E", [true, false]),
        ("if-match", "*", [true, false]),
        ("if-match", r#""1", "a,b", E"#, [true, false]),
        ("if-match", r#""99999""#, [false, false]),
        ("if-match", r#""1", "2""#, [false, false]),
        ("if-match", r#""0""#, [false, false]),
        ("if-match", "W/E", [false, false]),
        ("if-none-match", "*", [false, true]),
        ("if-none-match", "W/E", [false, true]),
        ("if-none-match", r#""1", E"#, [false, true]),
        ("if-none-match", r#""1""#, [true, true]),
        ("if-none-match", r#""1", "2""#, [true, true]),
    ] {
        for (line, exists, changed) in [
            ("PUT /v1/kv/a", true, Some("new")),
            ("DELETE /v1/kv/a", true, None),
            ("PUT /v1/kv/a", false, Some("new")),
        ] {
            let tags = tags.replace('E', &etag(&user.ask("PUT /v1/kv/a", "old").await));
            if !exists {
                kv.delete("a").await.unwrap();
            }
            let status =
                user.send(line, &[(name, &tags)], changed.unwrap_or_default()).await.status;
            let value =
                kv.entry("a").await.unwrap().1.map(|entry| String::from_utf8(entry.value).unwrap());
            let expected = if holds[usize::from(!exists)] {
                (200, changed)
            } else {
                (412, exists.then_some("old"))
            };
            assert_eq!(
                (status, value.as_deref()),
                expected,
                "{line}, {name}: {tags}, exists: {exists}"
            );
        }
    }
    for tags in ["7", "", "\"7", "\"7\" 8", "*, \"7\""] {
        user.send("PUT /v1/kv/a", &[("if-none-match", tags)], "")
            .await
            .fails(400, "invalid_argument");
    }
    for (line, name) in [("DELETE /v1/kv?prefix=", "if-match"), ("POST /v1/txn", "if-none-match")] {
        user.send(line, &[(name, "*")], "").await.fails(412, "condition_failed");
    }
    let read = user.ask("GET /v1/kv/a", "").await;
    let tag = etag(&read);
    assert_eq!(tag, format!("{:?}", text(&read.ok()["modified"])));
    let unchanged = user.send("GET /v1/kv/a?raw", &[("if-none-match", &tag)], "").await;
    assert_eq!((unchanged.status, &etag(&unchanged)), (304, &tag));
    user.send("PUT /v1/kv/a?if_revision=1", &[("if-match", &tag)], "2")
        .await
        .fails(412, "condition_failed");
    let rivals = join_all(
        (0..8).map(async |_| user.send("PUT /v1/kv/a", &[("if-match", &tag)], "2").await.status),
    );
    assert_eq!(rivals.await.into_iter().filter(|status| *status == 200).count(), 1);
    user.send("GET /v1/kv/a", &[("if-match", &tag)], "").await.fails(412, "condition_failed");

    let once = [("if-match", "*"), ("idempotency-key", "once")];
    assert_eq!(
        user.send("DELETE /v1/kv/a", &once, "").await.ok(),
        user.send("DELETE /v1/kv/a", &once, "").await.ok()
    );
    let several = [("if-match", r#""1", "2""#), ("idempotency-key", "several")];
    user.send("PUT /v1/kv/a", &several, "2").await.fails(400, "invalid_argument");
}

#[tokio::test]
async fn parts_of_two_versions_of_a_file_are_not_mixed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    fs::write(&path, "AAAAAAAA").unwrap();
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(784_111_777_500);
    fs::File::open(&path).unwrap().set_modified(time).unwrap();
    let cluster = Cluster::with(1, |builder| builder.share(&path)).await;
    let user = cluster.user().await;
    let first = user.ask("GET /v1/files/f", "").await;
    let (tag, date) = (etag(&first), "Sun, 06 Nov 1994 08:49:37 GMT");
    assert_eq!(first.headers["last-modified"], date);
    let conditions = [
        (("if-match", &*tag), [206, 412]),
        (("if-unmodified-since", date), [206, 412]),
        (("if-none-match", &*tag), [304, 206]),
        (("if-modified-since", date), [304, 206]),
        (("if-modified-since", "no date"), [206, 206]),
        (("if-range", date), [200, 200]),
    ];
    for version in 0..2 {
        for (condition, status) in conditions {
            let answer =
                user.send("GET /v1/files/f", &[condition, ("range", "bytes=4-")], "").await;
            assert_eq!(answer.status, status[version], "{condition:?}");
        }
        fs::write(&path, "BBBBBBBB").unwrap();
    }
    user.send("GET /v1/sha256/f", &[("if-match", &tag)], "").await.fails(412, "condition_failed");
    assert_eq!(
        user.send("GET /v1/files/f", &[("if-none-match", &tag), ("if-modified-since", date)], "")
            .await
            .status,
        200
    );
}
