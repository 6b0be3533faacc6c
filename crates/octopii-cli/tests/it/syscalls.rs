//! Checks the order of a receiver's system calls with `strace`. Run it with
//! `just transfer-syscalls`.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use octopii_testkit::eventually_blocking;
use rustix::process::Signal;

use crate::{Home, free_addresses, signal_if_running, succeeded};

/// A finished system call.
#[derive(Debug)]
struct Call {
    name: String,
    /// The text after the name, including the result. The path follows each file descriptor, as in
    /// `5</path>`.
    text: String,
    /// First and last line of the call in the trace.
    began: usize,
    ended: usize,
    /// Start and end of the call, in seconds since the Unix epoch.
    from: f64,
    at: f64,
}

/// Parses the output of `strace`.
///
/// A line has the form `thread time name(arguments) = result <duration>`. If another thread
/// interrupts it, there are two lines. The first ends with `<unfinished ...>`, and the second
/// starts with `<... name resumed>`.
fn calls(trace: &str) -> Vec<Call> {
    let mut calls = Vec::new();
    let mut open: Vec<(&str, Call)> = Vec::new();
    for (at, line) in trace.lines().enumerate() {
        // strace pads a short thread id with spaces.
        let Some((thread, rest)) = line.split_once(' ') else { continue };
        let Some((time, rest)) = rest.trim_start().split_once(' ') else { continue };
        let time: f64 = time.parse().unwrap_or_else(|e| panic!("{e}: {line}"));
        if let Some(resumed) = rest.strip_prefix("<... ") {
            let Some(begun) = open.iter().position(|(other, _)| *other == thread) else { continue };
            let (_, mut call) = open.swap_remove(begun);
            call.text += resumed;
            (call.ended, call.at) = (at, time);
            calls.push(call);
        } else if let Some((name, text)) = rest.split_once('(') {
            let taken =
                text.rsplit_once('<').and_then(|(_, taken)| taken.strip_suffix('>')?.parse().ok());
            let end = time + taken.unwrap_or(0.0);
            let call = Call {
                name: name.into(),
                text: text.into(),
                began: at,
                ended: at,
                from: time,
                at: end,
            };
            if text.ends_with("<unfinished ...>") {
                open.push((thread, call));
            } else {
                calls.push(call);
            }
        }
    }
    calls.sort_by_key(|call| call.ended);
    calls
}

/// A process under `strace`. Killing only `strace` would leave the process running.
struct Traced(Child, u32);

impl Drop for Traced {
    fn drop(&mut self) {
        if self.0.try_wait().is_ok_and(|status| status.is_none()) {
            signal_if_running(self.1, Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// Returns the id of the traced process, a child of `strace`.
fn traced(strace: &Child) -> u32 {
    let children = format!("/proc/{0}/task/{0}/children", strace.id());
    eventually_blocking("strace starts the command", || {
        let found = std::fs::read_to_string(&children).unwrap();
        found.split_whitespace().next().map(|pid| pid.parse().unwrap())
    })
}

fn strace(home: &Home, trace: &Path, more: &[&str], args: &[&str]) -> Command {
    let octopii = home.command(args);
    let mut command = Command::new("strace");
    command.args(["-f", "-qq", "-y", "-ttt", "-T", "-s", "500", "-o"]).arg(trace).args(more);
    command.arg(octopii.get_program()).args(octopii.get_args()).current_dir(home.path());
    for (name, value) in octopii.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

/// Checks the order: write, sync, rename without replacing, sync of the directory, report,
/// acknowledgement. Each step must finish before the next begins.
///
/// The test delays the sync of the directory. An acknowledgement that does not wait for it would
/// therefore be much too early.
#[test]
#[ignore = "needs strace: just transfer-syscalls"]
fn acknowledgement_follows_both_syncs() {
    // The second size causes early syncs and bypasses the page cache.
    for size in [100_000, 50_000_000] {
        let home = Home::new();
        std::fs::create_dir(home.path().join("in")).unwrap();
        let content: Vec<u8> = (0..size).map(|i: u32| (i ^ (i >> 7)) as u8).collect();
        std::fs::write(home.path().join("file"), content).unwrap();
        let address = free_addresses(1)[0].to_string();
        let (receiving, sending) = (home.path().join("receiving"), home.path().join("sending"));
        let seen = "trace=openat,creat,link,linkat,symlinkat,rename,renameat,renameat2,write,writev,pwrite64,pwritev,pwritev2,\
                    ftruncate,fallocate,mmap,fsync,fdatasync,sync,syncfs,sync_file_range,sendmsg,sendmmsg,sendto";
        let slow = ["-e", seen, "-e", "inject=fsync:delay_enter=700000"];
        let receiver = strace(
            &home,
            &receiving,
            &slow,
            &["--json", "recv", "in", "--bind", &address, "--count", "1"],
        )
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
        let pid = traced(&receiver);
        let mut receiver = Traced(receiver, pid);
        let output = eventually_blocking("the receiver answers", || {
            let output = strace(
                &home,
                &sending,
                &["-e", "trace=write"],
                &["--json", "send", "file", &address],
            )
            .output()
            .unwrap();
            // Exit code 4: the receiver is not reachable yet.
            if output.status.code() == Some(4) { Err(output) } else { Ok(output) }
        });
        succeeded(&output);
        assert!(receiver.0.wait().unwrap().success());
        let same = Command::new("cmp").args(["file", "in/file"]).current_dir(home.path()).status();
        assert!(same.unwrap().success());
        let trace = std::fs::read_to_string(&receiving).unwrap();
        let done = std::fs::read_to_string(&sending).unwrap();
        let reported = calls(&done)
            .into_iter()
            .find(|call| {
                call.name == "write" && call.text.contains("success") && call.text.contains("true")
            })
            .expect("the sender's output");
        check(&home.path().canonicalize().unwrap().join("in"), &calls(&trace), reported.at);
    }
}

fn check(inbox: &Path, calls: &[Call], reported: f64) {
    let inbox = inbox.to_str().unwrap();
    let of_part = |call: &&Call| {
        call.text.contains(&format!("<{inbox}/.octopii-")) && call.text.contains(".part>")
    };
    let named = |names: &[&str]| {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        move |call: &&Call| names.contains(&call.name)
    };
    let writes: Vec<_> = calls
        .iter()
        .filter(named(&[
            "write",
            "writev",
            "pwrite64",
            "pwritev",
            "pwritev2",
            "ftruncate",
            "fallocate",
        ]))
        .filter(of_part)
        .collect();
    let syncs: Vec<_> = calls.iter().filter(named(&["fsync"])).filter(of_part).collect();
    let renames: Vec<_> = calls
        .iter()
        .filter(named(&["rename", "renameat", "renameat2", "link", "linkat", "symlinkat"]))
        .collect();
    let directory: Vec<_> = calls
        .iter()
        .filter(named(&["fsync"]))
        .filter(|call| call.text.contains(&format!("<{inbox}>")))
        .collect();
    assert!(writes.len() > 1, "no writes were seen: is the trace complete?");
    // Writes to a shared memory mapping would not appear in the trace.
    let mapped =
        |call: &&Call| call.name == "mmap" && call.text.contains("MAP_SHARED") && of_part(call);
    assert_eq!(calls.iter().filter(mapped).count(), 0);

    let into_place: Vec<_> =
        renames.iter().filter(|call| call.text.contains("in/file\"")).collect();
    let [rename] = into_place[..] else { panic!("expected one rename: {renames:#?}") };
    assert!(rename.name == "renameat2" && rename.text.contains("RENAME_NOREPLACE"), "{rename:?}");
    assert!(rename.text.contains(".part\"") && rename.text.contains("= 0"), "{rename:?}");
    let last_write = writes.iter().map(|call| call.ended).max().unwrap();
    let synced: Vec<_> =
        syncs.iter().filter(|sync| sync.began > last_write && sync.ended < rename.began).collect();
    assert!(
        !synced.is_empty(),
        "no sync of the content between its last write and its name: {syncs:#?}"
    );
    assert!(synced.iter().all(|sync| sync.text.contains("= 0")), "{synced:?}");
    let named_by_then = |call: &&Call| call.began < rename.began && call.text.contains("in/file");
    assert_eq!(calls.iter().filter(named_by_then).count(), 0, "the final name was used before");
    let sync =
        directory.iter().find(|sync| sync.began > rename.ended).expect("a sync of the directory");
    assert!(sync.text.contains("= 0"), "{sync:?}");

    let line = calls
        .iter()
        .find(|call| call.name == "write" && call.text.contains("received"))
        .expect("a line");
    assert!(line.began > sync.ended, "reported before the directory was synced");
    let datagrams = named(&["sendmsg", "sendmmsg", "sendto"]);
    let acknowledged =
        calls.iter().find(|call| datagrams(call) && call.began > line.ended).expect("a datagram");
    assert!(acknowledged.from < reported, "the sender reported success before the acknowledgement");
    assert!(
        sync.at < reported,
        "the sender reported success {} s before the directory was synced",
        sync.at - reported
    );
    println!(
        "write (line {last_write}) < fsync ({}) < renameat2 ({}) < fsync ({} to {}) < {} ({}) < the sender's output, {:.1} ms later",
        synced[0].began,
        rename.began,
        sync.began,
        sync.ended,
        acknowledged.name,
        acknowledged.began,
        (reported - acknowledged.from) * 1e3
    );
}
