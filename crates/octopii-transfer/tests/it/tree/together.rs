//! Small directories that one sender stores at the same time, and the syncs that they cost.
//!
//! Transfers share their syncs only on real threads.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Barrier};

use futures_util::future::join_all;
use octopii_testkit::simulated;
use octopii_transfer::{
    Digest, Existing, ReceivedTree, Refusal, TransferError, TransferOptions, TreeDestination,
    TreeInbox, TreeOffer, TreePolicy, TreeReport,
};
use octopii_vfs::sim::{Operation, SimDisk, Survivors};
use octopii_vfs::{DirHandle, DirLayer, Timestamp, Vfs, VfsDir, VfsLayer};

use super::put;
use crate::nodes::{Node, quick};
use crate::sending::{Sending, tree_plan};

const FILES: [&str; 2] = ["a", "sub/b"];

/// Accepts no directory before all have been offered, so that they overlap on a busy machine too.
struct Together(Barrier);

impl TreePolicy for Together {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        self.0.wait();
        let to = TreeDestination::new("/inbox", &offer.name);
        Ok(TreeDestination { existing: Existing::Replace, ..to })
    }

    fn received(&self, _: ReceivedTree) {}
}

/// Gives a simulated disk the creation times that most real ones have.
#[derive(Debug)]
struct WithCreationTimes<T>(T);

impl VfsLayer for WithCreationTimes<Arc<dyn Vfs>> {
    fn inner(&self) -> &dyn Vfs {
        &*self.0
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(WithCreationTimes(self.0.open_dir(path)?)))
    }
}

impl DirLayer for WithCreationTimes<DirHandle> {
    fn inner(&self) -> &dyn VfsDir {
        &*self.0
    }

    fn created(&self, path: &Path) -> io::Result<Option<Timestamp>> {
        let (_, inode) = self.0.attributes(path)?.id;
        Ok(Some(Timestamp::from_nanos(i128::from(inode) + 1)))
    }
}

struct Projects {
    sender: Node,
    receiver: Node,
    disk: SimDisk,
    names: Vec<String>,
}

/// The files of a disk.
struct Stored(BTreeMap<PathBuf, Vec<u8>>);

impl Projects {
    fn new(count: usize) -> Self {
        let disk = SimDisk::with_dir("/inbox");
        let state_dir = Some("/state".into());
        let options = TransferOptions { max_incoming: 128, state_dir, ..quick() };
        let receiver = Node::with(2, Arc::new(WithCreationTimes(disk.vfs())), options);
        receiver.transfer.resume_by_destination();
        receiver.transfer.receive_trees("tree", Together(Barrier::new(count)));

        let sender = Node::new(1);
        let names: Vec<_> = (0..count).map(|n| format!("d{n}")).collect();
        for name in &names {
            for file in FILES {
                put(&sender.tree().join(name), file, name.as_bytes());
            }
        }
        Self { sender, receiver, disk, names }
    }

    async fn send(&self, name: &str) -> Result<TreeReport, TransferError> {
        let source = self.sender.tree().join(name);
        self.sender.transfer.send_tree(self.receiver.addr(), source, tree_plan("tree")).await
    }

    /// Sends all directories, and checks that each is durable when its sender hears so. Returns the
    /// number of syncs.
    async fn send_all(&self) -> u64 {
        let before = self.syncs();
        let send = async |name: &String| {
            assert!(self.send(name).await.unwrap().is_complete());
            self.durable()
        };
        let durable = join_all(self.names.iter().map(send)).await;
        for (name, stored) in self.names.iter().zip(durable) {
            assert!(stored.has_content(name), "{name}");
            assert_eq!(stored.is_recorded_complete(name), Some(true), "{name}");
        }
        self.syncs() - before
    }

    fn syncs(&self) -> u64 {
        let kinds = [Operation::SyncData, Operation::SyncDir, Operation::SyncFileSystem];
        kinds.map(|kind| self.disk.calls_of(kind)).iter().sum()
    }

    fn durable(&self) -> Stored {
        Stored::of(&self.disk.after_crash(Survivors::Nothing))
    }
}

impl Stored {
    fn of(disk: &SimDisk) -> Self {
        Self(disk.contents().into_iter().collect())
    }

    fn has_content(&self, name: &str) -> bool {
        let content = |file| self.0.get(&Path::new("/inbox").join(name).join(file));
        FILES.into_iter().all(|file| content(file).is_some_and(|it| it == name.as_bytes()))
    }

    fn has_any_file(&self, name: &str) -> bool {
        self.0.keys().any(|path| path.starts_with(Path::new("/inbox").join(name)))
    }

    fn record(&self, name: &str) -> Option<&Vec<u8>> {
        let hash = |text: &str| Digest::of(text.as_bytes()).to_string()[..32].to_owned();
        let path = format!("/state/directories/{}/{}/owner", hash(name), hash("/inbox"));
        self.0.get(Path::new(&path)).filter(|record| record.first() == Some(&3))
    }

    /// Returns `None` without a record.
    fn is_recorded_complete(&self, name: &str) -> Option<bool> {
        self.record(name).map(|record| record[1] & 1 == 1)
    }
}

/// One new directory takes nine syncs by itself. All together take about as many, unless a busy
/// machine splits the rounds.
#[tokio::test(flavor = "multi_thread")]
async fn directories_share_their_syncs() {
    let projects = Projects::new(40);
    let syncs = projects.send_all().await;
    assert!(syncs <= 3 * 40, "{syncs} syncs");
}

#[test]
fn more_directories_than_threads_arrive() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).max_blocking_threads(64).enable_all().build().unwrap();
    runtime.block_on(async {
        let projects = Projects::new(100);
        projects.receiver.transfer.receive_trees("tree", TreeInbox::new("/inbox"));
        projects.send_all().await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn power_cut_leaves_no_file_without_its_owner() {
    let projects = Projects::new(4);
    projects.disk.record();
    projects.send_all().await;

    for (seed, moment) in (0..).zip(projects.disk.take_moments()) {
        let stored = Stored::of(&moment.after_kill().after_crash(Survivors::Random(seed)));
        for name in &projects.names {
            match stored.is_recorded_complete(name) {
                None => assert!(!stored.has_any_file(name), "{name} at moment {seed}"),
                Some(true) => assert!(stored.has_content(name), "{name} at moment {seed}"),
                Some(false) => {}
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_shared_sync_is_never_acknowledged() {
    for nth in 1..=2 {
        let projects = Projects::new(8);
        projects.disk.fail_nth(Operation::SyncFileSystem, nth);
        let sent = join_all(projects.names.iter().map(|name| projects.send(name))).await;
        assert!(sent.iter().any(Result::is_err));

        let stored = projects.durable();
        for (name, sent) in projects.names.iter().zip(sent) {
            assert!(sent.is_err() || stored.has_content(name), "{name}");
        }
    }
}

#[simulated]
async fn record_is_rewritten_only_around_a_change() {
    let projects = Projects::new(1);
    projects.send_all().await;
    let record = projects.durable().record("d0").cloned();
    assert_eq!(projects.send_all().await, 1);
    assert_eq!(projects.durable().record("d0").cloned(), record);

    put(&projects.sender.tree(), "d0/new", b"");
    projects.disk.fail_nth(Operation::SyncFileSystem, 1);
    projects.send("d0").await.unwrap_err();
    assert_eq!(projects.durable().is_recorded_complete("d0"), Some(false));
    projects.send_all().await;
}

/// The default policy gives a directory a numbered name unless a record shows that it may continue.
#[simulated]
async fn directory_continues_after_a_power_cut_at_any_moment() {
    let sender = Node::new(1);
    for file in FILES {
        put(&sender.tree(), file, b"tree");
    }

    for (has_state, has_creation_times) in [(true, true), (true, false), (false, false)] {
        let send = async |disk: &SimDisk| {
            let mut vfs = disk.vfs();
            if has_creation_times {
                vfs = Arc::new(WithCreationTimes(vfs));
            }
            let state_dir = has_state.then(|| "/state".into());
            let receiver = Node::with(2, vfs, TransferOptions { state_dir, ..quick() });
            receiver.transfer.receive_trees("tree", TreeInbox::new("/inbox"));
            sender.send_tree(&receiver).await.unwrap()
        };
        let disk = SimDisk::with_dir("/inbox");
        disk.record();
        send(&disk).await;

        for (seed, moment) in (0..).zip(disk.take_moments()) {
            let disk = moment.after_kill().after_crash(Survivors::Random(seed));
            assert_eq!(send(&disk).await.name, Path::new("tree"), "at moment {seed}");
            let stored = Stored::of(&disk.after_crash(Survivors::Nothing));
            assert!(stored.has_content("tree"), "at moment {seed}");
            let files = stored.0.keys().filter(|path| path.starts_with("/inbox/tree"));
            assert_eq!(files.count(), FILES.len(), "at moment {seed}");
        }
    }
}
