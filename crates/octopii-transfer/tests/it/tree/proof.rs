//! The receiver removes only what the source is known to lack.
//!
//! The sender compares the age of a file with the duration of its walk. Tests that change the
//! source during the walk therefore need the real clock.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use octopii_testkit::simulated;
use octopii_transfer::{
    EntryOutcome, Existing, FailureReason, ReceivedTree, Refusal, TransferError, TransferPlan,
    TreeDestination, TreeInbox, TreeOffer, TreePolicy, TreeReport,
};
use octopii_transport::StreamKind;
use octopii_vfs::{DirHandle, RealVfs, Vfs, VfsLayer};

use super::raw_tree::{READY, RawTree};
use super::{failures, put};
use crate::nodes::{Node, endpoint, names, quick};
use crate::raw::message;
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, tree_plan};

const UNLISTED: u8 = 21;
const ABSENT: u8 = 22;

fn mirror() -> TransferPlan {
    tree_plan("tree").with(|it| it.set_delete(true))
}

async fn send(a: &Node, b: &Node) -> TreeReport {
    a.transfer.send_tree(b.addr(), a.tree(), mirror()).await.unwrap()
}

/// Gives the sender these files, and the receiver a copy of them. Returns the path of the copy.
async fn mirrored(a: &Node, b: &Node, paths: &[&str]) -> PathBuf {
    b.open_trees(|inbox| inbox.delete(true));
    paths.iter().for_each(|path| put(&a.tree(), path, b"content"));
    assert!(send(a, b).await.is_complete());
    b.inbox().join("tree")
}

/// Renames an entry of the source when the offer arrives. The sender has then listed its root, and
/// nothing else.
struct Renaming {
    inbox: TreeInbox,
    from: PathBuf,
    to: PathBuf,
}

impl TreePolicy for Renaming {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        // The clock of the file system lags by up to 10 ms, and must show a time after the listing.
        std::thread::sleep(std::time::Duration::from_millis(20));
        fs::rename(&self.from, &self.to).unwrap();
        self.inbox.accept(offer)
    }

    fn received(&self, tree: ReceivedTree) {
        self.inbox.received(tree);
    }
}

fn rename_after_listing(b: &Node, from: PathBuf, to: PathBuf) {
    b.transfer.receive_trees(
        "tree",
        Renaming { inbox: TreeInbox::new(b.inbox()).delete(true), from, to },
    );
}

/// The listing lacks the new name, so the copy under the old name is the only one.
#[tokio::test(flavor = "multi_thread")]
async fn entry_that_moves_after_the_listing_keeps_its_copy() {
    let (a, b) = (Node::new(1), Node::new(2));
    let copy = mirrored(&a, &b, &["drafts/thesis", "gone"]).await;
    fs::remove_file(a.tree().join("gone")).unwrap();
    rename_after_listing(&b, a.tree().join("drafts"), a.tree().join("final"));
    let report = send(&a, &b).await;
    assert_eq!(failures(&report), [("drafts".to_owned(), FailureReason::Vanished)]);
    assert_eq!((report.omitted, report.removed), (1, 1));
    assert!(copy.join("drafts/thesis").exists());
}

/// No listing has the entry: it leaves a directory before its listing, and enters the root after
/// its listing.
#[tokio::test(flavor = "multi_thread")]
async fn entry_that_moves_behind_the_walk_keeps_its_copy() {
    for (strict, moved) in
        [(false, "drafts/thesis"), (false, "drafts/old"), (true, "drafts/thesis")]
    {
        let (a, b) = (Node::new(1), Node::new(2));
        let copy = mirrored(&a, &b, &["drafts/old/notes", "drafts/thesis", "gone"]).await;
        fs::remove_file(a.tree().join("gone")).unwrap();
        rename_after_listing(&b, a.tree().join(moved), a.tree().join("final"));
        let send =
            || a.transfer.send_tree(b.addr(), a.tree(), mirror().with(|it| it.set_strict(strict)));
        let report = send().await.unwrap();
        assert_eq!(failures(&report), [(moved.to_owned(), FailureReason::Vanished)]);
        assert!(copy.join(moved).exists() && !copy.join("gone").exists());
        b.open_trees(|inbox| inbox.delete(true));
        assert!(send().await.unwrap().is_complete());
        assert!(copy.join("final").exists() && !copy.join(moved).exists());
    }
}

/// Changes the source like a program that logs, when the offer arrives.
struct Logging(TreeInbox, PathBuf);

impl TreePolicy for Logging {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        // The new files must have times after the start, although the clock of the file system
        // lags.
        std::thread::sleep(std::time::Duration::from_millis(20));
        ["new.log", "new/1.log", "logs/3.log", "logs/2.log"]
            .iter()
            .for_each(|path| put(&self.1, path, b"line"));
        self.0.accept(offer)
    }

    fn received(&self, _: ReceivedTree) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_directory_loses_its_stale_files() {
    let (a, b) = (Node::new(1), Node::new(2));
    let copy = mirrored(&a, &b, &["logs/1.log", "logs/2.log"]).await;
    fs::remove_file(a.tree().join("logs/1.log")).unwrap();
    b.transfer.receive_trees("tree", Logging(TreeInbox::new(b.inbox()).delete(true), a.tree()));
    assert!(send(&a, &b).await.is_complete());
    assert_eq!(names(&copy.join("logs")), ["2.log", "3.log"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn name_that_the_listing_has_missed_keeps_its_copy() {
    let (a, b) = (Node::new(1), Node::new(2));
    let copy = mirrored(&a, &b, &["gone", "saved", "z"]).await;
    let (saved, away) = (a.tree().join("saved"), a.dir.path().join("away"));
    fs::remove_file(a.tree().join("gone")).unwrap();
    fs::rename(&saved, &away).unwrap();
    rename_after_listing(&b, away, saved);
    let report = send(&a, &b).await;
    assert_eq!(names(&copy), ["saved", "z"]);
    assert_eq!(failures(&report), [("saved".to_owned(), FailureReason::Vanished)]);
    assert_eq!((report.failed, report.omitted, report.removed), (1, 1, 1));
}

/// The directory has not vanished, so the copy is incomplete even if nothing changes at the source.
#[simulated]
async fn directory_that_only_its_listing_cannot_find_fails() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::with(1, vfs.shared(), quick()), Node::new(2));
    let copy = mirrored(&a, &b, &["odd/photo"]).await;
    // The root is listed twice, first to see whether it is empty.
    vfs.fail(Op::TreeList, 2, 1, io::ErrorKind::NotFound);
    let report = send(&a, &b).await;
    assert_eq!(
        (failures(&report), report.omitted),
        (vec![("odd".to_owned(), FailureReason::Unreadable)], 0)
    );
    assert!(copy.join("odd/photo").exists());
}

/// A lookup finds the old spelling too.
#[simulated]
async fn old_spelling_is_removed_if_the_source_ignores_case() {
    let vfs = RecordingVfs::default();
    vfs.set_folding();
    let (a, b) = (Node::with(1, vfs.shared(), quick()), Node::new(2));
    let copy = mirrored(&a, &b, &["README"]).await;
    fs::rename(a.tree().join("README"), a.tree().join("readme")).unwrap();
    assert!(send(&a, &b).await.is_complete());
    assert_eq!(names(&copy), ["readme"]);
}

/// The receiver of a fetch chooses its questions.
#[simulated]
async fn lookup_discloses_no_excluded_entry() {
    let (a, b) = (Node::new(1), endpoint(2));
    ["open", "secret/key", ".octopii-trees/file"].iter().for_each(|path| put(&a.tree(), path, b""));
    let mut acceptor = b.acceptor(StreamKind::Tree).unwrap();
    let asking = async {
        let mut hand = RawTree::accept(&mut acceptor).await;
        hand.read().await;
        hand.write(&message(READY, b"\0\x04tree")).await;
        hand.write(&message(
            UNLISTED,
            b"missing\0open\0secret\0secret/key\0.octopii-trees\0.octopii-trees/file\0",
        ))
        .await;
        let answers = loop {
            if let (ABSENT, answers) = hand.read().await {
                break answers;
            }
        };
        hand.write(&message(UNLISTED, b"../tree\0")).await;
        (answers, hand)
    };
    let mut options = mirror();
    options = options.excluding("/secret/");
    let (sent, (answers, _hand)) =
        tokio::join!(a.transfer.send_tree(b.local_addr(), a.tree(), options), asking);
    assert_eq!(answers, [1, 0, 1, 1, 1, 1]);
    assert!(matches!(sent, Err(TransferError::Protocol(_))), "{sent:?}");
}

/// The files of a renamed directory are new ones. If they fail, the old ones are their only copy.
#[simulated]
async fn nothing_is_removed_after_a_failure_of_the_disk() {
    for reason in [FailureReason::StorageFull, FailureReason::Io] {
        let vfs = RecordingVfs::default();
        let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
        let copy = mirrored(&a, &b, &["old/photo", "replaced/photo"]).await;
        fs::rename(a.tree().join("old"), a.tree().join("new")).unwrap();
        fs::rename(a.tree().join("replaced"), a.tree().join("new/too")).unwrap();
        put(&a.tree(), "replaced", b"");
        match reason {
            FailureReason::StorageFull => vfs.set_free(0),
            _ => vfs.fail(Op::TreeWrite, 0, 2, io::ErrorKind::Other),
        }
        let report = send(&a, &b).await;
        assert_eq!(
            (report.removed, &failures(&report)[0]),
            (0, &(String::new(), reason)),
            "{report:?}"
        );
        assert!(copy.join("old/photo").exists() && copy.join("replaced/photo").exists());
        vfs.set_free(u64::MAX);
        assert_eq!(send(&a, &b).await.removed, 4);
    }
}

/// A file of root, or a name that FAT does not take, fails in every transfer.
#[simulated]
async fn entry_that_a_healthy_disk_refuses_does_not_stop_removals() {
    use io::ErrorKind::{InvalidInput, PermissionDenied};
    let large = crate::nodes::BLOCK + 1;
    for (op, len, kind) in [
        (Op::TreeWrite, 1, PermissionDenied),
        (Op::TreeWrite, 1, InvalidInput),
        (Op::TreeRename, large, PermissionDenied),
    ] {
        let vfs = RecordingVfs::default();
        let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
        let copy = mirrored(&a, &b, &["gone", "index"]).await;
        fs::remove_file(a.tree().join("gone")).unwrap();
        put(&a.tree(), "index", &vec![1; len]);
        vfs.fail(op, 0, 1, kind);
        assert_eq!(failures(&send(&a, &b).await), [("index".to_owned(), FailureReason::Io)]);
        assert_eq!(names(&copy), ["index"]);
    }
}

#[simulated]
async fn limit_shows_its_entries_in_a_dry_run_and_leaves_no_hidden_files() {
    let (a, b) = (Node::new(1), Node::new(2));
    let copy = mirrored(&a, &b, &["1", "2", "d/3"]).await;
    fs::remove_dir_all(a.tree()).unwrap();
    put(&a.tree(), "d", b"");
    let removed = Arc::new(Mutex::new(Vec::new()));
    for (run, dry_run) in [true, false, false].into_iter().enumerate() {
        let noting = Arc::clone(&removed);
        let mut request = mirror().with(|it| it.set_dry_run(dry_run));
        request.set_max_delete(Some(1));
        request.on_entry(Arc::new(move |_, path, outcome| {
            noting
                .lock()
                .unwrap()
                .extend((*outcome == EntryOutcome::Removed).then(|| path.to_owned()));
        }));
        put(&a.tree(), &format!("new{run}"), b"");
        let error = a.transfer.send_tree(b.addr(), a.tree(), request).await.unwrap_err();
        assert!(error.to_string().contains("over the limit of 1"), "{error}");
        assert_eq!(*removed.lock().unwrap(), ["d/3", "d", "1", "2"].map(Path::new));
        assert_eq!(b.hidden(true), [""; 0]);
    }
    assert_eq!(names(&copy), ["1", "2", "d", "new0", "new1", "new2"]);
}

/// Sends `source` to the directory `tree` of a receiver that updates any directory.
async fn send_over(
    a: &Node,
    b: &Node,
    source: &Path,
    mut options: TransferPlan,
) -> Result<TreeReport, String> {
    b.open_trees(|inbox| inbox.delete(true).existing(Existing::Replace));
    options.set_name(Some("tree".to_owned()));
    a.transfer.send_tree(b.addr(), source, options).await.map_err(|error| error.to_string())
}

#[simulated]
async fn source_in_the_destination_is_refused() {
    let (a, b) = (Node::new(1), Node::new(2));
    let tree = b.inbox().join("tree");
    ["build/deep/index", "src"].iter().for_each(|path| put(&tree, path, b""));
    std::os::unix::fs::symlink(tree.join("build/deep"), a.dir.path().join("link")).unwrap();
    let named = mirror().with(|it| it.set_source_id(Some("site".to_owned())));
    for source in [tree.clone(), tree.join("build"), a.dir.path().join("link")] {
        for options in
            [mirror(), named.clone(), mirror().with(|it| it.set_dry_run(true)), tree_plan("tree")]
        {
            let error = send_over(&a, &b, &source, options).await.unwrap_err();
            assert!(error.contains("the source is the destination, or lies inside it"), "{error}");
        }
    }
    assert_eq!(names(&tree), ["build", "src"]);
    assert!(tree.join("build/deep/index").exists());
}

/// Stores each directory as `tree`, whatever its name is.
struct AsTree(PathBuf);

impl TreePolicy for AsTree {
    fn accept(&self, _: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let to = TreeDestination::new(&self.0, "tree");
        Ok(TreeDestination { existing: Existing::Replace, delete: true, ..to })
    }

    fn received(&self, _: ReceivedTree) {}
}

#[simulated]
async fn other_source_in_the_destination_is_refused_under_any_name() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.transfer.receive_trees("tree", AsTree(b.inbox()));
    put(&a.tree(), "file", b"");
    put(&b.inbox(), "tree/build/index", b"");
    let sources = [a.tree(), b.inbox().join("tree/build")];
    let sources = sources.map(|path| (path.canonicalize().unwrap(), true));
    for name in ["tree", "other"] {
        let mut plan = mirror();
        plan.set_name(Some(name.to_owned())).set_all_sources(sources.clone().into());
        let error = a.transfer.send_tree(b.addr(), a.tree(), plan).await.unwrap_err().to_string();
        assert!(error.contains("the source is the destination, or lies inside it"), "{error}");
    }
    assert_eq!(names(&b.inbox().join("tree")), ["build"]);
}

#[simulated]
async fn destination_in_the_source_must_be_excluded() {
    let (a, b) = (Node::new(1), Node::new(2));
    put(&b.inbox(), "file", b"");
    let excluding = |pattern| {
        let mut options = mirror();
        options = options.excluding(pattern);
        options
    };
    let error = send_over(&a, &b, &b.inbox(), mirror()).await.unwrap_err();
    assert!(error.contains("the destination is inside the source, at tree:"), "{error}");
    assert_eq!(names(&b.inbox()), ["file"]);
    // With patterns, only the manifest shows whether the destination is left out.
    fs::create_dir(b.inbox().join("tree")).unwrap();
    let error = send_over(&a, &b, &b.inbox(), excluding("*.log")).await.unwrap_err();
    assert!(error.contains("the destination is inside the source, at tree:"), "{error}");
    assert!(send_over(&a, &b, &b.inbox(), excluding("/tree/")).await.unwrap().is_complete());
    assert_eq!(names(&b.inbox().join("tree")), ["file"]);
}

/// Shows only one directory, as a container does with a volume.
#[derive(Debug)]
struct Volume(PathBuf);

impl VfsLayer for Volume {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        if path == self.0 { RealVfs.open_dir(path) } else { Err(io::ErrorKind::NotFound.into()) }
    }
}

#[simulated]
async fn source_behind_a_bind_mount_is_left_alone() {
    let b = Node::new(2);
    put(&b.inbox(), "tree/build/index", b"");
    let source = b.inbox().join("tree/build").canonicalize().unwrap();
    let a = Node::with(1, Arc::new(Volume(source.clone())), quick());
    assert_eq!(send_over(&a, &b, &source, mirror()).await.unwrap().removed, 0);
    // This directory would replace the content of the source.
    put(&source, "build/other", b"");
    let report = send_over(&a, &b, &source, mirror()).await.unwrap();
    assert_eq!(failures(&report)[0], ("build".to_owned(), FailureReason::NameConflict));
    assert_eq!(names(&source), ["build", "index"]);
}

/// Hides one directory, as a bind mount does with those above it.
#[derive(Debug)]
struct Hiding(PathBuf);

impl VfsLayer for Hiding {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        // A handle to `/` would lead there too.
        let is_hidden = path == self.0 || path == Path::new("/");
        if is_hidden { Err(io::ErrorKind::NotFound.into()) } else { RealVfs.open_dir(path) }
    }
}

#[simulated]
async fn destination_behind_a_bind_mount_is_found_in_the_source() {
    let a = Node::new(1);
    ["backup/tree/kept", "file"].iter().for_each(|path| put(&a.tree(), path, b""));
    let b = Node::with(2, Arc::new(Hiding(a.tree().canonicalize().unwrap())), quick());
    let inbox = TreeInbox::new(a.tree().join("backup")).delete(true).existing(Existing::Replace);
    b.transfer.receive_trees("tree", inbox);
    let mut missing = mirror().with(|it| it.set_dry_run(true));
    missing.set_name(Some("missing".to_owned()));
    for options in [missing, mirror().with(|it| it.set_dry_run(true)), mirror()] {
        let error =
            a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap_err().to_string();
        assert!(error.contains("inside the source, at backup"), "{error}");
    }
    assert!(
        a.tree().join("backup/tree/kept").exists() && !a.tree().join("backup/tree/file").exists()
    );
}

#[simulated]
async fn lock_above_the_source_is_no_overlap() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "tree/index", b"");
    let _lock =
        RealVfs.open_dir(a.tree().parent().unwrap()).unwrap().lock_dir(Path::new("tree")).unwrap();
    a.transfer.send_tree(b.addr(), a.tree().join("tree"), mirror()).await.unwrap();
    assert!(b.inbox().join("tree/index").exists());
}
