//! Tests that SIGTERM and SIGINT end a command that the kernel would let run, but not too early.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Stdio};
use std::time::Duration;

use octopii_testkit::eventually_blocking;
use rustix::io::ioctl_fionread;
use rustix::process::Signal;

use crate::kv::Store;
use crate::members::{addresses, alone, ready};
use crate::{Home, is_running, signal, signal_if_running, succeeded};

/// Kills its process when it is dropped.
struct Process(Child);

impl Process {
    fn exit_code(&mut self) -> Option<i32> {
        eventually_blocking("the end", || self.0.try_wait().unwrap().ok_or("it runs")).code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn signal_ends_a_command_whose_output_is_blocked() {
    let home = Home::new();
    let [addr] = addresses();
    let _node = alone(&home, "1", &addr);
    std::fs::write(home.path().join("value"), vec![b'x'; 900_000]).unwrap();
    for key in ["k1", "k2"] {
        succeeded(&home.run(&["kv", "put", key, "--file=value", "--node", &addr]));
    }

    let commands = [
        (&["cluster", "backup", "-"][..], Signal::TERM),
        (&["kv", "watch", "k", "--from=1"], Signal::INT),
    ];
    let stalled = commands.map(|(words, stop)| {
        let mut command = home.command(&[words, &["--node", &addr]].concat());
        let process = Process(command.stdout(Stdio::piped()).spawn().unwrap());
        let pipe = process.0.stdout.as_ref().unwrap();
        eventually_blocking("a full pipe", || ioctl_fionread(pipe).unwrap() > 30_000);
        signal(process.0.id(), stop);
        process
    });
    for mut process in stalled {
        assert_eq!(process.exit_code(), Some(130));
    }
}

#[test]
fn node_completes_its_drain_after_a_second_signal() {
    let home = Home::new();
    let [addr] = addresses();
    // The drain takes longer than the watchdog waits for a reaction.
    std::fs::write(home.path().join("node.toml"), "[rpc]\ndrain_timeout = \"9s\"\n").unwrap();
    let member = format!("--member=1={addr}");
    let mut node =
        ready(&home, "node1", &["--config=node.toml", "--id=1", "--bind", &addr, &member]);

    // Nobody reads this backup, which is too large for the buffers, so its call does not end.
    let mut value = vec![0; 900_000];
    for key in 0..30 {
        std::fs::File::open("/dev/urandom").unwrap().read_exact(&mut value).unwrap();
        std::fs::write(home.path().join("value"), &value).unwrap();
        let key = key.to_string();
        succeeded(&home.run(&[
            "kv",
            "put",
            &key,
            "--file=value",
            "--timeout=60s",
            "--node",
            &addr,
        ]));
    }
    let mut backup = home.command(&["cluster", "backup", "-", "--node", &addr]);
    let backup = Process(backup.stdout(Stdio::piped()).spawn().unwrap());
    let pipe = backup.0.stdout.as_ref().unwrap();
    eventually_blocking("the backup", || ioctl_fionread(pipe).unwrap() > 0);

    signal(node.child.id(), Signal::TERM);
    std::thread::sleep(Duration::from_secs(2));
    signal(node.child.id(), Signal::TERM);
    assert_eq!(node.child.wait().unwrap().code(), Some(0));
}

/// Starts a `kv` command, and returns it with the process id of the `script` that it runs.
fn start_script(store: &Store, words: &str, script: &str) -> (Process, u32) {
    let mut command = store.command(&format!("{words} -- sh -c"));
    command.arg(format!("trap '' TERM; echo $$; {script}"));
    let mut process =
        Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let line = BufReader::new(process.0.stdout.as_mut().unwrap()).lines().next().unwrap();
    (process, line.unwrap().parse().unwrap())
}

#[test]
fn release_of_a_lock_outlasts_a_signal_but_not_an_outage() {
    let store = Store::start();
    let (mut holder, script) =
        start_script(&store, "lock a --ttl=1h --timeout=1h", "read end; exit 7");
    signal(store.node.child.id(), Signal::STOP);
    drop(holder.0.stdin.take());
    eventually_blocking("the end of the script", || !is_running(script));
    // If the holder has not noticed that end yet, it takes the signal for its script.
    std::thread::sleep(Duration::from_secs(1));

    signal(holder.0.id(), Signal::TERM);
    assert_eq!(holder.exit_code(), Some(7));
    signal(store.node.child.id(), Signal::CONT);
}

#[test]
fn wait_for_a_script_outlasts_further_signals() {
    let store = Store::start();
    let mut waiting = [("lock a --ttl=1h", 7), ("watch a", 0)]
        .map(|(words, code)| (start_script(&store, words, "read end; exit 7").0, code));
    // The second pause is longer than the watchdog waits for a reaction.
    for pause in [2, 7].map(Duration::from_secs) {
        waiting.iter().for_each(|(process, _)| signal(process.0.id(), Signal::TERM));
        std::thread::sleep(pause);
    }
    for (process, code) in &mut waiting {
        drop(process.0.stdin.take());
        assert_eq!(process.exit_code(), Some(*code));
    }
}

/// Neither command listens for signals while it waits.
#[test]
#[ignore = "needs namespaces: just system-tests"]
fn signal_ends_the_first_process_of_a_container() {
    let home = Home::new();
    let container = ["--pid", "--fork", "--kill-child", env!("CARGO_BIN_EXE_octopii")];
    for (words, stop) in [
        (&["cluster", "restore", "-", "--data-dir=restored"][..], Signal::TERM),
        (&["kv", "import"], Signal::INT),
    ] {
        let mut command = home.program("unshare", &[&container, words].concat());
        let process = Process(command.stdin(Stdio::piped()).spawn().unwrap());
        assert_eq!(stop_first_process(process, stop), Some(130), "{words:?}");
    }
}

#[test]
#[ignore = "needs namespaces: just system-tests"]
fn signal_ends_the_help_of_a_first_process_whose_output_is_blocked() {
    let (_reader, mut writer) = std::os::unix::net::UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(&[0]).is_ok() {}
    writer.set_nonblocking(false).unwrap();

    let home = Home::new();
    let words = ["--pid", "--fork", "--kill-child", env!("CARGO_BIN_EXE_octopii"), "--help"];
    let output = std::os::fd::OwnedFd::from(writer);
    let process = Process(home.program("unshare", &words).stdout(output).spawn().unwrap());
    assert_eq!(stop_first_process(process, Signal::TERM), Some(130));
}

/// Signals the child of `unshare` until it ends, and returns the exit code.
fn stop_first_process(mut unshare: Process, stop: Signal) -> Option<i32> {
    let children = format!("/proc/{0}/task/{0}/children", unshare.0.id());
    let first: u32 = eventually_blocking("the command", || {
        std::fs::read_to_string(&children).unwrap().trim().parse()
    });

    // The kernel drops a signal that arrives before the program has started.
    eventually_blocking("the end", || {
        signal_if_running(first, stop);
        unshare.0.try_wait().unwrap().is_some()
    });
    unshare.exit_code()
}
