//! Metrics, health checks and the data of the status page. `just monitoring` adds Prometheus and a
//! browser.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use octopii::{Config, HttpSettings, OctopiiNode, OctopiiRuntime, testing};
use octopii_http::HttpServer;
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

    fn status(&self) -> Value {
        serde_json::from_str(&self.request("/status.json", Some(&self.token)).2).unwrap()
    }
}

#[track_caller]
pub(crate) fn until<T: std::fmt::Debug>(
    probe: impl Fn() -> T,
    condition: impl Fn(&T) -> bool,
) -> T {
    let begun = Instant::now();
    loop {
        let seen = probe();
        if condition(&seen) {
            return seen;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{seen:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn routes_follow_a_cluster_until_it_loses_its_quorum() {
    let runtime = OctopiiRuntime::new(2);
    let cluster = runtime.block_on(testing::cluster(3, &runtime)).unwrap();
    let follower = cluster.iter().find(|node| !node.is_leader()).unwrap();
    let port = Port::open(&runtime, follower);
    until(|| port.get("/ready"), |answer| *answer == (200, "ready\n".to_owned()));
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
    until(|| port.get("/metrics").1, |text| text.contains("\noctopii_watches 1\n"));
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
    until(|| column("lag"), |lags| *lags == json!([0, 0, 0]));
    until(|| column("disk_free"), |free| free.as_array().unwrap().iter().all(Value::is_u64));
    until(|| port.status()["cluster"]["may_fail"].clone(), |spare| *spare == 1);
    let shown =
        until(|| port.status()["cluster"].clone(), |cluster| cluster["ailments"] == json!([]));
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
    until(|| port.get("/ready"), |(_, reason)| reason.starts_with("not ready: no quorum"));
    assert!(port.get("/metrics").1.contains("\noctopii_has_quorum 0\n"));
    assert_eq!(port.status()["cluster"]["may_fail"], Value::Null);
    assert_eq!(port.get("/live"), (200, "live\n".to_owned()));
    assert_eq!(column("answers"), Value::from_iter((1..=3).map(|id| id == follower.node_id())));
    runtime.block_on(follower.shutdown());
    assert_eq!(port.get("/live").0, 503);
}

/// A new leader has never heard from its predecessor, so it cannot know what that node lacks.
#[test]
fn dead_leader_has_no_lag_and_is_not_spare() {
    let runtime = OctopiiRuntime::new(2);
    let cluster = runtime.block_on(testing::cluster(3, &runtime)).unwrap();
    let leader =
        || until(|| cluster.iter().find(|node| node.is_leader()), Option::is_some).unwrap();
    let old = leader();
    until(
        || octopii_http::prometheus_text(&runtime.block_on(old.metrics())),
        |text| text.contains("\noctopii_spare_voters 1\n"),
    );
    runtime.block_on(old.shutdown());
    let is_new = |node: &&OctopiiNode| node.node_id() != old.node_id() && node.is_leader();
    let new = until(|| cluster.iter().find(is_new), Option::is_some).unwrap();
    let port = Port::open(&runtime, new);
    let text = until(|| port.get("/metrics").1, |text| text.contains("\noctopii_spare_voters 0\n"));
    let progress = runtime.block_on(new.metrics()).consensus.unwrap().progress;
    let is_known =
        progress.iter().any(|member| member.id == old.node_id() && member.matched.is_some());
    assert_eq!(
        text.contains(&format!("lag_entries{{member=\"{}\"}}", old.node_id())),
        is_known,
        "{text}"
    );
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
    assert_eq!(port.get("/ready").0, 200);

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
    let text =
        until(|| port.get("/metrics").1, |text| text.contains("TYPE octopii_release_followers"));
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
