//! `octopii send --watch` with killed and stopped processes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use octopii_testkit::eventually_blocking;
use rustix::process::Signal;

use crate::{Home, Running, free_addresses, signal};

/// A directory that is kept in sync, and its copy.
struct Scene {
    home: Home,
    address: String,
}

/// A sender. Dropping it kills the process.
struct Sender(Child);

impl Drop for Sender {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Scene {
    fn new() -> Self {
        let home = Home::new();
        for dir in ["site/a", "site/b", "in"] {
            fs::create_dir_all(home.path().join(dir)).unwrap();
        }
        Self { home, address: free_addresses(1)[0].to_string() }
    }

    fn receiver(&self) -> Running {
        self.home.start(&["recv", "in", "--bind", &self.address, "--delete"])
    }

    fn sender(&self) -> Sender {
        let args = ["send", "site", &self.address, "--watch", "--delete", "--exclude", "*.tmp"];
        Sender(self.home.command(&args).stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap())
    }

    fn put(&self, path: &str, content: &str) {
        fs::write(self.home.path().join("site").join(path), content).unwrap();
    }

    /// Waits until the copy has the same files.
    fn until_equal(&self) {
        let (source, copy) = (self.home.path().join("site"), self.home.path().join("in/site"));
        let expected = read(&source);
        eventually_blocking("the copy is equal", || {
            let found = read(&copy);
            if found == expected { Ok(()) } else { Err(found) }
        });
    }
}

/// Returns the files below `dir`, without temporary ones.
fn read(dir: &Path) -> BTreeMap<PathBuf, String> {
    let (mut files, mut todo) = (BTreeMap::new(), vec![dir.to_owned()]);
    while let Some(at) = todo.pop() {
        for path in fs::read_dir(at).into_iter().flatten().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                todo.push(path);
            } else if path.extension().is_none_or(|extension| extension != "tmp") {
                let content = fs::read_to_string(&path).unwrap_or_default();
                files.insert(path.strip_prefix(dir).unwrap().to_owned(), content);
            }
        }
    }
    files
}

#[test]
fn changes_during_a_restart_arrive() {
    let scene = Scene::new();
    let mut receiver = scene.receiver();
    let sender = scene.sender();
    scene.put("a/1", "1");
    scene.put("a/here.tmp", "");
    scene.until_equal();
    fs::write(scene.home.path().join("in/site/a/there.tmp"), "").unwrap();
    drop(sender);
    fs::remove_file(scene.home.path().join("site/a/1")).unwrap();
    scene.put("b/2", "2");
    let _sender = scene.sender();
    scene.until_equal();
    receiver.kill();
    scene.put("b/2", "changed");
    scene.put("a/3", "3");
    let _receiver = scene.receiver();
    scene.until_equal();
    assert!(!scene.home.path().join("in/site/a/here.tmp").exists());
    assert!(scene.home.path().join("in/site/a/there.tmp").exists());
}

/// While the sender is stopped, the kernel drops the events that its queue cannot hold.
#[test]
fn changes_with_lost_events_arrive() {
    let scene = Scene::new();
    let _receiver = scene.receiver();
    let sender = scene.sender();
    scene.put("a/1", "1");
    scene.until_equal();
    let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
    signal(sender.0.id(), Signal::STOP);
    let file = scene.home.path().join("site/a/file");
    for _ in 0..limit.trim().parse::<usize>().unwrap() / 2 + 1 {
        fs::write(&file, "").unwrap();
        fs::remove_file(&file).unwrap();
    }
    scene.put("b/late", "late");
    signal(sender.0.id(), Signal::CONT);
    scene.until_equal();
}
