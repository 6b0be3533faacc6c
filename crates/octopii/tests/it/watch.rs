//! Directories that are kept in sync.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use octopii::transfer::{INBOX, TreeInbox, Watch, WatchEvent};
use octopii::{Config, OctopiiNode, OctopiiRuntime, TransferError};
use octopii_testkit::eventually;
use tempfile::tempdir;
use tokio::time::timeout;

use crate::config;

const LIMIT: Duration = Duration::from_secs(60);

/// Returns the path, the modification time and the content of each file and directory below `root`.
fn read_tree(root: &Path) -> BTreeMap<PathBuf, (SystemTime, Option<Vec<u8>>)> {
    let (mut tree, mut todo) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(path) = todo.pop() {
        // Files can vanish while a test writes.
        let Ok(modified) = fs::metadata(root.join(&path)).and_then(|metadata| metadata.modified())
        else {
            continue;
        };
        let entries = fs::read_dir(root.join(&path)).into_iter().flatten().flatten();
        todo.extend(entries.map(|entry| path.join(entry.file_name())));
        tree.insert(path.clone(), (modified, fs::read(root.join(&path)).ok()));
    }
    tree
}

/// Starts a node that lets others remove files.
async fn receiver(config: Config, runtime: &OctopiiRuntime) -> OctopiiNode {
    let inbox = TreeInbox::new(config.data_dir.join("inbox")).delete(true);
    OctopiiNode::builder(config).receive_trees(INBOX, inbox).start(runtime).await.unwrap()
}

async fn next(watch: &mut Watch) -> WatchEvent {
    timeout(LIMIT, watch.next()).await.unwrap().unwrap()
}

/// Waits until each copy is equal to `source`. A change of directory times alone causes no event.
async fn until_equal(watch: &mut Watch, source: &Path, copies: &[PathBuf]) {
    let are_equal = || copies.iter().all(|copy| read_tree(copy) == read_tree(source));
    let reading = async { while watch.next().await.is_some() {} };
    tokio::select! {
        () = eventually("the copies equal the source", async || are_equal()) => {}
        () = reading => panic!("the watch has ended"),
    }
}

/// Creates, writes, renames and removes files and directories, like a build.
fn build(root: &Path) {
    let mut random = 1_u64;
    let mut below = |limit: u64| {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % limit
    };
    for step in 0..1000 {
        let dir = root.join(format!("{}/{}", below(4), below(4)));
        let file = dir.join(below(6).to_string());
        // Many of these calls fail, because the files and directories do not exist.
        let _ = match below(12) {
            0 => fs::remove_dir_all(dir.parent().unwrap()),
            1 => fs::remove_dir_all(&dir),
            2 | 3 => fs::rename(&dir, root.join(format!("{}/{}", below(4), below(4)))),
            4 => fs::rename(dir.parent().unwrap(), root.join(below(4).to_string())),
            5 => fs::remove_file(&file),
            6 => fs::rename(&file, dir.join(below(6).to_string())),
            _ => fs::create_dir_all(&dir).and_then(|()| fs::write(&file, step.to_string())),
        };
        std::thread::sleep(Duration::from_micros(below(1500)));
    }
    fs::write(root.join("last"), "").unwrap();
}

#[test]
fn copies_equal_the_source_after_a_build() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = receiver(config(home.path(), "b"), &runtime).await;
        let c = receiver(config(home.path(), "c"), &runtime).await;
        let site = home.path().join("site");
        fs::create_dir(&site).unwrap();
        let copies = [b.inbox_dir().join("site"), c.inbox_dir().join("site")];
        let peers = [b.local_addr(), c.local_addr()];
        let mut watch = a.transfer_to_all(&site, peers).delete().force().watch().unwrap();
        let writing = site.clone();
        let writer = std::thread::spawn(move || build(&writing));
        let mut states = BTreeMap::new();
        while !site.join("last").exists()
            || states.len() < peers.len()
            || states.values().any(|in_step| !in_step)
        {
            match next(&mut watch).await {
                WatchEvent::Sent { peer, in_step, .. } => states.insert(peer.to_string(), in_step),
                event => panic!("{event:?}"),
            };
        }
        writer.join().unwrap();
        until_equal(&mut watch, &site, &copies).await;
    });
}

/// Reproducible builds give all versions of a file the same time.
#[test]
fn changes_with_equal_size_and_time_arrive() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = receiver(config(home.path(), "b"), &runtime).await;
        let write = |path: &str, content: &str| {
            let path = home.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            fs::File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        };
        ["site/version", "site/d/version"].iter().for_each(|path| write(path, "1"));
        ["next/version", "next/d/version"].iter().for_each(|path| write(path, "2"));
        let (site, copy) = (home.path().join("site"), [b.inbox_dir().join("site")]);
        let mut watch = a.transfer(&site, b.local_addr()).watch().unwrap();
        until_equal(&mut watch, &site, &copy).await;
        fs::rename(home.path().join("next/version"), site.join("version")).unwrap();
        until_equal(&mut watch, &site, &copy).await;
        fs::rename(site.join("d"), home.path().join("old")).unwrap();
        fs::rename(home.path().join("next/d"), site.join("d")).unwrap();
        until_equal(&mut watch, &site, &copy).await;
    });
}

#[test]
fn restarted_peer_receives_missed_changes() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b =
            receiver(Config { bind: crate::free_address(), ..config(home.path(), "b") }, &runtime)
                .await;
        let (site, addr) = (home.path().join("site"), b.local_addr());
        fs::create_dir_all(site.join("d")).unwrap();
        fs::write(site.join("d/old"), "old").unwrap();
        let copy = [b.inbox_dir().join("site")];
        let mut watch = a.transfer(&site, addr).delete().watch().unwrap();
        until_equal(&mut watch, &site, &copy).await;
        b.shutdown().await;
        drop(b);
        while !matches!(next(&mut watch).await, WatchEvent::Interrupted { .. }) {}
        fs::remove_file(site.join("d/old")).unwrap();
        fs::write(site.join("d/new"), "new").unwrap();
        let _b = receiver(Config { bind: addr, ..config(home.path(), "b") }, &runtime).await;
        until_equal(&mut watch, &site, &copy).await;
    });
}

/// The source has no files for a moment. The peer must not remove its own because of that.
#[test]
fn replaced_directory_is_followed() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = receiver(config(home.path(), "b"), &runtime).await;
        let (site, copy) = (home.path().join("site"), [b.inbox_dir().join("site")]);
        fs::create_dir(&site).unwrap();
        fs::write(site.join("old"), "old").unwrap();
        let mut watch = a.transfer(&site, b.local_addr()).delete().watch().unwrap();
        until_equal(&mut watch, &site, &copy).await;
        fs::rename(&site, home.path().join("away")).unwrap();
        while !matches!(next(&mut watch).await, WatchEvent::Unwatched { .. }) {}
        assert!(copy[0].join("old").exists());
        fs::create_dir(&site).unwrap();
        fs::write(site.join("new"), "new").unwrap();
        until_equal(&mut watch, &site, &copy).await;
        fs::write(site.join("newer"), "newer").unwrap();
        until_equal(&mut watch, &site, &copy).await;
        let error = a.transfer(b"x".to_vec(), b.local_addr()).watch().unwrap_err();
        assert!(matches!(error, TransferError::InvalidOptions(_)), "{error}");
    });
}

/// Both versions have the same size and time, and the deployment deletes the first one at once.
#[test]
fn link_with_a_new_target_is_followed() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = receiver(config(home.path(), "b"), &runtime).await;
        let at = |path: &str| home.path().join(path);
        for version in ["v1", "v2"] {
            let page = at(version).join("page");
            fs::create_dir(at(version)).and_then(|()| fs::write(&page, version)).unwrap();
            fs::File::open(page).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        let (current, copy) = (at("current"), [b.inbox_dir().join("current")]);
        symlink("v1", &current).unwrap();
        let mut watch = a.transfer(&current, b.local_addr()).delete().watch().unwrap();
        until_equal(&mut watch, &current, &copy).await;

        symlink("v2", at("next")).and_then(|()| fs::rename(at("next"), &current)).unwrap();
        fs::remove_dir_all(at("v1")).unwrap();
        until_equal(&mut watch, &current, &copy).await;
        fs::write(at("v2/later"), "").unwrap();
        until_equal(&mut watch, &current, &copy).await;
    });
}

#[test]
fn peer_is_not_in_step_while_an_entry_fails() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = receiver(config(home.path(), "b"), &runtime).await;
        let site = home.path().join("site");
        for dir in ["bad", "good"] {
            fs::create_dir_all(site.join(dir)).unwrap();
        }
        // The receiver is not privileged, and refuses this link.
        symlink("/outside", site.join("bad/link")).unwrap();
        let mut watch = a.transfer(&site, b.local_addr()).watch().unwrap();
        let mut next_transfer = async || match next(&mut watch).await {
            WatchEvent::Sent { report, in_step, .. } => (report.stored, in_step),
            event => panic!("{event:?}"),
        };
        assert_eq!(next_transfer().await, (0, false));

        // This transfer need not read the directory of the link.
        fs::write(home.path().join("new"), "").unwrap();
        fs::rename(home.path().join("new"), site.join("good/new")).unwrap();
        assert_eq!(next_transfer().await, (1, false));

        fs::remove_file(site.join("bad/link")).unwrap();
        while !next_transfer().await.1 {}
    });
}
