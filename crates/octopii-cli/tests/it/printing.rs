//! Names in JSON and on a terminal, printed commands, and usage errors.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::process::Output;

use serde_json::Value;

use crate::kv::Store;
use crate::{Home, Running, failed, free_addresses, stderr, stdout, succeeded};

const MARK: char = '\u{202e}';

fn objects(output: &Output) -> Vec<Value> {
    succeeded(output).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns a name from JSON, as the manual describes it.
fn name(object: &Value, field: &str) -> Vec<u8> {
    match object[format!("{field}_hex")].as_str() {
        Some(hex) => data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap(),
        None => object[field].as_str().unwrap_or_else(|| panic!("no {field} in {object}")).into(),
    }
}

/// Gives the first command with `start` in `text` to a shell. Returns the arguments that `octopii`
/// would get.
fn pasted(home: &Home, text: &str, start: &str) -> Vec<Vec<u8>> {
    let command = &text[text.find(start).unwrap_or_else(|| panic!("no {start} in {text}"))..];
    let script = format!(
        "octopii() {{ printf '%s\\0' \"$@\"; }}; {}",
        command.split(['`', '\n']).next().unwrap()
    );
    let words = home.program("bash", &["-c", &script]).output().unwrap().stdout;
    words.strip_suffix(b"\0").unwrap().split(|byte| *byte == 0).map(<[u8]>::to_vec).collect()
}

#[test]
fn json_has_exact_names() {
    let home = Home::new();
    let mut names: [&[u8]; 5] =
        [b"a\tb", br"caf\xe9", b"caf\xe8", b"caf\xe9", "inv\u{202e}fdp".as_bytes()];
    names.sort();
    let dir = OsStr::from_bytes(b"d\\e\xff");
    fs::create_dir(home.path().join(dir)).unwrap();
    names.iter().for_each(|name| {
        fs::write(home.path().join(dir).join(OsStr::from_bytes(name)), name).unwrap();
    });
    let addresses: Vec<_> = free_addresses(2).iter().map(ToString::to_string).collect();
    let mut receiver = home.start(&["recv", "in", "--bind", &addresses[0]]);
    let send = |path: &OsStr, options: &[&str]| {
        let output = home
            .command(&["--json", "send"])
            .arg(path)
            .arg(&addresses[0])
            .args(options)
            .output()
            .unwrap();
        assert!(!stdout(&output).contains(MARK));
        objects(&output)
    };
    let planned = send(dir, &["--dry-run"]);
    let mut planned: Vec<_> =
        planned.iter().filter(|o| o["would"] == "send").map(|o| name(o, "path")).collect();
    planned.sort();
    assert_eq!(planned, names);
    assert_eq!(name(&send(dir, &[])[0], "name"), dir.as_bytes());
    let arrived =
        std::iter::repeat_with(|| receiver.line()).find(|line| line["stored"] == 5).unwrap();
    assert!(name(&arrived, "path").ends_with(&[b"in/", dir.as_bytes()].concat()), "{arrived}");
    let file = std::path::Path::new(dir).join("a\tb");
    let sent = &send(file.as_os_str(), &[])[0];
    assert_eq!(
        (name(sent, "path"), name(sent, "name")),
        (file.as_os_str().as_bytes().to_vec(), b"a\tb".to_vec())
    );

    let _sharing = Running::start(home.command(&["share", "--bind", &addresses[1]]).arg(dir));
    let shared = [addresses[1].as_bytes(), b":", dir.as_bytes()].concat();
    let listed =
        objects(&home.command(&["--json", "ls"]).arg(OsStr::from_bytes(&shared)).output().unwrap());
    assert_eq!(listed.iter().map(|object| name(object, "name")).collect::<Vec<_>>(), names);
    let shown = succeeded(&home.command(&["ls"]).arg(OsStr::from_bytes(&shared)).output().unwrap());
    let shown: Vec<_> = shown.lines().map(|line| line.rsplit(' ').next().unwrap()).collect();
    assert_eq!(shown, [r"a\tb", r"caf\\xe9", r"caf\xe8", r"caf\xe9", r"inv\u{202e}fdp"]);
    let copy = OsStr::from_bytes(b"copy\xe9");
    let fetched = objects(
        &home
            .command(&["--json", "get"])
            .arg(OsStr::from_bytes(&shared))
            .arg(copy)
            .output()
            .unwrap(),
    );
    assert!(name(&fetched[0], "path").ends_with(copy.as_bytes()), "{fetched:?}");
    assert_eq!(fs::read(home.path().join(copy).join("a\tb")).unwrap(), b"a\tb");
}

#[test]
fn commands_with_paths_that_are_not_utf8_print_json() {
    let home = Home::new();
    let path = OsStr::from_bytes(b"caf\xe9.pem");
    let created = objects(
        &home.command(&["--json", "cluster", "init", "--authority"]).arg(path).output().unwrap(),
    );
    assert_eq!(name(&created[0], "authority"), path.as_bytes());
    let (dir, address) = (OsStr::from_bytes(b"data\xe9"), free_addresses(1)[0].to_string());
    let mut node = home.command(&[
        "node",
        "--id",
        "1",
        "--bind",
        &address,
        "--member",
        &format!("1={address}"),
    ]);
    let mut node = Running::start(node.arg("--data-dir").arg(dir));
    assert_eq!(node.line()["event"], "ready");
    node.kill();
    for command in ["inspect", "verify"] {
        let printed =
            objects(&home.command(&["--json", "wal", command]).arg(dir).output().unwrap());
        assert_eq!(name(&printed[0], "dir"), b"data\xe9/wal");
    }
}

#[test]
fn keys_errors_and_logs_are_escaped() {
    let store = Store::start();
    let marked = format!("inv{MARK}fdp");
    for key in ["a\nb", r"a\nb", &marked] {
        succeeded(&store.run(&format!("put {key} 1")));
    }
    assert_eq!(succeeded(&store.run("list --keys")), "a\\nb\na\\\\nb\ninv\\u{202e}fdp\n");
    assert!(succeeded(&store.run("watch inv --from 1 --count 1")).contains(r"inv\u{202e}fdp"));
    let home = &store.home;
    failed(&home.run(&["send", &marked, &store.address]), 1, r"inv\u{202e}fdp: No such file");
    let wrong = stderr(&home.run(&[&marked]));
    assert!(wrong.contains("fdp") && !wrong.contains(MARK), "{wrong}");

    // A warning names the state directory, which cannot be created below a file.
    fs::write(home.path().join(&marked), "").unwrap();
    let mut recv = home.command(&["recv", "--listen", "127.0.0.1:0", "--count", "0"]);
    let log = stderr(&recv.env("OCTOPII_STATE_DIR", format!("{marked}/state")).output().unwrap());
    assert!(
        log.lines()
            .any(|line| line.starts_with("octopii: warning: ") && line.contains(r"inv\u{202e}fdp")),
        "{log}"
    );
}

#[test]
fn printed_commands_keep_names_and_typed_options() {
    let store = Store::start();
    let home = &store.home;
    succeeded(&store.run("put a 1"));
    succeeded(&home.run(&["cluster", "backup", "backup", "--node", &store.address]));
    for dir in [&b"it's $(touch ran)"[..], b"caf\xe9\n$HOME"] {
        let mut restore = home.command(&["cluster", "restore", "backup", "--data-dir"]);
        let printed = succeeded(&restore.arg(OsStr::from_bytes(dir)).output().unwrap());
        assert_eq!(pasted(home, &printed, "octopii node")[..3], [&b"node"[..], b"--data-dir", dir]);
    }
    fs::create_dir(home.path().join("a b")).unwrap();
    fs::write(home.path().join("a b/0000000000000001.wal"), [7; 100_000]).unwrap();
    let printed = stderr(&home.run(&["wal", "verify", "a b"]));
    assert_eq!(
        pasted(home, &printed, "octopii wal"),
        ["wal", "salvage", "a b", "OUT"].map(str::as_bytes)
    );
    assert!(!home.path().join("ran").exists());

    let node = &store.address;
    for args in
        [["cluster", "--node", node, "remove", "9"], ["cluster", "remove", "9", "--node", node]]
    {
        failed(&home.run(&args), 1, &format!("`octopii cluster status --node {node}`"));
    }
    let taken = home.run(&["recv", "a b", "--existing=skip", "--links", "--bind", node]);
    failed(&taken, 1, "`octopii recv 'a b' --existing skip --links --bind 127.0.0.1:0`");
}

#[test]
fn printed_ticket_command_receives_links() {
    let (from, to) = (Home::new(), Home::new());
    fs::create_dir(from.path().join("site")).unwrap();
    std::os::unix::fs::symlink("a", from.path().join("site/b")).unwrap();
    let mut sender = Running::spawn(&mut from.command(&[
        "send",
        "site",
        "--links",
        "--delete",
        "--listen",
        "127.0.0.1:0",
    ]));
    let ticket = sender.line();
    succeeded(&to.run(&ticket["command"].as_str().unwrap().split(' ').skip(1).collect::<Vec<_>>()));
    assert!(sender.child.wait().unwrap().success());
    assert!(to.path().join("site/b").is_symlink());
}

#[test]
fn no_printed_command_grants_privileges() {
    let home = Home::new();
    fs::create_dir(home.path().join("site")).unwrap();
    let ticket =
        Running::spawn(&mut home.command(&["send", "-a", "site", "--listen", "127.0.0.1:0"]))
            .line();
    assert_eq!(ticket["command"], format!("octopii recv {}", ticket["ticket"].as_str().unwrap()));
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let refused = home.run(&[
        "recv",
        "in",
        "--privileged",
        "--bind",
        &taken.local_addr().unwrap().to_string(),
    ]);
    failed(&refused, 1, "`octopii recv in --bind 127.0.0.1:0`");
}

#[test]
fn usage_errors_follow_json() {
    let home = Home::new();
    for (args, cause) in [
        (&["--json", "sned"][..], "'send'"),
        (&["send", "--json"], "<PATH"),
        (&["send", "a", "127.0.0.1:9", "--retries", "many", "--json"], "'many'"),
        (&["--json", "send", "127.0.0.1:9"], "name the files"),
        (&["--json", "kv"], "command"),
    ] {
        let output = home.run(args);
        let error: Value = serde_json::from_str(&stderr(&output)).unwrap();
        assert_eq!(
            (output.status.code(), &error["code"], stdout(&output)),
            (Some(2), &2.into(), String::new())
        );
        assert!(error["error"].as_str().unwrap().contains(cause), "{args:?}: {error}");
    }
    assert!(stderr(&home.run(&["sned", "--", "--json"])).starts_with("error: "));
    assert!(succeeded(&home.run(&["--json", "--help"])).contains("Usage:"));
}

#[test]
fn summaries_count_only_what_was_sent() {
    let home = Home::new();
    for dir in ["one", "two", "in/two"] {
        fs::create_dir_all(home.path().join(dir)).unwrap();
    }
    let address = free_addresses(1)[0].to_string();
    let _receiver = home.start(&["recv", "in", "--bind", &address, "--existing", "skip"]);
    let printed = succeeded(&home.run(&["send", "one", "two", &address, "--dry-run"]));
    assert!(printed.contains("1 of 2 would be sent to 1 peer, 1 skipped"), "{printed}");

    // A reader that has gone stops nothing.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    ["a", "b"].iter().for_each(|name| fs::write(home.path().join(name), name).unwrap());
    succeeded(&home.command(&["send", "a", "b", &address]).stdout(writer).output().unwrap());
    assert!(home.path().join("in/a").exists() && home.path().join("in/b").exists());
}
