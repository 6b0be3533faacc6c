//! Tests of access that is withdrawn or renewed while commands run.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use crate::joining::IssuingCluster;
use crate::{Running, failed, free_addresses, isolate_lock, stderr, succeeded};

/// Starts a `kv lock` whose command ends with its standard input, and waits until it has the lock.
fn hold(cluster: &IssuingCluster, name: &str, identity: &str) -> Child {
    let lock =
        ["kv", "lock", name, "--ttl", "5s", "--node", &cluster.first, "--identity", identity];
    let mut command = cluster.home.command(&lock);
    isolate_lock(&mut command);
    command.args(["--", "sh", "-c", "echo held; exec cat 2>&-"]);
    let mut holder = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    assert_eq!(
        BufReader::new(holder.stdout.take().unwrap()).lines().next().unwrap().unwrap(),
        "held"
    );
    holder
}

/// Waits for a holder to lose its lock, and checks its error.
fn loses(mut holder: Child, expected: &str) {
    let _open = holder.stdin.take();
    failed(&holder.wait_with_output().unwrap(), 1, expected);
}

#[test]
fn holder_names_its_revocation() {
    let cluster = IssuingCluster::new();
    cluster.issue("101", "app.pem", &[]);
    let holder = hold(&cluster, "job", "app.pem");
    succeeded(&cluster.operator(&["cluster", "revoke", "101"]));
    loses(holder, "the command was killed: the certificate of this client is revoked");
}

#[test]
fn holder_keeps_its_lock_only_with_a_renewed_certificate() {
    let cluster = IssuingCluster::new();
    let path = |name| cluster.home.path().join(name);
    cluster.issue("101", "next.pem", &["--certificate-ttl", "1h"]);
    assert_eq!(
        cluster.issue("101", "app.pem", &["--certificate-ttl", "8s"]),
        "",
        "a renewal needs no warning"
    );
    std::fs::copy(path("app.pem"), path("old.pem")).unwrap();
    let renewed = hold(&cluster, "renewed", "app.pem");
    let expiring = hold(&cluster, "expiring", "old.pem");
    std::fs::rename(path("next.pem"), path("app.pem")).unwrap();
    loses(expiring, "the command was killed: the certificate of this node has expired");
    // The release at its end needs the renewed certificate.
    let ended = renewed.wait_with_output().unwrap();
    succeeded(&ended);
    assert_eq!(stderr(&ended), "");
}

#[test]
fn watch_goes_on_with_a_renewed_certificate() {
    let cluster = IssuingCluster::new();
    let path = |name| cluster.home.path().join(name);
    let put = |value| succeeded(&cluster.operator(&["kv", "put", "key", value]));
    put("before");
    cluster.issue("101", "next.pem", &["--certificate-ttl", "1h"]);
    cluster.issue("101", "app.pem", &["--certificate-ttl", "8s"]);
    let watch =
        ["kv", "watch", "key", "--from", "1", "--node", &cluster.first, "--identity", "app.pem"];
    let mut watcher = Running::spawn(&mut cluster.home.command(&watch));
    assert_eq!(watcher.line()["value"], "before");
    std::fs::rename(path("next.pem"), path("app.pem")).unwrap();
    // A connection ends within 2 s after its certificate.
    std::thread::sleep(std::time::Duration::from_secs(10));
    put("after");
    assert_eq!(watcher.line()["value"], "after");
}

#[test]
fn receiver_and_share_remember_a_revocation() {
    let cluster = IssuingCluster::new();
    let home = &cluster.home;
    succeeded(&home.run(&["cluster", "issue", "--id", "2", "--out", "receiver.pem"]));
    cluster.issue("101", "stolen.pem", &[]);
    let addr = free_addresses(1)[0].to_string();
    let listen =
        |command| home.start(&[command, "inbox", "--bind", &addr, "--identity", "receiver.pem"]);
    let mut receiver = listen("recv");
    let revoke = ["cluster", "revoke", "101", "--authority", "octopii-authority.pem"];
    succeeded(
        &home
            .run(&[&revoke[..], &["--node", &addr, "--identity", "octopii-operator.pem"]].concat()),
    );
    receiver.kill();
    for command in ["recv", "share"] {
        let _restarted = listen(command);
        let refused = home.run(&["ls", &addr, "--identity", "stolen.pem"]);
        assert!(stderr(&refused).contains("is revoked"), "{command}: {}", stderr(&refused));
    }
}

#[test]
fn id_of_a_member_causes_warnings() {
    let cluster = IssuingCluster::new();
    let _members = [2, 3].map(|id| cluster.join(id, &cluster.first));
    assert_eq!(cluster.issue("101", "app.pem", &[]), "");
    let warning = cluster.issue("2", "shop.pem", &[]);
    assert!(warning.contains("the id 2 was given out before, with the role member"), "{warning}");
    for (id, is_member) in [("101", false), ("2", true)] {
        let revoked = cluster.operator(&["cluster", "revoke", id]);
        succeeded(&revoked);
        assert_eq!(
            stderr(&revoked).contains("is a member of the cluster"),
            is_member,
            "{}",
            stderr(&revoked)
        );
    }
}

#[test]
fn send_does_not_repeat_old_revocations() {
    let cluster = IssuingCluster::new();
    succeeded(&cluster.operator(&["cluster", "revoke", "201"]));
    cluster.write("file", &"content".repeat(200_000));
    let sent =
        cluster.home.run(&["send", "file", &cluster.first, "--identity", "octopii-operator.pem"]);
    succeeded(&sent);
    assert!(!stderr(&sent).contains("revoked"), "{}", stderr(&sent));
}

#[test]
fn every_receiver_gets_the_revocation_whatever_its_role() {
    let cluster = IssuingCluster::new();
    let home = &cluster.home;
    cluster.issue("100", "receiver.pem", &[]);
    cluster.issue("101", "stolen.pem", &[]);
    let addresses: Vec<_> = free_addresses(2).iter().map(ToString::to_string).collect();
    let listen = |at: usize| {
        home.start(&[
            "recv",
            &format!("in{at}"),
            "--bind",
            &addresses[at],
            "--identity",
            "receiver.pem",
        ])
    };
    let _receivers = [0, 1].map(listen);
    let revoke =
        ["cluster", "revoke", "101", "--at-receivers", "--authority", "octopii-authority.pem"];
    failed(&cluster.operator(&revoke), 1, "belongs to a cluster, so nothing was revoked");
    succeeded(
        &home.run(
            &[&revoke[..], &["--node", &addresses.join(","), "--identity", "octopii-operator.pem"]]
                .concat(),
        ),
    );
    for addr in &addresses {
        let refused = stderr(&home.run(&["ls", addr, "--identity", "stolen.pem"]));
        assert!(refused.contains("is revoked"), "{refused}");
    }
}
