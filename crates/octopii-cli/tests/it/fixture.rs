//! Opens the fixtures that the command has written, from cluster version 4 on.

mod followers;
pub(crate) mod rollouts;
mod unpack;

use std::fs;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

pub(crate) use self::followers::adopt_follower;
pub(crate) use self::unpack::{adopt_received, unpack};
use crate::{Home, Running, free_addresses, succeeded};

/// Time after a start for which a node keeps the records of a dead publisher and a dead follower.
const LEASE: Duration = Duration::from_secs(30);

pub(crate) fn objects(output: &Output) -> Vec<Value> {
    succeeded(output).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns whether an answer equals that of the release. Objects can have further fields, and the
/// store a later revision.
pub(crate) fn is_same(found: &Value, released: &Value) -> bool {
    match (found, released) {
        (Value::Object(fields), Value::Object(released)) => {
            released.iter().all(|(name, released)| {
                fields.get(name).is_some_and(|field| name == "revision" || is_same(field, released))
            })
        }
        (Value::Array(items), Value::Array(released)) if items.len() == released.len() => {
            items.iter().zip(released).all(|(item, released)| is_same(item, released))
        }
        _ => found == released,
    }
}

#[track_caller]
pub(crate) fn assert_same(found: &Value, released: &Value) {
    assert!(is_same(found, released), "{found} differs from {released}");
}

/// The only member of a cluster. Dropping it kills the process.
pub(crate) struct Node<'a> {
    pub(crate) home: &'a Home,
    pub(crate) addr: String,
    started: Instant,
    _process: Running,
}

impl<'a> Node<'a> {
    pub(crate) fn open(home: &'a Home) -> Self {
        // The default would select the recorded port, which another test may use.
        let node = Self::start(home, "--data-dir data --bind 127.0.0.2:0");
        node.ask(&format!("cluster move 1 {}", node.addr));
        node
    }

    /// Starts a new cluster from the backup of the fixture.
    pub(crate) fn restore(home: &'a Home) -> Self {
        succeeded(&home.run(&["cluster", "restore", "store.backup", "--data-dir", "restored"]));
        fs::rename(home.path().join("releases.backup"), home.path().join("restored/releases"))
            .unwrap();
        let addr = free_addresses(1)[0];
        Node::start(home, &format!("--data-dir restored --bind {addr} --member 1={addr}"))
    }

    fn start(home: &'a Home, options: &str) -> Self {
        let started = Instant::now();
        let mut command = home.command(&["node", "--identity", "node1.pem"]);
        let mut process = Running::spawn(command.args(options.split(' ')));
        let addr = process.line()["addr"].as_str().unwrap().to_owned();
        let node = Self { home, addr, started, _process: process };
        // The read waits until the node has applied its log.
        node.ask_all("kv list");
        node
    }

    /// Returns whether the machine has stalled for so long that the leases of the killed processes
    /// can have expired.
    pub(crate) fn may_have_lost_leases(&self) -> bool {
        self.started.elapsed() >= LEASE
    }

    pub(crate) fn command(&self, identity: &str, line: &str) -> Command {
        let mut command = self.home.command(&[]);
        command.args(line.split(' '));
        command.args(["--node", &self.addr, "--identity", identity, "--timeout", "60s"]);
        command
    }

    pub(crate) fn ask_all(&self, line: &str) -> Vec<Value> {
        objects(&self.command("operator.pem", line).arg("--json").output().unwrap())
    }

    pub(crate) fn ask(&self, line: &str) -> Value {
        self.ask_all(line).remove(0)
    }
}
