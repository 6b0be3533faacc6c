//! Tests of `octopii kv watch -- COMMAND`, `hold`, `export` and `import`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdout, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::kv::Store;
use crate::{failed, stderr, stdout, succeeded};

/// A command of the store that runs a shell script. `$KV` is `octopii kv` there.
struct Script {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Script {
    fn start(store: &Store, words: &str, script: &str) -> Self {
        let mut command = store.command(&format!("{words} -- sh -c"));
        command
            .arg(script)
            .env("KV", format!("{} kv --node {}", env!("CARGO_BIN_EXE_octopii"), store.address));
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        Self { lines: BufReader::new(child.stdout.take().unwrap()).lines(), child }
    }

    fn line(&mut self) -> String {
        self.lines.next().unwrap().unwrap()
    }

    fn answer(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    fn terminate(&self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
    }

    /// Waits for the end, with standard input still open.
    fn end(mut self) -> Output {
        let _input = self.child.stdin.take();
        assert_eq!(self.lines.next().map(Result::unwrap), None);
        self.child.wait_with_output().unwrap()
    }
}

#[test]
fn changes_during_a_run_cause_one_more_run_after_it() {
    let mut store = Store::start();
    succeeded(&store.run("put app/a 0"));
    let script = "trap 'echo stopping; exit 1' TERM; $KV get app/a; read go; echo done";
    let mut watch = Script::start(&store, "watch app/", script);
    assert_eq!(watch.line(), "0");
    for value in 1..=3 {
        succeeded(&store.run(&format!("put app/a {value}")));
    }
    watch.answer("");
    assert_eq!([watch.line(), watch.line()], ["done", "3"]);

    succeeded(&store.run("put other 1"));
    store.node.kill();
    watch.answer("");
    assert_eq!(watch.line(), "done");
    store.node = store.home.start(&["node", "--data-dir", "data"]);
    succeeded(&store.run("put app/a 4"));
    assert_eq!(watch.line(), "4");
    watch.terminate();
    assert_eq!(watch.line(), "stopping");
    succeeded(&watch.end());
}

#[test]
fn failed_run_is_repeated_without_a_change() {
    let store = Store::start();
    let ended =
        store.command("watch app/ --count 2 -- sh -c").arg("echo run; exit 7").output().unwrap();
    failed(&ended, 7, "the command failed");
    assert_eq!(stdout(&ended), "run\nrun\n");
    assert!(stderr(&ended).contains("runs again within 1s"));
    failed(&store.run("watch app/ -- no-such-program"), 1, "cannot run no-such-program");
}

#[test]
fn program_that_is_missing_for_a_while_does_not_end_the_watch() {
    let store = Store::start();
    let program = store.home.path().join("reload");
    std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
    let mut watch = store.command("watch app/ --count 3 -- ./reload -c");
    let ended = watch.arg("rm reload; exit 7").output().unwrap();
    failed(&ended, 1, "cannot run ./reload");
    assert_eq!(stderr(&ended).matches("runs again").count(), 2, "{ended:?}");
}

#[test]
fn slips_cause_a_warning() {
    let store = Store::start();
    fs::write(store.home.path().join("reload"), "").unwrap();
    let warning = |words: &str| {
        let ended = store.command(words).output().unwrap();
        succeeded(&ended);
        stderr(&ended).lines().find(|line| line.contains("warning")).unwrap_or_default().to_owned()
    };
    assert!(warning("export out.jsonl").contains("no key begins"));
    assert!(warning("watch --count 0 --from 999").contains("only at revision"));
    assert!(warning("watch --count 0 -- reload").contains("is treated as the key prefix"));
    for right in ["put a 1", "export a", "watch reload --count 0 --from 1", "watch --count 0 -- a"]
    {
        assert_eq!(warning(right), "", "{right}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn user_signals_reach_the_command() {
    let store = Store::start();
    let script =
        "trap 'echo one' USR1; trap 'echo two; exit' USR2; echo held; while :; do sleep 0.05; done";
    let mut holder = Script::start(&store, "hold web/a up --ttl 1h", script);
    assert_eq!(holder.line(), "held");
    for (signal, line) in [(Signal::USR1, "one"), (Signal::USR2, "two")] {
        kill_process(Pid::from_child(&holder.child), signal).unwrap();
        assert_eq!(holder.line(), line);
    }
    succeeded(&holder.end());
}

#[test]
fn only_word_after_the_dashes_is_the_prefix() {
    let store = Store::start();
    succeeded(&store.run("txn -- put -a 1 put -ab 2 put b 3"));
    for (options, lines) in [("--", 2), ("--prefix --", 2), ("--exact --", 1)] {
        let changes = succeeded(&store.run(&format!("watch --from 1 --count 1 {options} -a")));
        assert_eq!(changes.lines().count(), lines, "{options}");
    }
    assert_eq!(succeeded(&store.run("watch --prefix b --count 1 -- echo")), "\n");
    for wrong in ["watch -- echo all", "watch --exact", "watch a --from 1 -- true"] {
        assert_eq!(store.run(wrong).status.code(), Some(2), "{wrong}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn held_key_exists_exactly_while_the_command_runs() {
    let store = Store::start();
    let script = "trap '$KV get web/a; exit 9' TERM; $KV get web/a; read never";
    let mut holder = Script::start(&store, "hold web/a -1 --ttl 1h", script);
    assert_eq!(holder.line(), "-1");
    holder.terminate();
    assert_eq!(holder.line(), "-1");
    failed(&holder.end(), 9, "the command failed");
    failed(
        &store.run("hold web/a up --ttl 1h -- no-such-program"),
        1,
        "cannot run no-such-program",
    );
    failed(&store.run("get web/a"), 5, "no such key");
}

#[test]
#[cfg(target_os = "linux")]
fn command_ends_when_its_key_is_replaced_or_removed() {
    let store = Store::start();
    let hold = |value: &str| {
        let mut holder =
            Script::start(&store, &format!("hold web/a {value} --ttl 1h"), "echo held; read never");
        assert_eq!(holder.line(), "held");
        holder
    };
    let (old, new) = (hold("old"), hold("new"));
    failed(&old.end(), 1, "the key is lost");
    assert_eq!(succeeded(&store.run("del web/a --json")).matches("\"new\"").count(), 1);
    failed(&new.end(), 1, "the key is lost");
}

fn import(store: &Store, text: &str) -> Output {
    fs::write(store.home.path().join("keys"), text).unwrap();
    store.run("import keys")
}

fn line(key: &str, value: &str) -> String {
    format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n")
}

#[test]
fn export_restores_the_same_bytes() {
    let store = Store::start();
    // These are more keys than one transaction takes.
    let mut text: String = (0..4200).map(|n| line(&format!("k/{n:04}"), "")).collect();
    text += &line("k/text", r"ü\r\n\u009b");
    text += "{\"key_hex\":\"6b2fff\",\"value_hex\":\"00fe\"}\n";
    assert_eq!(succeeded(&import(&store, &text)), "4202 keys imported, 0 with a lease left out\n");
    succeeded(&store.run("put k/leased 1 --ttl 1h"));
    succeeded(&store.run("put other 1"));
    let exported = store.run("export k/");
    assert_eq!(succeeded(&exported), text);
    assert!(
        stderr(&exported).contains("4202 keys exported")
            && stderr(&exported).contains("1 with a lease")
    );

    succeeded(&store.run("txn put k/text changed del k/0007"));
    let mut source = store.home.program("cat", &["keys"]).stdout(Stdio::piped()).spawn().unwrap();
    succeeded(&store.command("import").stdin(source.stdout.take().unwrap()).output().unwrap());
    assert!(source.wait().unwrap().success());
    assert_eq!(succeeded(&store.run("export k/")), text);
}

#[test]
fn wrong_file_imports_nothing() {
    let store = Store::start();
    let good: String = (0..1100).map(|n| line(&n.to_string(), "1")).collect();
    failed(&import(&store, &format!("{good}{{\"key\":\"cut")), 1, "line 1101 is cut off");
    failed(
        &import(&store, &format!("{good}{}", line("z", &"x".repeat(1 << 20)))),
        1,
        "z is too large",
    );
    fs::write(store.home.path().join("keys"), good).unwrap();
    failed(
        &store.command("import keys").env("TMPDIR", "missing").output().unwrap(),
        1,
        "set TMPDIR",
    );
    assert_eq!(succeeded(&store.run("list")), "");
}

#[test]
fn import_fits_a_small_limit_of_commands() {
    let mut store = Store::start();
    fs::write(store.home.path().join("config"), "[raft]\nmax_command = 4096").unwrap();
    succeeded(&store.run("list"));
    store.node.kill();
    store.node = store.home.start(&["node", "--data-dir", "data", "--config", "config"]);
    let text: String = (10..30).map(|n| line(&n.to_string(), &"x".repeat(n * 100))).collect();
    succeeded(&import(&store, &text));
    assert_eq!(succeeded(&store.run("export")), text);
}

#[test]
#[cfg(target_os = "linux")]
fn unfinished_export_cannot_pass_for_a_whole_one() {
    let store = Store::start();
    succeeded(&import(
        &store,
        &(0..300).map(|n| line(&n.to_string(), &"x".repeat(1000))).collect::<String>(),
    ));
    let full = File::options().write(true).open("/dev/full").unwrap();
    failed(&store.command("export").stdout(full).output().unwrap(), 1, "the export is incomplete");

    let start =
        || store.command("export").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut unread = start();
    drop(unread.stdout.take());
    let unread = unread.wait_with_output().unwrap();
    assert!(unread.status.success() && !stderr(&unread).contains("exported"), "{unread:?}");

    // A socket for datagrams shows where each write ends. A killed export ends at one of these
    // places.
    let (reader, writer) = std::os::unix::net::UnixDatagram::pair().unwrap();
    let mut export =
        store.command("export").stdout(std::os::fd::OwnedFd::from(writer)).spawn().unwrap();
    let mut first = vec![0; 128 << 10];
    let len = reader.recv(&mut first).unwrap();
    export.kill().unwrap();
    export.wait().unwrap();
    failed(&import(&store, str::from_utf8(&first[..len]).unwrap()), 1, "is cut off");
}

#[test]
fn export_that_never_began_differs_from_one_without_keys() {
    let store = Store::start();
    let without_keys = succeeded(&store.run("export app/"));
    assert_eq!(
        succeeded(&import(&store, &without_keys)),
        "0 keys imported, 0 with a lease left out\n"
    );
    let never_began = store.run("export app/ --identity missing.pem");
    failed(&never_began, 1, "missing.pem");
    failed(&import(&store, &stdout(&never_began)), 1, "the input is empty");
}
