//! Tests of `octopii kv lock`: the command never runs without its lock.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use octopii_testkit::eventually_blocking;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::kv::Store;
use crate::{failed, isolate_lock, succeeded};

/// A holder with a command that has a grandchild in a session of its own.
struct Job {
    holder: Child,
    /// The guard, the command and the grandchild.
    processes: Vec<Pid>,
}

impl Job {
    fn start(store: &Store, options: &str) -> Self {
        let mut command = store.command(&format!("lock {options} -- sh -c"));
        command.arg(
            r#"(setsid sh -c "echo $PPID $$ \$\$; exec sleep 100 2>&-" &); exec sleep 100 2>&-"#,
        );
        let mut holder = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(holder.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let processes =
            line.split(' ').map(|pid| Pid::from_raw(pid.parse().unwrap()).unwrap()).collect();
        Self { holder, processes }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.holder), signal).unwrap();
    }

    fn is_running(&self) -> bool {
        self.processes[1..]
            .iter()
            .any(|pid| Path::new(&format!("/proc/{}", pid.as_raw_nonzero())).exists())
    }

    fn wait_for_end(&self) {
        eventually_blocking("the command ends without its lock", || !self.is_running());
    }
}

#[test]
fn command_ends_with_its_children_before_the_lock_is_released() {
    let store = Store::start();
    for signal in [Signal::TERM, Signal::INT] {
        let mut job = Job::start(&store, "job --ttl 1h --wait 0s");
        job.signal(signal);
        assert_eq!(job.holder.wait().unwrap().code(), Some(128 + 15));
        assert!(!job.is_running());
    }
    // A process that ends soon after the command can finish its work. Others are ended.
    let script = "(sleep 0.2; touch finished) & sleep 100 & echo $!";
    let left =
        succeeded(&store.command("lock job --wait 0s -- sh -c").arg(script).output().unwrap());
    assert!(store.home.path().join("finished").exists());
    assert!(!Path::new("/proc").join(left.trim()).exists());
}

#[test]
fn command_ends_when_its_holder_is_killed() {
    let store = Store::start();
    let mut job = Job::start(&store, "alone --ttl 1h");
    job.signal(Signal::KILL);
    job.holder.wait().unwrap();
    job.wait_for_end();

    let mut job = Job::start(&store, "group --ttl 1h");
    kill_process_group(Pid::from_child(&job.holder), Signal::KILL).unwrap();
    job.holder.wait().unwrap();
    job.wait_for_end();
}

#[test]
fn command_ends_when_its_guard_is_killed() {
    let store = Store::start();
    let mut job = Job::start(&store, "job --ttl 1h");
    kill_process(job.processes[0], Signal::KILL).unwrap();
    assert_eq!(job.holder.wait().unwrap().code(), Some(1));
    assert!(!job.is_running());
}

#[test]
fn command_ends_while_its_holder_is_stopped() {
    let store = Store::start();
    let job = Job::start(&store, "job --ttl 3s");
    job.signal(Signal::STOP);
    let has_ended = std::panic::catch_unwind(|| job.wait_for_end()).is_ok();
    job.signal(Signal::CONT);
    assert!(has_ended);
    failed(&job.holder.wait_with_output().unwrap(), 1, "the lock is lost");
}

#[test]
fn command_ends_when_the_key_of_its_lock_is_removed() {
    let store = Store::start();
    let job = Job::start(&store, "job --ttl 1h");
    succeeded(&store.run("del locks/job"));
    job.wait_for_end();
    failed(&job.holder.wait_with_output().unwrap(), 1, "the lock is lost");
}

#[test]
fn command_inherits_only_the_state_of_the_caller() {
    let store = Store::start();
    let show =
        "sh -c 'grep -E \"^(THP|SigIgn|SigBlk|Umask)\" /proc/self/status; ls /proc/self/fd; cat'";
    let run = |prefix: &str| {
        let script = format!("trap '' HUP; echo input | {prefix} {show} 7</dev/null");
        let mut shell = store.home.program("sh", &["-c", &script]);
        isolate_lock(&mut shell);
        let state = succeeded(&shell.output().unwrap());
        // A test in the background of a shell ignores SIGINT. `octopii` handles it in any case.
        let without_interrupt = |line: &str| match line.strip_prefix("SigIgn:\t") {
            Some(mask) => format!("SigIgn: {:x}", u64::from_str_radix(mask, 16).unwrap() & !2),
            None => line.to_owned(),
        };
        state.lines().map(without_interrupt).collect::<Vec<_>>()
    };
    let locked =
        format!("{} kv --node {} lock job --", env!("CARGO_BIN_EXE_octopii"), store.address);
    assert_eq!(run(&locked), run(""));
    failed(&store.run("lock job -- no-such-program"), 1, "cannot run no-such-program");
}

fn waiters(store: &Store) -> usize {
    succeeded(&store.run("list lock-queue/job/ --keys")).lines().count()
}

#[test]
fn interrupted_waiter_leaves_the_queue() {
    let store = Store::start();
    succeeded(&store.run("put locks/job taken"));
    let mut waiter = store.command("lock job -- true").stderr(Stdio::null()).spawn().unwrap();
    eventually_blocking("the waiter is in the queue", || {
        assert_eq!(waiter.try_wait().unwrap(), None, "the command has ended");
        waiters(&store) > 0
    });
    kill_process(Pid::from_child(&waiter), Signal::TERM).unwrap();
    assert!(!waiter.wait().unwrap().success());
    failed(&store.run("lock job --wait 100ms -- true"), 6, "another process has the lock");
    assert_eq!(waiters(&store), 0);
}

#[test]
fn standby_waits_through_an_outage() {
    let mut store = Store::start();
    succeeded(&store.run("put locks/job taken"));
    failed(&store.run("lock job --wait 0s -- true"), 6, "another process has the lock");
    let mut standby = store
        .command("lock job --ttl 3s --timeout 2s -- true")
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    eventually_blocking("the standby is in the queue", || {
        assert_eq!(standby.try_wait().unwrap(), None, "the command has ended");
        waiters(&store) > 0
    });
    store.node.kill();
    let warning = BufReader::new(standby.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(warning.contains("still waiting for the lock"), "{warning}");
    failed(&store.run("lock job --wait 100ms --timeout 200ms -- true"), 4, "no answer");
    store.node = store.home.start(&["node", "--data-dir", "data"]);
    succeeded(&store.run("del locks/job"));
    assert!(standby.wait().unwrap().success());
}

#[test]
fn value_shows_the_holder_until_its_command_ends() {
    let store = Store::start();
    let mut job = Job::start(&store, "leader --value web1:8080 --ttl 1h");
    assert_eq!(succeeded(&store.run("get locks/leader")).trim_end(), "web1:8080");
    job.signal(Signal::TERM);
    job.holder.wait().unwrap();
    assert_eq!(succeeded(&store.run("list locks/ --keys")), "");
}
