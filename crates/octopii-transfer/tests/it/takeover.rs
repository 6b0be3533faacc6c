//! Over ssh and locally, a single file and its directory continue each other's partial file.

use std::fs;
use std::num::NonZeroU64;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{Digest, Existing, InboxPolicy, TransferId, TransferPlan, TreeInbox};
use octopii_vfs::internal::staging_name;
use octopii_vfs::{RealVfs, Vfs};
use tokio::time::sleep;

use crate::leftovers::find;
use crate::nodes::{BLOCK, CHECKPOINT, Node, content, read};
use crate::tree::{put, read_tree};

const SIZE: usize = CHECKPOINT + 2 * BLOCK;
const RESUMED: u64 = CHECKPOINT as u64;

/// The sources that contain the large file, from the file itself to the top.
const FILE: &str = "big/sub/dump";
const DIR: &str = "big/sub";
const TOP: &str = "big";

/// A source and its copy. Each command has a new sender and a new receiver.
struct Scene {
    home: tempfile::TempDir,
    has_one_user: bool,
}

impl Scene {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        put(&home.path().join("source"), FILE, &content(SIZE));
        fs::create_dir_all(home.path().join("copy").join(DIR)).unwrap();
        // The destination that a user types can lead through a symlink.
        symlink("copy", home.path().join("link")).unwrap();
        Self { home, has_one_user: true }
    }

    fn source(&self, path: &str) -> PathBuf {
        self.home.path().join("source").join(path)
    }

    fn copy(&self, path: &str) -> PathBuf {
        self.home.path().join("copy").join(path)
    }

    fn receiver(&self, path: &str) -> Node {
        let node = Node::new(2);
        node.transfer.defer_sweeps();
        if self.has_one_user {
            node.transfer.resume_by_destination();
        }
        let dir = self.home.path().join("link").join(Path::new(path).parent().unwrap());
        node.transfer.receive("copy", InboxPolicy::new(&dir).existing(Existing::Replace));
        node.transfer.receive_trees("copy", TreeInbox::new(&dir).existing(Existing::Replace));
        node
    }

    /// Loses the sender of `path` when the receiver has enough to resume. Returns the partial file.
    async fn interrupt(&self, path: &str) -> PathBuf {
        let sender = Node::new(1);
        let receiver = self.receiver(path);
        let mut plan = plan();
        plan.set_rate_limit(NonZeroU64::new(BLOCK as u64));
        let cutting = async {
            let is_long = |path: &PathBuf| path.metadata().is_ok_and(|it| it.len() >= RESUMED);
            eventually("the content", async || self.hidden("part").iter().any(is_long)).await;
            sender.endpoint.close(Duration::from_secs(5)).await;
        };
        let sending =
            sender.transfer.execute(self.source(path).into(), vec![receiver.addr()], plan);
        let (results, ()) = tokio::join!(sending, cutting);
        assert!(results[0].is_err());

        sleep(Duration::from_secs(1)).await;
        self.hidden("part").remove(0)
    }

    /// Sends `path`, and compares the large file. Returns the resumed bytes.
    async fn send(&self, path: &str) -> u64 {
        let sender = Node::new(9);
        let receiver = self.receiver(path);
        let sending =
            sender.transfer.execute(self.source(path).into(), vec![receiver.addr()], plan());
        let receipt = sending.await.remove(0).unwrap();
        receiver.transfer.sweep().await;

        assert!(read(&self.copy(FILE)) == read(&self.source(FILE)));
        receipt.resumed
    }

    fn hidden(&self, extension: &str) -> Vec<PathBuf> {
        find(&self.copy(""), extension)
    }

    fn has_partial_files(&self) -> bool {
        !self.hidden("part").is_empty() || !self.hidden("journal").is_empty()
    }
}

fn plan() -> TransferPlan {
    let mut plan = TransferPlan::push();
    plan.set_purpose("copy".to_owned()).set_id(Some(TransferId::random()));
    plan
}

/// Calls `place` with the old and the new path of a partial file, and then of its journal.
fn with_journal<T>(from: &Path, to: &Path, place: fn(PathBuf, PathBuf) -> std::io::Result<T>) {
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    for extension in ["part", "journal"] {
        place(from.with_extension(extension), to.with_extension(extension)).unwrap();
    }
}

/// Returns the path that 0.1.6 gives the partial file of `dump` in a directory.
fn staged_by_0_1_6(scene: &Scene) -> PathBuf {
    let id = &Digest::of(b"octopii destinationdump").to_string()[..32];
    scene.copy(DIR).join(staging_name()).join(format!(".octopii-{id}.part"))
}

#[simulated]
async fn directory_continues_a_single_file() {
    for dir in [DIR, TOP] {
        let scene = Scene::new();
        scene.interrupt(FILE).await;
        assert_eq!(scene.send(dir).await, RESUMED, "{dir}");
        assert!(read_tree(&scene.copy(dir)) == read_tree(&scene.source(dir)), "{dir}");
        assert!(!scene.has_partial_files(), "{dir}");
    }
}

#[simulated]
async fn single_file_continues_its_directory() {
    for dir in [DIR, TOP] {
        let scene = Scene::new();
        scene.interrupt(dir).await;
        assert_eq!(scene.send(FILE).await, RESUMED, "{dir}");
        assert!(!scene.has_partial_files(), "{dir}");
    }
}

#[simulated]
async fn partial_file_of_another_version_is_not_left() {
    for (first, second) in [(FILE, TOP), (TOP, FILE)] {
        let scene = Scene::new();
        scene.interrupt(first).await;
        fs::write(scene.source(FILE), &content(SIZE + 1)[1..]).unwrap();
        assert_eq!(scene.send(second).await, 0, "{second}");
        assert!(!scene.has_partial_files(), "{second}");
    }
}

/// `octopii rsync` has such names.
#[simulated]
async fn single_file_searches_all_staging_directories_of_its_user() {
    let scene = Scene::new();
    let partial = scene.interrupt(TOP).await;
    let staging = partial.parent().unwrap();
    fs::rename(staging, staging.with_file_name(format!("{}-0123abcd-0", staging_name()))).unwrap();
    assert_eq!(scene.send(FILE).await, RESUMED);
}

#[simulated]
async fn partial_file_of_0_1_6_is_continued() {
    for path in [FILE, TOP] {
        let scene = Scene::new();
        let partial = scene.interrupt(TOP).await;
        with_journal(&partial, &staged_by_0_1_6(&scene), fs::rename);
        assert_eq!(scene.send(path).await, RESUMED, "{path}");
        assert!(!scene.has_partial_files(), "{path}");
    }
}

/// With 0.1.6, a file and its directory could each leave one.
#[simulated]
async fn second_partial_file_of_a_destination_is_removed() {
    for path in [FILE, TOP] {
        let scene = Scene::new();
        let partial = scene.interrupt(FILE).await;
        with_journal(&partial, &staged_by_0_1_6(&scene), fs::copy);
        assert_eq!(scene.send(path).await, RESUMED, "{path}");
        assert!(!scene.has_partial_files(), "{path}");
    }
}

#[simulated]
async fn longer_of_two_partial_files_is_continued() {
    for path in [FILE, TOP] {
        let scene = Scene::new();
        let partial = scene.interrupt(FILE).await;
        with_journal(&partial, &staged_by_0_1_6(&scene), fs::copy);
        fs::File::options().write(true).open(partial).unwrap().set_len(1).unwrap();
        assert_eq!(scene.send(path).await, RESUMED, "{path}");
        assert!(!scene.has_partial_files(), "{path}");
    }
}

#[simulated]
async fn running_transfer_keeps_its_partial_file() {
    for (first, second) in [(FILE, TOP), (TOP, FILE)] {
        let scene = Scene::new();
        let partial = scene.interrupt(first).await;
        let _lock = RealVfs.open_locked(&partial).unwrap();
        assert_eq!(scene.send(second).await, 0, "{second}");
        assert!(partial.exists() && partial.with_extension("journal").exists(), "{second}");
    }
}

/// Any user who can write to the directory can create these links.
#[simulated]
async fn directory_continues_no_link() {
    type Link = fn(PathBuf, PathBuf) -> std::io::Result<()>;
    let links: [Link; 2] = [fs::hard_link, symlink];
    for link in links {
        for extension in ["part", "journal"] {
            let scene = Scene::new();
            let planted = scene.interrupt(FILE).await.with_extension(extension);
            let target = scene.home.path().join("target");
            fs::rename(&planted, &target).unwrap();
            link(target.clone(), planted).unwrap();
            let before = read(&target);

            assert_eq!(scene.send(TOP).await, 0, "{extension}");
            assert!(read(&target) == before, "{extension}");
        }
    }
}

#[simulated]
async fn single_file_follows_no_link_to_a_staging_directory() {
    let scene = Scene::new();
    let partial = scene.interrupt(TOP).await;
    let staging = partial.parent().unwrap();
    let target = scene.home.path().join("target");
    fs::rename(staging, &target).unwrap();
    symlink(&target, staging).unwrap();

    assert_eq!(scene.send(FILE).await, 0);
    assert!(partial.exists());
}

#[simulated]
async fn peer_does_not_touch_the_partial_file_of_the_other_kind() {
    for (first, second) in [(FILE, TOP), (TOP, FILE)] {
        let mut scene = Scene::new();
        let partial = scene.interrupt(first).await;
        scene.has_one_user = false;
        assert_eq!(scene.send(second).await, 0, "{second}");
        assert!(partial.exists(), "{second}");
    }
}
