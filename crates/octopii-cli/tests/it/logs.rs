//! Tests of commands with an output that is closed, full, or not read.

use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeReader, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command};

use octopii_testkit::eventually_blocking;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};

use crate::kv::Store;
use crate::{Home, failed, free_addresses, succeeded};

/// Kills its process when a test fails.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn closed_pipe() -> OwnedFd {
    io::pipe().unwrap().1.into()
}

fn full_disk() -> OwnedFd {
    File::options().write(true).open("/dev/full").unwrap().into()
}

/// Returns a pipe that blocks every write.
fn full_pipe() -> (PipeReader, OwnedFd) {
    let (reader, mut writer) = io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer.into())
}

fn start_with_log(command: &mut Command, log: OwnedFd) -> Process {
    Process(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
}

/// Regression: the warning about a revocation panicked before the node had stored the revocation.
#[test]
fn node_works_without_its_log() {
    let (_reader, blocked) = full_pipe();
    let run = |log| {
        let (home, address) = (Home::new(), free_addresses(1)[0].to_string());
        succeeded(&home.run(&["cluster", "init"]));
        let member = format!("1={address}");
        let node =
            ["node", "--authority", "octopii-authority.pem", "--data-dir", "data", "--id", "1"];
        let node = [&node[..], &["--bind", &address, "--member", &member]].concat();
        let to = ["--node", &address, "--identity", "octopii-operator.pem", "--timeout", "30s"];
        let operator = |args: &[&str]| succeeded(&home.run(&[args, &to].concat()));
        let mut process = start_with_log(home.command(&node).env("OCTOPII_LOG", "debug"), log);
        // The node cannot say that it is ready.
        let put = [&["kv", "put", "a", "1"], &to[..]].concat();
        eventually_blocking("a write succeeds", || home.run(&put).status.success());
        operator(&["cluster", "revoke", "9"]);
        kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
        assert!(process.0.wait().unwrap().success());
        let _node = home.start(&node);
        assert_eq!(operator(&["cluster", "revoked"]), "node 9\n");
    };
    std::thread::scope(|scope| {
        for log in [closed_pipe(), full_disk(), blocked] {
            scope.spawn(move || run(log));
        }
    });
}

#[test]
fn transfers_continue_without_their_log() {
    let (home, address) = (Home::new(), free_addresses(1)[0].to_string());
    for name in ["a", "b", "c"] {
        std::fs::write(home.path().join(name), name).unwrap();
    }
    let (reader, writer) = io::pipe().unwrap();
    let receive = ["recv", "in", "--bind", &address, "--count", "3"];
    let mut receiver = start_with_log(&mut home.command(&receive), writer.into());
    BufReader::new(reader).lines().next().unwrap().unwrap();
    let mut sender =
        start_with_log(&mut home.command(&["send", "a", "b", "c", &address]), closed_pipe());
    assert!(sender.0.wait().unwrap().success() && receiver.0.wait().unwrap().success());
    assert_eq!(std::fs::read(home.path().join("in/c")).unwrap(), b"c");
}

#[test]
fn only_lost_data_fails_a_command() {
    let store = Store::start();
    succeeded(&store.run("put a 1"));
    failed(
        &store.command("get a").stdout(full_disk()).output().unwrap(),
        1,
        "cannot write to standard output",
    );
    let backup = || store.home.command(&["cluster", "backup", "-", "--node", &store.address]);
    failed(&backup().stdout(closed_pipe()).output().unwrap(), 1, "cannot write the backup");
    assert!(backup().stderr(closed_pipe()).output().unwrap().status.success());
}
