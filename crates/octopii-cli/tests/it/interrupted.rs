//! Kills a sender, a receiver or a relay during a transfer. The other processes, or the next one,
//! must continue.
//!
//! By default the tests use a small file and kill each kind of process once. With
//! `OCTOPII_KILLS=20` they kill each 20 times, at random points of a file of 1 GiB
//! (`OCTOPII_KILL_MIB`). `just kills` does this. Every second transfer to one receiver uses
//! compression.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStderr, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

use octopii_testkit::{DEADLINE, eventually_blocking, seeds};
use serde_json::Value;

use crate::{Home, Running, free_addresses, is_running, noise, stdout, succeeded};

const MIB: u64 = 1 << 20;

/// Maximum number of bytes between sender and disk at a kill: windows, queues and pending writes.
const UNDER_WAY: u64 = 25 * MIB;

/// Maximum number of bytes that are sent again because of a kill.
const AGAIN: u64 = 64 * MIB;

/// Maximum number of bytes that a sender reads in addition to the content: libraries, state,
/// read-ahead, and the distance from a checkpoint.
const ASIDE: u64 = 12 * MIB;

/// A receiver behind a relay gets the digests of this many bytes beyond those that it has verified.
const DIGESTS_AHEAD: u64 = 256 * MIB;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |value| value.parse().unwrap())
}

fn kills() -> u64 {
    setting("OCTOPII_KILLS", if seeds::is_soak() { 2 } else { 1 })
}

/// Returns the options of the sender in a run.
fn options(run: u64) -> &'static [&'static str] {
    if run.is_multiple_of(2) { &["--no-compress"] } else { &["--compress"] }
}

struct Scene {
    home: Home,
    addresses: Vec<String>,
    size: u64,
    rate: String,
    random: u64,
}

impl Scene {
    fn new(name: &str, receivers: usize) -> Self {
        let home = Home::new();
        let size = setting("OCTOPII_KILL_MIB", if kills() > 2 { 1024 } else { 96 }) * MIB;
        // Differs for each kill and each run.
        let random = u64::from(std::process::id()) ^ name.len() as u64;
        // Every second range of 64 KiB is compressible.
        let word = |n: u64| {
            if n >> 13 & 1 == 0 { (n ^ random).wrapping_mul(0x9e37_79b9_7f4a_7c15) } else { n }
        };
        let content =
            crate::words((size / 8).try_into().unwrap(), |n| word(u64::from(n)).to_le_bytes());
        std::fs::write(home.path().join("file"), content).unwrap();
        // The rate makes the transfer last a few seconds.
        let rate = (size / 3).to_string();
        let addresses = free_addresses(receivers).iter().map(ToString::to_string).collect();
        let scene = Self { home, addresses, size, rate, random };
        (0..receivers).for_each(|i| std::fs::create_dir(scene.inbox(i)).unwrap());
        scene
    }

    fn inbox(&self, i: usize) -> PathBuf {
        self.home.path().join(format!("in{i}"))
    }

    fn place(&self, i: usize) -> PathBuf {
        self.inbox(i).join("file")
    }

    fn receiver(&self, i: usize) -> Running {
        self.home.start(&["recv", &format!("in{i}"), "--bind", &self.addresses[i]])
    }

    fn sender(&self, more: &[&str]) -> Child {
        let args = [&["--json", "send", "file", "--limit-rate", &self.rate], more].concat();
        self.home
            .command(&args)
            .args(&self.addresses)
            .env("OCTOPII_LOG", "warn,octopii_transfer::fanout=debug")
            .env("NO_COLOR", "1")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    /// Returns a random number from `from` to `to`.
    fn between(&mut self, from: u64, to: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        from + (self.random >> 33) % (to - from)
    }

    /// Returns the position for a kill. More data than can be in transit is synced before it, and
    /// enough remains after it.
    fn point(&mut self) -> u64 {
        self.between(56 * MIB, self.size - 32 * MIB)
    }

    /// Returns the length of the partial file at receiver `i`.
    fn part(&self, i: usize) -> u64 {
        let entries = std::fs::read_dir(self.inbox(i)).unwrap().map(|entry| entry.unwrap().path());
        let parts =
            entries.filter(|path| path.extension().is_some_and(|extension| extension == "part"));
        parts
            .filter_map(|path| path.metadata().ok())
            .map(|metadata| metadata.len())
            .max()
            .unwrap_or(0)
    }

    /// Waits until receiver `i` has written this many bytes. Checks that the final name does not
    /// exist meanwhile.
    fn until(&self, i: usize, written: u64, sender: &mut Child) {
        // Each quarter has its own deadline, because the file can be large.
        for goal in (1..=4).map(|quarters| written * quarters / 4) {
            eventually_blocking(&format!("{goal} written bytes"), || {
                assert!(!self.place(i).exists(), "the incomplete file has its final name");
                assert_eq!(sender.try_wait().unwrap(), None, "the sender has ended");
                let found = self.part(i);
                if found >= goal { Ok(()) } else { Err(found) }
            });
        }
    }

    /// Checks that receiver `i` has the complete file and no other files.
    fn arrived(&self, i: usize) {
        let same = Command::new("cmp")
            .arg("file")
            .arg(self.place(i))
            .current_dir(self.home.path())
            .status();
        assert!(same.unwrap().success());
        let left: Vec<_> = std::fs::read_dir(self.inbox(i)).unwrap().collect();
        assert_eq!(left.len(), 1, "{left:?}");
    }

    /// Prepares the inboxes for the next run.
    fn clear(&self) {
        for i in 0..self.addresses.len() {
            for entry in std::fs::read_dir(self.inbox(i)).unwrap() {
                std::fs::remove_file(entry.unwrap().path()).unwrap();
            }
        }
    }
}

/// Waits for a process that prints little. Returns its output and the number of bytes that it read.
fn ended(child: Child) -> (Output, u64) {
    // The counters remain until the process is reaped, but only root can open them after its end.
    let counters = std::fs::File::open(format!("/proc/{}/io", child.id())).unwrap();
    let bytes_read = || -> u64 {
        std::io::Seek::rewind(&mut &counters).unwrap();
        let io = std::io::read_to_string(&counters).unwrap();
        io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    };
    while is_running(child.id()) {
        let goal = bytes_read() + (1 << 20);
        eventually_blocking("progress", || !is_running(child.id()) || bytes_read() > goal);
    }
    let read = bytes_read();
    (child.wait_with_output().unwrap(), read)
}

#[test]
fn after_sender_kill_the_next_one_resumes() {
    let mut scene = Scene::new("sender", 1);
    let mut receiver = scene.receiver(0);
    let mut most = 0;
    let runs = kills();
    for run in 0..runs {
        let mut sender = scene.sender(options(run));
        let at = scene.point();
        scene.until(0, at, &mut sender);
        sender.kill().unwrap();
        sender.wait().unwrap();
        let written = scene.part(0);
        assert!(!scene.place(0).exists());
        let (output, read) = ended(scene.sender(options(run)));
        let result: Value = serde_json::from_str(&succeeded(&output)).unwrap();
        scene.arrived(0);
        assert_eq!(receiver.line()["sha256"], result["sha256"]);
        let resumed = result["resumed"].as_u64().unwrap();
        assert!(resumed > 0);
        // This is the maximum number of bytes in transit. Some of them were still written.
        let again = (written + UNDER_WAY).saturating_sub(resumed);
        most = most.max(again);
        assert!(
            again <= AGAIN,
            "{again} bytes may have been sent again: {resumed} of {written} resumed"
        );
        // The sender must not read, and therefore not hash, the resumed part.
        assert!(read >= scene.size - resumed, "only {read} bytes were read");
        assert!(
            read <= scene.size - resumed + ASIDE,
            "{read} bytes read after {resumed} were resumed"
        );
        scene.clear();
    }
    println!("sender: {runs} kills, at most {} MiB may have been sent again", most / MIB);
}

#[test]
fn after_receiver_kill_the_sender_resumes() {
    let mut scene = Scene::new("receiver", 1);
    let mut receiver = scene.receiver(0);
    let mut most = 0;
    let runs = kills();
    for run in 0..runs {
        // With a single kill each, this test compresses and that of the sender does not.
        let mut sender = scene.sender(options(run + 1));
        let at = scene.point();
        scene.until(0, at, &mut sender);
        receiver.kill();
        let written = scene.part(0);
        assert!(!scene.place(0).exists());
        receiver = scene.receiver(0);
        let (output, read) = ended(sender);
        let result: Value = serde_json::from_str(&succeeded(&output)).unwrap();
        scene.arrived(0);
        assert_eq!(receiver.line()["sha256"], result["sha256"]);
        let again = result["resent"].as_u64().unwrap();
        most = most.max(again);
        assert!(again <= AGAIN, "{again} bytes were sent again after {written} had been written");
        assert!(again < written, "the transfer started from the beginning");
        assert!(read >= scene.size + again, "only {read} bytes were read");
        assert!(
            read <= scene.size + again + ASIDE,
            "{read} bytes read, {again} of them sent again"
        );
        scene.clear();
    }
    println!("receiver: {runs} kills, at most {} MiB were sent again", most / MIB);
}

/// Log of a sender about the suppliers of each receiver.
struct Supply {
    lines: Receiver<String>,
    /// First supplier of each receiver. `None` is the sender.
    from: BTreeMap<String, Option<String>>,
    all: Vec<String>,
}

impl Supply {
    fn of(log: ChildStderr) -> Self {
        let (tx, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(log).lines().try_for_each(|line| tx.send(line.unwrap()))
        });
        Self { lines, from: BTreeMap::new(), all: Vec::new() }
    }

    /// Returns the receivers in the order of the initial chain.
    fn chain(&mut self, receivers: usize) -> Vec<String> {
        while self.from.len() < receivers {
            let line = self.lines.recv_timeout(DEADLINE).unwrap();
            if let Some((peer, from, _)) = supplied(&line) {
                self.from.entry(peer).or_insert(from);
            }
            self.all.push(line);
        }
        let mut chain = Vec::new();
        while let Some((peer, _)) = self.from.iter().find(|(_, from)| from.as_ref() == chain.last())
        {
            chain.push(peer.clone());
        }
        chain
    }

    /// Reads the log until the sender ends.
    fn end(&mut self) {
        self.all.extend(self.lines.iter());
    }

    /// Returns whether the sender has replaced the relay of `peer`.
    fn has_taken_over(&self, peer: &str) -> bool {
        let takeover = format!("from the sender from now on peer={peer}");
        self.all.iter().any(|line| line.ends_with(&takeover))
    }

    /// Returns the bytes that `peer` had at the start of its last attempt.
    fn had(&self, peer: &str) -> u64 {
        let mut attempts = self.all.iter().filter_map(|line| supplied(line));
        attempts.rfind(|(other, ..)| other == peer).unwrap().2
    }
}

/// Parses a line such as `… is supplied by 127.0.0.1:1 peer=127.0.0.1:2 have=0`.
fn supplied(line: &str) -> Option<(String, Option<String>, u64)> {
    let (from, rest) = line.split_once("is supplied by ")?.1.split_once(" peer=")?;
    let (peer, have) = rest.split_once(" have=")?;
    Some((peer.to_owned(), (from != "the sender").then(|| from.to_owned()), have.parse().unwrap()))
}

/// Kills a relay in a chain of three receivers. Restarts it in every second run.
///
/// How much the relay has forwarded by then depends on the machine's load.
/// `relays_forward_blocks_before_they_have_all` checks that in virtual time.
#[test]
fn after_relay_kill_the_others_receive_everything() {
    let mut scene = Scene::new("the relay", 3);
    let mut receivers: Vec<_> = (0..3).map(|i| scene.receiver(i)).collect();
    let (mut most, mut longest) = (0, 0.0_f64);
    for run in 0..kills() {
        let is_restarted = run % 2 == 0;
        let mut sender = scene.sender(if is_restarted { &[] } else { &["--retries", "1"] });
        let mut supply = Supply::of(sender.stderr.take().unwrap());
        let chain = supply.chain(3);
        assert_eq!(chain.len(), 3, "{:?}", supply.from);
        // Kill either the middle receiver or the first one. Both are relays.
        let place = if run / 2 % 2 == 0 { 1 } else { 0 };
        let victim = scene.addresses.iter().position(|address| *address == chain[place]).unwrap();
        let at = scene.point();
        scene.until(victim, at, &mut sender);
        receivers[victim].kill();
        let written = scene.part(victim);
        assert!(!scene.place(victim).exists());
        if is_restarted {
            receivers[victim] = scene.receiver(victim);
        }
        let output = sender.wait_with_output().unwrap();
        supply.end();
        assert_eq!(output.status.success(), is_restarted, "{:#?}", supply.all);
        for line in stdout(&output).lines() {
            let result: Value = serde_json::from_str(line).unwrap();
            let i = scene.addresses.iter().position(|address| result["peer"] == **address).unwrap();
            let is_dead = i == victim && !is_restarted;
            assert_eq!(result["success"], !is_dead, "{result}");
            if is_dead {
                assert!(result["error"].is_string() && result["sha256"].is_null(), "{result}");
                assert!(!scene.place(i).exists());
                // The sender knows that the first receiver lacks blocks. Once the middle one has
                // all digests, it could finish with the blocks of its relay.
                let missing = scene.size - result["bytes"].as_u64().unwrap();
                let may_have_all_digests = place == 1 && missing <= DIGESTS_AHEAD;
                // A takeover stops the digests, unless all of them have been sent before it. The
                // kill can cause one too, so `lost_relay_is_bypassed` checks this in virtual time.
                let is_unknown = result["error"].as_str().unwrap().starts_with("it is unknown");
                let was_cut_short = supply.has_taken_over(&chain[place]) && !is_unknown;
                let code = if may_have_all_digests && !was_cut_short { 3 } else { 1 };
                assert_eq!(output.status.code(), Some(code), "{result} {:#?}", supply.all);
                continue;
            }
            assert_eq!(receivers[i].line()["sha256"], result["sha256"]);
            scene.arrived(i);
            if i != victim {
                assert_eq!(result["resent"], 0, "{result}");
                longest = longest.max(result["seconds"].as_f64().unwrap());
            }
        }
        assert_eq!(stdout(&output).lines().count(), 3);
        if is_restarted {
            let again = (written + UNDER_WAY).saturating_sub(supply.had(&scene.addresses[victim]));
            most = most.max(again);
            assert!(again <= AGAIN, "{again} bytes may have been sent again, of {written}");
        }
        scene.clear();
        if !is_restarted {
            receivers[victim] = scene.receiver(victim);
        }
    }
    println!(
        "relay: {} kills, at most {} MiB may have been sent again; the others had everything after {longest:.1} s",
        kills(),
        most / MIB
    );
}

/// Standard input cannot be read twice and has no known length.
#[test]
fn standard_input_is_sent_under_the_given_name() {
    let home = Home::new();
    let address = free_addresses(1)[0].to_string();
    let _receiver = home.start(&["recv", "in", "--bind", &address]);
    // More than the 40 blocks that the sender of a stream keeps in memory.
    let content = noise(42 << 20);
    std::fs::write(home.path().join("file"), &content).unwrap();
    let input = std::fs::File::open(home.path().join("file")).unwrap();

    let mut command = home.command(&["send", "--stdin", "from a pipe", &address]);
    succeeded(&command.stdin(input).output().unwrap());

    assert!(std::fs::read(home.path().join("in/from a pipe")).unwrap() == content);
}
