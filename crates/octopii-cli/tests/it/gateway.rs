//! `--http` and `octopii http-token`.

use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;
use serde_json::Value;

use crate::{Home, Running, failed, signal, succeeded, three_free_ports};

/// Returns the response to a request with the token in the file that `event` names.
fn ask(home: &Home, event: &Value, line: &str, body: &str) -> String {
    let token =
        std::fs::read_to_string(home.path().join(event["token_file"].as_str().unwrap())).unwrap();
    assert!(!event.to_string().contains(token.trim()));
    ask_with(event, &token, line, body)
}

fn ask_with(event: &Value, token: &str, line: &str, body: &str) -> String {
    let host = event["url"].as_str().unwrap().strip_prefix("http://").unwrap();
    let (mut stream, mut response) = (TcpStream::connect(host).unwrap(), String::new());
    let (token, len) = (token.trim(), body.len());
    let head = format!(
        "{line} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n"
    );
    stream.write_all(format!("{head}Content-Length: {len}\r\n\r\n{body}").as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn up_provides_a_token_and_operators_manage_more() {
    let (home, port) = (Home::new(), three_free_ports());
    let mut up = Running::spawn(&mut home.command(&["up", "--base-port", &port.to_string()]));
    let nodes = [up.line(), up.line(), up.line()];
    assert!(ask(&home, &nodes[0], "PUT /v1/kv/app/a", "hello").contains("200 OK"));

    let unset = r#"{"then": [{"delete_prefix": {"prefix": ""}}]}"#;
    for (line, body) in
        [("DELETE /v1/kv?prefix=", ""), ("POST /v1/txn", unset), ("PUT /v1/kv/app/a", "")]
    {
        let refused = ask(&home, &nodes[0], line, body);
        assert!(refused.contains("400 Bad Request"), "{refused}");
    }
    let everything = r#"{"then": [{"delete_all": {}}]}"#;
    for (line, body) in [("DELETE /v1/kv?all=true", ""), ("POST /v1/txn", everything)] {
        let done = ask(&home, &nodes[0], line, body);
        assert!(done.contains(r#""deleted":1"#), "{done}");
        assert!(ask(&home, &nodes[0], "PUT /v1/kv/app/a", "hello").contains("200 OK"));
    }

    let node = format!("--node=127.0.0.1:{port}");
    let token = succeeded(&home.run(&[
        "http-token",
        &node,
        "create",
        "--name",
        "app",
        "--read-only",
        "--prefix",
        "app/",
    ]));
    assert!(ask_with(&nodes[1], &token, "GET /v1/kv/app/a?raw", "").ends_with("hello"));
    assert!(ask_with(&nodes[2], &token, "PUT /v1/kv/app/a", "").contains("403"));
    let list = succeeded(&home.run(&["http-token", &node, "list"]));
    let row = list.lines().find(|row| row.ends_with("read app/")).unwrap();
    failed(
        &home.run(&["http-token", &node, "revoke", token.trim()]),
        1,
        "no HTTP token with this id",
    );
    succeeded(&home.run(&["http-token", &node, "revoke", &row[..16]]));
    assert!(ask_with(&nodes[0], &token, "PUT /v1/kv/app/a", "1").contains("HTTP/1.1 40"));
    assert!(!succeeded(&home.run(&["http-token", &node, "list"])).contains("app/"));
    signal(up.child.id(), Signal::INT);
    assert!(up.child.wait().unwrap().success());
}

#[test]
fn recv_and_share_have_a_token_without_a_cluster() {
    let (home, any) = (Home::new(), "127.0.0.1:0");
    let mut recv = home.start(&["recv", "inbox", "--bind", any, "--http", any, "--count", "1"]);
    let http = recv.line();
    assert!(ask(&home, &http, "GET /v1/kv", "").contains("no access to the key-value store"));
    assert!(ask(&home, &http, "PUT /v1/inbox/note", "hello").contains("201 Created"));
    assert!(recv.line().to_string().contains("note"));
    assert!(recv.child.wait().unwrap().success());

    let mut share =
        home.start(&["share", "inbox", "--bind", any, "--http", any, "--http-token-file", "token"]);
    let http = share.line();
    assert!(ask(&home, &http, "GET /v1/files/inbox/note", "").ends_with("hello"));
    assert!(ask(&home, &http, "PUT /v1/inbox/lost", "").contains("accepts no files"));
    failed(&home.run(&["share", "inbox", "--bind", any, "--http", "0.0.0.0:0"]), 1, "needs TLS");
}
