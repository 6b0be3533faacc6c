//! Releases over HTTP, in the metrics, and in the data of the status page.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use octopii::Code;
use octopii::identity::{HttpTokenRequest, PeerRole};
use octopii::rpc::{CallOptions, Encoding};
use octopii::transfer::Digest;
use octopii_testkit::{DEADLINE, eventually};
use serde_json::{Value, json};

use crate::support::{Cluster, User, text};

/// Publishes a version with the file `index.html`.
async fn publish(cluster: &Cluster, name: &str, content: &str) -> u64 {
    let source = tempfile::tempdir().unwrap();
    fs::write(source.path().join("index.html"), content).unwrap();
    cluster.nodes[0].releases().put(name, source.path()).await.unwrap().version()
}

fn place(cluster: &Cluster, node: usize, version: u64) -> PathBuf {
    cluster.nodes[node].data_dir().join(format!("releases/site/versions/{version}"))
}

async fn has_metrics(user: &User, lines: &[&str]) -> bool {
    let scrape = String::from_utf8(user.ask("GET /metrics", "").await.body.to_vec()).unwrap();
    assert!(!scrape.contains("site"), "a scrape needs no token, so it must not name a release");
    lines.iter().all(|line| scrape.contains(&format!("\noctopii_release_{line}\n")))
}

#[tokio::test]
async fn the_list_of_a_version_describes_every_entry() {
    let (cluster, source) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
    let (user, at) =
        (cluster.user().await, |name: &[u8]| source.path().join(OsStr::from_bytes(name)));
    assert_eq!(user.ask("GET /v1/releases", "").await.ok(), json!({ "releases": [] }));
    fs::create_dir(at(b"bin")).unwrap();
    fs::write(at(b"bin/a \xff?"), "run").unwrap();
    for name in [&b"bin"[..], b"bin/a \xff?"] {
        fs::set_permissions(at(name), Permissions::from_mode(0o750)).unwrap();
    }
    symlink("bin", at(b"link")).unwrap();
    // More than two pages.
    (0..150).for_each(|number| fs::write(at(format!("z{number}").as_bytes()), "").unwrap());
    let releases = cluster.nodes[0].releases();
    let version = releases.put("site", source.path()).await.unwrap().version();

    let status = user.ask("GET /v1/releases/site", "").await.ok();
    assert_eq!(status, json!(releases.status("site").await.unwrap()));
    assert_eq!(user.ask("GET /v1/releases", "").await.ok(), json!({ "releases": [status] }));
    let list = user.ask("GET /v1/releases/site/current", "").await.ok();
    assert_eq!(list, user.ask(&format!("GET /v1/releases/site/{version}"), "").await.ok());
    assert_eq!(
        (&list["version"], &list["digest"]),
        (&json!(version), &status["versions"][0]["digest"])
    );
    let (entries, sha256) = (list["entries"].as_array().unwrap(), Digest::of(b"run").to_string());
    let expected = [
        json!({ "kind": "directory", "path": "bin", "mode": 0o750 }),
        json!({ "kind": "file", "path": { "base64": "YmluL2Eg/z8=" }, "mode": 0o550, "size": 3, "sha256": sha256 }),
        json!({ "kind": "link", "path": "link", "target": "bin" }),
    ];
    assert_eq!((&entries[..3], entries.len()), (&expected[..], 153));
    assert_eq!(user.ask("GET /v1/releases/site/current/bin/a%20%FF%3F", "").await.body, "run");

    for missing in
        ["other", "other/current", "site/1", "site/1/z0", "site/current/z150", "site/current/z0/a"]
    {
        user.ask(&format!("GET /v1/releases/{missing}"), "").await.fails(404, "not_found");
    }
    for wrong in [
        "Site",
        "%FF",
        "%2E%2E/current",
        "site/newest",
        "site/-1/z0",
        "site?a",
        "site/current/z0?a",
    ] {
        user.ask(&format!("GET /v1/releases/{wrong}"), "").await.fails(400, "invalid_argument");
    }
    user.ask("PUT /v1/releases/site/current/z0", "").await.fails(405, "method_not_allowed");
}

#[tokio::test]
async fn a_client_reads_one_version_from_any_member() {
    let cluster = Cluster::start(3).await;
    let (user, old) =
        (cluster.user().await, publish(&cluster, "site", "<script>old</script>").await);
    let (other, file) = (user.at(&cluster.servers[2]), "GET /v1/releases/site/current/index.html");
    eventually("both members serve the version", async || {
        user.ask(file, "").await.status == 200 && other.ask(file, "").await.status == 200
    })
    .await;
    let list = user.ask("GET /v1/releases/site/current", "").await;
    let tag = list.headers["etag"].to_str().unwrap();
    let rest =
        other.send(file, &[("if-match", tag), ("if-range", tag), ("range", "bytes=8-")], "").await;
    assert_eq!((rest.status, &rest.body[..]), (206, &b"old</script>"[..]));
    assert_eq!(rest.headers["content-type"], "application/octet-stream");
    assert_eq!(rest.headers["x-content-type-options"], "nosniff");
    for line in [file, "GET /v1/releases/site/current"] {
        assert_eq!(other.send(line, &[("if-none-match", tag)], "").await.status, 304);
    }
    other.send(file, &[("range", "bytes=20-")], "").await.fails(416, "invalid_range");
    other
        .send("GET /v1/releases/site", &[("if-match", tag)], "")
        .await
        .fails(412, "condition_failed");

    publish(&cluster, "site", "<script>new</script>").await;
    eventually("the new version is served", async || other.ask(file, "").await.status == 200).await;
    other.send(file, &[("if-match", tag)], "").await.fails(412, "condition_failed");
    let whole = other.send(file, &[("if-range", tag), ("range", "bytes=8-")], "").await;
    assert_eq!((whole.status, &whole.body[..]), (200, &b"<script>new</script>"[..]));
    let by_number = format!("GET /v1/releases/site/{old}/index.html");
    assert_eq!(other.send(&by_number, &[("if-match", tag)], "").await.body, "<script>old</script>");

    // The file of the older version is not newer than any date that the client has seen.
    cluster.nodes[0].releases().undo("site").await.unwrap();
    let undone =
        other.send(file, &[("if-modified-since", "Fri, 01 Jan 2100 00:00:00 GMT")], "").await;
    assert_eq!(undone.body, "<script>old</script>");
}

#[tokio::test]
async fn a_download_can_have_the_following_files() {
    let (cluster, source) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
    let user = cluster.user().await;
    fs::create_dir(source.path().join("b")).unwrap();
    symlink("a", source.path().join("c")).unwrap();
    for (path, content) in [("a", "1"), ("b/x", "3"), ("b.txt", "2"), ("d", ""), ("e", "4")] {
        fs::write(source.path().join(path), content).unwrap();
    }
    fs::write(source.path().join("f"), vec![0; 5 << 20]).unwrap();
    let version = cluster.nodes[0].releases().put("site", source.path()).await.unwrap().version();
    let get = async |count| {
        let headers = [("octopii-following-files", count)];
        user.send("GET /v1/releases/site/current/a", &headers, "").await
    };

    for (count, contents) in [("0", "1"), ("2", "123"), ("4", "1234"), ("99", "1234")] {
        assert_eq!(get(count).await.body, contents, "{count}");
    }
    get("all").await.fails(400, "invalid_argument");

    let damaged = place(&cluster, 0, version).join("files/b/x");
    fs::set_permissions(&damaged, Permissions::from_mode(0o644)).unwrap();
    fs::write(damaged, "9").unwrap();
    assert_eq!(get("99").await.body, "12");
}

#[tokio::test]
async fn no_path_leads_out_of_a_version() {
    let (cluster, dir) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
    let (user, source, secret) =
        (cluster.user().await, dir.path().join("source"), dir.path().join("secret"));
    fs::create_dir_all(source.join("dir")).unwrap();
    fs::write(&secret, "secret").unwrap();
    fs::write(source.join("dir/file"), "content").unwrap();
    // This link dangles at the source. On a member, it leads to the directory with the manifest.
    let up = "../files/..".as_ref();
    for (link, target) in [("file", &*secret), ("outside", dir.path()), ("up", up)] {
        symlink(target, source.join(link)).unwrap();
    }
    let version = cluster.nodes[0].releases().put("site", &source).await.unwrap().version();
    fs::write(place(&cluster, 0, version).join("files/.octopii-1.new"), "secret").unwrap();
    let get =
        async |path: &str| user.ask(&format!("GET /v1/releases/site/current/{path}"), "").await;
    assert_eq!(get("dir/file").await.body, "content");
    for path in ["file", "outside", "up", "dir"] {
        get(path).await.fails(409, "failed_precondition");
    }
    let (absolute, long) = (secret.to_str().unwrap().replace('/', "%2F"), "a".repeat(5000));
    for path in
        ["outside/secret", "up/manifest", "%2E%2E/manifest", "dir%2F..%2F..%2Fmanifest", &absolute]
            .into_iter()
            .chain([".octopii-1.new", "dir//file", "dir/file/", "a%00", &long])
    {
        get(path).await.fails(404, "not_found");
    }
}

#[tokio::test]
async fn an_uncommitted_version_is_not_served() {
    let cluster = Cluster::start(1).await;
    let (user, first) = (cluster.user().await, publish(&cluster, "site", "first").await);
    // A publisher that has uploaded the same content, and has not committed it.
    let status = user.ask("GET /v1/releases/site", "").await.ok();
    let digest =
        data_encoding::HEXLOWER.decode(text(&status["versions"][0]["digest"]).as_bytes()).unwrap();
    let content = json!({ "digest": digest, "files": 1, "bytes": 5 });
    let origin = json!({ "node": 0, "publisher": null, "note": null });
    let publish =
        json!({ "content": content, "created": 0, "origin": origin, "needs_ledger": true });
    let begin = json!(["site", { "Publish": publish }]);
    let (client, addr, mut options) = (
        cluster.client(PeerRole::Operator),
        cluster.nodes[0].local_addr(),
        CallOptions::from(DEADLINE),
    );
    options.encoding = Encoding::Json;
    let pending: u64 =
        client.rpc().call(addr, "octopii.update_release", &begin, options.clone()).await.unwrap();
    fs::rename(place(&cluster, 0, first), place(&cluster, 0, pending)).unwrap();
    let upload = json!(["site", pending, "Upload"]);
    let mut steps = client
        .rpc()
        .server_stream::<_, Value>(addr, "octopii.release_content", &upload, options)
        .await
        .unwrap();
    while steps.next().await.transpose().unwrap().is_some() {}

    let known = &user.ask("GET /v1/releases/site", "").await.ok()["versions"][1];
    assert_eq!((&known["committed"], &known["holders"]), (&json!(false), &json!([1])));
    for path in ["", "/index.html"] {
        user.ask(&format!("GET /v1/releases/site/{pending}{path}"), "")
            .await
            .fails(404, "not_found");
    }
}

#[tokio::test]
async fn a_member_without_a_copy_refers_to_the_others() {
    let cluster = Cluster::start(3).await;
    // A file in the place of the directory keeps the third member from storing any version.
    let obstacle = cluster.nodes[2].data_dir().join("releases");
    fs::write(&obstacle, "").unwrap();
    let (user, version) = (cluster.user().await, publish(&cluster, "site", "content").await);
    let (other, file) = (user.at(&cluster.servers[2]), "GET /v1/releases/site/current/index.html");
    assert_eq!(other.ask("GET /v1/releases/site", "").await.ok()["current"], version);
    for line in [file, "GET /v1/releases/site/current"] {
        let answer = other.ask(line, "").await;
        answer.fails(503, "unavailable");
        assert!(
            String::from_utf8_lossy(&answer.body).contains("node 3 does not hold"),
            "{answer:?}"
        );
    }
    let lines = ["versions_missing 1", "versions_without_majority 0"];
    eventually("the missing copy is counted", async || has_metrics(&other, &lines).await).await;
    eventually("the first member has its copy", async || {
        has_metrics(&user, &["versions_missing 0"]).await
    })
    .await;

    fs::remove_file(&obstacle).unwrap();
    eventually("the third member has its copy", async || {
        other.ask(file, "").await.body == "content"
    })
    .await;
}

#[tokio::test]
async fn a_damaged_copy_is_no_missing_file() {
    let cluster = Cluster::start(1).await;
    let (user, old) = (cluster.user().await, publish(&cluster, "site", "old").await);
    let new = place(&cluster, 0, publish(&cluster, "site", "new").await);
    fs::remove_file(new.join("files/index.html")).unwrap();
    user.ask("GET /v1/releases/site/current/index.html", "").await.fails(503, "unavailable");
    fs::remove_file(new.join("manifest")).unwrap();
    fs::copy(place(&cluster, 0, old).join("manifest"), new.join("manifest")).unwrap();
    user.ask("GET /v1/releases/site/current", "").await.fails(503, "unavailable");

    cluster.nodes[0].releases().verify("site", None).await.unwrap();
    eventually("the damage is counted", async || {
        has_metrics(&user, &["versions_without_majority 1"]).await
    })
    .await;
}

#[tokio::test]
async fn a_limited_token_reads_only_the_releases_that_it_names() {
    let cluster = Cluster::start(1).await;
    for name in ["site", "sites"] {
        publish(&cluster, name, name).await;
    }
    let named = cluster.user_with(|token| token.releases.push("site".to_owned())).await;
    let listed = named.ask("GET /v1/releases", "").await.ok();
    assert_eq!(listed, json!({ "releases": [named.ask("GET /v1/releases/site", "").await.ok()] }));
    for path in ["sites", "sites/current", "sites/current/index.html", "missing"] {
        named.ask(&format!("GET /v1/releases/{path}"), "").await.is_denied();
    }
    let token = named.ask("GET /v1/token", "").await.ok();
    assert_eq!(
        json!([token["releases"], token["prefixes"], token["read_only"]]),
        json!([["site"], [], true])
    );
    // The stored form of the right is no prefix.
    named.ask("GET /v1/kv/%00octopii.release=site", "").await.is_denied();
    let (mut by_prefix, mut misnamed) = (HttpTokenRequest::default(), HttpTokenRequest::default());
    by_prefix.prefixes.push(b"\0octopii.release=site".to_vec());
    misnamed.releases.push("Site".to_owned());
    for request in [by_prefix, misnamed] {
        assert_eq!(
            cluster.nodes[0].create_http_token(&request).await.unwrap_err().code,
            Code::InvalidArgument
        );
    }

    let reader = cluster.user_with(|token| token.is_read_only = true).await;
    let writer = cluster.user_with(|token| token.prefixes.push(b"app/".to_vec())).await;
    for user in [reader, writer] {
        user.ask("GET /v1/releases/site/current/index.html", "").await.is_denied();
    }
}

#[tokio::test]
async fn followers_appear_in_the_metrics_and_on_the_page() {
    let (cluster, dir) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
    let (user, version) = (cluster.user().await, publish(&cluster, "site", "content").await);
    // A client receives a version only once at a time, so followers that share one would report
    // errors at first.
    let clients = [(); 3].map(|()| cluster.client(PeerRole::Client).releases());
    let follow =
        |at: usize, label: &str| clients[at].follow("site", dir.path().join(label)).label(label);
    let followers = [
        follow(0, "good"),
        follow(1, "slow").exec(async |_| std::future::pending().await),
        follow(2, "bad").check(async |_| Err("<b>secret</b>".to_owned())),
    ];
    let tasks = followers.map(|follower| tokio::spawn(follower.into_future()));
    let lines =
        ["ok", "behind", "failing"].map(|state| format!("followers{{state=\"{state}\"}} 1"));
    eventually("each follower has its state", async || {
        has_metrics(&user, &lines.each_ref().map(String::as_str)).await
    })
    .await;

    let shown =
        async |user: &User| user.ask("GET /status.json", "").await.ok()["releases"][0].clone();
    let page = shown(&user).await;
    assert_eq!(
        (&page["current"], &page["followers"]),
        (
            &json!(version.to_string()),
            &json!({ "all": 3, "switched": 1, "checked": 0, "failing": 1 })
        )
    );
    assert!(
        page["errors"][0][0] == "bad" && text(&page["errors"][0][1]).contains("<b>secret</b>"),
        "{page}"
    );
    let page = shown(&cluster.user_with(|token| token.is_read_only = true).await).await;
    assert_eq!(
        (&page["followers"], &page["errors"]),
        (&json!({ "all": 3, "switched": 1, "checked": 0, "failing": 1 }), &json!([]))
    );

    // The OpenAPI document has its own description of the library's types.
    let schemas = &user.ask("GET /v1/openapi.json", "").await.ok()["components"]["schemas"];
    let status = user.ask("GET /v1/releases/site", "").await.ok();
    let fields =
        |object: &Value| object.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
    for (name, object) in [
        ("Release", &status),
        ("Version", &status["versions"][0]),
        ("Follower", &status["followers"][0]),
    ] {
        assert_eq!(fields(&schemas[name]["properties"]), fields(object), "{name}");
    }
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
}
