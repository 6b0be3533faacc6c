//! Tests that the data of commit 2a6c048 opens.
//! `crates/octopii/tests/fixtures/data-dir-6/README.md` describes it.

use std::fs;

use octopii_testkit::eventually_blocking;
use serde_json::{Value, json};

use crate::fixture::rollouts::{check_releases_across_restart, unpack_with_followers};
use crate::fixture::{Node, assert_same, is_same};
use crate::{Home, failed};

/// Returns the answers of the release.
fn expected() -> Value {
    serde_json::from_str(include_str!("../../../octopii/tests/fixtures/data-dir-6/expected.json"))
        .unwrap()
}

fn unpacked() -> Home {
    unpack_with_followers("data-dir-6", &expected())
}

/// Starts the followers of a release, and checks that they roll back in turn without an order.
fn finish_rollback(node: &Node<'_>, released: &Value) {
    let name = released["name"].as_str().unwrap();
    let hang = node.home.path().join("hang");
    fs::write(&hang, "").unwrap();
    let _first = node.start_follower(name, "web1");
    node.await_status(name, |status| status["rollback"] == "running");
    let reloads = node.home.path().join(format!("{name}.reloads"));
    eventually_blocking("the command of web1", || reloads.exists());

    // If the node had lost the rollback, this follower would switch at once.
    let mut second = node.start_follower(name, "web2");
    assert_eq!(second.line()["event"], "staged");
    assert_eq!(node.page(name, "web2"), "new");

    fs::remove_file(hang).unwrap();
    let back = json!({ "current": released["current"], "ready": true, "has_turn": false });
    let followers = json!([back, back]);
    let status = node.await_status(name, |status| is_same(&status["followers"], &followers));
    assert_same(&status["rollout"], &released["rollout"]);
    node.await_status(name, |status| status["rollback"].is_null());
    node.check_followers(name, "old", "web1 old\nweb2 old\n");
}

/// While a rollback is running, `undo` would succeed.
fn assert_nothing_to_undo(node: &Node<'_>, name: &str) {
    let undo = node.command("operator.pem", &format!("release undo {name}")).output().unwrap();
    failed(&undo, 5, "no previous version");
}

#[test]
fn member_has_its_rollbacks_and_delays() {
    check_releases_across_restart(&unpacked(), &expected());
}

#[test]
fn automatic_rollback_in_the_store_finishes_and_absorbs_one_undo() {
    let home = unpacked();
    let expected = expected();
    let released = &expected["early"]["undone"];
    let node = Node::open(&home);
    node.check_cluster_status(&expected["cluster"]);
    finish_rollback(&node, released);

    assert_eq!(node.ask("release undo undone")["version"], released["current"]);
    assert_nothing_to_undo(&node, "undone");
}

#[test]
fn ordered_rollback_in_the_log_finishes() {
    let home = unpacked();
    let node = Node::open(&home);
    finish_rollback(&node, &expected()["late"]["cancelled"]);
    assert_nothing_to_undo(&node, "cancelled");
}

#[test]
fn backup_restores_a_halted_rollback_that_an_order_finishes() {
    let home = unpacked();
    let early = &expected()["early"];
    let old = &early["undone"]["current"];
    let untested = &early["checking"]["rollout"]["version"];
    let node = Node::restore(&home);
    assert_eq!(node.ask_all("release list").len(), 2);
    for (name, version) in [("checking", untested), ("undone", old)] {
        let found = node.check_versions(name, &early[name]);
        let rollout = json!({ "version": version, "state": "halted" });
        assert_same(&found, &json!({ "current": early[name]["current"], "rollout": rollout }));
    }

    let _first = node.start_follower("undone", "web1");
    let mut second = node.start_follower("undone", "web2");
    assert_eq!(second.line()["event"], "staged");
    node.await_status("undone", |status| status["followers"].as_array().unwrap().len() == 2);
    assert_eq!(node.page("undone", "web2"), "new");

    node.ask(&format!("release use undone {old} --batch 1 --wait 60s --expect 2"));
    node.check_followers("undone", "old", "web1 old\nweb2 old\n");
}
