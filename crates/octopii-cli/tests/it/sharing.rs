//! Tests of `share`, `ls` and `get`.

use std::fs;

use octopii::transfer::Digest;
use octopii_testkit::eventually_blocking;
use serde_json::Value;

use crate::{Home, failed, free_addresses, has_journal_record, noise, stdout, succeeded};

#[test]
fn shared_files_are_listed_and_fetched() {
    let home = Home::new();
    fs::create_dir_all(home.path().join("logs/old")).unwrap();
    let data = noise(3_000_000);
    fs::write(home.path().join("logs/today.log"), &data).unwrap();
    fs::write(home.path().join("logs/old/1.log"), "old").unwrap();
    let peer = free_addresses(1)[0].to_string();
    let _sharing = home.start(&["share", "logs", "--bind", &peer]);

    assert!(succeeded(&home.run(&["ls", &peer])).contains("logs/"));
    let listed = succeeded(&home.run(&["ls", &format!("{peer}:logs")]));
    assert!(listed.contains("today.log") && listed.contains("old/"), "{listed}");
    let output = home.run(&["--json", "ls", &format!("{peer}:logs/today.log")]);
    let file: Value = serde_json::from_str(&succeeded(&output)).unwrap();
    assert_eq!((&file["name"], &file["bytes"]), (&"today.log".into(), &3_000_000.into()));

    let from = format!("{peer}:logs/today.log");
    let digest = Digest::of(&data).to_string();
    let output = succeeded(&home.run(&["get", &from, "copies/"]));
    assert!(output.starts_with(&digest) && output.contains("copies/today.log"), "{output}");
    assert!(fs::read(home.path().join("copies/today.log")).unwrap() == data);
    succeeded(&home.run(&["get", &format!("{peer}:logs")]));
    let again = succeeded(&home.run(&["get", &format!("{peer}:logs"), "./all"]));
    assert!(again.contains("2 files"), "{again}");
    assert_eq!(fs::read(home.path().join("all/old/1.log")).unwrap(), b"old");
    succeeded(&home.run(&["get", "--sha256", &digest, &peer, "found"]));
    assert!(fs::read(home.path().join("found")).unwrap() == data);

    failed(&home.run(&["get", &format!("{peer}:logs/none")]), 1, "there is no \"logs/none\"");
    // The same content is no conflict.
    succeeded(&home.run(&["get", &from, "copies/", "--existing", "refuse"]));
    fs::write(home.path().join("copies/today.log"), "other").unwrap();
    failed(
        &home.run(&["get", &from, "copies/", "--existing", "refuse"]),
        1,
        "the destination exists",
    );
    drop(std::os::unix::net::UnixListener::bind(home.path().join("socket")).unwrap());
    failed(&home.run(&["get", &from, "socket"]), 1, "is a device, a pipe or a socket");
    std::os::unix::fs::symlink("found", home.path().join("link")).unwrap();
    failed(
        &home.run(&["get", &from, "link", "--existing", "replace"]),
        1,
        "the destination exists",
    );
    failed(&home.run(&["ls", "127.0.0.1:1"]), 4, "127.0.0.1:1");
    failed(&home.run(&["share", "missing", "--bind", "127.0.0.1:0"]), 1, "cannot share missing");
    failed(&home.run(&["share", "logs", "--bind", "0.0.0.0:0"]), 1, "octopii share logs --bind");
}

#[test]
fn repeated_get_continues_after_both_commands_were_killed() {
    let home = Home::new();
    fs::create_dir(home.path().join("files")).unwrap();
    let data = noise(32 << 20);
    fs::write(home.path().join("files/big"), &data).unwrap();
    let peer = free_addresses(1)[0].to_string();
    let mut sharing = home.start(&["share", "files", "--bind", &peer]);
    let from = format!("{peer}:files/big");
    let get = ["--json", "get", &from, "big"];
    let mut getting = home
        .command(&[&get[..], &["--no-compress", "--limit-rate", "10M"]].concat())
        .spawn()
        .unwrap();
    eventually_blocking("the first sync", || {
        assert_eq!(getting.try_wait().unwrap(), None, "the command has ended");
        has_journal_record(home.path())
    });
    getting.kill().unwrap();
    getting.wait().unwrap();
    sharing.kill();
    let _sharing = home.start(&["share", "files", "--bind", &peer]);
    let output = home.run(&get);
    let fetched: Value = serde_json::from_str(&succeeded(&output)).unwrap();
    assert!(fetched["resumed"].as_u64().unwrap() >= 16 << 20, "{}", stdout(&output));
    assert!(fs::read(home.path().join("big")).unwrap() == data);
}

#[test]
fn continued_directory_shows_how_much_has_travelled() {
    let home = Home::new();
    fs::create_dir(home.path().join("files")).unwrap();
    fs::write(home.path().join("files/big"), noise(32 << 20)).unwrap();
    let peer = free_addresses(1)[0].to_string();
    let _sharing = home.start(&["share", "files", "--bind", &peer]);
    let get = ["get", &format!("{peer}:files"), "copy", "--no-compress"];
    let mut getting = home.command(&[&get[..], &["--limit-rate", "10M"]].concat()).spawn().unwrap();
    eventually_blocking("the first sync", || {
        assert_eq!(getting.try_wait().unwrap(), None, "the command has ended");
        has_journal_record(home.path())
    });
    getting.kill().unwrap();
    getting.wait().unwrap();
    let summary = succeeded(&home.run(&get));
    assert!(summary.contains("MiB downloaded)"), "{summary}");
}

/// The default inbox is a temporary directory, so a copy that was reported as durable would vanish
/// with the command.
#[test]
fn a_share_accepts_no_directory() {
    let home = Home::new();
    fs::create_dir(home.path().join("site")).unwrap();
    let address = free_addresses(1)[0].to_string();
    let _share = home.start(&["share", "site", "--bind", &address]);
    failed(&home.run(&["send", "site", &address]), 1, "accepts no files");
}
