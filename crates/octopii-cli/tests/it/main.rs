//! Tests of the `octopii` command with real processes and signals.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and use real files and processes"
)]

mod access;
mod backups;
#[path = "../../../octopii-transport/tests/it/balancer.rs"]
mod balancer;
mod calling;
mod cluster;
mod company;
mod compressing;
mod delete;
mod demo;
mod divergence;
mod excluding;
mod existing_names;
mod fixture;
mod fixture_0_1_2;
mod fixture_0_1_3;
mod fixture_0_1_4;
mod fixture_0_1_5;
mod fixture_0_1_6;
mod gateway;
mod help;
mod interrupted;
mod jobs;
mod joining;
mod keeping;
mod kv;
mod locks;
mod logs;
mod manual;
mod members;
mod one_address;
mod printing;
mod pulling;
mod releases;
mod rsync_receiving;
mod safe_defaults;
mod selecting;
mod sending;
mod settings;
mod sharing;
mod signals;
mod ssh;
mod streams;
mod supervision;
mod syscalls;
mod tickets;
mod typing;
mod unauthenticated;
mod user_errors;
mod watching;
mod wrong_files;

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};

use octopii_testkit::{Rng, eventually_blocking, seeds};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// A temporary home directory. The tests do not access the real one.
struct Home(TempDir);

impl Home {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn command(&self, args: &[&str]) -> Command {
        self.program(env!("CARGO_BIN_EXE_octopii"), args)
    }

    fn program(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(self.path())
            .args(args)
            .env("OCTOPII_STATE_DIR", self.path().join("state"));
        // No test starts the real ssh.
        command.env("OCTOPII_SSH", "false");
        for name in [
            "OCTOPII_NODES",
            "OCTOPII_IDENTITY",
            "OCTOPII_DATA_DIR",
            "OCTOPII_DATA_PORT",
            "OCTOPII_BIND",
            "OCTOPII_LOG",
            "OCTOPII_JOIN",
            "OCTOPII_AUTHORITY",
            "OCTOPII_NODE_ID",
            "OCTOPII_NODE_IDENTITY",
            "OCTOPII_PROGRAMS",
            "OCTOPII_TICKET",
        ] {
            command.env_remove(name);
        }
        command
    }

    fn run(&self, args: &[&str]) -> Output {
        self.command(args).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs `octopii cluster` until a change has succeeded. On a busy machine, a member can miss a
    /// probe, and elections can outlast the command. An operator would then repeat it too.
    #[track_caller]
    fn change_members(&self, args: &[&str]) {
        let is_removal = matches!(args[0], "remove" | "replace");
        let removed = format!("node {} is not a member", args[1]);
        eventually_blocking("the change", || {
            let output = self.run(&[&["cluster"], args].concat());
            let was_done_before = is_removal && stderr(&output).contains(&removed);
            if output.status.success() || was_done_before { Ok(()) } else { Err(output) }
        });
    }

    /// Starts a long-running command with `--json` and waits for its first line.
    fn start(&self, args: &[&str]) -> Running {
        Running::start(&mut self.command(args))
    }
}

/// A running command. Dropping it kills the process.
struct Running {
    child: Child,
    lines: BufReader<ChildStdout>,
}

impl Running {
    fn spawn(command: &mut Command) -> Self {
        let mut child =
            command.arg("--json").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        Self { child, lines }
    }

    fn start(command: &mut Command) -> Self {
        let mut running = Self::spawn(command);
        let first = running.line();
        assert_eq!(first["event"], "listening", "{first}");
        running
    }

    fn line(&mut self) -> Value {
        let mut line = String::new();
        self.lines.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap_or_else(|e| panic!("{e}: {line:?}"))
    }

    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Gives a `kv lock` a process group of its own.
///
/// Its command has a parent in another group. If the group of the tests is orphaned, as in a
/// service, and another test has stopped a process, the kernel sends SIGHUP to that group when the
/// command exits.
fn isolate_lock(command: &mut Command) {
    command.process_group(0);
}

fn signal(process: u32, signal: Signal) {
    try_signal(process, signal).unwrap();
}

/// Signals a process that may have ended by itself.
fn signal_if_running(process: u32, signal: Signal) {
    let outcome = try_signal(process, signal);
    assert!(matches!(outcome, Ok(()) | Err(rustix::io::Errno::SRCH)), "{outcome:?}");
}

fn try_signal(process: u32, signal: Signal) -> rustix::io::Result<()> {
    kill_process(Pid::from_raw(process.cast_signed()).unwrap(), signal)
}

fn is_running(process: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{process}/stat"));
    status.is_ok_and(|status| !status.contains(") Z "))
}

/// Returns all entries below `dir`, which a command may be changing.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| [entries(&path), vec![path]].concat()).collect()
}

/// Returns whether a receiver has synced the first 16 MiB of a file below `dir`.
fn has_journal_record(dir: &Path) -> bool {
    const HEADER_LEN: u64 = 44;
    let mut journals = entries(dir);
    journals.retain(|path| path.extension().is_some_and(|extension| extension == "journal"));
    journals.iter().any(|path| path.metadata().is_ok_and(|found| found.len() > HEADER_LEN))
}

/// Returns pairs in which each value of both lists occurs. `just soak` gets all combinations.
fn pairs<A: Copy, B: Copy>(left: &[A], right: &[B]) -> Vec<(A, B)> {
    if seeds::is_soak() {
        return left.iter().flat_map(|a| right.iter().map(|b| (*a, *b))).collect();
    }
    let count = left.len().max(right.len());
    (0..count).map(|n| (left[n % left.len()], right[n % right.len()])).collect()
}

fn free_addresses(n: usize) -> Vec<SocketAddr> {
    octopii::testing::configs(n).iter().map(|config| config.bind).collect()
}

/// Returns the first of three consecutive free ports.
fn three_free_ports() -> u16 {
    let mut found = (0..50).map(|_| free_addresses(3));
    let consecutive = found.find(|three| three[0].port() + 2 == three[2].port());
    consecutive.unwrap()[0].port()
}

/// Returns content that neither compresses nor repeats. It is the same in each call.
fn noise(len: usize) -> Vec<u8> {
    let mut content = vec![0; len];
    Rng::new(1).fill(&mut content);
    content
}

/// Returns `count` words in a row. In a debug build, `flat_map` takes seconds for a large file.
fn words<const N: usize>(count: u32, mut word: impl FnMut(u32) -> [u8; N]) -> Vec<u8> {
    let mut content = vec![0; count as usize * N];
    let words = content.as_chunks_mut().0;
    let mut n = 0;
    while n < count {
        words[n as usize] = word(n);
        n += 1;
    }
    content
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// Checks that the command succeeded, and returns its output.
fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{:?}: {}{}", output.status, stdout(output), stderr(output));
    stdout(output)
}

/// Checks that the command failed with this code and a single line that contains `expected`.
fn failed(output: &Output, code: i32, expected: &str) {
    let all = stderr(output);
    assert_eq!(output.status.code(), Some(code), "{all}");
    // Ignore warnings about a busy machine, the events of a node, and the parts that the error sums
    // up.
    let asides = ["WARN", "octopii: warning: ", " event=", "octopii: failed: ", "rsync error: "];
    // A host's own words appear at once, and again in the error that they explain.
    let is_quoted = |line: &str| {
        let is_own = line.starts_with("octopii: ") || line.starts_with("rsync: ");
        !is_own && line.split_once(": ").is_some_and(|(_, words)| all.matches(words).count() > 1)
    };
    let is_aside = |line: &str| asides.iter().any(|aside| line.contains(aside)) || is_quoted(line);
    let mut lines = all.lines().filter(|line| !is_aside(line));
    let line = lines.next().unwrap_or_default();
    assert!(line.contains(expected), "{expected:?} is not in {line:?}: {all}");
    assert_eq!(lines.next(), None, "more than one line: {all}");
    assert!(!all.contains("panicked"), "{all}");
}

/// Repeats a `cluster status` until it succeeds with all `expected` texts, and returns its output.
/// On a busy machine, a member can miss a probe, and an election can be under way.
#[track_caller]
fn status_with(expected: &[&str], status: impl Fn() -> Output) -> String {
    eventually_blocking(&format!("a status with {expected:?}"), || {
        let output = status();
        let shown = stdout(&output);
        let is_complete = expected.iter().all(|text| shown.contains(text));
        if output.status.success() && is_complete { Ok(shown) } else { Err(output) }
    })
}
