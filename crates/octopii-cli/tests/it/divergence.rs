//! Tests of the commands around a member that has diverged.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Output;

use octopii_testkit::eventually_blocking;
use serde_json::{Value, json};

use crate::members::{addresses, alone, ready};
use crate::{Home, Running, failed, stderr, stdout, succeeded};

/// Two voters with the key `k`. Node 2 has diverged, and has an HTTP port.
struct Cluster {
    nodes: Vec<Running>,
    healthy: String,
    diverged: String,
    http: String,
    token: String,
    home: Home,
}

impl Cluster {
    fn start() -> Self {
        let home = Home::new();
        let [healthy, diverged, http] = addresses();
        let first = alone(&home, "1", &healthy);
        let second = ready(&home, "node2", &["--id", "2", "--bind", &diverged]);
        home.change_members(&["add", "2", &diverged, "--node", &healthy]);
        home.change_members(&["promote", "2", "--node", &healthy]);
        let token = home.run(&["http-token", "create", "--name=app", "--node", &healthy]);
        let token = succeeded(&token).trim().to_owned();
        succeeded(&home.run(&["kv", "put", "k", "v", "--node", &diverged]));
        drop(second);

        std::fs::write(home.path().join("node2/state/diverged"), "1000000 1\n").unwrap();
        let second = home.start(&["node", "--data-dir", "node2", "--http", &http]);
        let cluster = Self { nodes: vec![first, second], healthy, diverged, http, token, home };
        eventually_blocking("the status", || {
            let status = cluster.home.run(&["cluster", "status", "--node", &cluster.healthy]);
            if stderr(&status).contains("node 2 has diverged") { Ok(()) } else { Err(status) }
        });
        cluster
    }

    /// Repeats a command until it succeeds, because an election can disturb it.
    fn eventually(&self, args: &[&str]) -> Output {
        eventually_blocking("the command", || {
            let output = self.home.run(args);
            if output.status.success() { Ok(output) } else { Err(output) }
        })
    }

    /// Returns the response of the diverged node to a put of a client that has `seen` a revision.
    fn put_over_http(&self, seen: u64) -> String {
        let Self { http, token, .. } = self;
        let mut stream = TcpStream::connect(http).unwrap();
        let request = format!(
            "PUT /v1/kv/a HTTP/1.1\r\nHost: {http}\r\nAuthorization: Bearer {token}\r\n\
             Octopii-Revision: {seen}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }
}

fn object(output: &Output) -> Value {
    serde_json::from_str(&stdout(output)).unwrap()
}

#[test]
fn only_a_forced_removal_leaves_a_diverged_voter_alone() {
    let cluster = Cluster::start();
    let Cluster { home, healthy, diverged, .. } = &cluster;
    let refusal = eventually_blocking("the refusal", || {
        let output = home.run(&["cluster", "remove", "1", "--node", healthy]);
        assert!(!output.status.success());
        if stderr(&output).contains("only good state") { Ok(output) } else { Err(output) }
    });
    failed(&refusal, 1, "node 2 has diverged");

    let forced =
        cluster.eventually(&["--json", "cluster", "remove", "1", "--force", "--node", healthy]);
    assert_eq!(object(&forced), json!({ "ok": true, "may_lose_writes": true, "diverged": [2] }));
    for warning in ["can lose acknowledged writes", "node 2 no longer counts as diverged"] {
        assert!(stderr(&forced).contains(warning), "{forced:?}");
    }
    assert_eq!(stdout(&cluster.eventually(&["kv", "get", "k", "--node", diverged])), "v\n");
}

#[test]
fn backup_restore_and_recovery_name_a_diverged_state() {
    let mut cluster = Cluster::start();
    let name = cluster.diverged.replace("127.0.0.1", "localhost");
    for (node, file, is_diverged) in [(&cluster.healthy, "good", false), (&name, "bad", true)] {
        let backup = cluster.eventually(&["--json", "cluster", "backup", file, "--node", node]);
        let dir = format!("{file}-restored");
        let restore = cluster.home.run(&["--json", "cluster", "restore", file, "--data-dir", &dir]);
        succeeded(&restore);
        for output in [backup, restore] {
            assert_eq!(object(&output)["diverged"], is_diverged);
            assert_eq!(stderr(&output).contains("diverged from"), is_diverged, "{output:?}");
        }
    }
    let piped = cluster.eventually(&["--json", "cluster", "backup", "-", "--node", &name]);
    assert!(stderr(&piped).contains(r#""diverged":true"#), "{}", stderr(&piped));

    cluster.nodes.clear();
    let recover = ["--json", "cluster", "recover", "--data-dir", "node2"];
    let declined = cluster.home.run(&recover);
    assert_eq!(declined.status.code(), Some(1));
    assert!(stderr(&declined).contains("This node has diverged"), "{declined:?}");
    let recovered = cluster.home.run(&[&recover[..], &["--yes"]].concat());
    succeeded(&recovered);
    assert_eq!(object(&recovered)["diverged"], true);
}

#[test]
fn diverged_gateway_forwards_writes_without_its_revision() {
    let cluster = Cluster::start();
    let put = cluster.eventually(&["--json", "kv", "put", "k", "w", "--node", &cluster.healthy]);
    let seen = object(&put)["revision"].as_u64().unwrap();

    let response = eventually_blocking("the put", || {
        let response = cluster.put_over_http(seen);
        if response.starts_with("HTTP/1.1 200") { Ok(response) } else { Err(response) }
    });
    assert!(!response.contains("octopii-revision"), "{response}");
    // The cluster from before a restore must still refuse the client.
    assert!(cluster.put_over_http(seen + 1_000_000).starts_with("HTTP/1.1 503"));
}
