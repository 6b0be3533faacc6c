//! Tests that the data of commit 3d68cae opens.
//! `crates/octopii/tests/fixtures/data-dir-5/README.md` describes it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::fixture::{LEASE, Node, PATIENCE, assert_same, is_same, unpack};
use crate::{Home, Running};

const LABELS: [&str; 2] = ["web1", "web2"];

/// Returns the answers of the release.
fn expected() -> Value {
    serde_json::from_str(include_str!("../../../octopii/tests/fixtures/data-dir-5/expected.json"))
        .unwrap()
}

/// Returns the version of the open rollout of a release.
fn rolled_out(name: &str) -> Value {
    expected()["early"][name]["rollout"]["version"].take()
}

fn unpacked() -> Home {
    let home = Home::new();
    unpack("data-dir-5", home.path());
    for (dir, id) in expected()["follower_ids"].as_object().unwrap() {
        adopt_follower(&home, dir, id.as_u64().unwrap());
    }
    home
}

/// The state of a follower mixes its id with the device, the inode and the boot id, which an
/// upgrade keeps. A copy has others, so this mixes the id with those. The next process then
/// replaces the killed one, instead of waiting for its lease to expire.
fn adopt_follower(home: &Home, dir: &str, id: u64) {
    let dir = home.path().join(dir);
    let found = fs::metadata(&dir).unwrap();
    // Only Linux has a boot id.
    let boot = fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let digest = Sha256::digest(
        [&found.dev().to_le_bytes()[..], &found.ino().to_le_bytes(), &boot].concat(),
    );
    let mark = u64::from_le_bytes(digest[..8].try_into().unwrap());

    let mut state = fs::read(dir.join("state")).unwrap();
    let (fields, checksum) = state.split_last_chunk_mut().unwrap();
    assert_eq!(*checksum, crc32c(fields).to_le_bytes());
    // The first byte is the length marker of the id.
    fields[1..9].copy_from_slice(&(id ^ mark).to_le_bytes());
    *checksum = crc32c(fields).to_le_bytes();
    fs::write(dir.join("state"), state).unwrap();
}

fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
        }
    }
    !crc
}

/// A node on the fixture or on its backup.
struct Cluster<'a> {
    node: Node<'a>,
    started: Instant,
}

impl<'a> Cluster<'a> {
    fn start(home: &'a Home, start_node: fn(&'a Home) -> Node<'a>) -> Self {
        let started = Instant::now();
        Self { node: start_node(home), started }
    }

    /// Returns whether the machine has stalled for so long that the killed followers can have
    /// expired.
    fn has_stalled(&self) -> bool {
        self.started.elapsed() >= LEASE
    }

    fn await_status(&self, name: &str, is_awaited: impl Fn(&Value) -> bool) -> Value {
        let end = Instant::now() + PATIENCE;
        loop {
            let status = self.node.ask(&format!("release status {name}"));
            if is_awaited(&status) {
                return status;
            }
            assert!(Instant::now() < end, "{status}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Checks the status and the content of the releases of a part.
    fn check_part(&self, part: &str) {
        for (name, released) in expected()[part].as_object().unwrap() {
            let found = self.check_versions(name, released);
            let mut released = released.clone();
            if self.has_stalled() && part == "early" {
                released["followers"] = found["followers"].clone();
                released["rollout"] = json!({ "version": rolled_out(name) });
            }
            assert_same(&found, &released);
        }
    }

    /// Checks the versions of a release and their content. Returns its status.
    fn check_versions(&self, name: &str, released: &Value) -> Value {
        // After a restore, the node becomes the holder of each version when it has verified its
        // copy.
        let found =
            self.await_status(name, |found| is_same(&found["versions"], &released["versions"]));
        let versions = released["versions"].as_array().unwrap();
        assert_eq!(self.node.ask_all(&format!("release verify {name}")).len(), 2);
        for (version, page) in versions.iter().zip(["old", "new"]) {
            self.node.ask(&format!("release get {name} copy --version {}", version["version"]));
            let copy = self.node.home.path().join("copy");
            assert_eq!(fs::read_to_string(copy.join("page")).unwrap(), page);
            fs::remove_dir_all(copy).unwrap();
        }
        found
    }

    /// Starts both followers of a release in their directories. Their commands write to the file
    /// `NAME.reloads`.
    fn follow(&self, name: &str) -> [Running; 2] {
        LABELS.map(|label| {
            let line = format!("release follow {name} {name}-{label} --label {label}");
            let reload = format!("echo {label} $(cat page) >>../../../../{name}.reloads");
            Running::spawn(self.node.command("operator.pem", &line).args(["--exec", &reload]))
        })
    }

    /// Checks the page that both followers serve, and the commands that they have run.
    #[track_caller]
    fn check_followers(&self, name: &str, page: &str, reloads: &str) {
        let read = |path: String| fs::read_to_string(self.node.home.path().join(path)).unwrap();
        for label in LABELS {
            assert_eq!(read(format!("{name}-{label}/current/page")), page, "{label}");
        }
        assert_eq!(read(format!("{name}.reloads")), reloads);
    }

    /// Starts the followers, and checks that the rollout ends without a further order.
    fn complete_running(&self) {
        let _followers = self.follow("running");
        let ended = self.await_status("running", |status| status["rollout"]["state"] != "running");
        if self.has_stalled() && ended["rollout"]["state"] != "done" {
            let version = rolled_out("running");
            self.node
                .ask(&format!("release use running {version} --batch 1 --wait 60s --expect 2"));
            return;
        }
        assert_same(
            &ended,
            &json!({ "current": rolled_out("running"), "rollout": { "state": "done" } }),
        );
        // The first follower has had its turn before the upgrade.
        self.check_followers("running", "new", "web2 new\n");
    }

    /// Starts the followers of the halted rollout, and waits until they have replaced the killed
    /// ones.
    fn follow_halted(&self) -> [Running; 2] {
        let mut followers = self.follow("halted");
        // The turn has belonged to the killed process.
        let replaced = json!([{ "label": "web1", "has_turn": false }, { "label": "web2" }]);
        assert_eq!(followers[1].line()["event"], "staged");
        let status = self.await_status("halted", |status| is_same(&status["followers"], &replaced));
        assert_same(&status["rollout"], &expected()["early"]["halted"]["rollout"]);
        followers
    }

    fn continue_halted(&self) {
        let _followers = self.follow_halted();
        let version = rolled_out("halted");
        self.node.ask(&format!("release use halted {version} --batch 1 --wait 60s --expect 2"));
        self.check_followers("halted", "new", "web1 new\nweb2 new\n");
    }
}

#[test]
fn member_has_its_rollouts_notes_and_publishers() {
    let home = unpacked();
    let started = Instant::now();
    // The second start reads the files that this version has written.
    for backup in ["first.backup", "second.backup"] {
        let cluster = Cluster { node: Node::open(&home), started };
        cluster.check_part("early");
        cluster.check_part("late");
        cluster.node.ask(&format!("cluster backup {backup}"));
    }
}

#[test]
fn status_of_the_cluster_has_its_formation_and_fields() {
    let home = unpacked();
    let found = Node::open(&home).ask("cluster status");
    let released = &expected()["cluster"];
    assert_eq!(found["formation"], released["formation"]);
    assert!(found["purged"].is_u64(), "the early part is only in the store");
    assert!(found["cluster"]["version"].as_u64() >= Some(5), "{found}");
    for object in ["", "/cluster"] {
        for name in released.pointer(object).unwrap().as_object().unwrap().keys() {
            assert!(found.pointer(&format!("{object}/{name}")).is_some(), "{found} lacks {name}");
        }
    }
}

#[test]
fn running_rollout_continues_by_itself() {
    let home = unpacked();
    Cluster::start(&home, Node::open).complete_running();
}

#[test]
fn halted_rollout_continues_after_an_order() {
    let home = unpacked();
    Cluster::start(&home, Node::open).continue_halted();
}

#[test]
fn halted_rollout_is_rolled_back() {
    let home = unpacked();
    let cluster = Cluster::start(&home, Node::open);
    let _followers = cluster.follow_halted();
    cluster.node.ask("release undo halted --wait 60s --expect 2");
    cluster.check_followers("halted", "old", "web1 old\n");
    assert_eq!(cluster.node.ask("release status halted")["rollout"]["state"], "cancelled");
}

#[test]
fn backup_restores_both_open_rollouts() {
    let home = unpacked();
    let cluster = Cluster::start(&home, Node::restore);
    assert_eq!(cluster.node.ask_all("release list").len(), 2);
    for name in ["running", "halted"] {
        let released = &expected()["early"][name];
        let found = cluster.check_versions(name, released);
        // A restore must not switch any machine without an order.
        let rollout = json!({ "version": rolled_out(name), "state": "halted" });
        assert_same(&found, &json!({ "current": released["current"], "rollout": rollout }));
    }

    let _followers = cluster.follow("running");
    let version = rolled_out("running");
    cluster.node.ask(&format!("release use running {version} --batch 1 --wait 60s --expect 2"));
    cluster.check_followers("running", "new", "web2 new\n");
    cluster.continue_halted();
}
