//! Tests that the data of commit 3d68cae opens.
//! `crates/octopii/tests/fixtures/data-dir-5/README.md` describes it.

use serde_json::{Value, json};

use crate::fixture::rollouts::{LABELS, check_releases_across_restart, unpack_with_followers};
use crate::fixture::{Node, assert_same, is_same};
use crate::{Home, Running};

/// Returns the answers of the release.
fn expected() -> Value {
    serde_json::from_str(include_str!("../../../octopii/tests/fixtures/data-dir-5/expected.json"))
        .unwrap()
}

/// Returns the version of the open rollout of a release.
fn rolled_out(name: &str) -> Value {
    expected()["early"][name]["rollout"]["version"].take()
}

fn unpacked() -> Home {
    unpack_with_followers("data-dir-5", &expected())
}

fn follow(node: &Node<'_>, name: &str) -> [Running; 2] {
    LABELS.map(|label| node.start_follower(name, label))
}

/// Orders the open rollout again, and waits for both followers.
fn resume(node: &Node<'_>, name: &str) {
    let version = rolled_out(name);
    node.ask(&format!("release use {name} {version} --batch 1 --wait 60s --expect 2"));
}

/// Starts the followers of the halted rollout, and waits until they have replaced the killed
/// ones.
fn follow_halted(node: &Node<'_>) -> [Running; 2] {
    let mut followers = follow(node, "halted");
    // The turn has belonged to the killed process.
    let replaced = json!([{ "label": "web1", "has_turn": false }, { "label": "web2" }]);
    assert_eq!(followers[1].line()["event"], "staged");
    let status = node.await_status("halted", |status| is_same(&status["followers"], &replaced));
    assert_same(&status["rollout"], &expected()["early"]["halted"]["rollout"]);
    followers
}

fn continue_halted(node: &Node<'_>) {
    let _followers = follow_halted(node);
    resume(node, "halted");
    node.check_followers("halted", "new", "web1 new\nweb2 new\n");
}

#[test]
fn member_has_its_rollouts_notes_and_publishers() {
    check_releases_across_restart(&unpacked(), &expected());
}

#[test]
fn status_of_the_cluster_has_its_formation_and_fields() {
    let home = unpacked();
    Node::open(&home).check_cluster_status(&expected()["cluster"]);
}

#[test]
fn running_rollout_continues_by_itself() {
    let home = unpacked();
    let node = Node::open(&home);
    let _followers = follow(&node, "running");
    let ended = node.await_status("running", |status| status["rollout"]["state"] != "running");
    if node.may_have_lost_leases() {
        // The rollout can then have ended before its followers returned.
        resume(&node, "running");
        assert_eq!(LABELS.map(|label| node.page("running", label)), ["new", "new"]);
        return;
    }

    let done = json!({ "current": rolled_out("running"), "rollout": { "state": "done" } });
    assert_same(&ended, &done);
    // The first follower has had its turn before the upgrade.
    node.check_followers("running", "new", "web2 new\n");
}

#[test]
fn halted_rollout_continues_after_an_order() {
    let home = unpacked();
    continue_halted(&Node::open(&home));
}

#[test]
fn halted_rollout_is_rolled_back() {
    let home = unpacked();
    let node = Node::open(&home);
    let _followers = follow_halted(&node);
    node.ask("release undo halted --wait 60s --expect 2");
    node.check_followers("halted", "old", "web1 old\n");
    assert_eq!(node.ask("release status halted")["rollout"]["state"], "cancelled");
}

#[test]
fn backup_restores_both_open_rollouts() {
    let home = unpacked();
    let node = Node::restore(&home);
    assert_eq!(node.ask_all("release list").len(), 2);
    for name in ["running", "halted"] {
        let released = &expected()["early"][name];
        let found = node.check_versions(name, released);
        // A restore must not switch any machine without an order.
        let rollout = json!({ "version": rolled_out(name), "state": "halted" });
        assert_same(&found, &json!({ "current": released["current"], "rollout": rollout }));
    }

    let _followers = follow(&node, "running");
    resume(&node, "running");
    node.check_followers("running", "new", "web2 new\n");
    continue_halted(&node);
}
