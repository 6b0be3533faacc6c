//! Tests of a cluster with its own authority, set up with the commands of an operator.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use octopii_testkit::eventually_blocking;
use rustix::process::Signal;
use serde_json::Value;

use crate::{Home, Running, failed, free_addresses, signal, stderr, succeeded};

pub(crate) struct IssuingCluster {
    pub(crate) home: Home,
    pub(crate) first: String,
    node: Running,
}

impl IssuingCluster {
    /// Starts one node that issues certificates.
    pub(crate) fn new() -> Self {
        let home = Home::new();
        succeeded(&home.run(&["cluster", "init"]));
        let first = free_addresses(1)[0].to_string();
        let node = Self::start_first(&home, &first);
        Self { home, first, node }
    }

    fn start_first(home: &Home, first: &str) -> Running {
        Self::start_with(home, first, "octopii-authority.pem")
    }

    fn start_with(home: &Home, first: &str, authority: &str) -> Running {
        let member = format!("1={first}");
        let args = [
            "node",
            "--authority",
            authority,
            "--id",
            "1",
            "--bind",
            first,
            "--data-dir",
            "one",
            "--member",
            &member,
        ];
        let mut node = home.start(&args);
        assert_eq!(node.line()["event"], "ready");
        node
    }

    /// Runs an operator command on the first node.
    pub(crate) fn operator(&self, args: &[&str]) -> std::process::Output {
        let to = ["--node", &self.first, "--identity", "octopii-operator.pem", "--timeout=60s"];
        self.home.run(&[args, &to].concat())
    }

    pub(crate) fn token(&self, args: &[&str]) -> String {
        let token =
            succeeded(&self.operator(&[&["token", "create"], args].concat())).trim().to_owned();
        assert!(token.starts_with("octopii-join-"), "{token}");
        token
    }

    /// Starts a node with a client certificate for this token. First checks the error for a missing
    /// `consensus = false`.
    fn client(&self, token: &str, dir: &str) -> Running {
        self.write(&format!("{dir}.token"), token);
        self.write("client.toml", "consensus = false");
        let token = format!("{dir}.token");
        let join = ["node", "--join", &token, "--bind", "127.0.0.1:0", "--data-dir", dir];
        failed(&self.home.run(&join), 1, "consensus requires the role member");
        self.home.start(&[&join[..], &["--config", "client.toml"]].concat())
    }

    /// Lets the member `id` join through `via`. Returns it with its address.
    pub(crate) fn join(&self, id: u64, via: &str) -> (Running, String) {
        let (id, addr) = (id.to_string(), free_addresses(1)[0].to_string());
        self.write("token", &self.token(&["--id", &id, "--address", via]));
        let mut node =
            self.home.start(&["node", "--join", "token", "--bind", &addr, "--data-dir", &id]);
        assert_eq!(node.line()["event"], "ready");
        (node, addr)
    }

    /// Issues the identity of a client into `file`. Returns the warnings.
    pub(crate) fn issue(&self, id: &str, file: &str, options: &[&str]) -> String {
        let issue = ["cluster", "issue", "--id", id, "--role", "client", "--out", file];
        let issued = self.home.run(&[&issue, options].concat());
        succeeded(&issued);
        stderr(&issued)
    }

    fn tokens(&self) -> Vec<Value> {
        let shown = succeeded(&self.operator(&["--json", "token", "list"]));
        shown.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.home.path().join(name), text).unwrap();
    }
}

#[test]
fn node_joins_with_token_and_rotates_its_key() {
    let mut cluster = IssuingCluster::new();
    cluster.write("token", &cluster.token(&[]));
    let second = free_addresses(1)[0].to_string();
    let join = ["node", "--join", "token", "--bind", &second, "--data-dir", "two"];
    let mut node = cluster.home.start(&join);
    let identity = cluster.home.path().join("two/identity.pem");
    assert_eq!(identity.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let id = cluster.tokens()[0]["node_id"].to_string();
    succeeded(&cluster.operator(&["cluster", "add", &id, &second]));
    succeeded(&cluster.operator(&["cluster", "promote", &id]));
    succeeded(&cluster.operator(&["kv", "put", "key", "value"]));

    // The token is used up, even after a crash of the issuing node. The joined node itself can
    // restart with the same command.
    node.kill();
    cluster.node.kill();
    cluster.node = IssuingCluster::start_first(&cluster.home, &cluster.first);
    node = cluster.home.start(&join);
    let third = ["node", "--join", "token", "--bind", "127.0.0.1:0", "--data-dir", "three"];
    failed(&cluster.home.run(&third), 1, "has used this join token");
    assert_eq!(cluster.tokens()[0]["state"], "used");

    // The running node accepts a new key, and an identity file that the user replaces.
    let before = std::fs::read(&identity).unwrap();
    let operator = cluster.home.path().join("octopii-operator.pem");
    let rotated =
        ["cluster", "rotate", "--node", &second, "--issuer", &cluster.first, "--identity"];
    succeeded(&cluster.home.run(&[&rotated[..], &[operator.to_str().unwrap()]].concat()));
    let after = std::fs::read(&identity).unwrap();
    assert_ne!(before, after);
    assert_eq!(identity.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(node.line()["event"], "ready");
    // The certificate of a token can be dated a second ahead, and its rotation ends earlier ones.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let issue = ["cluster", "issue", "--id", &id, "--role", "member", "--out", "issued.pem"];
    succeeded(&cluster.home.run(&issue));
    std::fs::rename(cluster.home.path().join("issued.pem"), &identity).unwrap();
    signal(node.child.id(), Signal::HUP);
    let printed = node.line();
    assert_eq!(
        (&printed["event"], &printed["changed"]),
        (&"reloaded".into(), &true.into()),
        "{printed}"
    );
    let get = ["kv", "get", "key", "--node", &second, "--identity", "octopii-operator.pem"];
    assert_eq!(succeeded(&cluster.home.run(&get)), "value\n");

    // The issuing node has a record of all certificates, although it was killed after each.
    cluster.node.kill();
    cluster.node = IssuingCluster::start_first(&cluster.home, &cluster.first);
    let issued = |args: &[&str]| -> Vec<Value> {
        let shown =
            succeeded(&cluster.operator(&[&["--json", "cluster", "issued"], args].concat()));
        shown.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let summary =
        |entry: &Value| (entry["node_id"].to_string(), entry["by"].as_str().unwrap().to_owned());
    let expected = [("1", "own"), (&id, "token"), (&id, "renewal")];
    assert_eq!(
        issued(&[]).iter().map(summary).collect::<Vec<_>>(),
        expected.map(|(a, b)| (a.to_owned(), b.to_owned()))
    );
    let of_two = issued(&[&id]);
    assert_eq!(of_two.len(), 2);
    assert_eq!(of_two[1]["from"], second.as_str(), "the node did not use its listening address");
    // Revoking one certificate lists the other valid certificates of the node.
    let hash = |n: usize| of_two[n]["certificate"].as_str().unwrap().to_owned();
    let shown = succeeded(&cluster.operator(&["cluster", "revoke", "--certificate", &hash(0)]));
    assert!(
        shown.starts_with("ok\n") && shown.contains(&hash(1)) && !shown.contains(&hash(0)),
        "{shown}"
    );
    let command = format!(
        "octopii cluster revoke {id} --node {} --identity octopii-operator.pem",
        cluster.first
    );
    assert!(shown.contains(&format!("`{command}` revokes all of these certificates")), "{shown}");
    let revoked: Vec<_> = issued(&[&id]).iter().map(|entry| entry["revoked"] == true).collect();
    assert_eq!(revoked, [true, false]);
    succeeded(&cluster.operator(&["cluster", "revoke", &id]));
    assert!(issued(&[&id]).iter().all(|entry| entry["revoked"] == true));
    let shown =
        succeeded(&cluster.operator(&["cluster", "revoke", "--certificate", &"7".repeat(64)]));
    assert!(shown.contains("no issuing node has a record"), "{shown}");
    let shown = succeeded(&cluster.operator(&["cluster", "issued"]));
    assert!(
        shown.lines().count() == 3 && shown.contains("renewal") && shown.contains(", revoked"),
        "{shown}"
    );
}

/// Running nodes move to a new authority. Afterwards the old authority can admit no nodes.
#[test]
fn authority_is_replaced_in_a_running_cluster() {
    let mut cluster = IssuingCluster::new();
    let second = free_addresses(1)[0].to_string();
    cluster.write("token", &cluster.token(&[]));
    let _node = cluster.home.start(&[
        "node",
        "--no-add",
        "--join",
        "token",
        "--bind",
        &second,
        "--data-dir",
        "two",
    ]);
    let issue = |authority: &str, out: &str| {
        let role = ["--role", "operator", "--id", "900", "--authority", authority, "--out", out];
        succeeded(&cluster.home.run(&[&["cluster", "issue"], &role[..]].concat()));
    };
    issue("octopii-authority.pem", "old-client.pem");
    let printed = succeeded(&cluster.home.run(&["cluster", "replace-authority"]));
    assert!(printed.contains("Between the first and the second round"), "{printed}");
    let steps = [
        "octopii-authority-1-announce.pem",
        "octopii-authority-2-transition.pem",
        "octopii-authority-3-final.pem",
    ];
    for step in &steps {
        issue(step, &format!("by-{step}"));
    }
    failed(&cluster.home.run(&["cluster", "replace-authority"]), 1, "exists");
    for step in steps {
        cluster.node.kill();
        cluster.node = IssuingCluster::start_with(&cluster.home, &cluster.first, step);
        let operator = format!("by-{step}");
        let token = || {
            let to =
                ["--node", &cluster.first, "--identity", "by-octopii-authority-1-announce.pem"];
            cluster.home.run(&[&["token", "create"], &to[..]].concat())
        };
        if step == "octopii-authority-2-transition.pem" {
            failed(&token(), 1, "cluster rotate");
        }
        // Rotate the issuing node last: until then it keeps the authority that all nodes trust.
        for node in [&second, &cluster.first] {
            let rotate =
                ["cluster", "rotate", "--node", node, "--issuer", &cluster.first, "--identity"];
            // `replace-authority` has created the new identity, and explains when it is necessary.
            let identity = match step {
                "octopii-authority-1-announce.pem" => "octopii-operator.pem",
                _ => "octopii-operator-new.pem",
            };
            succeeded(&cluster.home.run(&[&rotate[..], &[identity]].concat()));
        }
        if step == "octopii-authority-2-transition.pem" {
            // The issuing node now uses the new authority, without a restart.
            cluster.write("late", &succeeded(&token()));
            let join =
                ["node", "--join", "late", "--bind", "127.0.0.1:0", "--data-dir", "late-node"];
            drop(cluster.home.start(&join));
        }
        let ask = ["kv", "put", "k", step, "--node", &cluster.first, "--identity", &operator];
        succeeded(&cluster.home.run(&ask));
    }
    let put = |identity: &str| {
        cluster.home.run(&["kv", "put", "k", "v", "--node", &cluster.first, "--identity", identity])
    };
    failed(&put("old-client.pem"), 4, "not a member");
    succeeded(&put("by-octopii-authority-3-final.pem"));
    succeeded(&put("two/identity.pem"));
}

#[test]
fn revoked_node_stays_revoked() {
    let mut cluster = IssuingCluster::new();
    let second = free_addresses(1)[0].to_string();
    cluster.write("token", &cluster.token(&["--id", "7"]));
    let _node = cluster.home.start(&[
        "node",
        "--no-add",
        "--join",
        "token",
        "--bind",
        &second,
        "--data-dir",
        "two",
    ]);
    let _client = cluster.client(&cluster.token(&["--id", "8", "--role", "client"]), "c");
    let put = |cluster: &IssuingCluster, identity: &str| {
        cluster.home.run(&["kv", "put", "k", "v", "--node", &cluster.first, "--identity", identity])
    };
    succeeded(&put(&cluster, "two/identity.pem"));
    succeeded(&put(&cluster, "c/identity.pem"));

    // Both the issuing node and a holder of the authority file can sign revocations.
    succeeded(&cluster.operator(&["cluster", "revoke", "7"]));
    failed(&put(&cluster, "two/identity.pem"), 4, "revoked");
    let output = put(&cluster, "c/identity.pem");
    succeeded(&output);
    assert!(!stderr(&output).contains("revoked"), "every command prints it: {}", stderr(&output));
    let signed = ["cluster", "revoke", "8", "--authority", "octopii-authority.pem"];
    succeeded(&cluster.operator(&signed));
    failed(&put(&cluster, "c/identity.pem"), 4, "revoked");
    cluster.node.kill();
    cluster.node = IssuingCluster::start_first(&cluster.home, &cluster.first);
    failed(&put(&cluster, "c/identity.pem"), 4, "revoked");
    let shown = succeeded(&cluster.operator(&["cluster", "revoked"]));
    assert_eq!(shown, "node 7\nnode 8\n");
}

#[test]
fn tokens_are_listed_revoked_and_bound_to_a_role() {
    let cluster = IssuingCluster::new();
    let (client, withdrawn) =
        (cluster.token(&["--role", "client", "--id", "50"]), cluster.token(&["--ttl", "5m"]));
    let ids: Vec<_> =
        cluster.tokens().iter().map(|t| t["id"].as_str().unwrap().to_owned()).collect();
    succeeded(&cluster.operator(&["token", "revoke", &ids[1]]));
    failed(&cluster.operator(&["token", "revoke", &ids[1]]), 1, "there is no join token");
    cluster.write("withdrawn", &withdrawn);
    let join = |file, dir| ["node", "--join", file, "--bind", "127.0.0.1:0", "--data-dir", dir];
    failed(&cluster.home.run(&join("withdrawn", "w")), 1, "does not accept this join token");

    // A client certificate allows neither membership nor administration.
    let _client = cluster.client(&client, "c");
    let as_client = ["--node", &cluster.first, "--identity", "c/identity.pem"];
    succeeded(&cluster.home.run(&[&["kv", "put", "k", "v"], &as_client[..]].concat()));
    for refused in [
        &["token", "create"][..],
        &["token", "list"],
        &["cluster", "remove", "1"],
        &["cluster", "rotate"],
    ] {
        failed(&cluster.home.run(&[refused, &as_client[..]].concat()), 1, "operator");
    }
    failed(&cluster.operator(&["token", "create", "--id", "50"]), 1, "is in use or revoked");
    failed(&cluster.operator(&["token", "create", "--id", "1"]), 1, "is in use or revoked");
    // The id of a member that joined without a token is also taken.
    let by_hand = ["cluster", "issue", "--id", "30", "--role", "member", "--out", "thirty.pem"];
    succeeded(&cluster.home.run(&by_hand));
    let thirtieth = free_addresses(1)[0].to_string();
    let start = ["node", "--identity", "thirty.pem", "--bind", &thirtieth, "--data-dir", "thirty"];
    let _node = cluster.home.start(&start);
    succeeded(&cluster.operator(&["cluster", "add", "30", &thirtieth]));
    failed(&cluster.operator(&["token", "create", "--id", "30"]), 1, "is in use or revoked");
    failed(&cluster.operator(&["token", "create", "--ttl", "100000h"]), 1, "a year");
    failed(&cluster.operator(&["token", "create", "--address", "here"]), 1, "not an address");
}

#[test]
fn token_is_neither_an_argument_nor_logged() {
    let cluster = IssuingCluster::new();
    let token = cluster.token(&[]);
    let output = cluster.home.run(&["node", "--join", &token, "--data-dir", "two"]);
    failed(&output, 1, "every user of this machine can read");
    assert!(!stderr(&output).contains(&token[..40]));
    for wrong in ["octopii", &token[..token.len() - 1], ""] {
        cluster.write("wrong", wrong);
        let output = cluster.home.run(&["node", "--join", "wrong", "--data-dir", "two"]);
        failed(&output, 1, "token");
        assert!(wrong.len() < 40 || !stderr(&output).contains(&token[..40]));
    }
    // Pass the token on standard input, and log everything.
    let mut node = cluster
        .home
        .command(&["--json", "node", "--join", "-", "--bind", "127.0.0.1:0", "--data-dir", "two"])
        .env("OCTOPII_LOG", "trace")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = node.stderr.take().unwrap();
    let logged = std::thread::spawn(move || {
        let mut text = Vec::new();
        std::io::Read::read_to_end(&mut log, &mut text).unwrap();
        String::from_utf8_lossy(&text).into_owned()
    });
    node.stdin.take().unwrap().write_all(token.as_bytes()).unwrap();
    let mut line = String::new();
    BufReader::new(node.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert!(line.contains("listening"), "{line}");
    let typed = std::fs::read_to_string(format!("/proc/{}/cmdline", node.id())).unwrap();
    assert!(!typed.contains("octopii-join"), "{typed}");
    node.kill().unwrap();
    node.wait().unwrap();
    let logged = logged.join().unwrap();
    assert!(logged.len() > 1000, "nothing was logged");
    assert!(!logged.contains(&token[13..50]), "the token is in the log");
}

/// The used token is deleted, and the platform gives a group access to the volume.
#[test]
fn joined_node_restarts_with_an_unchanged_command() {
    let cluster = IssuingCluster::new();
    cluster.write("token", &cluster.token(&[]));
    let second = free_addresses(1)[0].to_string();
    let join =
        ["node", "--join", "token", "--replace", "1", "--bind", &second, "--data-dir", "two"];
    let run = || {
        let identity = cluster.home.path().join("two/identity.pem");
        assert_eq!(cluster.home.start(&join).line()["event"], "ready");
        std::fs::set_permissions(identity, PermissionsExt::from_mode(0o660)).unwrap();
    };
    run();
    run();
    cluster.write("token", "");
    run();
    std::fs::remove_file(cluster.home.path().join("token")).unwrap();
    run();
}

#[test]
fn expired_node_names_the_way_to_its_next_certificate() {
    let cluster = IssuingCluster::new();
    let token = cluster.token(&["--role", "client", "--id", "7", "--certificate-ttl", "8s"]);
    let expired = std::time::Instant::now() + std::time::Duration::from_secs(10);
    assert_eq!(cluster.client(&token, "app").line()["node"], 7);
    std::thread::sleep(expired.saturating_duration_since(std::time::Instant::now()));
    let join = Vec::from_iter(
        "node --join app.token --bind 127.0.0.1:0 --data-dir app --config client.toml".split(' '),
    );
    let issue = "cluster issue --role client --id 7";
    failed(&cluster.home.run(&join), 1, "token create --role client --id 7");
    let renew = |id| {
        let token = cluster.token(&["--role", "client", "--id", id, "--certificate-ttl", "1d"]);
        cluster.write("app.token", &token);
    };
    renew("8");
    failed(&cluster.home.run(&join), 1, "the join token was for node 8");
    renew("7");
    assert_eq!(cluster.home.start(&join).line()["node"], 7);
    let replace = || {
        let issue = format!("{issue} --certificate-ttl 1d --out next.pem");
        assert!(
            succeeded(&cluster.home.run(&Vec::from_iter(issue.split(' '))))
                .contains("7 (expires in ")
        );
        std::fs::rename(
            cluster.home.path().join("next.pem"),
            cluster.home.path().join("app/identity.pem"),
        )
        .unwrap();
    };
    replace();
    let mut node = cluster.home.start(&join);
    while node.line()["event"] != "ready" {}
    replace();
    signal(node.child.id(), Signal::HUP);
    assert_eq!(node.line()["changed"], true);
    let status = ["cluster", "status", "--node", &cluster.first, "--identity", "app/identity.pem"];
    assert!(!succeeded(&cluster.home.run(&status)).contains("expires within"));
}

#[test]
fn key_outside_the_prefixes_imports_nothing() {
    let cluster = IssuingCluster::new();
    let run = |line: &str| cluster.home.run(&Vec::from_iter(line.split(' ')));
    succeeded(&run("cluster issue --role client --id 7 --prefix app/ --out app.pem"));
    // More than one transaction. The last key is not the largest, which the import tries first.
    let keys = (0..1100).map(|n| format!("app/{n}")).chain(["out".to_owned()]);
    cluster.write(
        "keys",
        &keys.map(|key| format!("{{\"key\":\"{key}\",\"value\":\"\"}}\n")).collect::<String>(),
    );
    let import = run(&format!("kv import keys --identity app.pem --node {}", cluster.first));
    failed(&import, 1, "out: the certificate does not permit these keys");
    failed(&import, 1, "nothing was imported");
    assert_eq!(succeeded(&cluster.operator(&["kv", "list", "app/"])), "");
}

#[test]
fn watches_and_waiters_of_a_revoked_client_end() {
    let cluster = IssuingCluster::new();
    succeeded(
        &cluster
            .home
            .run(&["cluster", "issue", "--role", "client", "--id", "7", "--out", "app.pem"]),
    );
    succeeded(&cluster.operator(&["kv", "put", "locks/job", ""]));
    let start = |line: &str| {
        let mut command = cluster.home.program("timeout", &["90", env!("CARGO_BIN_EXE_octopii")]);
        command
            .args(line.split(' '))
            .env("OCTOPII_NODES", &cluster.first)
            .env("OCTOPII_IDENTITY", "app.pem");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    // `printenv` prints a line and fails, so its watch also asks for the revision again and again.
    let mut watches =
        ["kv watch locks/ --from 1", "kv watch key -- printenv OCTOPII_NODES MISSING"].map(start);
    for watch in &mut watches {
        assert!(
            BufReader::new(watch.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap()
                > 0
        );
    }
    let mut waiter = start("kv lock job -- true");
    eventually_blocking("the waiter is in the queue", || {
        assert_eq!(waiter.try_wait().unwrap(), None, "the command has ended");
        !succeeded(&cluster.operator(&["kv", "list", "lock-queue/"])).is_empty()
    });
    succeeded(&cluster.operator(&["cluster", "revoke", "7"]));
    for child in watches.into_iter().chain([waiter]) {
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(
            stderr(&output).lines().last().unwrap().contains("is revoked: ask an operator"),
            "{output:?}"
        );
    }
    failed(&start("kv lock job -- true").wait_with_output().unwrap(), 4, "is revoked");
}

#[test]
fn token_list_shows_the_rights() {
    let cluster = IssuingCluster::new();
    cluster.token(&[]);
    cluster.token(&["--role", "client", "--read-only", "--certificate-ttl", "3d"]);
    let [plain, limited] = &cluster.tokens()[..] else { panic!() };
    assert_eq!(plain.get("rights"), None);
    assert!(limited["rights"].as_str().unwrap().starts_with("read-only,expires="), "{limited}");
    assert!(limited["certificate_expires"].as_u64() > limited["expires"].as_u64(), "{limited}");
    let shown = succeeded(&cluster.operator(&["token", "list"]));
    assert_eq!(shown.matches(", for a certificate (read-only, expires in ").count(), 1, "{shown}");
}

#[test]
fn surprising_prefixes_get_a_warning() {
    let home = Home::new();
    succeeded(&home.run(&["cluster", "init"]));
    let (locks, literal) = (Some("other clients' locks"), Some("is taken literally"));
    let cases = [
        ("lo", locks),
        ("locks/a", locks),
        ("lock-q", locks),
        ("a/,b/", literal),
        ("a/*", literal),
        ("logs/", None),
    ];
    for (n, (prefix, expected)) in cases.into_iter().enumerate() {
        let (id, out) = ((7 + n).to_string(), format!("{n}.pem"));
        let output = home.run(&[
            "cluster", "issue", "--role", "client", "--id", &id, "--prefix", prefix, "--out", &out,
        ]);
        succeeded(&output);
        let warning = stderr(&output);
        assert!(
            expected.map_or(warning.is_empty(), |it| warning.contains(it)),
            "{prefix}: {warning}"
        );
    }
}
