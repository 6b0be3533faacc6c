//! Tests of user errors. Each must cause a single clear line, an exit code other than 0, and no
//! partial files.

use std::process::{Output, Stdio};
use std::time::Instant;

use rustix::process::Signal;

use crate::{Home, Running, failed, free_addresses, signal, succeeded};

#[test]
fn unsendable_paths_are_refused() {
    let home = Home::new();
    failed(&home.run(&["send", "missing.dat", "127.0.0.1:9"]), 1, "missing.dat");
    failed(&home.run(&["send", "/dev/null", "127.0.0.1:9"]), 1, "neither a file nor a directory");
    failed(
        &home.run(&["send", "--stdin", "name", "127.0.0.1:9", "127.0.0.1:8"]),
        1,
        "one peer only",
    );
    assert_eq!(
        home.run(&["send", "file", "127.0.0.1:9", "--limit-rate", "fast"]).status.code(),
        Some(2)
    );
    assert!(!home.path().join("state").exists(), "an invalid command created an identity");
}

#[test]
fn unreachable_peer_exits_with_4() {
    let home = Home::new();
    std::fs::write(home.path().join("file"), b"content").unwrap();
    let unused = free_addresses(1)[0].to_string();
    let begun = Instant::now();
    let output = home.run(&["send", "file", &unused, "--timeout", "2s"]);
    let port = unused.rsplit(':').next().unwrap();
    failed(&output, 4, &format!("its firewall permits UDP port {port}"));
    assert_eq!(crate::stdout(&output), "");
    failed(&home.run(&["kv", "get", "key", "--node", &unused, "--timeout", "1s"]), 4, &unused);
    failed(&home.run(&["call", &unused, "any.method", "--timeout", "500ms"]), 4, "no connection");
    failed(
        &home.run(&["cluster", "status", "--node", &unused, "--timeout", "1s"]),
        4,
        "no node answers",
    );
    assert!(begun.elapsed().as_secs() < 20);
}

#[test]
fn used_ports_and_invalid_directories_are_errors() {
    let home = Home::new();
    let bind = free_addresses(1)[0].to_string();
    let _node = home.start(&["node", "--data-dir", "one", "--id", "1", "--bind", &bind]);
    failed(&home.run(&["node", "--data-dir", "one", "--id", "1"]), 1, "in use by another node");
    failed(
        &home.run(&["node", "--data-dir", "two", "--id", "2", "--bind", &bind]),
        1,
        "already in use",
    );
    failed(&home.run(&["recv", ".", "--bind", &bind]), 1, "already in use");
    std::fs::write(home.path().join("plain"), b"not a directory").unwrap();
    failed(&home.run(&["node", "--data-dir", "plain"]), 1, "plain");
    failed(&home.run(&["recv", "plain"]), 1, "plain is not a directory");
    failed(&home.run(&["recv", "/proc"]), 1, "cannot write into /proc");
}

/// The error of a refused address contains commands that work.
#[test]
fn refused_address_error_shows_working_commands() {
    let home = Home::new();
    let run_suggested = |output: Output| {
        let error = crate::stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{error}");
        // Ignore the command in "perhaps by another `octopii recv`".
        let commands =
            error.split('`').skip(1).step_by(2).filter(|command| *command != "octopii recv");
        let commands: Vec<Vec<_>> =
            commands.map(|command| command.split(' ').skip(1).collect()).collect();
        let (recv, before) = commands.split_last().unwrap();
        before.iter().for_each(|command| drop(succeeded(&home.run(command))));
        home.start(recv)
    };
    let taken = run_suggested(home.run(&["recv", "inbox", "--bind", "0.0.0.0:0"]));
    assert!(home.path().join("inbox").is_dir(), "recv has not created its directory");
    drop(taken);
    let address = free_addresses(1)[0].to_string();
    let _first = home.start(&["recv", "inbox", "--bind", &address]);
    let _second = run_suggested(home.run(&["recv", "inbox", "--bind", &address]));
    let foreign = ["recv", "inbox", "--bind", "192.0.2.1:4700", "--identity", "receiver.pem"];
    failed(&home.run(&foreign), 1, "this machine does not have the address 192.0.2.1");
}

/// Regression test: the authority was read from the temporary directory, where every user can
/// create one.
#[test]
fn without_home_there_is_no_shared_authority() {
    let home = Home::new();
    let temporary = home.path().join("tmp");
    std::fs::create_dir(&temporary).unwrap();
    let mut command = home.command(&["node", "--data-dir", "one"]);
    command.env_remove("OCTOPII_STATE_DIR").env_remove("XDG_STATE_HOME").env_remove("HOME");
    let output = command.env("TMPDIR", &temporary).stdin(Stdio::null()).output().unwrap();
    failed(&output, 1, "OCTOPII_STATE_DIR");
    assert_eq!(std::fs::read_dir(&temporary).unwrap().count(), 0);
}

/// Regression test: nodes did not start with `OCTOPII_IDENTITY`, which the README tells users to
/// export for commands.
#[test]
fn nodes_ignore_variables_of_client_commands() {
    let home = Home::new();
    succeeded(&home.run(&["cluster", "init"]));
    let exported = |args: &[&str]| {
        let mut command = home.command(args);
        command
            .env("OCTOPII_IDENTITY", "octopii-operator.pem")
            .env("OCTOPII_NODES", "10.0.0.1:4701");
        command
    };
    drop(Running::start(&mut exported(&["node", "--data-dir", "one"])));

    let port = crate::three_free_ports().to_string();
    let mut up = exported(&["up", "--json", "--base-port", &port]);
    // These variables configure a joining node and an issuing node.
    up.env("OCTOPII_JOIN", "octopii-join-none").env("OCTOPII_AUTHORITY", "none.pem");
    let mut up = up.stdout(Stdio::piped()).spawn().unwrap();
    let mut first = String::new();
    let mut lines = std::io::BufReader::new(up.stdout.take().unwrap());
    std::io::BufRead::read_line(&mut lines, &mut first).unwrap();
    signal(up.id(), Signal::TERM);
    up.wait().unwrap();
    assert!(first.contains("data_dir"), "no node started: {first:?}");
}

#[test]
fn data_directory_belongs_to_one_node() {
    let home = Home::new();
    drop(home.start(&["node", "--data-dir", "one", "--id", "1"]));
    failed(&home.run(&["node", "--data-dir", "one", "--id", "2"]), 1, "belongs to node 1");
    // A log without `node.toml` belongs to an unknown node.
    std::fs::remove_file(home.path().join("one/node.toml")).unwrap();
    failed(&home.run(&["node", "--data-dir", "one", "--id", "1"]), 1, "node.toml is damaged");
}

#[test]
fn invalid_addresses_and_configurations_are_errors() {
    let home = Home::new();
    let member_of_another =
        ["node", "--id", "1", "--data-dir", "d", "--member", "2=127.0.0.1:4702"];
    failed(&home.run(&member_of_another), 1, "do not include this node");
    failed(
        &home.run(&["node", "--bind", "0.0.0.0:0", "--data-dir", "d2"]),
        1,
        "octopii cluster issue",
    );
    failed(&home.run(&["node", "--config", "none.toml"]), 1, "none.toml");
    std::fs::write(home.path().join("bad.toml"), "bynd = 1").unwrap();
    let output = home.run(&["node", "--config", "bad.toml"]);
    failed(&output, 1, "bad.toml: line 1, `bynd = 1`: unknown field");
    assert!(!crate::stderr(&output).contains("\\n"), "{}", crate::stderr(&output));
    // Clap reports usage errors with code 2.
    assert_eq!(home.run(&["node", "--member", "one"]).status.code(), Some(2));
    assert_eq!(home.run(&["send"]).status.code(), Some(2));
    std::fs::write(home.path().join("file"), b"x").unwrap();
    failed(&home.run(&["send", "file", "localhost"]), 1, "If you meant a peer, add its port");
    assert_eq!(home.run(&[]).status.code(), Some(2));
}

/// Regression test: a node restarted on another port and reported "ready", but no member could
/// reach it.
#[test]
fn unreachable_node_is_not_ready() {
    let home = Home::new();
    let [first, other] = free_addresses(2)[..] else { unreachable!() };
    let (first, other) = (first.to_string(), other.to_string());
    let member = format!("1={first}");
    let mut node = home.start(&[
        "node",
        "--data-dir",
        "one",
        "--id",
        "1",
        "--bind",
        &first,
        "--member",
        &member,
    ]);
    assert_eq!(node.line()["event"], "ready");
    node.kill();
    let mut node = home.start(&["node", "--data-dir", "one"]);
    assert_eq!(node.line()["event"], "ready");
    succeeded(&home.run(&["kv", "put", "key", "value", "--node", &first]));
    node.kill();
    let mut node = home.start(&["node", "--data-dir", "one", "--bind", &other]);
    let printed = node.line();
    assert_eq!(
        (&printed["event"], &printed["listed"]),
        (&"unreachable".into(), &first.into()),
        "{printed}"
    );
}

#[test]
fn damaged_log_is_reported_and_salvaged() {
    let home = Home::new();
    failed(&home.run(&["wal", "inspect", "nowhere"]), 1, "nowhere is not a directory");
    failed(&home.run(&["wal", "inspect", "."]), 1, "contains no log");
    let bind = free_addresses(1)[0].to_string();
    let member = format!("1={bind}");
    let mut node = home.start(&[
        "node",
        "--data-dir",
        "one",
        "--id",
        "1",
        "--bind",
        &bind,
        "--member",
        &member,
    ]);
    assert_eq!(node.line()["event"], "ready");
    for n in 0..20 {
        succeeded(&home.run(&["kv", "put", &format!("key{n}"), "value", "--node", &bind]));
    }
    let live = succeeded(&home.run(&["wal", "inspect", "one"]));
    assert!(live.contains("topic raft") && live.contains("tail clean"), "{live}");
    let live = succeeded(&home.run(&["wal", "verify", "one"]));
    assert!(live.contains("are intact"), "{live}");
    let records = succeeded(
        &home.run(&["wal", "dump", "one", "--topic", "raft", "--from", "3", "--to", "5"]),
    );
    let words: Vec<_> =
        records.lines().map(|line| line.split_whitespace().nth(3).unwrap()).collect();
    assert_eq!(words, ["entry", "entry"], "{records}");
    let records = succeeded(&home.run(&["wal", "dump", "one", "--json"]));
    let keys = records.lines().filter(|line| {
        let record: serde_json::Value = serde_json::from_str(line).unwrap();
        record["kind"] == "entry" && record["hex"].as_str().unwrap().contains("6b6579")
    });
    assert_eq!(keys.count(), 20, "an entry is missing");
    node.kill();
    let segment = std::fs::read_dir(home.path().join("one/wal"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.is_file() && std::fs::metadata(path).unwrap().len() > 100_000)
        .expect("a segment");
    let mut bytes = std::fs::read(&segment).unwrap();
    // Damage the middle of the acknowledged data, not its last page.
    let middle = bytes.windows(5).position(|key| key == b"key10").unwrap();
    bytes[middle] ^= 0x10;
    std::fs::write(&segment, &bytes).unwrap();
    let output = home.run(&["wal", "inspect", "one"]);
    assert_eq!(output.status.code(), Some(1), "{}", crate::stdout(&output));
    let output = home.run(&["wal", "verify", "one"]);
    failed(&output, 1, "let it join again under a new id");
    assert!(crate::stdout(&output).contains("damaged: "), "{}", crate::stdout(&output));
    let output = home.run(&["wal", "dump", "one", "--json"]);
    failed(&output, 1, "all other records are printed");
    let whole = crate::stdout(&output).lines().filter(|line| line.contains("6b6579")).count();
    assert!((18..20).contains(&whole), "{whole}");
    let output = home.run(&["node", "--data-dir", "one", "--id", "1", "--bind", &bind]);
    failed(&output, 1, "remove this node from the cluster, and join again under a new id");
    let output = home.run(&["wal", "salvage", "one", "left", "--json"]);
    failed(&output, 1, "join again under a new id");
    let lines = crate::stdout(&output);
    let mut results =
        lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let raft = results.find(|result| result["topic"] == "raft").expect("the topic");
    assert!(raft["whole"] == false && raft["next"].as_u64().unwrap() > 10, "{lines}");
    let salvaged = succeeded(&home.run(&["wal", "verify", "left"]));
    assert!(salvaged.contains("are intact"), "{salvaged}");
    failed(&home.run(&["wal", "salvage", "one", "left"]), 1, "not empty");
    succeeded(&home.run(&["wal", "salvage", "left", "again"]));
    assert_eq!(std::fs::read(&segment).unwrap(), bytes, "the damaged log was changed");
}

#[test]
fn secrets_are_not_overwritten() {
    let home = Home::new();
    succeeded(&home.run(&["cluster", "init", "--authority", "ca.pem"]));
    failed(&home.run(&["cluster", "init", "--authority", "ca.pem"]), 1, "ca.pem");
    failed(
        &home.run(&["cluster", "issue", "--authority", "none.pem", "--id", "1", "--out", "n.pem"]),
        1,
        "none.pem",
    );
    succeeded(&home.run(&[
        "cluster",
        "issue",
        "--authority",
        "ca.pem",
        "--id",
        "1",
        "--out",
        "n.pem",
    ]));
    failed(
        &home.run(&["node", "--identity", "ca.pem", "--data-dir", "d"]),
        1,
        "this is an authority, not an identity",
    );
    let send = ["send", "ca.pem", "127.0.0.1:9", "--identity", "ca.pem"];
    failed(&home.run(&send), 1, "this is an authority, not an identity");
    failed(
        &home.run(&["node", "--identity", "n.pem", "--id", "2", "--data-dir", "d"]),
        1,
        "node 1",
    );
}

/// Starts a node once. A new store has a sparse file, which needs no space but exceeds a limit on
/// the file size.
fn create_store(home: &Home, args: &[&str]) {
    home.start(args).kill();
}

/// Runs the command with a limit on the file size, to simulate a full disk. The limit is in blocks
/// of `ulimit -f`.
fn on_a_full_disk(home: &Home, blocks: u32, args: &[&str]) -> std::process::Command {
    let plain = home.command(args);
    let mut command = std::process::Command::new("sh");
    let script = format!("ulimit -f {blocks}; exec \"$0\" \"$@\"");
    command.args(["-c", &script]).arg(plain.get_program()).args(plain.get_args());
    command.current_dir(home.path());
    for (name, value) in plain.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

#[test]
fn full_disk_leaves_no_partial_secret() {
    let home = Home::new();
    let output = on_a_full_disk(&home, 0, &["cluster", "init"]).output().unwrap();
    failed(&output, 1, "octopii-authority.pem");
    succeeded(&home.run(&["cluster", "init"]));
}

/// Puts large values through `nodes` until `victim` has ended, and returns its status and its log.
fn fill_log(home: &Home, victim: &mut Running, nodes: &str, check_put: fn(&Output)) -> Output {
    let value = "v".repeat(100_000);
    let status = (0..200).find_map(|_| {
        check_put(&home.run(&["kv", "put", "key", &value, "--node", nodes]));
        victim.child.try_wait().unwrap()
    });
    let status = status.expect("the node ends");
    let log = std::io::read_to_string(victim.child.stderr.take().unwrap()).unwrap();
    Output { status, stdout: Vec::new(), stderr: log.into() }
}

/// Regression test: the node continued to run, but could not serve its cluster.
#[test]
fn node_exits_when_log_fails() {
    let home = Home::new();
    let bind = free_addresses(1)[0].to_string();
    let member = format!("1={bind}");
    let args = ["node", "--data-dir", "one", "--id", "1", "--bind", &bind, "--member", &member];
    create_store(&home, &args);
    let mut command = on_a_full_disk(&home, 4096, &args);
    let mut node = Running::start(command.stderr(Stdio::piped()));
    assert_eq!(node.line()["event"], "ready");

    failed(&fill_log(&home, &mut node, &bind, |_| {}), 1, "start the node again");
}

fn member<'a>(id: &'a str, addr: &'a str, members: &'a [String]) -> Vec<&'a str> {
    let own = ["node", "--id", id, "--data-dir", id, "--bind", addr];
    own.into_iter().chain(members.iter().map(String::as_str)).collect()
}

/// Regression test: the follower ended with the message "it was shut down".
#[test]
fn follower_reports_log_failure() {
    let home = Home::new();
    let addresses = free_addresses(3).iter().map(ToString::to_string).collect::<Vec<_>>();
    let members: Vec<_> =
        (1..).zip(&addresses).map(|(id, addr)| format!("--member={id}={addr}")).collect();
    create_store(&home, &member("3", &addresses[2], &members));
    let _others =
        [1, 2].map(|id| home.start(&member(&id.to_string(), &addresses[id - 1], &members)));
    let mut command = on_a_full_disk(&home, 4096, &member("3", &addresses[2], &members));
    let mut third = Running::start(command.stderr(Stdio::piped()));

    let healthy = addresses[..2].join(",");
    let output = fill_log(&home, &mut third, &healthy, |put| drop(succeeded(put)));

    failed(&output, 1, "no space left for the write-ahead log");
}

#[test]
fn closed_pipe_is_success_other_write_errors_fail() {
    let home = Home::new();
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = home.command(&["cluster", "init"]).stdout(full).output().unwrap();
    failed(&output, 1, "cannot write to standard output");
    let issue = ["cluster", "issue", "--id", "1", "--out", "node.pem"];
    let mut issuing = home.command(&issue).stdout(Stdio::piped()).spawn().unwrap();
    drop(issuing.stdout.take());
    assert!(issuing.wait().unwrap().success());
    assert!(home.path().join("node.pem").exists());
}

#[test]
fn up_detects_nodes_of_another_cluster() {
    let home = Home::new();
    let port = crate::three_free_ports().to_string();
    let mut first = home
        .command(&["--json", "up", "--dir", "one", "--base-port", &port])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = std::io::BufReader::new(first.stdout.take().unwrap());
    std::io::BufRead::read_line(&mut lines, &mut String::new()).unwrap();
    // The nodes of the first cluster answer at these addresses. The command must not mistake them
    // for its own.
    let output = home.run(&["up", "--dir", "two", "--base-port", &port]);
    signal(first.id(), Signal::TERM);
    assert!(first.wait().unwrap().success());
    failed(&output, 1, "is already in use");
    assert_eq!(crate::stdout(&output), "");
}
