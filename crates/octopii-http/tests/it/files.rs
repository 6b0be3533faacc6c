//! Uploads and downloads.

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;

use http_body_util::BodyExt;
use octopii::transfer::{Digest, Existing, SharedPath};
use serde_json::json;

use crate::hostile::{connect, read_all};
use crate::support::{Cluster, text};

fn content(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}

#[tokio::test]
async fn upload_is_whole_and_verified_or_leaves_nothing() {
    let cluster = Cluster::start(1).await;
    let (user, inbox, large) =
        (cluster.user().await, cluster.nodes[0].inbox_dir(), content((2 << 20) + 7));
    let sha256 = Digest::of(&large).to_string();
    let stored =
        user.send(&format!("PUT /v1/inbox/a%20b?sha256={sha256}"), &[], large.clone()).await.ok();
    assert_eq!(stored, json!({ "name": "a b", "size": large.len(), "sha256": sha256 }));
    assert!(fs::read(inbox.join("a b")).unwrap() == large);
    assert_ne!(user.ask("PUT /v1/inbox/a%20b", "").await.ok()["name"], "a b");

    user.ask(&format!("PUT /v1/inbox/c?sha256={sha256}"), "other")
        .await
        .fails(422, "digest_mismatch");
    for name in ["..%2Fout", "%2E%2E", "a/b", "%2Fabsolute", "a%00"] {
        user.ask(&format!("PUT /v1/inbox/{name}"), "x").await.fails(400, "invalid_argument");
    }
    for line in ["PUT /v1/inbox/rest", "PUT /v1/kv/rest"] {
        user.send(line, &[("content-range", "bytes 5-8/9")], "rest")
            .await
            .fails(400, "invalid_argument");
    }
    for (framing, status) in [
        ("Content-Length: 9\r\n\r\ncut", "400"),
        ("Transfer-Encoding: chunked\r\n\r\n3\r\ncut\r\n", "400"),
        ("Content-Length: 1000000000000000000\r\n\r\n", "507"),
    ] {
        let mut stream =
            connect(&user, &format!("PUT /v1/inbox/cut HTTP/1.1\r\nHEADERS{framing}")).await;
        if status == "400" {
            tokio::io::AsyncWriteExt::shutdown(&mut stream).await.unwrap();
        }
        let response = read_all(stream).await;
        assert!(response.contains(status), "{framing}: {response}");
    }
    assert_eq!(fs::read_dir(&inbox).unwrap().count(), 2);
}

#[tokio::test]
async fn repeated_upload_makes_no_copy_and_a_conditional_one_replaces_nothing() {
    let (first, mut other) = (content(200_000), content(200_000));
    // The sample of a file does not contain this byte.
    other[5000] ^= 1;
    for (existing, status, files) in
        [(Existing::KeepBoth, 201, 2), (Existing::Replace, 201, 1), (Existing::Refuse, 409, 1)]
    {
        let cluster =
            Cluster::configured(1, |config| config.existing = existing, |builder| builder).await;
        let (user, inbox) = (cluster.user().await, cluster.nodes[0].inbox_dir());
        let stored =
            user.send("PUT /v1/inbox/a", &[("if-none-match", "*")], first.clone()).await.ok();
        for query in [String::new(), format!("?sha256={}", Digest::of(&first))] {
            assert_eq!(
                user.send(&format!("PUT /v1/inbox/a{query}"), &[], first.clone()).await.ok(),
                stored
            );
        }
        for condition in [("if-none-match", "*"), ("if-match", "\"1\"")] {
            user.send("PUT /v1/inbox/a", &[condition], "small")
                .await
                .fails(412, "condition_failed");
        }
        assert!(
            fs::read(inbox.join("a")).unwrap() == first
                && fs::read_dir(&inbox).unwrap().count() == 1
        );
        for _ in 0..2 {
            let answer = user.send("PUT /v1/inbox/a", &[], other.clone()).await;
            assert_eq!(
                (answer.status, fs::read_dir(&inbox).unwrap().count()),
                (status, files),
                "{existing}"
            );
            if status == 201 {
                assert!(fs::read(inbox.join(text(&answer.ok()["name"]))).unwrap() == other);
            }
        }
    }
}

/// A client or a proxy can repeat an upload before the first attempt has ended.
#[tokio::test]
async fn simultaneous_equal_uploads_make_one_file() {
    for existing in [Existing::KeepBoth, Existing::Refuse] {
        let cluster =
            Cluster::configured(1, |config| config.existing = existing, |builder| builder).await;
        let user = cluster.user().await;
        for name in ["a", "b", "c"] {
            let line = format!("PUT /v1/inbox/{name}");
            for answer in
                futures_util::future::join_all((0..4).map(|_| user.ask(&line, "same"))).await
            {
                assert_eq!(answer.ok()["name"], name, "{existing}");
            }
        }
        assert_eq!(fs::read_dir(cluster.nodes[0].inbox_dir()).unwrap().count(), 3, "{existing}");
    }
}

#[tokio::test]
async fn download_has_ranges_and_stays_in_its_share() {
    let dir = tempfile::tempdir().unwrap();
    let (shared, large) = (dir.path().join("shared"), content(600_000));
    fs::create_dir(&shared).unwrap();
    fs::write(shared.join("a"), &large).unwrap();
    fs::write(shared.join("empty"), "").unwrap();
    fs::write(dir.path().join("secret"), "secret").unwrap();
    std::os::unix::fs::symlink(dir.path(), shared.join("link")).unwrap();
    let private =
        SharedPath::new(dir.path().join("secret")).permits(|peer| peer.role.may_administer());
    let cluster =
        Cluster::with(1, |builder| builder.share(&shared).share_path(private.clone())).await;
    let user = cluster.user_with(|token| token.is_read_only = true).await;

    let whole = user.ask("GET /v1/files/shared/a", "").await;
    assert!(whole.body == large);
    let etag = whole.headers["etag"].to_str().unwrap();
    for (range, known, status, part) in [
        ("bytes=5-300000", etag, 206, 5..300_001),
        ("bytes=599990-999999", etag, 206, 599_990..600_000),
        ("bytes=-3", etag, 206, 599_997..600_000),
        ("bytes=7-", "\"older\"", 200, 0..600_000),
        ("bytes=0-1,4-5", etag, 200, 0..600_000),
    ] {
        let answer =
            user.send("GET /v1/files/shared/a", &[("range", range), ("if-range", known)], "").await;
        assert!(answer.status == status && answer.body == large[part], "{range}");
    }
    user.send("GET /v1/files/shared/a", &[("range", "bytes=600000-")], "")
        .await
        .fails(416, "invalid_range");
    assert_eq!(user.ask("HEAD /v1/files/shared/a", "").await.headers["content-length"], "600000");
    assert_eq!(user.ask("GET /v1/files/shared/empty", "").await.status, 200);
    assert_eq!(
        user.ask("GET /v1/sha256/shared/a", "").await.ok()["sha256"],
        Digest::of(&large).to_string()
    );
    assert_eq!(user.ask("GET /v1/ls?path=shared", "").await.ok()["entries"][2]["kind"], "link");

    for line in [
        "GET /v1/files/shared/../secret",
        "GET /v1/files/shared/%2e%2e%2fsecret",
        "GET /v1/ls?path=shared/..",
    ] {
        user.ask(line, "").await.fails(400, "invalid_argument");
    }
    user.ask("GET /v1/files/shared/link/secret", "").await.fails(404, "not_found");
    user.ask("GET /v1/files/shared/link", "").await.fails(409, "failed_precondition");
    user.ask("GET /v1/files/secret", "").await.is_denied();
}

#[tokio::test]
async fn download_survives_growth_but_not_a_rewrite() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = fs::File::create(dir.path().join("log")).unwrap();
    // More than the buffers of both sockets.
    file.set_len(48 << 20).unwrap();
    let cluster = Cluster::with(1, |builder| builder.share(dir.path().join("log"))).await;
    let user = cluster.user().await;
    let growing = user.open("GET /v1/files/log", &[], "").await;
    file.write_all_at(b"more", 48 << 20).unwrap();
    assert_eq!(growing.into_body().collect().await.unwrap().to_bytes().len(), 48 << 20);
    let mut rewritten = user.open("GET /v1/files/log", &[], "").await.into_body();
    rewritten.frame().await.unwrap().unwrap();
    file.write_all(b"other").unwrap();
    assert!(rewritten.collect().await.is_err());
}
