//! Tests of `send --stdin` and `send --exec`: an incomplete stream never replaces a file.

use std::fs;
use std::io::{Read, Write};
use std::process::{Output, Stdio};
use std::time::Duration;

use octopii_testkit::eventually_blocking;
use rustix::process::Signal;

use crate::ssh::add_hosts;
use crate::{Home, Running, failed, free_addresses, is_running, signal, succeeded};

/// Starts a receiver that replaces files, and has the file `dump`.
fn receiving() -> (Home, Running, String) {
    let home = Home::new();
    let address = free_addresses(1)[0].to_string();
    let receiver = home.start(&["recv", "in", "--bind", &address, "--existing", "replace"]);
    fs::write(home.path().join("in/dump"), "good").unwrap();
    (home, receiver, address)
}

fn dump(home: &Home) -> String {
    fs::read_to_string(home.path().join("in/dump")).unwrap()
}

/// Returns whether the receiver has a partial file with content.
fn has_partial_file(home: &Home) -> bool {
    let mut entries = fs::read_dir(home.path().join("in")).unwrap().map(Result::unwrap);
    entries.any(|entry| {
        entry.file_name() != "dump" && entry.metadata().is_ok_and(|found| found.len() > 0)
    })
}

#[test]
fn output_of_a_command_is_kept_only_after_success() {
    let (home, _receiver, address) = receiving();
    let send = |command| home.run(&["send", "--exec", command, "dump", &address]);
    for command in [
        "echo part; exit 3",
        "echo part; kill -9 $$",
        "echo part; exec >&-; sleep 0.5; false",
        "false; echo end",
        "rows=$(false; echo end); echo $rows",
    ] {
        failed(&send(command), 1, "the command failed");
    }
    // Without a shell that has `pipefail`, the command is refused.
    assert_eq!(send("false | cat").status.code(), Some(1));
    failed(&send("sh -c 'kill -PIPE $$'; echo end"), 1, "(STEP || [ $? = 141 ])");
    failed(&send(" "), 1, "is empty");
    assert_eq!(dump(&home), "good");
    succeeded(&send("echo one; sleep 0.3; echo two"));
    assert_eq!(dump(&home), "one\ntwo\n");
}

/// Sends `content` through a pipe. Returns the result, and what the command has not read.
fn send_pipe(home: &Home, args: &[&str], content: &str) -> (Output, String) {
    let (mut reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(content.as_bytes()).unwrap();
    drop(writer);
    let mut command = home.command(&["send", "-e", "sh login", "--stdin"]);
    let output = command.args(args).stdin(reader.try_clone().unwrap()).output().unwrap();
    let mut unread = String::new();
    reader.read_to_string(&mut unread).unwrap();
    (output, unread)
}

#[test]
fn pipe_replaces_a_file_and_can_be_empty_only_with_force() {
    let (home, _receiver, address) = receiving();
    add_hosts(&home, &["web1"]);
    for to in [address.as_str(), "web1:../../in/"] {
        fs::write(home.path().join("in/dump"), "good").unwrap();
        let (output, unread) = send_pipe(&home, &["dump", to], "half");
        failed(&output, 1, "--exec, choose a new name, or add --force");
        assert_eq!([dump(&home), unread], ["good", "half"]);
        failed(&send_pipe(&home, &["new", to], "").0, 1, "the pipe is empty");
        assert!(!home.path().join("in/new").exists());

        succeeded(&send_pipe(&home, &["new", to], "whole").0);
        fs::remove_file(home.path().join("in/new")).unwrap();
        succeeded(&send_pipe(&home, &["--force", "dump", to], "").0);
        assert_eq!(dump(&home), "");

        fs::write(home.path().join("file"), "stored").unwrap();
        let file = fs::File::open(home.path().join("file")).unwrap();
        let mut command = home.command(&["send", "-e", "sh login", "--stdin", "dump", to]);
        succeeded(&command.stdin(file).output().unwrap());
        assert_eq!(dump(&home), "stored");
    }
}

#[test]
fn pipe_through_a_ticket_keeps_the_existing_file() {
    for (existing, code) in [("replace", 1), ("keep-both", 0)] {
        let home = Home::new();
        fs::create_dir(home.path().join("in")).unwrap();
        fs::write(home.path().join("in/dump"), "good").unwrap();
        let recv = ["recv", "in", "--existing", existing, "--listen", "127.0.0.1:0"];
        let mut receiver = Running::spawn(&mut home.command(&recv));
        let mut lines = std::iter::repeat_with(|| receiver.line());
        let ticket = lines.find_map(|line| Some(line["ticket"].as_str()?.to_owned())).unwrap();

        let (output, _) = send_pipe(&home, &["dump", &ticket], "half");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(dump(&home), "good");
        assert_eq!(home.path().join("in/dump (1)").exists(), code == 0);
    }
}

#[test]
fn pipe_does_not_replace_a_file_that_appears_meanwhile() {
    let (home, _receiver, address) = receiving();
    let mut command = home.command(&["send", "--stdin", "late", &address]);
    let mut sender = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    sender.stdin.as_mut().unwrap().write_all(b"half").unwrap();
    eventually_blocking("the partial file", || has_partial_file(&home));
    fs::write(home.path().join("in/late"), "good").unwrap();
    failed(&sender.wait_with_output().unwrap(), 1, "the name exists");
    assert_eq!(fs::read_to_string(home.path().join("in/late")).unwrap(), "good");
}

/// Ctrl-C signals a whole pipeline. The sender can get the end of its input before its signal.
#[test]
fn interrupted_pipe_replaces_nothing() {
    let (home, _receiver, address) = receiving();
    for stop in [Signal::INT, Signal::TERM] {
        let mut command = home.command(&["send", "--stdin", "--force", "dump", &address]);
        let mut sender = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut pipe = sender.stdin.take().unwrap();
        pipe.write_all(b"cut off").unwrap();
        eventually_blocking("the partial file", || has_partial_file(&home));
        drop(pipe);
        std::thread::sleep(Duration::from_millis(2));
        signal(sender.id(), stop);
        failed(&sender.wait_with_output().unwrap(), 130, "stopped");
        eventually_blocking("the end of the transfer", || !has_partial_file(&home));
        assert_eq!(dump(&home), "good");
    }
}

/// Stops a sender in the middle of its `--exec`.
fn stop_sender_with_command() -> Home {
    let (home, _receiver, address) = receiving();
    let script = "sh -c 'echo $$ >pid; echo part; exec sleep 100'; true";
    let mut command = home.command(&["send", "--exec", script, "dump", &address]);
    let mut sender = command.stderr(Stdio::null()).spawn().unwrap();
    eventually_blocking("the partial file", || has_partial_file(&home));
    signal(sender.id(), Signal::TERM);
    assert_eq!(sender.wait().unwrap().code(), Some(130));
    home
}

#[test]
fn stopped_sender_with_a_command_keeps_the_old_file() {
    assert_eq!(dump(&stop_sender_with_command()), "good");
}

#[test]
#[ignore = "needs the children in /proc: just system-tests"]
fn stopped_sender_ends_its_command() {
    let home = stop_sender_with_command();
    let process = fs::read_to_string(home.path().join("pid")).unwrap().trim().parse().unwrap();
    eventually_blocking("the end of `sleep`", || !is_running(process));
}
