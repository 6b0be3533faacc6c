//! Tests of `cluster status`, of advertised addresses, and of mistakes with members.

use std::io::Write;
use std::process::{Output, Stdio};

use octopii_testkit::eventually_blocking;
use serde_json::Value;

use crate::{Home, Running, failed, free_addresses, status_with, stderr, stdout, succeeded};

/// Starts a node in the directory `dir`, and waits until it is ready.
pub(crate) fn ready(home: &Home, dir: &str, args: &[&str]) -> Running {
    let mut node = home.start(&[&["node", "--data-dir", dir], args].concat());
    assert_eq!(node.line()["event"], "ready");
    node
}

/// Starts a cluster of one node with the local authority.
pub(crate) fn alone(home: &Home, id: &str, addr: &str) -> Running {
    ready(
        home,
        &format!("node{id}"),
        &["--id", id, "--bind", addr, "--member", &format!("{id}={addr}")],
    )
}

/// Starts a node that should refuse to run. Ends it after 30 s otherwise.
fn refusing(home: &Home, args: &[&str]) -> Output {
    home.program("timeout", &[&["30", env!("CARGO_BIN_EXE_octopii"), "node"], args].concat())
        .output()
        .unwrap()
}

pub(crate) fn addresses<const N: usize>() -> [String; N] {
    let addresses = free_addresses(N);
    std::array::from_fn(|n| addresses[n].to_string())
}

/// Returns the address of a member according to the node at `asked`.
fn listed(home: &Home, asked: &str, id: u64, identity: &[&str]) -> String {
    let args = ["--json", "cluster", "status", "--wait=60s", "--node", asked];
    let shown = succeeded(&home.run(&[&args, identity].concat()));
    let status: Value = serde_json::from_str(shown.lines().next().unwrap()).unwrap();
    let member = status["members"].as_array().unwrap().iter().find(|member| member["id"] == id);
    member.unwrap()["addr"].as_str().unwrap().to_owned()
}

#[test]
fn status_fails_for_two_clusters() {
    let (home, [one, two]) = (Home::new(), addresses());
    let _nodes = [alone(&home, "1", &one), alone(&home, "2", &two)];
    succeeded(&home.run(&["cluster", "status", "--node", &one]));
    failed(&home.run(&["cluster", "status", "--node", &format!("{one},{two}")]), 1, "two clusters");
    failed(&home.run(&["cluster", "remove", "2", "--node", &one]), 1, "node 2 is not a member");
}

/// The operator reaches both voters, but node 1 looks for node 2 at its old address, and node 2
/// likewise.
#[test]
fn status_fails_if_no_write_commits() {
    let (home, [one, two, new_one, new_two]) = (Home::new(), addresses());
    let nodes = [alone(&home, "1", &one), ready(&home, "node2", &["--id", "2", "--bind", &two])];
    home.change_members(&["add", "2", &two, "--node", &one]);
    home.change_members(&["promote", "2", "--node", &one]);
    succeeded(&home.run(&["kv", "put", "k", "v", "--node", &two]));
    drop(nodes);
    let start = |dir, addr| home.start(&["node", "--data-dir", dir, "--bind", addr]);
    let _nodes = [start("node1", &new_one), start("node2", &new_two)];
    let status = home.run(&[
        "cluster",
        "status",
        "--timeout",
        "2s",
        "--node",
        &format!("{new_one},{new_two}"),
    ]);
    failed(&status, 1, "cannot commit a write");
}

/// Only node 3 listens on TCP, so the command reaches no other member, as through a forwarded port.
#[test]
fn status_through_one_member_is_that_of_the_cluster() {
    let (home, [one, two, three]) = (Home::new(), addresses());
    let _nodes = [
        alone(&home, "1", &one),
        ready(&home, "node2", &["--id", "2", "--bind", &two]),
        ready(&home, "node3", &["--id", "3", "--bind", &three, "--tcp"]),
    ];
    for (id, addr) in [("2", &two), ("3", &three)] {
        home.change_members(&["add", id, addr, "--node", &one]);
        home.change_members(&["promote", id, "--node", &one]);
    }
    let status =
        ["cluster", "status", "--transport=tcp", "--wait=60s", "--may-stop=1", "--node", &three];
    let unreached = "node 2 answers the other members, but this command does not reach it";
    let shown = status_with(&["may still fail: 1", " leader", unreached], || {
        let output = home.run(&status);
        succeeded(&output);
        output
    });
    assert!(!shown.contains("cluster replace"), "{shown}");

    let [four] = addresses();
    let _spare = ready(&home, "node4", &["--id", "4", "--bind", &four]);
    home.change_members(&["add", "4", &four, "--node", &one]);
    home.change_members(&["replace", "2", "--transport=tcp", "--node", &three]);
}

#[test]
fn node_with_a_new_address_moves_itself() {
    let (home, [one, two, moved, moved_first]) = (Home::new(), addresses());
    let first = alone(&home, "1", &one);
    let second = ready(&home, "node2", &["--id", "2", "--bind", &two]);
    home.change_members(&["add", "2", &two, "--node", &one]);
    succeeded(&home.run(&["kv", "put", "k", "v", "--node", &two]));
    drop(second);
    let _second = ready(&home, "node2", &["--bind", &moved, "--advertise", &moved]);
    assert_eq!(listed(&home, &moved, 2, &[]), moved);
    // The only voter has no other member that could move it.
    drop(first);
    let _first = ready(&home, "node1", &["--bind", &moved_first, "--advertise", &moved_first]);
    succeeded(&home.run(&["kv", "put", "k", "w", "--node", &moved]));
    assert_eq!(listed(&home, &moved, 1, &[]), moved_first);
    failed(&refusing(&home, &["--advertise", "0.0.0.0:4701"]), 1, "cannot connect to 0.0.0.0:4701");
}

#[test]
fn node_joins_with_its_advertised_name() {
    let (home, [one, two]) = (Home::new(), addresses());
    succeeded(&home.run(&["cluster", "init"]));
    let (wildcard, member) = (one.replace("127.0.0.1", "0.0.0.0"), format!("1={one}"));
    let first = [
        "--authority",
        "octopii-authority.pem",
        "--id",
        "1",
        "--bind",
        &wildcard,
        "--member",
        &member,
    ];
    let _first = ready(&home, "node1", &first);
    let identity = ["--identity", "octopii-operator.pem"];
    let operator = |args: &[&str]| home.run(&[args, &["--node", &one], &identity].concat());
    std::fs::write(
        home.path().join("token"),
        succeeded(&operator(&["token", "create", "--id", "2"])),
    )
    .unwrap();

    let name = two.replace("127.0.0.1", "localhost");
    let join = ["--join", "token", "--bind", &two, "--advertise", &name, "--no-form"];
    let mistyped =
        refusing(&home, &[&["--data-dir", "node2", "--replace", "7"][..], &join].concat());
    failed(&mistyped, 1, "node 7 is not a member");
    let _second = ready(&home, "node2", &join);
    assert_eq!(listed(&home, &one, 2, &identity), name);
    let status = operator(&["cluster", "status", "--wait=60s"]);
    let shown = succeeded(&status);
    assert!(
        shown.contains(&one) && shown.contains(&name) && !shown.contains("0.0.0.0"),
        "{}",
        stdout(&status)
    );
}

#[test]
fn token_has_the_address_to_which_its_issuer_has_moved() {
    let home = Home::new();
    let [one, moved] = addresses();
    succeeded(&home.run(&["cluster", "init"]));
    let authority = "--authority=octopii-authority.pem";
    let member = format!("1={one}");
    drop(ready(&home, "node1", &[authority, "--id", "1", "--bind", &one, "--member", &member]));

    let _node = home.start(&["node", "--data-dir", "node1", authority, "--bind", &moved]);
    let operator = ["--node", &moved, "--identity", "octopii-operator.pem"];
    home.change_members(&[&["move", "1", &moved][..], &operator].concat());
    let created = succeeded(&home.run(&[&["--json", "token", "create"][..], &operator].concat()));
    let token: Value = serde_json::from_str(&created).unwrap();
    assert_eq!(token["addresses"], serde_json::json!([moved]));
}

#[test]
fn first_example_of_a_node_stores_a_key() {
    let home = Home::new();
    let [addr] = addresses();
    let help = succeeded(&home.run(&["node", "--help"])).replace("\\\n", "");
    let example = help.split("Examples:").nth(1).unwrap().split('#').next().unwrap();
    // Commands ask this address by default.
    let example = example.replace("127.0.0.1:4701", &addr);
    let mut node = home.start(&example.split_whitespace().skip(1).collect::<Vec<_>>());
    assert_eq!(node.line()["event"], "ready");
    succeeded(&home.run(&["kv", "put", "greeting", "hello", "--node", &addr]));
}

#[test]
fn node_without_a_cluster_says_so() {
    let home = Home::new();
    let mut command = home.command(&["node", "--data-dir", "data", "--until-eof"]);
    let mut node = Running::start(command.stderr(Stdio::piped()));
    assert_eq!(node.line()["event"], "ready");
    drop(node.child.stdin.take());
    let log = std::io::read_to_string(node.child.stderr.take().unwrap()).unwrap();
    assert!(log.contains("belongs to no cluster") && log.contains("--member"), "{log}");
}

#[test]
fn service_never_forms_a_cluster() {
    let (home, [addr]) = (Home::new(), addresses());
    let member = format!("1={addr}");
    let service = ["--id", "1", "--bind", &addr, "--member", &member, "--no-form"];
    let refused = refusing(&home, &[&["--data-dir", "node1"][..], &service].concat());
    failed(&refused, 1, "does not contain the data of a member");
    assert!(!home.path().join("node1/node.toml").exists(), "{}", stderr(&refused));

    // A node that waits to be added has a log, but no cluster.
    drop(ready(&home, "node1", &["--id", "1", "--bind", &addr]));
    let waiting = ready(&home, "node1", &service);
    failed(&home.run(&["cluster", "status", "--node", &addr]), 1, "do not belong to a cluster");
    drop(waiting);

    let formed = alone(&home, "1", &addr);
    succeeded(&home.run(&["kv", "put", "k", "v", "--node", &addr]));
    drop(formed);
    let _restarted = ready(&home, "node1", &service);
    assert_eq!(succeeded(&home.run(&["kv", "get", "k", "--node", &addr])), "v\n");
}

#[test]
fn revocation_of_a_needed_voter_warns_and_shows() {
    revoke_needed_voter(|_, _| {});
}

#[test]
#[ignore = "needs script: just system-tests"]
fn revocation_of_a_needed_voter_warns_asks_and_shows() {
    revoke_needed_voter(|home, line| {
        let mut terminal = home.program("script", &["-qefc", line, "/dev/null"]);
        let mut child = terminal.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut keyboard = child.stdin.take().unwrap();
        keyboard.write_all(b"\n").unwrap();
        let declined = child.wait_with_output().unwrap();
        assert!(
            declined.status.code() == Some(1) && stdout(&declined).contains("[y/N]"),
            "{declined:?}"
        );
    });
}

/// Both voters are needed, so a revocation of either ends the quorum.
/// Before that, `decline` gets each shell line that must ask on a terminal.
fn revoke_needed_voter(decline: impl Fn(&Home, &str)) {
    let (home, [one, two]) = (Home::new(), addresses());
    succeeded(&home.run(&["cluster", "init"]));
    let authority = ["--authority", "octopii-authority.pem"];
    let member = format!("1={one}");
    let _first = ready(
        &home,
        "node1",
        &[&authority[..], &["--id", "1", "--bind", &one, "--member", &member]].concat(),
    );
    let target = format!("--node {one} --identity octopii-operator.pem");
    let operator =
        |words: &str| home.run(&format!("{words} {target}").split(' ').collect::<Vec<_>>());
    std::fs::write(home.path().join("token"), succeeded(&operator("token create --id 2"))).unwrap();
    let _second = ready(&home, "node2", &["--join", "token", "--bind", &two]);
    let shown = status_with(&["may still fail"], || operator("cluster status"));
    assert!(
        shown.contains("FREE DISK") && shown.ends_with("voters that may still fail: 0\n"),
        "{shown}"
    );
    let harmless = operator("cluster revoke 9");
    assert!(harmless.status.success() && !stderr(&harmless).contains("quorum"), "{harmless:?}");

    let issued: Value =
        serde_json::from_str(&succeeded(&operator("--json cluster issued 2"))).unwrap();
    for subject in
        ["2".to_owned(), format!("--certificate {}", issued["certificate"].as_str().unwrap())]
    {
        let line =
            format!("exec {} cluster revoke {subject} {target}", env!("CARGO_BIN_EXE_octopii"));
        decline(&home, &line);
        assert_eq!(succeeded(&operator("cluster revoked")), "node 9\n");
    }

    // Only the leader can tell whose certificate that is.
    succeeded(&operator(&format!(
        "cluster revoke --certificate {}",
        issued["certificate"].as_str().unwrap()
    )));
    eventually_blocking("the status shows the revocation", || {
        stdout(&operator("cluster status --timeout 2s")).contains("node 2 is revoked")
    });

    let scripted = operator("cluster revoke 2");
    assert!(
        scripted.status.success() && stderr(&scripted).contains("only 1 of 2 voters work"),
        "{scripted:?}"
    );
    let status = operator("cluster status");
    failed(&status, 1, "need 2; node 2 is revoked");
    assert!(
        stdout(&status).lines().any(|row| row.starts_with("2 ") && row.contains("revoked")),
        "{status:?}"
    );
}

#[test]
fn status_and_restore_name_tokens() {
    let (home, [addr]) = (Home::new(), addresses());
    let _node = alone(&home, "1", &addr);
    let run =
        |words: &str| home.run(&format!("{words} --node {addr}").split(' ').collect::<Vec<_>>());
    succeeded(&run("http-token create --name short --ttl 2h"));
    succeeded(&run("http-token create --name long --prefix app/"));
    let listed = succeeded(&run("http-token list"));
    let id = &listed.lines().find(|row| row.ends_with("write everything")).unwrap()[..16];
    let shown = succeeded(&run("cluster status"));
    assert!(
        shown.contains(&format!("{id} \"short\" expires within 2 h")) && !shown.contains("long"),
        "{shown}"
    );
    let row: Value = serde_json::from_str(&succeeded(&run("--json cluster status"))).unwrap();
    assert!(
        ["disk_free", "sent_bytes", "received_bytes"]
            .iter()
            .all(|name| row[name].as_u64() > Some(0)),
        "{row}"
    );

    assert_eq!(row["formation"].as_str().map(str::len), Some(16), "{row}");

    succeeded(&run("kv put key 1"));
    succeeded(&run("cluster backup saved"));
    succeeded(&run(&format!("http-token revoke {id}")));
    let restored = home.run(&["--json", "cluster", "restore", "saved", "--data-dir", "new"]);
    assert!(stderr(&restored).contains(&format!("http-token revoke {id}")), "{restored:?}");
    let result: Value = serde_json::from_str(&succeeded(&restored)).unwrap();
    assert_eq!(result["http_tokens"].as_array().unwrap().len(), 2);
}

#[test]
fn version_names_the_command() {
    assert!(succeeded(&Home::new().run(&["--version"])).starts_with("octopii 0."));
}

/// A first node opens its port, and waits for members of an earlier cluster before it takes calls.
#[test]
fn call_and_rotate_wait_for_a_starting_node() {
    let (home, [addr]) = (Home::new(), addresses());
    succeeded(&home.run(&["cluster", "init"]));
    let node = format!(
        "node --data-dir n --authority octopii-authority.pem --id 1 --bind {addr} --member 1={addr}"
    );
    let _node = home.start(&node.split(' ').collect::<Vec<_>>());
    let commands = [format!("call {addr} octopii.status"), format!("cluster rotate --node {addr}")]
        .map(|words| {
            let mut command = home.command(&words.split(' ').collect::<Vec<_>>());
            command.args(["--identity", "octopii-operator.pem", "--timeout", "60s"]);
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
        });
    let [status, rotated] = commands.map(|command| succeeded(&command.wait_with_output().unwrap()));
    assert!(status.contains(&addr) && rotated.contains("has a new key"), "{status} {rotated}");
}

#[test]
fn issuing_node_need_not_be_a_member() {
    let (home, [issuer, addr]) = (Home::new(), addresses());
    let run = |words: String| succeeded(&home.run(&words.split(' ').collect::<Vec<_>>()));
    run("cluster init".to_owned());
    run("cluster issue --authority octopii-authority.pem --id 1 --out one.pem".to_owned());
    let _issuer = ready(
        &home,
        "issuer",
        &["--authority", "octopii-authority.pem", "--id", "9", "--bind", &issuer],
    );
    let _member = ready(
        &home,
        "node1",
        &["--identity", "one.pem", "--bind", &addr, "--member", &format!("1={addr}")],
    );
    let target = format!("--node {addr},{issuer} --identity octopii-operator.pem");
    run(format!("kv put key 1 {target}"));
    run(format!("token create --id 2 {target}"));
    run(format!("cluster revoke 7 {target}"));
    assert!(run(format!("cluster issued 9 {target}")).contains('9'));
}

#[test]
fn status_names_links_over_tcp_and_what_a_silent_node_may_lack() {
    let home = Home::new();
    let [one, two] = addresses();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let with_silent = format!("{one},{}", silent.local_addr().unwrap());
    let status = |nodes: &str| {
        stdout(&home.run(&["cluster", "status", "--transport", "udp", "--node", nodes]))
    };
    let start = |dir: &str, args: &[&str]| {
        ready(&home, dir, &[args, &["--tcp", "--transport", "tcp"]].concat())
    };
    let _first = start("node1", &["--id", "1", "--bind", &one, "--member", &format!("1={one}")]);
    let shown = status(&with_silent);
    assert!(
        shown.contains("unreachable") && !shown.contains("TCP") && !shown.contains("--tcp"),
        "{shown}"
    );
    let _second = start("node2", &["--id", "2", "--bind", &two]);
    home.change_members(&["add", "2", &two, "--node", &one]);
    let shown = status(&one);
    assert!(
        shown.contains("node 1 uses TCP to reach node 2") && !shown.contains("--tcp"),
        "{shown}"
    );
    let shown = status(&with_silent);
    assert!(shown.contains("is unreachable unless it was started with --tcp"), "{shown}");
}

/// The node also starts before its removal, so it learns that it has lost its data.
#[test]
fn emptied_node_with_a_list_of_members_waits_to_be_added() {
    let home = Home::new();
    let [one, two] = addresses();
    let _first = alone(&home, "1", &one);
    let second = ready(&home, "old", &["--id", "2", "--bind", &two]);
    home.change_members(&["add", "2", &two, "--node", &one]);
    drop(second);

    let members = [format!("--member=1={one}"), format!("--member=2={two}")];
    let args = ["--data-dir=new", "--id=2", "--bind", &two, &members[0], &members[1]];
    failed(&refusing(&home, &args), 1, "has lost its votes");
    home.change_members(&["remove", "2", "--node", &one]);

    let mut second = home.start(&[&["node"], &args[..]].concat());
    assert_eq!(second.line()["event"], "waiting");
    home.change_members(&["add", "2", &two, "--node", &one]);
    assert_eq!(second.line()["event"], "ready");
}
