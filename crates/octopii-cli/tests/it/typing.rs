//! Tests of options and values as people type them.

use std::fs;

use crate::{Home, failed, free_addresses, stderr, succeeded};

#[test]
fn flags_of_rsync_work() {
    let (home, address) = (Home::new(), free_addresses(1)[0].to_string());
    let _receiver = home.start(&["recv", "in", "--bind", &address]);
    fs::create_dir(home.path().join("d")).unwrap();
    fs::write(home.path().join("d/a"), "a").unwrap();
    let send = |options: &[&str]| home.run(&[&["send", "d", &address], options].concat());
    assert!(succeeded(&send(&["-rn"])).contains("would send a"));
    let printed = succeeded(&send(&["-rlptzvP", "--limit-rate", "10MB", "--timeout", "0s"]));
    assert!(printed.contains("stored a\n"), "{printed}");
    assert_eq!(succeeded(&send(&["-q", "--timeout", "1h30m"])), "");
    failed(&send(&["-q", "--delete"]), 1, "");
}

#[test]
fn a_dry_run_of_a_file_asks_the_peer_and_changes_nothing() {
    let (home, address) = (Home::new(), free_addresses(1)[0].to_string());
    let _receiver = home.start(&["recv", "in", "--bind", &address, "--existing", "refuse"]);
    let (file, copy) = (home.path().join("file"), home.path().join("in/file"));
    let mut content = vec![7; 3_000_000];
    fs::write(&file, &content).unwrap();
    let ask = || home.run(&["send", "-n", "file", &address]);
    assert!(succeeded(&ask()).contains("would send file"));
    assert!(!copy.exists());
    succeeded(&home.run(&["send", "file", &address]));
    assert!(succeeded(&ask()).contains("file is unchanged"));
    fs::write(home.path().join("new"), "").unwrap();
    let summary = succeeded(&home.run(&["send", "-n", "file", "new", &address]));
    assert!(summary.contains("1 of 2 would be sent to 1 peer, 1 unchanged"), "{summary}");
    content[1_234_567] = 8;
    fs::write(&file, &content).unwrap();
    failed(&ask(), 1, "exists");
    assert!(fs::read(copy).unwrap() == vec![7; 3_000_000]);
}

/// Each of these commands would print a ticket, and fail only after the other machine has come.
#[test]
fn input_is_checked_before_the_ticket() {
    let home = Home::new();
    fs::create_dir(home.path().join("d")).unwrap();
    for (args, reason) in [
        (&["--exec", "true", "a/b"][..], "slash"),
        (&["d", "--quorum", "1"], "--quorum does not work"),
        (&["d", "--files-from", "list"], "--files-from list"),
        (&["d", "--files-from", "-", "-"], "only once"),
        (&["d", "--advertise", "0.0.0.0"], "no machine can connect"),
    ] {
        let output = home.run(&[&["send", "--listen", "127.0.0.1:0", "--ttl", "1"], args].concat());
        assert!(!output.status.success() && output.stdout.is_empty(), "{args:?}");
        assert!(stderr(&output).contains(reason), "{}", stderr(&output));
    }
}

#[test]
fn a_node_and_its_clients_take_typed_values() {
    let (home, address) = (Home::new(), free_addresses(1)[0].to_string());
    let config = "data_dir = '~/store'\nexisting = 'refuse'\n[transfer]\nmin_free_space = '1 MiB'";
    fs::write(home.path().join("octopii.toml"), config).unwrap();
    let mut command =
        home.command(&["node", "--config=~/octopii.toml", "--id", "1", "--bind", &address]);
    command.env("HOME", home.path()).env("OCTOPII_MEMBERS", format!("1 = {address},"));
    let mut node = crate::Running::start(command.env("OCTOPII_TRANSFER_IDLE_TIMEOUT", "1"));
    assert_eq!(node.line()["event"], "ready");
    let kv = |args: &[&str]| {
        let mut command = home.command(&[&["kv", "--timeout", "0"], args].concat());
        succeeded(
            &command.env("OCTOPII_NODES", format!(" {address}, {address},")).output().unwrap(),
        )
    };
    kv(&["put", "a/n", "-5", "--ttl", "1d"]);
    kv(&["put", "b", "1"]);
    for list in [["list", "--prefix", "a/"], ["list", "a/", "--prefix"]] {
        assert_eq!(kv(&list), "a/n = -5\n");
    }
    assert!(
        kv(&["watch", "--prefix", "b", "--from", "1", "--count", "1"]).ends_with("put b = 1\n")
    );
    succeeded(&home.run(&["send", "--exec", "sleep 2; echo late", "dump", &address]));
    assert_eq!(fs::read_to_string(home.path().join("store/inbox/dump")).unwrap(), "late\n");
    failed(&home.run(&["send", "--exec", "echo other", "dump", &address]), 1, "exists");
}
