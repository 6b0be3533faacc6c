//! Tests that the data of version 0.1.6, commit 9e5fa6b2, opens.
//! `crates/octopii/tests/fixtures/data-dir-8/README.md` describes it.

use std::fs;

use octopii_testkit::eventually_blocking;
use serde_json::Value;

use crate::fixture::{Node, adopt_received, assert_same, objects, unpack};
use crate::{Home, succeeded};

/// Returns the answers of the release.
fn expected() -> Value {
    serde_json::from_str(include_str!("../../../octopii/tests/fixtures/data-dir-8/expected.json"))
        .unwrap()
}

fn unpacked() -> Home {
    let home = Home::new();
    unpack("data-dir-8", home.path());
    home
}

/// Checks the keys and the release against the answers after one part of the fixture.
fn check_store(node: &Node<'_>, released: &Value) {
    let keys = Value::Array(node.ask_all("kv list"));
    assert_same(&keys, &released["keys"]);

    let release = node.check_versions("site", &released["release"]);
    assert_same(&release, &released["release"]);
}

#[test]
fn restored_member_keeps_its_store_and_its_term_across_a_restart() {
    let home = unpacked();
    let expected = expected();
    succeeded(&home.run(&["wal", "verify", "data"]));
    let node = Node::open(&home);
    node.check_cluster_status(&expected["cluster"]);
    check_store(&node, &expected["late"]);
    node.ask("cluster backup causes-a-checkpoint");
    drop(node);

    let node = Node::open(&home);
    check_store(&node, &expected["late"]);
    let term = |status: &Value| status["term"].as_u64().unwrap();
    assert!(term(&node.ask("cluster status")) >= term(&expected["cluster"]));
    node.ask("kv put upgraded yes");
    assert_eq!(node.ask("kv list upgraded")["value"], "yes");
}

#[test]
fn backup_restores_the_early_part() {
    let home = unpacked();
    let node = Node::restore(&home);
    check_store(&node, &expected()["early"]);
}

#[test]
fn received_directory_is_updated_only_by_its_source() {
    let home = unpacked();
    adopt_received(&home.path().join("data"), "photos");
    fs::create_dir(home.path().join("photos")).unwrap();
    fs::write(home.path().join("photos/b.txt"), "changed").unwrap();
    let node = Node::open(&home);
    let send = |source_id| {
        let line = ["--json", "send", "photos", &node.addr, "--identity", "operator.pem"];
        let sent = home.command(&line).args(["--source-id", source_id]).output().unwrap();
        objects(&sent).remove(0)["name"].clone()
    };
    let read = |path| fs::read_to_string(home.path().join("data/inbox/photos").join(path)).unwrap();

    assert_eq!(send("phone"), "photos (1)");
    assert_eq!(read("b.txt"), "b");
    assert_eq!(send("camera"), "photos");
    assert_eq!([read("b.txt"), read("2026/a.txt")], ["changed", "a"]);
}

#[test]
fn recovery_and_restore_report_the_dispute() {
    let home = unpacked();
    for line in ["recover --yes --data-dir disputed", "restore disputed.backup --data-dir new"] {
        let mut command = home.command(&["--json", "cluster"]);
        assert!(!command.args(line.split(' ')).output().unwrap().status.success(), "{line}");
        let result = objects(&command.arg("--force").output().unwrap()).remove(0);
        assert_eq!([&result["disputed"], &result["diverged"]], [true, false], "{line}");
    }
}

#[test]
fn diverged_member_answers_again_because_its_voters_were_forced() {
    let home = unpacked();
    fs::rename(home.path().join("data"), home.path().join("unused")).unwrap();
    fs::rename(home.path().join("forced"), home.path().join("data")).unwrap();
    let marks = ["diverged", "forced-voters"].map(|mark| home.path().join("data/state").join(mark));
    assert!(marks.iter().all(|mark| mark.exists()));

    let node = Node::open(&home);
    assert_eq!(node.ask("kv list forked")["value"], "value");
    eventually_blocking("the marks are gone", || !marks.iter().any(|mark| mark.exists()));
}
