//! Tests of `send` and `recv`.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use octopii_testkit::eventually_blocking;
use rustix::process::Signal;
use serde_json::Value;

use crate::{Home, failed, free_addresses, has_journal_record, noise, signal, stdout, succeeded};

fn sha256sum(path: &std::path::Path) -> String {
    let output = Command::new("sha256sum").arg(path).output().unwrap();
    String::from_utf8(output.stdout).unwrap().split_whitespace().next().unwrap().to_owned()
}

#[test]
fn file_reaches_several_receivers_with_correct_digest() {
    let home = Home::new();
    let file = home.path().join("big file.dat");
    // Large enough for a relay.
    let content = noise(9_000_000);
    std::fs::write(&file, &content).unwrap();
    let digest = sha256sum(&file);
    let addresses: Vec<_> = free_addresses(2).iter().map(ToString::to_string).collect();
    let mut receivers = Vec::new();
    for (n, address) in addresses.iter().enumerate() {
        let dir = format!("in{n}");
        std::fs::create_dir(home.path().join(&dir)).unwrap();
        receivers.push(home.start(&["recv", &dir, "--bind", address, "--count", "1"]));
    }
    let output = home.run(&["--json", "send", "big file.dat", &addresses[0], &addresses[1]]);
    for line in succeeded(&output).lines() {
        let result: Value = serde_json::from_str(line).unwrap();
        assert_eq!(
            (&result["success"], &result["sha256"]),
            (&Value::Bool(true), &Value::from(digest.clone()))
        );
        assert_eq!(result["bytes"], content.len());
    }
    for (n, receiver) in receivers.iter_mut().enumerate() {
        let received = receiver.line();
        assert_eq!(received["sha256"], digest.as_str());
        assert!(receiver.child.wait().unwrap().success());
        assert_eq!(sha256sum(&home.path().join(format!("in{n}/big file.dat"))), digest);
    }
}

#[test]
fn missing_peer_does_not_stop_the_others() {
    let home = Home::new();
    std::fs::write(home.path().join("file"), vec![1; 100_000]).unwrap();
    std::fs::create_dir(home.path().join("in")).unwrap();
    let addresses: Vec<_> = free_addresses(2).iter().map(ToString::to_string).collect();
    let _receiver = home.start(&["recv", "in", "--bind", &addresses[0]]);
    let output = home.run(&["send", "file", &addresses[0], &addresses[1]]);
    failed(&output, 1, "1 of 2 peers did not receive the file");
    assert!(stdout(&output).contains("durable"), "{}", stdout(&output));
    assert!(home.path().join("in/file").exists());
}

#[test]
fn other_authority_is_refused() {
    let (home, elsewhere) = (Home::new(), Home::new());
    std::fs::create_dir(home.path().join("in")).unwrap();
    std::fs::write(elsewhere.path().join("file"), b"let me in").unwrap();
    let address = free_addresses(1)[0].to_string();
    let _receiver = home.start(&["recv", "in", "--bind", &address]);
    let output = elsewhere.run(&["send", "file", &address]);
    failed(&output, 4, "not a member of this cluster");
    assert_eq!(std::fs::read_dir(home.path().join("in")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs IPv6: just system-tests"]
fn file_is_sent_over_ipv6() {
    let home = Home::new();
    std::fs::write(home.path().join("file"), vec![1; 100_000]).unwrap();
    std::fs::create_dir(home.path().join("in")).unwrap();
    let address = format!("[::1]:{}", free_addresses(1)[0].port());
    let _receiver = home.start(&["recv", "in", "--bind", &address]);
    succeeded(&home.run(&["send", "file", &address]));
}

/// Interrupts a send with Ctrl-C. The receiver keeps its partial file, the sender leaves no
/// temporary files, and the next `send` continues.
#[test]
fn interrupted_send_resumes() {
    let home = Home::new();
    let content = noise(32 << 20);
    std::fs::write(home.path().join("large"), &content).unwrap();
    for dir in ["in", "tmp"] {
        std::fs::create_dir(home.path().join(dir)).unwrap();
    }
    let address = free_addresses(1)[0].to_string();
    let _receiver = home.start(&["recv", "in", "--bind", &address]);
    let names = |dir: &str| -> Vec<String> {
        let entries = std::fs::read_dir(home.path().join(dir)).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    };
    let mut sending = home
        .command(&["send", "large", &address, "--no-compress", "--limit-rate", "10M"])
        .env("TMPDIR", home.path().join("tmp"))
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    eventually_blocking("the first sync", || {
        assert_eq!(sending.try_wait().unwrap(), None, "the command has ended");
        has_journal_record(&home.path().join("in"))
    });
    signal(sending.id(), Signal::INT);
    failed(&sending.wait_with_output().unwrap(), 130, "send the file again to continue");
    assert!(names("tmp").is_empty(), "{:?} were left", names("tmp"));
    let sent: Value =
        serde_json::from_str(&succeeded(&home.run(&["send", "large", &address, "--json"])))
            .unwrap();
    assert!(sent["resumed"].as_u64().unwrap() >= 4 << 20, "{sent}");
    assert_eq!(names("in"), ["large"]);
    assert_eq!(std::fs::read(home.path().join("in/large")).unwrap(), content);
}

#[test]
fn directory_is_updated_and_omissions_are_listed() {
    let home = Home::new();
    let write = |path: &str, content: &[u8]| {
        let path = home.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    };
    write("photos/a/1.jpg", b"one");
    write("photos/a/large", &vec![3; 3_000_000]);
    std::fs::create_dir(home.path().join("photos/empty")).unwrap();
    std::fs::create_dir_all(home.path().join("in")).unwrap();
    // This directory has another creator, so it must stay unchanged.
    write("in/photos/mine", b"");
    let address = free_addresses(1)[0].to_string();
    let mut receiver = home.start(&["recv", "in", "--bind", &address]);
    let send = || -> Value {
        let output = home.run(&["--json", "send", "photos", &address]);
        serde_json::from_str(&succeeded(&output)).unwrap()
    };
    let first = send();
    let pick = |value: &Value| {
        ["name", "stored", "unchanged", "directories", "failed"].map(|k| value[k].clone())
    };
    assert_eq!(Value::from(pick(&first).to_vec()), serde_json::json!(["photos (1)", 2, 0, 3, 0]));
    let printed = receiver.line();
    assert_eq!((&printed["event"], &printed["stored"]), (&"received_tree".into(), &2.into()));
    assert_eq!(printed["manifest_sha256"], first["manifest_sha256"]);
    assert_eq!(std::fs::read(home.path().join("in/photos (1)/a/1.jpg")).unwrap(), b"one");
    assert!(home.path().join("in/photos (1)/empty").is_dir());
    write("photos/a/1.jpg", b"two!");
    let again = send();
    assert_eq!(Value::from(pick(&again).to_vec()), serde_json::json!(["photos (1)", 1, 1, 3, 0]));
    assert_eq!(std::fs::read(home.path().join("in/photos (1)/a/1.jpg")).unwrap(), b"two!");

    std::os::unix::fs::symlink("/etc/passwd", home.path().join("photos/\u{1b}[2Jlink")).unwrap();
    std::os::unix::fs::symlink("a", home.path().join("photos/link")).unwrap();
    let shown = succeeded(&home.run(&["send", "photos", &address, "--no-links"]));
    assert!(shown.contains("omitted: link: ") && shown.contains("\\u{1b}[2Jlink"), "{shown}");
    assert!(shown.contains("2 omitted, 0 failed") && !shown.contains('\u{1b}'), "{shown}");
    let output = home.run(&["send", "photos", &address, "--no-links", "--strict"]);
    failed(&output, 1, "--strict requires a complete copy, but the transfer omitted 2");
}

/// Files keep unusual names, but the output does not contain their control characters.
#[test]
fn unusual_names_are_sent_unchanged_and_printed_escaped() {
    use std::os::unix::ffi::OsStrExt;
    let home = Home::new();
    std::fs::create_dir(home.path().join("dir")).unwrap();
    let invalid = std::ffi::OsStr::from_bytes(b"caf\xe9");
    for path in ["12:30 a\\b", "x\nfake line", "dir/Icon\r"] {
        std::fs::write(home.path().join(path), path).unwrap();
    }
    std::fs::write(home.path().join("dir").join(invalid), "latin1").unwrap();
    let address = free_addresses(1)[0].to_string();
    let mut command = home.command(&["recv", "in", "--bind", &address, "--count", "3"]);
    let mut receiver = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(receiver.stdout.take().unwrap());
    let mut printed = String::new();
    lines.read_line(&mut printed).unwrap();
    let sent = home.run(&["send", "12:30 a\\b", "x\nfake line", "dir", &address]);
    lines.read_to_string(&mut printed).unwrap();
    assert!(receiver.wait().unwrap().success());
    for output in [succeeded(&sent), printed] {
        let is_escaped = |line: &str| !line.starts_with("fake") && !line.contains('\r');
        assert!(output.lines().all(is_escaped), "{output}");
    }
    for path in ["12:30 a\\b", "x\nfake line", "dir/Icon\r"] {
        assert_eq!(std::fs::read_to_string(home.path().join("in").join(path)).unwrap(), path);
    }
    assert_eq!(std::fs::read(home.path().join("in/dir").join(invalid)).unwrap(), b"latin1");
}

#[test]
fn name_of_255_bytes_that_is_not_utf8_is_sent_and_fetched_alone() {
    use std::os::unix::ffi::OsStrExt;
    let home = Home::new();
    let name = std::ffi::OsStr::from_bytes(&[0xe9; 255]);
    let path = std::path::Path::new("dir").join(name);
    std::fs::create_dir(home.path().join("dir")).unwrap();
    std::fs::write(home.path().join(&path), "latin1").unwrap();
    let addresses: Vec<_> = free_addresses(2).iter().map(ToString::to_string).collect();
    let _receiving = home.start(&["recv", "in", "--bind", &addresses[0]]);
    let _sharing = home.start(&["share", "dir", "--bind", &addresses[1]]);
    succeeded(&home.command(&["send"]).arg(&path).arg(&addresses[0]).output().unwrap());
    let mut shared = std::ffi::OsString::from(format!("{}:", addresses[1]));
    shared.push(&path);
    succeeded(&home.command(&["get"]).arg(shared).arg("copies/").output().unwrap());
    for dir in ["in", "copies"] {
        assert_eq!(std::fs::read(home.path().join(dir).join(name)).unwrap(), b"latin1");
    }
}

/// Runs both sides on terminals with 60 columns. Stops the receiver during a second transfer.
#[test]
#[ignore = "needs script: just system-tests"]
fn both_sides_show_progress_on_a_terminal() {
    let home = Home::new();
    std::fs::write(home.path().join("large"), vec![7; 12 << 20]).unwrap();
    let address = free_addresses(1)[0].to_string();
    let on_terminal = |args: &str| {
        let plain = home.command(&[]);
        let mut command = Command::new("script");
        let program = plain.get_program().to_str().unwrap();
        let script = format!("stty cols 60; exec {program} {args}");
        command.args(["-qefc", &script, "/dev/null"]).current_dir(home.path());
        command.env("OCTOPII_STATE_DIR", home.path().join("state")).env("TERM", "xterm");
        command.stdin(std::process::Stdio::null()).stdout(std::process::Stdio::piped());
        command
    };
    let receive = format!("recv in --bind {address}");
    let mut receiver = on_terminal(&receive).stdin(std::process::Stdio::piped()).spawn().unwrap();
    let (chunks, received) = mpsc::channel();
    let mut screen = receiver.stdout.take().unwrap();
    std::thread::spawn(move || {
        let mut chunk = [0; 4096];
        while let Ok(n @ 1..) = screen.read(&mut chunk) {
            let _ = chunks.send(String::from_utf8_lossy(&chunk[..n]).into_owned());
        }
    });
    let mut printed = String::new();
    let mut until = |text: &str| {
        while !printed.contains(text) {
            let chunk = received.recv_timeout(Duration::from_secs(60));
            printed += &chunk.unwrap_or_else(|_| panic!("{text:?} is missing in {printed:?}"));
        }
        printed.clear();
    };
    until("\n");
    let sent = on_terminal(&format!("send large {address} --no-compress --limit-rate 8M"))
        .output()
        .unwrap();
    let sent = succeeded(&sent);
    assert!(sent.contains("[=") && sent.contains("MiB/s"), "{sent:?}");
    // The receiver would not request the same content again.
    std::fs::write(home.path().join("large"), vec![8; 12 << 20]).unwrap();
    let mut sender = on_terminal(&format!("send large {address} --no-compress --limit-rate 8M"))
        .spawn()
        .unwrap();
    until("12.00 MiB from node");
    until("[=");
    // Ctrl-C.
    receiver.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
    until("unfinished transfers: 1. Start this command again");
    assert!(receiver.wait().unwrap().success());
    sender.kill().unwrap();
    sender.wait().unwrap();
}

#[test]
fn symbolic_link_as_source_keeps_its_name() {
    let home = Home::new();
    std::fs::create_dir(home.path().join("photos-2026")).unwrap();
    std::fs::write(home.path().join("photos-2026/a.jpg"), b"a photo").unwrap();
    std::os::unix::fs::symlink("photos-2026", home.path().join("photos")).unwrap();
    std::os::unix::fs::symlink("photos-2026/a.jpg", home.path().join("newest")).unwrap();
    let address = free_addresses(1)[0].to_string();
    let _receiver = home.start(&["recv", "in", "--bind", &address]);
    succeeded(&home.run(&["send", "photos", "newest", &address]));
    assert_eq!(std::fs::read(home.path().join("in/photos/a.jpg")).unwrap(), b"a photo");
    assert_eq!(std::fs::read(home.path().join("in/newest")).unwrap(), b"a photo");
}

/// Returns compressible text.
fn text(lines: u32) -> String {
    (0..lines).map(|n| format!("line {n} of some log\n")).collect()
}

fn json_lines(output: &std::process::Output) -> Vec<Value> {
    stdout(output).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn several_files_and_directories_reach_several_peers() {
    let home = Home::new();
    std::fs::write(home.path().join("one"), text(100_000)).unwrap();
    std::fs::write(home.path().join("two"), b"two").unwrap();
    std::fs::create_dir(home.path().join("three")).unwrap();
    std::fs::write(home.path().join("three/file"), text(5000)).unwrap();
    let addresses: Vec<_> = free_addresses(2).iter().map(ToString::to_string).collect();
    let mut receivers = Vec::new();
    for (n, address) in addresses.iter().enumerate() {
        std::fs::create_dir(home.path().join(format!("in{n}"))).unwrap();
        receivers.push(home.start(&["recv", &format!("in{n}"), "--bind", address]));
    }
    let digest = sha256sum(&home.path().join("one"));
    let send = ["--json", "send", "--ack", "verified", "--compress", "one", "two", "three"];
    let output = home.run(&[&send[..], &[&addresses[0], &addresses[1]]].concat());
    succeeded(&output);
    let mut lines = json_lines(&output);
    // On a busy machine, one peer can get ahead.
    lines.sort_by_key(|line| {
        (line["event"] == "summary", line["name"] == "three", line["path"] != "one")
    });
    assert_eq!(lines.len(), 7, "expected two files and a directory to two peers, and a summary");
    for line in &lines[..2] {
        assert_eq!((&line["path"], &line["sha256"]), (&"one".into(), &digest.clone().into()));
        assert_eq!(line["level"], "verified");
        assert!(
            line["sent_bytes"].as_u64().unwrap() * 3 < line["bytes"].as_u64().unwrap(),
            "{line}"
        );
    }
    for line in &lines[4..6] {
        assert_eq!((&line["name"], &line["stored"]), (&"three".into(), &1.into()), "{line}");
        assert!(
            line["sent_bytes"].as_u64().unwrap() * 3 < line["bytes"].as_u64().unwrap(),
            "{line}"
        );
    }
    let summary = &lines[6];
    assert_eq!(
        (&summary["event"], &summary["sent"], &summary["peers"]),
        (&"summary".into(), &3.into(), &2.into())
    );
    assert_eq!(summary["items"][0]["sha256"], digest.as_str());
    for n in 0..2 {
        let dir = home.path().join(format!("in{n}"));
        assert_eq!(sha256sum(&dir.join("one")), digest);
        assert_eq!(std::fs::read(dir.join("two")).unwrap(), b"two");
        assert_eq!(std::fs::read(dir.join("three/file")).unwrap(), text(5000).into_bytes());
    }
    // One of the peers is missing. The result of each file shows it.
    drop(receivers.pop());
    let output = home.run(&["send", "one", "two", &addresses[0], &addresses[1]]);
    failed(&output, 1, "2 of 2 did not reach all peers");
    let partial = "2 of 2 sent, but 2 only to some of the 2 peers";
    let printed = stdout(&output);
    assert!(printed.contains(partial) && printed.contains(&format!("{digest}  one")), "{printed}");
    // A quorum of one peer is sufficient.
    let quorum = ["send", "one", "two", &addresses[0], &addresses[1], "--quorum", "1"];
    let printed = succeeded(&home.run(&quorum));
    assert!(printed.contains(partial) && printed.contains("durable"), "{printed}");
    assert!(
        printed.contains("success: 1 of 2 peers have the file, and the quorum is 1"),
        "{printed}"
    );
}

#[test]
fn peers_can_be_host_names() {
    let home = Home::new();
    let large = vec![7; 9 << 20];
    std::fs::write(home.path().join("large"), &large).unwrap();
    std::fs::create_dir(home.path().join("dir")).unwrap();
    std::fs::write(home.path().join("dir/inside"), b"in a directory").unwrap();
    let addresses: Vec<_> = free_addresses(3).iter().map(ToString::to_string).collect();
    let names: Vec<_> =
        addresses.iter().map(|addr| addr.replace("127.0.0.1", "localhost")).collect();
    let receive = |n: usize| {
        let dir = format!("in{n}");
        std::fs::create_dir(home.path().join(&dir)).unwrap();
        home.start(&["recv", &dir, "--bind", &addresses[n]])
    };
    let _receivers: Vec<_> = (0..3).map(receive).collect();
    // Receivers relay a large file to each other. They get IP addresses, not names.
    let output = home.run(&["--json", "send", "large", "dir", &names[0], &names[1], &names[2]]);
    succeeded(&output);
    let lines = json_lines(&output);
    for name in &names {
        assert_eq!(lines.iter().filter(|line| line["peer"] == **name).count(), 2, "{lines:?}");
    }
    let mut child = home
        .command(&["send", "--stdin", "piped", &names[1]])
        .stdin(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(b"from a pipe").unwrap();
    assert!(child.wait().unwrap().success());
    for n in 0..3 {
        let inbox = home.path().join(format!("in{n}"));
        assert!(std::fs::read(inbox.join("large")).unwrap() == large, "receiver {n}");
        assert_eq!(std::fs::read(inbox.join("dir/inside")).unwrap(), b"in a directory");
    }
    assert_eq!(std::fs::read(home.path().join("in1/piped")).unwrap(), b"from a pipe");
    // A missing peer does not prevent sending to the others. A peer on another machine requires an
    // identity, whether it has a name or an address.
    let output = home.run(&["send", "dir", &names[0], "peer.invalid:4700"]);
    failed(&output, 4, "peer.invalid:4700 cannot be found");
    let output = home.run(&["send", "dir", &names[0], "192.0.2.1:4700"]);
    failed(&output, 1, "192.0.2.1:4700 is on another machine, so this command needs an identity");
    for what in ["large", "dir"] {
        let one = ["--json", "send", what, "localhost:9", &names[2]];
        let output = home.run(&one);
        assert_eq!(output.status.code(), Some(1), "{}", crate::stderr(&output));
        let printed: Vec<_> = json_lines(&output)
            .iter()
            .map(|line| (line["peer"].clone(), line["success"].clone()))
            .collect();
        assert!(printed.contains(&("localhost:9".into(), false.into())), "{printed:?}");
        assert!(printed.contains(&(names[2].as_str().into(), true.into())), "{printed:?}");
    }
}

#[test]
fn to_all_sends_to_every_member() {
    let home = Home::new();
    std::fs::write(home.path().join("file"), b"for all members").unwrap();
    let addresses: Vec<_> = free_addresses(3).iter().map(ToString::to_string).collect();
    // Use host names, because the list of members contains them.
    let names: Vec<_> =
        addresses.iter().map(|addr| addr.replace("127.0.0.1", "localhost")).collect();
    let members: Vec<_> =
        names.iter().enumerate().map(|(n, addr)| format!("{}={addr}", n + 1)).collect();
    let start = |n: usize| {
        let (id, dir) = ((n + 1).to_string(), format!("node{}", n + 1));
        let mut args = vec!["node", "--id", &id, "--data-dir", &dir, "--bind", &addresses[n]];
        members.iter().for_each(|member| args.extend(["--member", member]));
        home.start(&args)
    };
    let mut nodes: Vec<_> = (0..3).map(start).collect();
    for node in &mut nodes {
        assert_eq!(node.line()["event"], "ready");
    }
    // Every member has the complete list.
    let output = home.run(&["--json", "send", "file", "--to-all", "--node", &addresses[1]]);
    succeeded(&output);
    let mut peers: Vec<_> =
        json_lines(&output).iter().map(|line| line["peer"].as_str().unwrap().to_owned()).collect();
    peers.sort();
    let mut all = names.clone();
    all.sort();
    assert_eq!(peers, all);
    for n in 1..=3 {
        let inbox = home.path().join(format!("node{n}/inbox/file"));
        assert_eq!(std::fs::read(inbox).unwrap(), b"for all members");
    }
    drop(nodes);
    // A receiver without consensus does not belong to a cluster. Without any node, the members are
    // unknown.
    std::fs::create_dir(home.path().join("in")).unwrap();
    let alone = free_addresses(1)[0].to_string();
    let _receiver = home.start(&["recv", "in", "--bind", &alone]);
    let output = home.run(&["send", "file", "--to-all", "--node", &alone]);
    assert_ne!(output.status.code(), Some(0), "{}", stdout(&output));
    assert_eq!(std::fs::read_dir(home.path().join("in")).unwrap().count(), 0);
    failed(&home.run(&["send", "file", "--to-all", "--node", &addresses[0]]), 4, "no node answers");
}

#[test]
fn contradictory_arguments_are_usage_errors() {
    let home = Home::new();
    std::fs::write(home.path().join("file"), b"content").unwrap();
    let wrong: [&[&str]; 8] = [
        &["127.0.0.1:9"],
        &["file", "--to-all", "127.0.0.1:9"],
        &["file", "127.0.0.1:9", "127.0.0.1:8", "--quorum", "3"],
        &["file", "127.0.0.1:9", "--quorum", "0"],
        &["file", "127.0.0.1:9", "--compress=20"],
        &["file", "127.0.0.1:9", "--compress=0"],
        &["file", "127.0.0.1:9", "--ack", "perhaps"],
        &["file", "127.0.0.1:9", "elsewhere"],
    ];
    for args in wrong {
        let output = home.run(&[&["send"], args].concat());
        assert_eq!(output.status.code(), Some(2), "{args:?}: {}", crate::stderr(&output));
    }
    assert!(!home.path().join("state").exists());
}

#[test]
fn node_applies_the_setting_existing_to_files() {
    let home = Home::new();
    std::fs::write(home.path().join("node.toml"), "existing = \"replace\"").unwrap();
    let address = free_addresses(1)[0].to_string();
    let _node = home.start(&[
        "node",
        "--config",
        "node.toml",
        "--id",
        "1",
        "--data-dir",
        "data",
        "--bind",
        &address,
    ]);
    for content in ["old", "new"] {
        std::fs::write(home.path().join("file"), content).unwrap();
        succeeded(&home.run(&["send", "file", &address]));
        assert_eq!(std::fs::read_to_string(home.path().join("data/inbox/file")).unwrap(), content);
    }
}

#[test]
fn skipped_files_and_directories_are_no_failures() {
    let home = Home::new();
    for dir in ["site", "in/site"] {
        std::fs::create_dir_all(home.path().join(dir)).unwrap();
        std::fs::write(home.path().join(dir).with_file_name("file"), dir).unwrap();
    }
    let addresses: Vec<_> = free_addresses(2).iter().map(ToString::to_string).collect();
    let _skipping = home.start(&["recv", "in", "--bind", &addresses[0], "--existing", "skip"]);
    let _taking = home.start(&["recv", "other", "--bind", &addresses[1]]);
    for what in ["file", "site"] {
        for peers in [&[&*addresses[0]][..], &[&addresses[0], &addresses[1]]] {
            let printed = succeeded(&home.run(&[&["send", what], peers].concat()));
            assert!(printed.starts_with(&format!("{}  skipped: ", addresses[0])), "{printed}");
            assert!(!printed.contains("failed:"), "{printed}");
        }
        let lines = json_lines(&home.run(&["--json", "send", what, &addresses[0]]));
        assert_eq!((&lines[0]["success"], &lines[0]["skipped"]), (&false.into(), &true.into()));
    }
}
