//! Tests that the demo succeeds, and that it detects injected faults.

use std::process::Command;

use rustix::process::Signal;

use crate::{Home, failed, noise, signal, stderr, stdout, succeeded};

#[test]
fn demo_succeeds_with_a_given_file() {
    let home = Home::new();
    let file = home.path().join("mine.bin");
    std::fs::write(&file, noise(3_000_000)).unwrap();
    let output = home.run(&["demo", "--file", "mine.bin"]);
    let shown = succeeded(&output);
    assert_eq!(stderr(&output), "", "log lines would stand between the steps");
    let sum =
        String::from_utf8(Command::new("sha256sum").arg(&file).output().unwrap().stdout).unwrap();
    let digest = sum.split_whitespace().next().unwrap();
    assert_eq!(
        shown.matches(digest).count(),
        3,
        "sender and both receivers show the digest:\n{shown}"
    );
    for claim in [
        "form a cluster",
        "both received files are identical to the sent file",
        "RPC calls succeeded during the transfer",
        "every node returns all of them",
        "kill -9",
        "is the new leader; the first new put was acknowledged",
        "both surviving nodes have all",
        "restarted from its log",
        "is back after an undo; a follower has switched to it",
        "octopii up",
    ] {
        assert!(shown.contains(claim), "{claim:?} is not in:\n{shown}");
    }
}

#[test]
fn flipped_byte_is_detected() {
    check_sabotage("received-byte", "the file at node 2 is identical to the sent file");
}

#[test]
fn lost_key_is_detected() {
    check_sabotage("acknowledged-key", "key-00007 is missing");
}

#[test]
fn missing_restart_is_detected() {
    check_sabotage("restart", "catches up after its restart");
}

fn check_sabotage(sabotage: &str, expected: &str) {
    let home = Home::new();
    std::fs::write(home.path().join("small"), vec![3; 100_000]).unwrap();
    let output = home.run(&["demo", "--file", "small", "--sabotage", sabotage]);
    failed(&output, 1, "the demo could not verify that ");
    failed(&output, 1, expected);
    assert!(!stdout(&output).contains("by hand"), "the demo continued after a failed claim");
}

#[test]
fn interrupted_demo_removes_its_files() {
    let home = Home::new();
    std::fs::write(home.path().join("small"), vec![3; 100_000]).unwrap();
    let temporary = home.path().join("tmp");
    std::fs::create_dir(&temporary).unwrap();
    let mut demo = home
        .command(&["--json", "demo", "--file", "small"])
        .env("TMPDIR", &temporary)
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = std::io::BufReader::new(demo.stdout.take().unwrap());
    std::io::BufRead::read_line(&mut lines, &mut String::new()).unwrap();
    assert_ne!(std::fs::read_dir(&temporary).unwrap().count(), 0);
    signal(demo.id(), Signal::INT);
    failed(&demo.wait_with_output().unwrap(), 130, "stopped before");
    assert_eq!(std::fs::read_dir(&temporary).unwrap().count(), 0);
}
