//! `recv --existing own`, `update` and `fresh`, and the count of bytes in bulk connections.

use std::fs;

use octopii_testkit::eventually_blocking;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::{Home, Running, free_addresses, succeeded};

/// Creates a file and a directory to send, and starts a receiver into `in`. Returns its address.
fn prepare(home: &Home, existing: &str) -> (Running, String) {
    fs::create_dir_all(home.path().join("photos")).unwrap();
    fs::write(home.path().join("photos/a"), "first").unwrap();
    fs::write(home.path().join("file"), "new").unwrap();
    let address = free_addresses(1)[0].to_string();
    (home.start(&["recv", "in", "--bind", &address, "--existing", existing]), address)
}

fn send(home: &Home, path: &str, address: &str) -> Value {
    serde_json::from_str(&succeeded(&home.run(&["--json", "send", path, address]))).unwrap()
}

#[test]
fn own_update_and_fresh_affect_only_directories() {
    for (existing, names) in [
        ("own", ["photos (1)", "photos (1)"]),
        ("update", ["photos", "photos"]),
        ("fresh", ["photos (1)", "photos (2)"]),
    ] {
        let home = Home::new();
        let read = |path: &str| fs::read_to_string(home.path().join("in").join(path)).unwrap();
        fs::create_dir_all(home.path().join("in/photos")).unwrap();
        fs::write(home.path().join("in/photos/other"), "other").unwrap();
        fs::write(home.path().join("in/file"), "old").unwrap();
        let (_receiver, address) = prepare(&home, existing);

        assert_eq!(send(&home, "photos", &address)["name"], names[0], "{existing}");
        fs::write(home.path().join("photos/a"), "second").unwrap();
        assert_eq!(send(&home, "photos", &address)["name"], names[1], "{existing}");
        assert_eq!(
            read(&format!("{}/a", names[0])),
            if existing == "fresh" { "first" } else { "second" }
        );
        assert_eq!(read("photos/other"), "other");

        send(&home, "file", &address);
        assert_eq!([read("file"), read("file (1)")], ["old", "new"], "{existing}");
    }
}

#[test]
fn fresh_continues_an_interrupted_directory() {
    let home = Home::new();
    let (_receiver, address) = prepare(&home, "fresh");
    fs::write(home.path().join("photos/large"), vec![7; 4 << 20]).unwrap();
    let mut sender = Running::spawn(&mut home.command(&[
        "send",
        "photos",
        &address,
        "--no-compress",
        "--limit-rate",
        "16k",
    ]));
    eventually_blocking("the directory at the receiver", || {
        assert!(sender.child.try_wait().unwrap().is_none());
        home.path().join("in/photos").exists()
    });
    kill_process(Pid::from_child(&sender.child), Signal::INT).unwrap();
    assert!(!sender.child.wait().unwrap().success());

    assert_eq!(send(&home, "photos", &address)["name"], "photos");
    assert_eq!(send(&home, "photos", &address)["name"], "photos (1)");
}

#[test]
fn results_count_the_bytes_of_bulk_connections() {
    let home = Home::new();
    let (_receiver, address) = prepare(&home, "own");
    for path in ["photos", "file"] {
        assert_eq!(send(&home, path, &address)["bulk_tcp_bytes"], 0, "{path}");
    }
}
