//! Clients that are slow, foreign or send too much.

use std::sync::Arc;

use futures_util::future::join_all;
use octopii_http::{HttpError, HttpServer};
use octopii_testkit::{DEADLINE, eventually};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::support::{Cluster, User, settings};

/// Sends the start of a request. `HEADERS` stands for the host and the token.
pub(crate) async fn connect(user: &User, request: &str) -> TcpStream {
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {}\r\n", user.secret);
    let mut stream = TcpStream::connect(user.addr).await.unwrap();
    stream.write_all(request.replace("HEADERS", &headers).as_bytes()).await.unwrap();
    stream
}

/// Reads until the server closes or resets the connection.
pub(crate) async fn read_all(mut stream: impl AsyncRead + Unpin) -> String {
    let mut bytes = Vec::new();
    drop(timeout(DEADLINE, stream.read_to_end(&mut bytes)).await.unwrap());
    String::from_utf8_lossy(&bytes).into_owned()
}

#[tokio::test]
async fn foreign_hosts_origins_and_paths_are_refused() {
    let cluster = Cluster::start(1).await;
    let user = cluster.user().await;
    for host in ["pages.example", "localhost.example:80", "192.0.2.1"] {
        user.send("GET /v1/token", &[("host", host)], "").await.fails(421, "foreign_host");
    }
    for origin in ["http://pages.example", "null", "http://127.0.0.1:1"] {
        user.send("PUT /v1/kv/a", &[("origin", origin)], "").await.fails(403, "foreign_origin");
    }
    user.send("GET /v1/token", &[("host", "[::1]:80"), ("origin", "http://[::1]:80")], "")
        .await
        .ok();
    for (line, status) in
        [("GET /ready", "200"), ("OPTIONS /live", "200"), ("GET /v1/token", "400")]
    {
        let response = read_all(connect(&user, &format!("{line} HTTP/1.0\r\n\r\n")).await).await;
        assert_eq!(response.split(' ').nth(1), Some(status), "{response}");
    }
    let proxy = [("origin", "http://localhost:8080")];
    assert_eq!(user.send("GET /page.js", &proxy, "").await.status, 200);
    user.send("GET /metrics", &proxy, "").await.fails(403, "foreign_origin");
    user.ask("PUT /v1/kv/a/../b", "1").await.fails(400, "invalid_argument");
    user.ask("GET /v2", "").await.fails(404, "not_found");
    user.ask("PATCH /v1/kv/a", "").await.fails(405, "method_not_allowed");
}

#[tokio::test]
async fn oversized_and_deep_requests_are_refused() {
    let cluster = crate::calls::cluster().await;
    let user = cluster.user().await;
    let announced =
        connect(&user, "PUT /v1/kv/a HTTP/1.1\r\nHEADERSContent-Length: 99999999999\r\n\r\n").await;
    assert!(read_all(announced).await.contains("too_large"));
    let chunked = format!(
        "PUT /v1/kv/a HTTP/1.1\r\nHEADERSTransfer-Encoding: chunked\r\n\r\nfffffff\r\n{}",
        "x".repeat((8 << 20) + 1)
    );
    assert!(read_all(connect(&user, &chunked).await).await.contains("too_large"));
    let head = format!("GET /v1/kv HTTP/1.1\r\nHEADERSX: {}", "x".repeat(200_000));
    assert!(read_all(connect(&user, &head).await).await.contains("431"));
    user.ask("PUT /v1/kv/a", "x".repeat(2 << 20)).await.fails(413, "too_large");
    let deep = format!("{}{}", "[".repeat(200_000), "]".repeat(200_000));
    user.ask("POST /v1/call/any", &deep).await.fails(400, "invalid_argument");
    user.ask("POST /v1/txn", format!(r#"{{"when": [{{"key": {deep}}}]}}"#))
        .await
        .fails(400, "invalid_argument");
}

#[tokio::test]
async fn slow_clients_are_closed_and_hold_bounded_memory() {
    let cluster = Cluster::start(1).await;
    let (user, term) = (cluster.user().await, cluster.nodes[0].consensus_status().unwrap().term);
    let silent = [connect(&user, "").await, connect(&user, "GET /v1/kv HTTP/1.1\r\nHo").await];
    let unfinished = join_all((0..10).map(async |_| {
        let mut stream =
            connect(&user, "PUT /v1/kv/a HTTP/1.1\r\nHEADERSContent-Length: 8000000\r\n\r\n").await;
        // The server can refuse the request before its end.
        drop(stream.write_all(&vec![0; 7_900_000]).await);
        stream
    }));
    let unfinished = unfinished.await;
    user.ask("PUT /v1/kv/small", "1").await.ok();
    let responses = join_all(unfinished.into_iter().map(read_all)).await;
    let waited = responses.iter().filter(|response| response.contains("408")).count();
    assert!((1..=8).contains(&waited), "64 MiB hold eight of them: {responses:?}");
    assert_eq!(join_all(silent.map(read_all)).await, ["", ""]);
    user.ask("PUT /v1/kv/large", "x".repeat(500_000)).await.ok();
    assert_eq!(cluster.nodes[0].consensus_status().unwrap().term, term);
}

#[tokio::test]
async fn strangers_cannot_take_all_connections() {
    let (cluster, mut few) = (Cluster::start(1).await, settings());
    few.connections = 3;
    let server = HttpServer::start(&cluster.nodes[0], &few).await.unwrap();
    let user = cluster.user().await.at(&server);
    let (mut watches, mut strangers) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        for _ in 0..30 {
            strangers.push(connect(&user, "GET /").await);
        }
        watches.push(user.events("GET /v1/watch", &[], "").await);
    }
    user.ask("GET /v1/token", "").await.fails(503, "unavailable");
    for probe in join_all(["GET /live", "GET /metrics"].map(|line| user.ask(line, ""))).await {
        assert_eq!(probe.status, 200, "{probe:?}");
    }
    cluster.nodes[0].kv().put("a", "1").await.unwrap();
    for watch in &mut watches {
        watch.expect("ready").await;
        watch.expect("change").await;
    }
    watches.pop();
    eventually("a free connection", async || user.ask("GET /v1/token", "").await.status == 200)
        .await;
}

#[tokio::test]
#[expect(deprecated, reason = "rustls prefers aws-lc, and we use ring")]
async fn other_addresses_need_tls_and_certificates_are_reloaded() {
    let (cluster, dir, mut settings) =
        (Cluster::start(1).await, tempfile::tempdir().unwrap(), settings());
    let mut open = settings.clone();
    open.bind = Some(([0, 0, 0, 0], 0).into());
    assert!(matches!(
        HttpServer::start(&cluster.nodes[0], &open).await,
        Err(HttpError::NeedsTls(_))
    ));
    let path = dir.path().join("tls.pem");
    (settings.certificate, settings.key) = (Some(path.clone()), Some(path.clone()));
    let issue = |name: &str| {
        let own = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        std::fs::write(&path, own.cert.pem() + &own.signing_key.serialize_pem()).unwrap();
        own.cert.der().clone()
    };
    let first = issue("one.example");
    let server = HttpServer::start(&cluster.nodes[0], &settings).await.unwrap();
    let ask = async |root, name: &'static str, host: &str| {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(root).unwrap();
        let config =
            rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let stream = TcpStream::connect(server.local_addr()).await.unwrap();
        let connecting = tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name.try_into().unwrap(), stream);
        let mut stream = connecting.await.unwrap();
        let request =
            format!("GET /v1/token HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        read_all(stream).await
    };
    assert!(ask(first.clone(), "one.example", "two.example").await.contains("foreign_host"));
    std::fs::write(&path, "damaged").unwrap();
    server.reload_certificate().await.unwrap_err();
    assert!(ask(first, "one.example", "one.example").await.contains("unauthenticated"));
    let second = issue("two.example");
    server.reload_certificate().await.unwrap();
    assert!(ask(second, "two.example", "two.example").await.contains("unauthenticated"));
}

#[tokio::test]
#[expect(deprecated, reason = "rustls prefers aws-lc, and we use ring")]
async fn only_a_renewal_replaces_the_certificate_without_a_signal() {
    let (cluster, dir, mut settings) =
        (Cluster::start(1).await, tempfile::tempdir().unwrap(), settings());
    let path = dir.path().join("tls.pem");
    (settings.certificate, settings.key) = (Some(path.clone()), Some(path.clone()));
    let now = rcgen::date_time_ymd(1970, 1, 1) + std::time::UNIX_EPOCH.elapsed().unwrap();
    let issue = |name: &str, seconds: u64| {
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = now + std::time::Duration::from_secs(seconds);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        std::fs::write(&path, certificate.pem() + &key.serialize_pem()).unwrap();
        certificate.der().clone()
    };
    let first = issue("one.example", 100);
    let server = HttpServer::start(&cluster.nodes[0], &settings).await.unwrap();
    let is_served = async |certificate: &rustls::pki_types::CertificateDer<'static>| {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let config =
            rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let stream = TcpStream::connect(server.local_addr()).await.unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        connector.connect("one.example".try_into().unwrap(), stream).await.is_ok()
    };

    for (name, seconds) in [("two.example", 1_000), ("one.example", 80)] {
        issue(name, seconds);
        tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
        assert!(is_served(&first).await, "{name}");
    }

    let renewed = issue("one.example", 1_000);
    eventually("the renewal is served", async || is_served(&renewed).await).await;
}
