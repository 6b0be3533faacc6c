//! Tests of settings that cannot work as they are.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use crate::{Home, Running, failed, free_addresses, succeeded};

#[test]
fn error_names_its_setting() {
    let home = Home::new();
    let external = |certificate: &str, names: &str| {
        format!(
            "[external_identity]\ncertificate = {certificate:?}\nkey = 'k'\nroots = 'r'\ncluster = 'c'\nnames = {names:?}"
        )
    };
    for (text, expected) in [
        ("data_dir = ''", "data_dir is empty"),
        ("identity = ''", "identity is empty"),
        ("authority = ''", "authority is empty"),
        ("share = ['']", "share is empty"),
        ("http.bind = '127.0.0.1:0'\nhttp.token_file = ''", "http.token_file is empty"),
        ("raft.election_timeout_min = '1h'", "less than raft.election_timeout_max"),
        ("raft.heartbeat_interval = '1h'", "raft.heartbeat_interval (3600s) must be less"),
        ("share = [\n[],\n]", "share: expected a string"),
        ("identity = 'missing.pem'", "(setting identity)"),
        ("data_dir = 'octopii.toml/data'", "(setting data_dir)"),
        ("authority = 'missing.pem'", "(setting authority)"),
        (&external("", "node-{id}"), "external_identity.certificate is empty"),
        (&external("c", "node"), "external_identity.names: "),
    ] {
        std::fs::write(home.path().join("octopii.toml"), text).unwrap();
        failed(&home.run(&["node", "--config", "octopii.toml"]), 1, expected);
    }
}

#[test]
fn watches_leave_open_files_to_the_store() {
    let home = Home::new();
    let addresses = free_addresses(2);
    let (addr, http) = (addresses[0].to_string(), addresses[1].to_string());
    let member = format!("1={addr}");
    let limited = ["-c", r#"ulimit -n 200; exec "$0" "$@""#, env!("CARGO_BIN_EXE_octopii")];
    let mut command = home.program("sh", &limited);
    command.args([
        "node",
        "--data-dir",
        "data",
        "--id",
        "1",
        "--bind",
        &addr,
        "--member",
        &member,
        "--tcp",
    ]);
    let mut node =
        Running::start(command.args(["--http", &http]).env("OCTOPII_RAFT_SNAPSHOT_EVERY", "5"));
    while node.line()["event"] != "ready" {}
    let token = succeeded(&home.run(&["http-token", "create", "--name", "app", "--node", &addr]));
    let request = format!(
        "GET /v1/watch?prefix=w HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\r\n",
        token.trim()
    );
    let watch = |_| {
        let mut stream = TcpStream::connect(&http).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let status = BufReader::new(&stream).lines().next().unwrap().unwrap();
        assert!(status.contains("200") || status.contains("503"), "{status}");
        status.contains("200").then_some(stream)
    };
    let watches: Vec<_> = (0..210).filter_map(watch).collect();
    assert!((1..=50).contains(&watches.len()), "{}", watches.len());
    let _idle: Vec<_> = (0..200).map(|_| TcpStream::connect(&addr).unwrap()).collect();
    for value in 0..20 {
        succeeded(&home.run(&["kv", "put", "a", &value.to_string(), "--node", &addr]));
    }
}
