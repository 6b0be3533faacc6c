//! Tests of `send --exclude` and `--exclude-from`.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use crate::{Home, Running, failed, free_addresses, succeeded};

const FILES: [&str; 5] = ["main.js", "server.key", "modules/m", "conf/token", "conf/app"];

fn receiving() -> (Home, Running, String) {
    let home = Home::new();
    for path in FILES.map(|path| home.path().join(path)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "content").unwrap();
    }
    let address = free_addresses(1)[0].to_string();
    let receiver = home.start(&["recv", "in", "--bind", &address]);
    (home, receiver, address)
}

fn received(home: &Home) -> Vec<&'static str> {
    FILES.into_iter().filter(|path| home.path().join("in").join(path).exists()).collect()
}

#[test]
fn patterns_apply_to_the_paths_on_the_command_line() {
    let (home, _receiver, address) = receiving();
    let patterns = ["--exclude", "*.key", "--exclude", "modules/", "--exclude", "conf/token"];
    let send = |paths: &[&str]| home.run(&[&["send"], paths, &[&address], &patterns].concat());
    let printed = succeeded(&send(&["conf", "main.js", "modules/", "server.key"]));
    assert!(printed.contains("server.key  excluded"), "{printed}");
    failed(&send(&["modules"]), 1, "the patterns exclude every path");
    assert_eq!(received(&home), ["main.js", "conf/app"]);
    succeeded(&send(&["modules/"]));
    assert_eq!(received(&home), ["main.js", "modules/m", "conf/app"]);
}

#[test]
fn patterns_are_read_from_a_pipe() {
    let (home, _receiver, address) = receiving();
    let mut command =
        home.command(&["send", "conf", "server.key", &address, "--exclude-from", "/dev/stdin"]);
    let mut sender = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    sender
        .stdin
        .take()
        .unwrap()
        .write_all("\u{feff}*.key\r\n# secrets\r\ntoken\r".as_bytes())
        .unwrap();
    succeeded(&sender.wait_with_output().unwrap());
    assert_eq!(received(&home), ["conf/app"]);
}

#[test]
fn wrong_files_of_patterns_are_refused() {
    let (home, _receiver, address) = receiving();
    let send = |list| home.run(&["send", "conf", &address, "--exclude-from", list]);
    for (content, reason) in [
        (&b"*\0.\0"[..], "UTF-16"),
        (b"-----BEGIN PRIVATE KEY-----\n", "a key or certificate"),
        (b"caf\xe9\n", "not UTF-8"),
        (b"*.key\n[a\n", "line 2: a pattern to exclude has `[` without `]`"),
        (&b"# comment\n".repeat(7000), "larger than 64 KiB"),
        (&b"pattern\n".repeat(2000), "more than 8 KiB"),
    ] {
        fs::write(home.path().join("list"), content).unwrap();
        failed(&send("list"), 1, reason);
    }
    failed(&send("/dev/zero"), 1, "binary data");
    failed(&send("conf"), 1, "Is a directory");
    failed(&send("missing"), 1, "--exclude-from missing");
    assert_eq!(received(&home), [""; 0]);
}
