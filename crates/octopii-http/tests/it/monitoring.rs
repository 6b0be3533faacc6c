//! Metrics, health checks and the data of the status page. `just monitoring` adds Prometheus and a
//! browser.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;

use octopii::{Config, HttpSettings, OctopiiNode, OctopiiRuntime, testing};
use octopii_http::HttpServer;
use octopii_testkit::{DEADLINE, eventually_blocking};
use serde_json::{Value, json};

pub(crate) struct Port {
    server: HttpServer,
    pub(crate) token: String,
}

impl Port {
    pub(crate) fn open(runtime: &OctopiiRuntime, node: &OctopiiNode) -> Self {
        let (mut settings, file) = (HttpSettings::default(), node.data_dir().join("token"));
        (settings.bind, settings.token_file) =
            (Some("127.0.0.1:0".parse().unwrap()), Some(file.clone()));
        let server = runtime.block_on(HttpServer::start(node, &settings)).unwrap();
        Self { server, token: std::fs::read_to_string(file).unwrap().trim().to_owned() }
    }

    /// Returns status, head and body.
    pub(crate) fn request(&self, path: &str, token: Option<&str>) -> (u16, String, String) {
        let mut stream = TcpStream::connect(self.server.local_addr()).unwrap();
        let authorization =
            token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{authorization}\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), head.to_owned(), body.to_owned())
    }

    fn get(&self, path: &str) -> (u16, String) {
        let (status, _, body) = self.request(path, None);
        (status, body)
    }

    /// Returns the first scrape that contains `part`.
    #[track_caller]
    fn metrics_with(&self, part: &str) -> String {
        eventually_blocking(part, || {
            let (_, body) = self.get("/metrics");
            if body.contains(part) { Ok(body) } else { Err(body) }
        })
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.request("/status.json", Some(&self.token)).2).unwrap()
    }
}

#[test]
fn routes_follow_a_cluster_until_it_loses_its_quorum() {
    let runtime = OctopiiRuntime::new(2);
    let configs = testing::configs(3);
    let mut cluster = Vec::new();
    for mut config in configs.iter().cloned() {
        config.raft.request_timeout = DEADLINE;
        cluster.push(runtime.block_on(OctopiiNode::start(config, &runtime)).unwrap());
    }
    // The first node forms the cluster. All checks also hold if this node takes over.
    let follower = &cluster[1];
    let port = Port::open(&runtime, follower);
    eventually_blocking("readiness", || port.get("/ready") == (200, "ready\n".to_owned()));
    runtime.block_on(follower.kv().put("secret-key", "1")).unwrap();
    let (_, text) = port.get("/metrics");
    for line in [
        "octopii_proposal_duration_seconds_bucket{le=\"+Inf\"} 1",
        "octopii_members{role=\"voter\"} 3",
    ] {
        assert!(text.lines().any(|other| other == line), "{line} is not in {text}");
    }
    assert!(!text.contains("secret-key"));
    let watch = runtime.block_on(follower.kv().watch("secret").into_future()).unwrap();
    port.metrics_with("\noctopii_watches 1\n");
    drop(watch);
    // A follower gets the lag from its leader.
    let column = |name: &str| -> Value {
        port.status()["cluster"]["members"]
            .as_array()
            .unwrap()
            .iter()
            .map(|member| member[name].clone())
            .collect()
    };
    eventually_blocking("no member lags", || column("lag") == json!([0, 0, 0]));
    eventually_blocking("the free space of all members", || {
        column("disk_free").as_array().unwrap().iter().all(Value::is_u64)
    });
    let shown = eventually_blocking("a healthy cluster", || {
        let shown = port.status()["cluster"].clone();
        let is_healthy = shown["may_fail"] == 1 && shown["ailments"] == json!([]);
        if is_healthy { Ok(shown) } else { Err(shown) }
    });
    assert!(
        shown["store_bytes"].as_u64() > Some(0),
        "the key is only in the log, but counts: {shown}"
    );
    assert!(shown["version"].is_string(), "{shown}");
    for series in [
        "quic\",direction=\"sent",
        "quic\",direction=\"received",
        "http\",direction=\"sent",
        "http\",direction=\"received",
        "result=\"ok",
    ] {
        assert!(
            text.contains(series) && !text.contains(&format!("{series}\"}} 0\n")),
            "{series} in {text}"
        );
    }

    for other in cluster.iter().filter(|node| node.node_id() != follower.node_id()) {
        runtime.block_on(other.shutdown());
    }
    assert_eq!(port.get("/ready").0, 503);
    eventually_blocking("the reason", || port.get("/ready").1.starts_with("not ready: no quorum"));
    assert!(port.get("/metrics").1.contains("\noctopii_has_quorum 0\n"));
    assert_eq!(port.status()["cluster"]["may_fail"], Value::Null);
    assert_eq!(port.get("/live"), (200, "live\n".to_owned()));
    assert_eq!(column("answers"), Value::from_iter((1..=3).map(|id| id == follower.node_id())));
    runtime.block_on(follower.shutdown());
    assert_eq!(port.get("/live").0, 503);
}

#[test]
fn the_page_is_public_and_its_data_is_not() {
    let (runtime, configs) = (OctopiiRuntime::new(1), testing::configs(1));
    let config = Config { consensus: false, members: Default::default(), ..configs[0].clone() };
    let node = runtime.block_on(OctopiiNode::start(config, &runtime)).unwrap();
    let port = Port::open(&runtime, &node);
    for path in ["/", "/page.js", "/page.css"] {
        let (status, head, _) = port.request(path, None);
        assert!(
            status == 200 && head.contains("content-security-policy: default-src 'none'"),
            "{head}"
        );
    }
    assert_eq!(port.get("/status.json").0, 401);
    assert_eq!(port.request("/status.json", Some("wrong")).0, 401);
    assert_eq!(port.get(&format!("/status.json?token={}", port.token)).0, 401);
    let status = port.status();
    assert_eq!((&status["node"], &status["cluster"]), (&json!("1"), &Value::Null));
    eventually_blocking("readiness", || port.get("/ready").0 == 200);

    node.monitor().hit("a \"limit\"\\\n");
    assert!(
        port.get("/metrics").1.contains(r#"octopii_limit_hits_total{limit="a \"limit\"\\\n"} 1"#)
    );
}

#[test]
fn alerts_agree_with_the_metrics() {
    let runtime = OctopiiRuntime::new(1);
    let cluster = runtime.block_on(testing::cluster(1, &runtime)).unwrap();
    let port = Port::open(&runtime, &cluster[0]);
    let text = port.metrics_with("TYPE octopii_release_followers");
    let after = |text: &str, start: &str| -> BTreeSet<String> {
        let is_end = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        text.split(start)
            .skip(1)
            .map(|rest| rest.split(is_end).next().unwrap().to_owned())
            .collect()
    };
    let metrics = after(&text, "# TYPE octopii_");
    let alerted = after(include_str!("../../../../docs/monitoring/alerts.yml"), "octopii_");
    assert!(alerted.contains("has_quorum"));
    for name in alerted {
        assert!(
            metrics.contains(name.trim_end_matches("_bucket")),
            "an alert uses the unknown metric {name}"
        );
    }
}
