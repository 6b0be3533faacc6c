//! Every operation beside every kind of credential. In a row, `+` is permitted and `-` is denied.

use std::collections::BTreeSet;

use bytes::Bytes;
use octopii::identity::{HttpToken, HttpTokenRequest, Identity, PeerRole};
use octopii::internal::METHODS;
use octopii::kv::KeyRange;
use octopii::raft::{KvCommand, KvQuery};
use octopii::rpc::{CallOptions, Encoding, MethodInfo, RpcClient};
use octopii::transfer::InboxPolicy;
use octopii::{Client, Code, IdentitySource, Status};
use octopii_http::HttpServer;
use octopii_testkit::DEADLINE;
use octopii_transport::StreamKind;
use serde_json::{Value, json};

use super::Fixture;
use super::raw::Raw;
use crate::support::{User, settings, text};

/// The columns behind those of a node that has not joined, and of an operator. All have the role
/// `client`.
const CLIENTS: [&str; 12] = [
    "",
    "expires=4000000000",
    "read-only",
    "prefix=in/",
    "prefix=in/,read-only",
    "prefix=in/,calls",
    "prefix=in/,files",
    "prefix=in/,read-only,calls,files",
    "follow=site",
    "publish=site",
    "follow=%2A,read-only",
    "prefix=in/,publish=other",
];

const ALL: &str = "++ ++++++++ ++++";
const READERS: &str = "++ ++++++++ ---+";
const WRITERS: &str = "++ ++-+-++- ---+";
const ALL_KEYS: &str = "++ +++----- ----";
const WRITERS_OF_ALL_KEYS: &str = "++ ++------ ----";
const CALLERS: &str = "++ ++---+-+ ----";
const SENDERS: &str = "++ ++----+- ----";
const FETCHERS: &str = "++ +++---++ ----";
/// A relay also needs the key from the sender's offer.
const RELAYED: &str = "++ +++---++ ++++";
const READERS_OF_SITE: &str = "++ +++----- +++-";
const FOLLOWERS_OF_SITE: &str = "++ ++------ +++-";
const PUBLISHERS_OF_SITE: &str = "-+ -------- -+--";
const UNLIMITED: &str = "++ +------- ----";
const ADMINISTRATORS: &str = "-+ -------- ----";
const MEMBERS: &str = "+- -------- ----";
const OPERATORS: &str = "-+ -------- ----";
const NOBODY: &str = "-- -------- ----";

fn identities(fixture: &Fixture) -> Vec<Identity> {
    let roles = [(8, PeerRole::Member), (9, PeerRole::Operator)];
    let clients = (10..).zip(CLIENTS).map(|(id, rights)| fixture.limited(id, rights));
    roles
        .into_iter()
        .map(|(id, role)| fixture.authority.issue_as(id, role).unwrap())
        .chain(clients)
        .collect()
}

/// Collects all differences, so that one run shows them.
#[derive(Default)]
struct Table(Vec<String>);

impl Table {
    fn compare(&mut self, row: &str, expected: &str, permitted: &[bool]) {
        let found: String = permitted.iter().map(|is| if *is { '+' } else { '-' }).collect();
        if found != expected.replace(' ', "") {
            self.0.push(format!("{row}: expected {expected}, found {found}"));
        }
    }
}

enum Request {
    Raw(Vec<u8>),
    Json(Value),
    /// Reaches the handler, which then fails with this text.
    Failing(Value, &'static str),
}

fn rows() -> Vec<(&'static str, Request, &'static str)> {
    use Request::{Failing, Json, Raw};
    let (none, empty) = (|| Json(Value::Null), || Raw(Vec::new()));
    let token = json!({ "role": "client", "lifetime_secs": 60, "node_id": null, "addresses": [] });
    let renewal = json!({ "public_key": vec![0; 32], "proof": [] });
    let fetch = json!({ "transfer": vec![0; 16], "content": { "Path": "missing" }, "compress": null, "rate_limit": null });
    let mut rows = vec![
        ("app", none(), CALLERS),
        ("open", none(), ALL),
        ("octopii.undecided", none(), UNLIMITED),
        ("octopii.agreed_types", empty(), WRITERS),
        ("octopii.any_order", none(), ALL),
        ("octopii.backup", none(), ADMINISTRATORS),
        ("octopii.backup_diverged", Failing(Value::Null, "not in doubt"), ADMINISTRATORS),
        ("octopii.check_commit", none(), ALL),
        ("octopii.check_store", empty(), ALL),
        ("octopii.create_http_token", Json(json!(HttpToken::default())), OPERATORS),
        ("octopii.echo", empty(), ALL),
        ("octopii.force_removal", Json(json!([99, null])), ADMINISTRATORS),
        ("octopii.formation", none(), ALL),
        ("octopii.health", none(), ALL),
        ("octopii.faults", none(), ALL),
        ("octopii.member_faults", none(), ALL),
        ("octopii.history_faults", none(), ALL),
        ("octopii.retire_certificates", Json(json!(0)), ALL),
        ("octopii.signed_revocations", none(), ADMINISTRATORS),
        (
            "octopii.release.archive",
            Failing(json!({ "name": "site", "version": 1, "base": null }), "does not hold"),
            ADMINISTRATORS,
        ),
        ("octopii.incarnations", none(), ALL),
        ("octopii.issued", none(), ADMINISTRATORS),
        ("octopii.issued_rights", none(), ADMINISTRATORS),
        ("octopii.list_http_tokens", none(), OPERATORS),
        ("octopii.list_shared", Json(json!("shared")), FETCHERS),
        ("octopii.member", Json(json!({ "Remove": { "id": 99 } })), ADMINISTRATORS),
        ("octopii.methods", none(), ALL),
        ("octopii.position", Json(json!(true)), ALL),
        ("octopii.pull_bundle", Failing(json!([{ "fetch": fetch }, []]), "options"), FETCHERS),
        ("octopii.pull_changing", Failing(json!({ "fetch": fetch }), "options"), FETCHERS),
        ("octopii.pull", Failing(json!({ "fetch": fetch }), "options"), FETCHERS),
        ("octopii.quorum", empty(), ALL),
        ("octopii.renew", Failing(renewal, "does not prove"), ALL),
        ("octopii.renew_leases", Json(json!([1])), WRITERS),
        ("octopii.revoke", Json(json!({ "Node": 99 })), OPERATORS),
        ("octopii.revoke_http_token", Json(json!(1)), OPERATORS),
        ("octopii.revoked", none(), ADMINISTRATORS),
        ("octopii.rotate", none(), ADMINISTRATORS),
        ("octopii.status", none(), ALL),
        ("octopii.cluster_survey", none(), ALL),
        ("octopii.token.create", Json(token.clone()), OPERATORS),
        ("octopii.token.create_limited", Json(json!([token, "read-only"])), OPERATORS),
        ("octopii.token.list", none(), ADMINISTRATORS),
        ("octopii.token.revoke", Json(json!("missing")), OPERATORS),
        ("octopii.token.rights", none(), ADMINISTRATORS),
        (
            "octopii.watch_shared",
            Failing(json!({ "path": "missing", "exclude": "" }), "missing"),
            FETCHERS,
        ),
    ];
    for (session, key, readers, writers) in
        [(1, "in/a", READERS, WRITERS), (3, "out", ALL_KEYS, WRITERS_OF_ALL_KEYS)]
    {
        let (keys, put) =
            (KeyRange::prefix(key), KvCommand::Put { key: key.into(), value: Vec::new() }.encode());
        let numbered = |session: u8| [&[session; 16][..], &[0; 16], &put].concat();
        let subscription = json!({ "remove": [], "add": [{ "id": 1, "keys": keys, "from": 1 }] });
        rows.extend([
            ("octopii.propose_numbered", Raw(numbered(session)), writers),
            ("octopii.propose_after", Raw([vec![0; 8], numbered(session + 1)].concat()), writers),
            ("octopii.propose_typed", Raw([vec![0; 8], numbered(session + 4)].concat()), writers),
            ("octopii.query", Raw(KvQuery::Get { key: key.into() }.encode().to_vec()), readers),
            ("octopii.list_keys", Json(json!(keys)), readers),
            ("octopii.list_first_keys", Json(json!([keys, 1])), readers),
            ("octopii.watch_keys", Json(json!([keys, 1])), readers),
            ("octopii.watch_feed", Json(subscription), readers),
        ]);
    }
    rows.extend(release_rows());
    rows
}

fn release_rows() -> Vec<(&'static str, Request, &'static str)> {
    use Request::{Failing, Json};
    let read = |name: Value| Json(json!({ "name": name, "known": null, "has_followers": true }));
    let content = json!({ "digest": vec![0; 32], "files": 0, "bytes": 0 });
    let mut rows = Vec::new();
    // The pin comes last, because it refuses every removal.
    for (change, expected) in release_changes(&content) {
        rows.push(("octopii.update_release", change, expected));
    }
    let works = [
        (json!({ "Send": { "is_suspect": false, "keeps_added": false } }), READERS_OF_SITE),
        (json!("Upload"), PUBLISHERS_OF_SITE),
        (json!("Verify"), PUBLISHERS_OF_SITE),
    ];
    rows.extend(works.map(|(work, expected)| {
        ("octopii.release_content", Failing(json!(["site", 1, work]), "no longer exists"), expected)
    }));
    rows.push(("octopii.examine_releases", read(json!("site")), READERS_OF_SITE));
    // The answer has only the releases that the caller can read.
    rows.push(("octopii.examine_releases", read(Value::Null), ALL));
    let demand =
        json!({ "name": "site", "content": content, "largest": null, "is_for_voters": true });
    rows.push(("octopii.release_room", Json(demand), PUBLISHERS_OF_SITE));
    rows
}

fn release_changes(content: &Value) -> Vec<(Request, &'static str)> {
    use Request::{Failing, Json};
    let report = json!({
        "node": 0, "id": 0, "label": "", "current": null, "is_announced": false, "staged": null, "ordered": 0,
        "refused": [], "error": null, "has_stopped": false,
    });
    let progress = json!({ "rollout": 0, "standing": "Busy", "good": null, "leftovers": 0 });
    let follow = json!({ "report": report, "progress": progress, "replaces": null });
    let origin = json!({ "node": 0, "publisher": null, "note": null });
    let publish =
        json!({ "content": content, "created": 0, "origin": origin, "needs_ledger": false });
    let order = json!({ "version": 1, "ordered": 0, "is_staged": false, "keep": null });
    let switch =
        json!({ "version": 1, "ordered": 0, "action": "Switch", "keep": null, "interrupts": true });
    let change = |change: Value| json!(["site", change]);
    vec![
        (Json(change(json!({ "Report": report }))), NOBODY),
        (Json(change(json!({ "Follow": follow }))), FOLLOWERS_OF_SITE),
        (Json(change(json!({ "Use": order }))), NOBODY),
        (Failing(change(json!({ "Order": switch })), "no longer exists"), PUBLISHERS_OF_SITE),
        (
            Failing(change(json!({ "Cancel": { "ordered": 0 } })), "has no rollout"),
            PUBLISHERS_OF_SITE,
        ),
        (Json(change(json!({ "Begin": { "content": content, "created": 0 } }))), NOBODY),
        (Json(change(json!({ "Publish": publish }))), PUBLISHERS_OF_SITE),
        (Json(change(json!({ "Remove": null }))), PUBLISHERS_OF_SITE),
        (Failing(change(json!({ "Renew": 1 })), "has ended"), PUBLISHERS_OF_SITE),
        (Failing(change(json!({ "End": 1 })), "has ended"), PUBLISHERS_OF_SITE),
        (Failing(json!(["", { "End": 1 }]), "has ended"), ADMINISTRATORS),
        (Json(change(json!({ "Hold": { "version": 1, "node": 1 } }))), NOBODY),
        (Json(change(json!({ "Lack": { "version": 1, "node": 1, "trouble": "" } }))), NOBODY),
        (Json(change(json!({ "Leftovers": { "node": 1, "bytes": 0 } }))), NOBODY),
        (Json(change(json!({ "Waive": 99 }))), ADMINISTRATORS),
        (Json(change(json!("Pin"))), ADMINISTRATORS),
    ]
}

async fn call(client: &Client, method: &MethodInfo, request: &Request) -> Result<(), Status> {
    let (rpc, addr, name) = (client.rpc(), &client.nodes()[0], &method.name);
    let mut options = CallOptions::from(DEADLINE);
    let request = match request {
        Request::Raw(body) => {
            return rpc.call_raw(addr, name, Bytes::from(body.clone()), options).await.map(drop);
        }
        Request::Json(request) | Request::Failing(request, _) => request,
    };
    options.encoding = Encoding::Json;
    if method.streams_requests {
        let (mut sender, mut updates) = rpc.bidirectional::<_, Value>(addr, name, options).await?;
        sender.send(request).await?;
        while updates.next().await.unwrap()?["progress"]["last_id"] != 1 {}
    } else if method.streams_responses {
        let mut responses = rpc.server_stream::<_, Value>(addr, name, request, options).await?;
        while responses.next().await.transpose()?.is_some() {}
    } else {
        rpc.call::<_, Value>(addr, name, request, options).await?;
    }
    Ok(())
}

#[tokio::test]
async fn every_method_beside_every_certificate() {
    let (fixture, rows, mut table) = (Fixture::start().await, rows(), Table::default());
    fixture.node().upgrade().await.unwrap();
    let clients: Vec<_> =
        identities(&fixture).iter().map(|identity| fixture.client(identity)).collect();
    let methods: Vec<MethodInfo> =
        clients[0].rpc().call(fixture.node().local_addr(), METHODS, &(), DEADLINE).await.unwrap();
    assert_eq!(
        methods.iter().map(|method| &*method.name).collect::<BTreeSet<_>>(),
        rows.iter().map(|(name, ..)| *name).collect(),
        "each method needs a row"
    );
    for (at, (name, request, expected)) in rows.iter().enumerate() {
        let (method, mut permitted) =
            (methods.iter().find(|method| method.name == *name).unwrap(), Vec::new());
        for client in &clients {
            permitted.push(match (call(client, method, request).await, request) {
                (Err(status), Request::Failing(_, text)) if status.message.contains(text) => true,
                (Err(status), _) if status.message.contains("is not a `Replicated` type") => true,
                (Err(status), _) if status.code == Code::PermissionDenied => false,
                (outcome, _) => {
                    table.0.extend(outcome.err().map(|status| format!("{name}: {status}")));
                    true
                }
            });
        }
        table.compare(&format!("{name} in row {at}"), expected, &permitted);
    }
    assert!(table.0.is_empty(), "{:#?}", table.0);
}

#[tokio::test]
async fn every_kind_of_stream_beside_every_certificate() {
    let (inbox, mut table) = (tempfile::tempdir().unwrap(), Table::default());
    let fixture =
        Fixture::with(|builder| builder.receive("raw", InboxPolicy::new(inbox.path()))).await;
    let (node, shared) = (fixture.node().clone(), fixture.dir.path().join("shared"));
    let addr = node.local_addr();
    tokio::spawn(async move { while node.next_message().await.is_some() {} });
    let mut columns = Vec::new();
    for identity in identities(&fixture) {
        let peer =
            fixture.peer(&identity.node_id().to_string(), IdentitySource::Identity(identity)).await;
        let outcomes = [
            peer.peer(addr).send("message").await.map_err(|e| e.to_string()),
            peer.transfer(shared.join("file"), addr).await.map(drop).map_err(|e| e.to_string()),
            peer.transfer(shared.clone(), addr).await.map(drop).map_err(|e| e.to_string()),
            peer.fetch(addr, "shared", peer.data_dir().join("copy"))
                .await
                .map(drop)
                .map_err(|e| e.to_string()),
        ];
        columns.push(
            outcomes
                .map(|it| it.inspect_err(|e| assert!(e.contains("does not permit"), "{e}")).is_ok())
                .to_vec(),
        );
    }
    let sender = fixture.endpoint(&fixture.limited(7, ""));
    let _relayed = Raw::begin(&fixture, &sender).await;
    for (identity, column) in identities(&fixture).iter().zip(&mut columns) {
        let endpoint = fixture.endpoint(identity);
        column.push(Raw::is_relayed(&fixture, &endpoint).await);
        let raft = RpcClient::new(&endpoint, StreamKind::Raft);
        let answer = raft.call_raw(addr, "missing", Bytes::new(), DEADLINE).await;
        column.push(answer.unwrap_err().code == Code::Unimplemented);
    }
    let rows = [
        (StreamKind::Message, "message", CALLERS),
        (StreamKind::Transfer, "file", SENDERS),
        (StreamKind::Tree, "directory", SENDERS),
        (StreamKind::Rpc, "fetch", FETCHERS),
        (StreamKind::Transfer, "fetch from a relay", RELAYED),
        (StreamKind::Raft, "consensus", MEMBERS),
    ];
    assert_eq!(
        BTreeSet::from(rows.map(|row| row.0)),
        StreamKind::ALL.into(),
        "each kind needs a row"
    );
    for (at, (_, name, expected)) in rows.into_iter().enumerate() {
        table.compare(name, expected, &columns.iter().map(|column| column[at]).collect::<Vec<_>>());
    }
    assert!(table.0.is_empty(), "{:#?}", table.0);
}

/// The columns: no token, that of a file, an operator, a client, read-only, the prefix `in/` with
/// its locks, and both limits. Then the release `site`, all releases, and the prefix with another
/// release.
const ROUTES: [(&str, &str, &str, &str); 43] = [
    ("/v1/kv/{key}", "PUT /v1/kv/in/a", "1", "-- ++-+- --+"),
    ("/v1/kv/{key}", "PUT /v1/kv/out", "1", "-- ++--- ---"),
    ("/v1/kv/{key}", "GET /v1/kv/in/a", "", "-- +++++ --+"),
    ("/v1/kv/{key}", "GET /v1/kv/out", "", "-- +++-- ---"),
    ("/v1/kv/{key}", "DELETE /v1/kv/in/a", "", "-- ++-+- --+"),
    ("/v1/kv/{key}", "DELETE /v1/kv/out", "", "-- ++--- ---"),
    ("/v1/kv", "GET /v1/kv?prefix=in/", "", "-- +++++ --+"),
    ("/v1/kv", "GET /v1/kv?prefix=in", "", "-- +++-- ---"),
    ("/v1/kv", "DELETE /v1/kv?prefix=in/", "", "-- ++-+- --+"),
    ("/v1/kv", "DELETE /v1/kv?prefix=in", "", "-- ++--- ---"),
    ("/v1/txn", "POST /v1/txn", r#"{"then": [{"get": {"key": "in/a"}}]}"#, "-- ++-+- --+"),
    ("/v1/txn", "POST /v1/txn", r#"{"then": [{"get": {"key": "out"}}]}"#, "-- ++--- ---"),
    ("/v1/watch", "GET /v1/watch?prefix=in/", "", "-- +++++ --+"),
    ("/v1/watch", "GET /v1/watch", "", "-- +++-- ---"),
    ("/v1/leases", "POST /v1/leases", r#"{"ttl_ms": 1000}"#, "-- ++-+- --+"),
    ("/v1/leases/{id}/renew", "POST /v1/leases/LEASE/renew", "", "-- ++-+- --+"),
    ("/v1/locks/{name}", "POST /v1/locks/in/LEASE", r#"{"lease": "LEASE"}"#, "-- ++-+- --+"),
    ("/v1/locks/{name}", "POST /v1/locks/LEASE", r#"{"lease": "LEASE"}"#, "-- ++--- ---"),
    ("/v1/locks/{name}", "DELETE /v1/locks/in/a?lease=LEASE&token=1", "", "-- ++-+- --+"),
    ("/v1/locks/{name}", "DELETE /v1/locks/out?lease=LEASE&token=1", "", "-- ++--- ---"),
    ("/v1/leases/{id}", "DELETE /v1/leases/LEASE", "", "-- ++-+- --+"),
    ("/v1/methods", "GET /v1/methods", "", "-+ +++-- ---"),
    ("/v1/call/{method}", "POST /v1/call/app", "", "-+ ++--- ---"),
    ("/v1/call/{method}", "POST /v1/call/open", "", "-+ ++--- ---"),
    ("/v1/call/{method}", "POST /v1/call/octopii.status", "", "-- ----- ---"),
    ("/v1/inbox/{name}", "PUT /v1/inbox/a", "", "-+ ++--- ---"),
    ("/v1/ls", "GET /v1/ls", "", "-+ +++-- ---"),
    ("/v1/files/{path}", "GET /v1/files/shared/file", "", "-+ +++-- ---"),
    ("/v1/sha256/{path}", "GET /v1/sha256/shared/file", "", "-+ +++-- ---"),
    ("/v1/releases", "GET /v1/releases", "", "-- ++--- +++"),
    ("/v1/releases/{name}", "GET /v1/releases/site", "", "-- ++--- ++-"),
    ("/v1/releases/{name}/{version}", "GET /v1/releases/site/current", "", "-- ++--- ++-"),
    (
        "/v1/releases/{name}/{version}/{path}",
        "GET /v1/releases/site/current/file",
        "",
        "-- ++--- ++-",
    ),
    (
        "/v1/releases/{name}/{version}/{path}",
        "HEAD /v1/releases/site/current/file",
        "",
        "-- ++--- ++-",
    ),
    ("/v1/token", "GET /v1/token", "", "-+ +++++ +++"),
    ("/v1/openapi.json", "GET /v1/openapi.json", "", "-+ +++++ +++"),
    ("/status.json", "GET /status.json", "", "-+ +++-- ---"),
    ("/metrics", "GET /metrics", "", "++ +++++ +++"),
    ("/live", "GET /live", "", "++ +++++ +++"),
    ("/ready", "GET /ready", "", "++ +++++ +++"),
    ("/", "GET /", "", "++ +++++ +++"),
    ("/page.css", "GET /page.css", "", "++ +++++ +++"),
    ("/page.js", "GET /page.js", "", "++ +++++ +++"),
];

#[tokio::test]
async fn every_route_beside_every_token() {
    let (fixture, mut table) = (Fixture::start().await, Table::default());
    let (mut settings, file) = (settings(), fixture.dir.path().join("token"));
    settings.token_file = Some(file.clone());
    let server = HttpServer::start(fixture.node(), &settings).await.unwrap();
    let of_file = std::fs::read_to_string(file).unwrap().trim().to_owned();
    let user = |secret| {
        (User { addr: server.local_addr(), secret, token: HttpToken::default() }, "1".to_owned())
    };
    let mut users = vec![user(String::new()), user(of_file)];
    let shared = fixture.dir.path().join("shared");
    fixture.node().releases().put("site", shared).await.unwrap();
    for column in
        ["operator", "", "read-only", "prefix", "prefix read-only", "=site", "=*", "prefix =other"]
    {
        let limit = |token: &mut HttpTokenRequest| {
            (token.is_operator, token.is_read_only) =
                (column == "operator", column.contains("read-only"));
            token.releases.extend(column.split_once('=').map(|(_, name)| name.to_owned()));
            if column.contains("prefix") {
                token.prefixes.extend(["in/", "locks/in/"].map(Vec::from));
            }
        };
        let user = fixture.cluster.user_with(limit).await;
        let lease = if user.token.is_read_only { "1".to_owned() } else { user.lease().await };
        users.push((user, lease));
    }

    let has_row = |path: &str, method: &str| {
        ROUTES.iter().any(|row| row.0 == path && row.1.starts_with(method))
    };
    let document = users[2].0.ask("GET /v1/openapi.json", "").await.ok();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            assert!(
                has_row(path, &method.to_uppercase()),
                "{} needs a row",
                text(&operation["operationId"])
            );
        }
    }
    // A route can be missing from the document.
    let sources =
        [include_str!("../../../src/api.rs"), include_str!("../../../src/monitoring.rs")].concat();
    for path in sources
        .split(".route(")
        .skip(1)
        .map(|rest| rest.split('"').nth(1).unwrap().replace('*', ""))
    {
        assert!(has_row(&path, ""), "{path} needs a row");
    }

    for (_, line, body, expected) in ROUTES {
        let mut permitted = Vec::new();
        for (user, lease) in &users {
            let status = user
                .open(&line.replace("LEASE", lease), &[], body.replace("LEASE", lease))
                .await
                .status();
            assert!(
                status.is_success() || [401, 403].contains(&status.as_u16()),
                "{line}: {status}"
            );
            permitted.push(status.is_success());
        }
        table.compare(&format!("{line} {body}"), expected, &permitted);
    }
    assert!(table.0.is_empty(), "{:#?}", table.0);
}
