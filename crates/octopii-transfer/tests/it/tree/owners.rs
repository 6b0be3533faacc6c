//! The record of a directory's source: the same command updates the same directory, and no other
//! one does.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{Digest, Existing, TransferError, TransferOptions, TreeInbox, TreeReport};
use octopii_vfs::{FileHandle, OpenMode, RealVfs, Vfs, VfsLayer};

use super::limited_dir::Limited;
use super::{counts, put, read_tree};
use crate::nodes::{Node, names, operators_endpoint, quick};
use crate::sending::{Adjust, Sending, tree_plan};

/// Returns the place beside the directory "tree", in which version 0.1.0 has stored its files.
fn beside(b: &Node) -> PathBuf {
    b.inbox().join(".octopii-trees").join(&Digest::of(b"tree").to_string()[..32])
}

fn with_state(id: u64, vfs: Arc<dyn Vfs>, state: &Path) -> Node {
    Node::with(id, vfs, TransferOptions { state_dir: Some(state.to_owned()), ..quick() })
}

async fn mirror(a: &Node, path: &Path, b: &Node) -> Result<TreeReport, TransferError> {
    a.transfer.send_tree(b.addr(), path, tree_plan("tree").with(|it| it.set_delete(true))).await
}

/// Each transfer has a new receiver with another id.
#[simulated]
async fn record_survives_a_restart_with_and_without_state() {
    let (a, home) = (Node::new(1), tempfile::tempdir().unwrap());
    put(&a.tree(), "f", b"x");
    put(home.path(), "file", b"");
    let states = [Some(home.path().join("state")), Some(home.path().join("file/unusable")), None];
    for (n, state_dir) in states.into_iter().enumerate() {
        let inbox = home.path().join(format!("inbox{n}"));
        for id in [2, 3] {
            let b = Node::with(
                id,
                RealVfs::shared(),
                TransferOptions { state_dir: state_dir.clone(), ..quick() },
            );
            b.transfer.receive_trees("tree", TreeInbox::new(&inbox).delete(true));
            assert_eq!(mirror(&a, &a.tree(), &b).await.unwrap().unchanged, id - 2, "{state_dir:?}");
            assert_eq!(
                (names(&inbox), read_tree(&inbox.join("tree"))),
                (vec!["tree".into()], read_tree(&a.tree()))
            );
        }
        let note = RealVfs.open_dir(&inbox).unwrap().note(Path::new("tree")).unwrap();
        assert_eq!(note.is_some(), n > 0);
    }
}

#[simulated]
async fn record_follows_a_moved_parent() {
    let (a, state) = (Node::new(1), tempfile::tempdir().unwrap());
    let b = with_state(2, RealVfs::shared(), state.path());
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "f", b"x");
    a.send_tree(&b).await.unwrap();
    fs::rename(b.inbox(), b.dir.path().join("moved")).unwrap();
    // A new directory with the old path does not show that the tree was deleted.
    fs::create_dir(b.inbox()).unwrap();
    b.transfer.sweep().await;
    b.transfer.receive_trees("tree", TreeInbox::new(b.dir.path().join("moved")));
    assert_eq!(a.send_tree(&b).await.unwrap().name, Path::new("tree"));
}

/// Returns the number of owner records and of comparisons.
fn count_records(state: &Path) -> [usize; 2] {
    ["directories", "compared"].map(|dir| names(&state.join(dir)).len())
}

/// Makes the known locations `days` old, and adds 512 newer ones of deleted directories.
fn add_later_jobs(state: &Path, inbox: &Path, days: u64) {
    let index = state.join("locations").join(&names(&state.join("locations"))[0]);
    let now = std::time::SystemTime::now();
    let age = |days: u64| std::time::Duration::from_secs(days * 24 * 3600);
    let mut parent = Vec::new();
    for name in names(&index) {
        parent = fs::read(index.join(&name)).unwrap()[..16].to_vec();
        fs::File::open(index.join(name)).unwrap().set_modified(now - age(days + 1)).unwrap();
    }
    for job in 0..512 {
        let path = inbox.join(format!("job{job}")).into_os_string().into_encoded_bytes();
        let file = index.join(job.to_string());
        fs::write(&file, [parent.clone(), path].concat()).unwrap();
        fs::File::open(file).unwrap().set_modified(now - age(days)).unwrap();
    }
}

#[simulated]
async fn only_the_records_of_the_latest_deleted_directories_stay() {
    let (a, state) = (Node::new(1), tempfile::tempdir().unwrap());
    let b = with_state(2, RealVfs::shared(), state.path());
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "f", b"x");
    let send = async |name: &str| {
        let plan = tree_plan("tree").with(|it| it.set_name(Some(name.to_owned())));
        a.transfer.send_tree(b.addr(), &a.tree(), plan).await.unwrap()
    };
    for name in ["kept", "deleted"] {
        send(name).await;
    }

    fs::remove_dir_all(b.inbox().join("deleted")).unwrap();
    fs::rename(b.inbox().join("kept"), b.inbox().join("aside")).unwrap();
    b.transfer.sweep().await;
    assert_eq!(count_records(state.path()), [2; 2]);

    fs::rename(b.inbox().join("aside"), b.inbox().join("kept")).unwrap();
    add_later_jobs(state.path(), &b.inbox().canonicalize().unwrap(), 100);
    let restarted = with_state(3, RealVfs::shared(), state.path());
    restarted.transfer.receive_trees("tree", TreeInbox::new(b.inbox()));
    eventually("the sweep at the start", async || count_records(state.path()) == [1; 2]).await;
    assert_eq!(send("kept").await.unchanged, 1);
}

#[simulated]
async fn records_stay_for_90_days_without_their_parent() {
    for (days, records) in [(80, 1), (100, 0)] {
        let (a, state) = (Node::new(1), tempfile::tempdir().unwrap());
        let b = with_state(2, RealVfs::shared(), state.path());
        b.transfer.defer_sweeps();
        b.open_trees(|inbox| inbox);
        put(&a.tree(), "f", b"x");
        a.send_tree(&b).await.unwrap();

        add_later_jobs(state.path(), &b.inbox().canonicalize().unwrap(), days);
        fs::rename(b.inbox(), b.dir.path().join("moved")).unwrap();
        b.transfer.sweep().await;
        assert_eq!(count_records(state.path()), [records; 2], "{days}");
    }
}

/// The file system can give the new directory the inode of the removed one.
#[simulated]
async fn replaced_directory_is_not_updated() {
    let (a, state) = (Node::new(1), tempfile::tempdir().unwrap());
    let b = with_state(2, RealVfs::shared(), state.path()).on_disk();
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "f", b"theirs");
    a.send_tree(&b).await.unwrap();
    fs::remove_dir_all(b.inbox().join("tree")).unwrap();
    put(&b.inbox(), "tree/f", b"mine");
    assert_eq!(a.send_tree(&b).await.unwrap().name, Path::new("tree (1)"));
    assert_eq!(fs::read(b.inbox().join("tree/f")).unwrap(), b"mine");
}

#[simulated]
async fn switched_link_updates_the_same_directory() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    let current = a.dir.path().join("current");
    for release in ["one", "two"] {
        put(&a.dir.path().join(release), release, b"");
        let _ = fs::remove_file(&current);
        symlink(release, &current).unwrap();
        mirror(&a, &current, &b).await.unwrap();
        assert_eq!(names(&b.inbox().join("current")), [release]);
    }
    // The same name from another path is another source.
    put(&a.dir.path().join("other/current"), "three", b"");
    let error = mirror(&a, &a.dir.path().join("other/current"), &b).await.unwrap_err();
    assert!(error.to_string().contains("it came from another source"), "{error}");
    assert_eq!(names(&b.inbox()), ["current"]);
}

#[simulated]
async fn directory_belongs_to_the_source_that_has_replaced_it() {
    let (first, second, b) = (Node::new(1), Node::new(3), Node::new(2));
    b.open_trees(|inbox| inbox.existing(Existing::Replace).delete(true));
    for (sender, name) in [(&first, "first"), (&second, "second")] {
        put(&sender.tree(), name, b"");
        mirror(sender, &sender.tree(), &b).await.unwrap();
    }
    b.open_trees(|inbox| inbox.delete(true));
    let error = mirror(&first, &first.tree(), &b).await.unwrap_err();
    assert!(error.to_string().contains("it came from another"), "{error}");
    assert_eq!(mirror(&second, &second.tree(), &b).await.unwrap().unchanged, 1);
}

/// A machine with the machine id in this file.
#[derive(Debug)]
struct Machine(PathBuf);

impl VfsLayer for Machine {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> std::io::Result<FileHandle> {
        Vfs::open(&RealVfs, if path == Path::new("/etc/machine-id") { &self.0 } else { path }, mode)
    }
}

/// All senders have the same node id and path.
#[simulated]
async fn other_machine_does_not_update() {
    let (b, home) = (Node::new(2), tempfile::tempdir().unwrap());
    b.open_trees(|inbox| inbox.delete(true));
    let source = home.path().join("tree");
    let send = async |machine: &str, state: &str| {
        put(home.path(), "id", machine.as_bytes());
        let a = with_state(1, Arc::new(Machine(home.path().join("id"))), &home.path().join(state));
        mirror(&a, &source, &b).await.map_err(|e| e.to_string())
    };
    put(&source, "first", b"");
    send("a", "state").await.unwrap();
    assert!(send("b", "state").await.unwrap_err().contains("it came from another machine"));
    // The very same directory, from a node with a new state directory.
    send("a", "new").await.unwrap();
    // A container with the same machine id.
    fs::rename(&source, home.path().join("away")).unwrap();
    put(&source, "second", b"");
    assert!(send("a", "container").await.unwrap_err().contains("it came from another machine"));
    assert_eq!(
        (names(&b.inbox()), names(&b.inbox().join("tree"))),
        (vec!["tree".into()], vec!["first".into()])
    );
    // A new checkout on the first machine.
    assert_eq!(send("a", "new").await.unwrap().removed, 1);
}

/// This file system has no creation times, and new inodes after each mount.
#[simulated]
async fn directory_is_recognized_by_its_content_after_a_new_mount() {
    let (a, vfs) = (Node::new(1), Limited::default());
    // Without a state directory and without notes, the record is beside the directory.
    let b = Node::with(2, Arc::new(vfs.clone()), quick());
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "f", b"x");
    a.send_tree(&b).await.unwrap();
    vfs.inode_offset.store(1 << 40, Ordering::Relaxed);
    put(&b.inbox(), "tree/extra", b"");
    assert_eq!(mirror(&a, &a.tree(), &b).await.unwrap().removed, 1);
    assert_eq!(b.hidden(true), [".octopii-trees", &Digest::of(b"tree").to_string()[..32], "owner"]);
    vfs.inode_offset.store(2 << 40, Ordering::Relaxed);
    fs::remove_dir_all(b.inbox().join("tree")).unwrap();
    put(&b.inbox(), "tree/f", b"mine");
    assert_eq!(a.send_tree(&b).await.unwrap().name, Path::new("tree (1)"));
}

/// `octopii send /srv/tree` of 6830065 has caused this record. Only the creation time is that of
/// this directory: the inode is another one, as after a new mount.
#[simulated]
async fn record_of_6830065_matches_and_moves_into_the_state() {
    let (a, state) =
        (Node::on(operators_endpoint(1), RealVfs::shared(), quick()), tempfile::tempdir().unwrap());
    let b = with_state(2, RealVfs::shared(), state.path());
    put(&a.tree(), "new", b"");
    put(&b.inbox(), "tree/a", b"a");
    let found = fs::metadata(b.inbox().join("tree")).unwrap();
    let created = found.created().unwrap().duration_since(UNIX_EPOCH).unwrap();
    let mut record = include_bytes!("../../fixtures/owner-6830065").to_vec();
    assert_ne!(record[2..10], found.ino().to_le_bytes());
    record[10..18].copy_from_slice(&created.as_secs().to_le_bytes());
    record[18..22].copy_from_slice(&created.subsec_nanos().to_le_bytes());
    put(&beside(&b), "lock", b"");
    put(&beside(&b), ".octopii-00000000000000000000000000000007.part", b"partial");
    b.open_trees(|inbox| inbox.delete(true));
    let source = Some("this machine's /srv/tree".to_owned());
    let options = tree_plan("tree").with(|it| it.set_delete(true).set_source_id(source));
    let send = || a.transfer.send_tree(b.addr(), a.tree(), options.clone());

    let mut earlier = record.clone();
    earlier[18] ^= 1;
    put(&beside(&b), "owner", &earlier);
    assert!(send().await.is_err(), "another creation time is another directory");
    put(&beside(&b), "owner", &record);
    assert_eq!(send().await.unwrap().removed, 1);
    assert_eq!(names(&b.inbox()), ["tree"]);
    assert_eq!(counts(&send().await.unwrap()), (0, 1, 1, 0));
}

/// Receivers of 6830065 have recorded these digests.
#[simulated]
async fn sources_are_those_of_6830065() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let path = a.tree().canonicalize().unwrap().display().to_string();
    let texts = [
        format!("octopii tree at \x01\0\0\0\0\0\0\0{path}"),
        format!("octopii tree of this machine's {path}"),
    ];
    for (text, is_temporary) in texts.into_iter().zip([false, true]) {
        let mut request = tree_plan("tree");
        request.set_temporary_node_id(is_temporary);
        a.transfer.send_tree(b.addr(), a.tree(), request).await.unwrap();
        let record =
            RealVfs.open_dir(&b.inbox()).unwrap().note(Path::new("tree")).unwrap().unwrap();
        assert_eq!(record[22..54], Digest::of(text.as_bytes()).0);
    }
}

#[simulated]
async fn longest_name_gets_a_number_too() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let name = format!("{}x", "\u{e9}".repeat(127));
    for (parent, expected) in [("1", name.clone()), ("2", format!("{} (1)", "\u{e9}".repeat(125)))]
    {
        let source = a.dir.path().join(parent).join(&name);
        put(&source, "f", b"");
        let report = a.transfer.send_tree(b.addr(), source, tree_plan("tree")).await.unwrap();
        assert_eq!(report.name, Path::new(&expected));
    }
}

/// Counts the records of owners that a receiver opens.
#[derive(Debug, Default)]
struct Counting(std::sync::atomic::AtomicUsize);

impl VfsLayer for Counting {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> std::io::Result<FileHandle> {
        self.0.fetch_add(usize::from(path.ends_with("owner")), Ordering::Relaxed);
        RealVfs.open(path, mode)
    }
}

#[simulated]
async fn numbered_directories_of_other_sources_are_not_examined() {
    let (a, state, vfs) =
        (Node::new(1), tempfile::tempdir().unwrap(), Arc::new(Counting::default()));
    let b = with_state(2, Arc::clone(&vfs) as Arc<dyn Vfs>, state.path());
    let _trees = b.open_trees(|inbox| inbox);
    let send = async |n: usize| {
        let source = a.dir.path().join(format!("{n}/conf"));
        put(&source, "f", n.to_string().as_bytes());
        let report = a.transfer.send_tree(b.addr(), source, tree_plan("tree")).await.unwrap();
        assert_eq!(
            report.name,
            PathBuf::from(if n == 0 { "conf".to_owned() } else { format!("conf ({n})") })
        );
        vfs.0.swap(0, Ordering::Relaxed)
    };
    let mut opened = Vec::new();
    for n in (0..20).chain([2, 19]) {
        opened.push(send(n).await);
    }
    assert_eq!((opened[2], opened[20]), (opened[19], opened[21]), "{opened:?}");
    // Without the index, a source still finds its copy.
    fs::remove_dir_all(state.path().join("numbers")).unwrap();
    send(10).await;
}
