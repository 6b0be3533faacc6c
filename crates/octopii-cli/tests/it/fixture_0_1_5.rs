//! Tests that the data of version 0.1.5, commit 1835c72, opens.
//! `crates/octopii/tests/fixtures/data-dir-7/README.md` describes it.

use octopii::wal::{Options, WriteAheadLog};
use serde_json::Value;

use crate::fixture::{Node, assert_same, unpack};
use crate::{Home, succeeded};

/// Returns the answers of the release.
fn expected() -> Value {
    serde_json::from_str(include_str!("../../../octopii/tests/fixtures/data-dir-7/expected.json"))
        .unwrap()
}

fn unpacked() -> Home {
    let home = Home::new();
    unpack("data-dir-7", home.path());
    home
}

/// Checks the keys and the release against the answers after one part of the fixture.
fn check_store(node: &Node<'_>, released: &Value) {
    let keys = Value::Array(node.ask_all("kv list"));
    assert_same(&keys, &released["keys"]);

    let release = node.check_versions("site", &released["release"]);
    assert_same(&release, &released["release"]);
}

fn open_log(home: &Home) -> WriteAheadLog {
    // With smaller segments, the log would reclaim the sealed one, which has the removed entries.
    let options = Options { segment_size: 256 << 10, ..Options::default() };
    WriteAheadLog::open(home.path().join("data/wal"), options).unwrap()
}

/// Checks the entries of a topic, which begin at index 0.
#[track_caller]
fn assert_entries(log: &WriteAheadLog, name: &str, expected: &[&str]) {
    let topic = log.topic(name).unwrap();
    assert_eq!(topic.first_index(), 0, "{name}");
    let found = topic.read_range(0..u64::MAX, usize::MAX).unwrap();
    let entries: Vec<_> = found.into_iter().map(|(_, entry)| entry).collect();
    assert_eq!(entries, expected, "{name}");
}

/// Checks that a topic has only these entries, and nothing of the removed topic with its name.
#[track_caller]
fn assert_inherits_nothing(log: &WriteAheadLog, name: &str, entries: &[&str]) {
    assert_entries(log, name, entries);
    let topic = log.topic(name).unwrap();
    assert_eq!(topic.metadata("owner"), None, "{name}");
    assert_eq!(topic.cursors(), [], "{name}");
}

fn check_kept_and_reused(log: &WriteAheadLog) {
    assert_entries(log, "kept", &["kept 0", "kept 1", "kept 2", "kept 3"]);
    let kept = log.topic("kept").unwrap();
    assert_eq!(kept.metadata("owner").unwrap(), "owner of kept");
    assert_eq!(kept.cursors(), [("reader".to_owned(), 2)]);

    assert_inherits_nothing(log, "reused", &["second life"]);
}

/// Checks that the log has the topics that the release has left, and no others.
fn check_topics(home: &Home) {
    let log = open_log(home);
    assert_eq!(log.topics(), ["kept", "raft", "reused"]);
    check_kept_and_reused(&log);
    log.close().unwrap();
}

#[test]
fn log_is_intact_and_lacks_its_removed_topic() {
    let home = unpacked();
    succeeded(&home.run(&["wal", "verify", "data"]));
    check_topics(&home);
}

#[test]
fn member_keeps_its_store_and_its_topics_across_a_restart() {
    let home = unpacked();
    let expected = expected();
    let node = Node::open(&home);
    node.check_cluster_status(&expected["cluster"]);
    check_store(&node, &expected["late"]);
    node.ask("cluster backup causes-a-checkpoint");
    drop(node);

    let node = Node::open(&home);
    check_store(&node, &expected["late"]);
    node.ask("kv put upgraded yes");
    assert_eq!(node.ask("kv list upgraded")["value"], "yes");
    drop(node);

    check_topics(&home);
}

#[test]
fn name_of_the_removed_topic_can_be_used_again() {
    let home = unpacked();
    let log = open_log(&home);
    assert_inherits_nothing(&log, "removed", &[]);
    log.topic("removed").unwrap().append("new").unwrap().wait().unwrap();
    log.close().unwrap();

    // The sealed segment still has three entries of the earlier topic with this name.
    let log = open_log(&home);
    assert_eq!(log.topics(), ["kept", "raft", "removed", "reused"]);
    assert_inherits_nothing(&log, "removed", &["new"]);
    check_kept_and_reused(&log);
    log.close().unwrap();
}

#[test]
fn removed_topic_stays_removed_when_its_record_is_no_longer_replayed() {
    let home = unpacked();
    let log = open_log(&home);
    let segments = log.stats().segments;
    // Recovery replays only the last segment. This entry is larger than those of the fixture.
    log.topic("filler").unwrap().append(vec![7; 300 << 10]).unwrap().wait().unwrap();
    octopii_testkit::eventually_blocking("a new segment", || log.stats().segments > segments);
    log.close().unwrap();

    let log = open_log(&home);
    assert_eq!(log.stats().segments, segments + 1);
    assert_eq!(log.topics(), ["filler", "kept", "raft", "reused"]);
    check_kept_and_reused(&log);
    log.close().unwrap();
}

#[test]
fn backup_restores_the_early_part() {
    let home = unpacked();
    let node = Node::restore(&home);
    check_store(&node, &expected()["early"]);
}
