//! Archive transfers, and the rights that they need. Only root tests owners and devices.

use std::fs;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use octopii_testkit::simulated;
use octopii_transfer::{
    Existing, FailureReason, InboxPolicy, ReceivedTree, Refusal, TreeDestination, TreeInbox,
    TreeOffer, TreePolicy, TreeReport,
};
use octopii_vfs::SpecialFile;

use super::raw_tree::{RawTree, directory, file, link};
use super::snapshot::{acl, assert_same, make_special, set_attribute, set_time, snapshot};
use super::{chmod, counts, put};
use crate::nodes::{Node, names, quick};
use crate::raw::message;
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, plan_for};

const ACL: &str = "system.posix_acl_access";

fn errors(report: &TreeReport) -> Vec<(String, FailureReason)> {
    report
        .failures
        .iter()
        .map(|entry| (entry.path.display().to_string(), entry.error.reason))
        .collect()
}

fn nodes(adjust: impl FnOnce(TreeInbox) -> TreeInbox) -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| adjust(inbox.delete(true)));
    (a, b)
}

#[simulated]
async fn dangerous_metadata_needs_privilege() {
    let (a, b) = nodes(|inbox| inbox.links(true));
    let (tree, copy) = (a.tree(), b.inbox().join("tree"));
    put(&tree, "program", b"x");
    let own = snapshot(&tree)[Path::new("program")].owner;
    symlink("/etc/passwd", tree.join("absolute")).unwrap();
    assert!(make_special(&tree.join("pipe"), SpecialFile::Pipe));
    let has_device = make_special(&tree.join("null"), SpecialFile::CharacterDevice(1, 3));
    put(&tree, "foreign", b"x");
    drop(lchown(tree.join("foreign"), Some(4321), Some(4321)));
    set_attribute(&tree.join("program"), "trusted.a", Some(b"1"));
    set_attribute(&tree.join("program"), "security.b", Some(b"2"));
    let has_attributes = set_attribute(&tree.join("program"), "user.c", Some(b"3"));
    chmod(&tree.join("program"), 0o7755);

    let report = a.send_archive(&b, |plan| plan).await.unwrap();
    let refused = [
        ("absolute".to_owned(), FailureReason::Link),
        ("null".to_owned(), FailureReason::UnsupportedType),
    ];
    assert_eq!(errors(&report), refused[..=usize::from(has_device)]);
    assert!(
        report.warnings.iter().any(|warning| warning.message.starts_with("set-id bits")),
        "{report:?}"
    );
    let seen = snapshot(&copy);
    let program = &seen[Path::new("program")];
    assert_eq!((program.mode & 0o7777, seen[Path::new("foreign")].owner), (0o1755, own));
    let kept = program.attributes.iter().filter(|(name, _)| name != "security.selinux");
    assert_eq!(
        kept.map(|(name, _)| name).collect::<Vec<_>>(),
        ["user.c"][..usize::from(has_attributes)]
    );
    assert_eq!(names(&copy), ["foreign", "pipe", "program"]);

    b.open_trees(|inbox| inbox.delete(true).privileged(true));
    let report = a.send_archive(&b, |plan| plan).await.unwrap();
    assert_eq!((report.sent_bytes, &report.failures), (0, &vec![]), "only metadata has changed");
    assert_eq!(report.warnings, []);
    assert_same(&snapshot(&tree), &snapshot(&copy), "privileged");
}

#[simulated]
async fn acl_does_not_exceed_the_mode_mask() {
    let (a, b) = nodes(|inbox| inbox.mode_mask(0o700));
    put(&a.tree(), "f", b"");
    set_attribute(&a.tree().join("f"), ACL, Some(&acl(5)));
    a.send_archive(&b, |plan| plan).await.unwrap();
    let seen = &snapshot(&b.inbox().join("tree"))[Path::new("f")];
    assert!(
        seen.mode & 0o077 == 0 && seen.attributes.iter().all(|(name, _)| name != ACL),
        "{seen:?}"
    );
}

/// A backup with `cp -al` shares its files with the received directory.
#[simulated]
async fn new_mode_does_not_reach_outer_hard_links() {
    for archive in [false, true] {
        let (a, b) = nodes(|inbox| inbox);
        put(&a.tree(), "f", b"x");
        chmod(&a.tree().join("f"), 0o600);
        a.send_archive(&b, |plan| plan.with(|it| it.set_archive(archive))).await.unwrap();
        let (copy, backup) = (b.inbox().join("tree/f"), b.dir.path().join("backup"));
        fs::hard_link(&copy, &backup).unwrap();
        assert_eq!(
            a.send_archive(&b, |plan| plan.with(|it| it.set_archive(archive)))
                .await
                .unwrap()
                .unchanged,
            1
        );
        chmod(&a.tree().join("f"), 0o700);
        a.send_archive(&b, |plan| plan.with(|it| it.set_archive(archive))).await.unwrap();
        assert_eq!(
            [copy, backup].map(|path| fs::metadata(path).unwrap().mode() & 0o777),
            [0o700, 0o600]
        );
    }
}

#[simulated]
async fn hard_links_are_joined_and_split() {
    let (a, b) = nodes(|inbox| inbox);
    let (tree, copy) = (a.tree(), b.inbox().join("tree"));
    put(&tree, "d/f", b"12345");
    fs::hard_link(tree.join("d/f"), tree.join("g")).unwrap();
    assert_eq!(a.send_archive(&b, |plan| plan).await.unwrap().sent_bytes, 5);
    assert_same(&snapshot(&tree), &snapshot(&copy), "joined");
    // Only the number of links shows this change.
    set_time(&tree.join("g"), 1000);
    a.send_archive(&b, |plan| plan).await.unwrap();
    fs::remove_file(tree.join("g")).unwrap();
    fs::copy(tree.join("d/f"), tree.join("g")).unwrap();
    set_time(&tree.join("g"), 1000);
    a.send_archive(&b, |plan| plan).await.unwrap();
    assert_same(&snapshot(&tree), &snapshot(&copy), "split");
}

/// The recording file system has neither hard links nor owners.
#[simulated]
async fn content_arrives_without_support_for_its_metadata() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "f", b"old");
    fs::hard_link(a.tree().join("f"), a.tree().join("g")).unwrap();
    assert_eq!(counts(&a.send_archive(&b, |plan| plan).await.unwrap()), (2, 0, 1, 0));
    assert_eq!(super::read_tree(&b.inbox().join("tree")), super::read_tree(&a.tree()));
    // A link to the old version must not count as stored.
    put(&a.tree(), "f", b"newer");
    vfs.fail(Op::TreeWrite, 0, 1, std::io::ErrorKind::StorageFull);
    let report = a.send_archive(&b, |plan| plan).await.unwrap();
    assert_eq!(
        errors(&report),
        [("f".to_owned(), FailureReason::StorageFull), ("g".to_owned(), FailureReason::Link)]
    );
}

/// The attributes of all files together exceed the window of the receiver.
#[simulated]
async fn many_attributes_arrive() {
    let (a, b) = nodes(|inbox| inbox);
    for n in 0..2500 {
        put(&a.tree(), &n.to_string(), b"");
        set_attribute(&a.tree().join(n.to_string()), "user.a", Some(&[7; 3500]));
    }
    assert_eq!(counts(&a.send_archive(&b, |plan| plan).await.unwrap()), (2500, 0, 1, 0));
    assert_same(&snapshot(&a.tree()), &snapshot(&b.inbox().join("tree")), "");
}

#[simulated]
async fn links_arrive_in_any_spelling() {
    let (a, b) = nodes(|inbox| inbox.links(true));
    put(&a.tree(), "d/e/f", b"");
    let links = [
        ("1", "d/", "d/"),
        ("2", "./d//e", "./d//e"),
        ("3", "d/e/../e/f", "d/e/f"),
        ("d/up", "..", ".."),
    ];
    for (name, target, _) in links {
        symlink(target, a.tree().join(name)).unwrap();
    }
    // It looks like `d`, but leads to the directory above the tree.
    symlink("d/up/..", a.tree().join("out")).unwrap();
    for archive in [false, true] {
        let sent = a
            .send_archive(&b, |request| request.with(|it| it.set_archive(archive).set_links(true)));
        assert_eq!(errors(&sent.await.unwrap()), [("out".to_owned(), FailureReason::Link)]);
        for (name, _, stored) in links {
            assert_eq!(
                fs::read_link(b.inbox().join("tree").join(name)).unwrap().as_os_str(),
                stored
            );
        }
    }
}

#[simulated]
async fn single_file_keeps_its_metadata() {
    let (a, b) = (Node::new(1), Node::new(2));
    let path = a.tree().join("f");
    put(&a.tree(), "f", b"content");
    drop(lchown(&path, Some(4321), Some(4321)));
    set_attribute(&path, "user.a", Some(b"1"));
    set_attribute(&path, ACL, Some(&acl(5)));
    chmod(&path, 0o4750);
    let send = async |privileged| {
        b.transfer.receive(
            "file",
            InboxPolicy::new(b.inbox()).existing(Existing::Replace).privileged(privileged),
        );
        let plan = plan_for("file").with(|it| it.set_archive(true));
        a.transfer.send(b.addr(), &path, plan).await.unwrap().sent_bytes
    };
    let seen = |dir: &Path| snapshot(dir).remove(Path::new("f")).unwrap();
    assert_eq!(send(false).await, 7);
    let copy = seen(&b.inbox());
    assert_eq!((copy.mode & 0o7777, copy.attributes), (0o750, seen(&a.tree()).attributes));
    assert_eq!((send(true).await, seen(&b.inbox())), (0, seen(&a.tree())));
    // Another name of the old file keeps its mode.
    let backup = b.dir.path().join("backup");
    fs::hard_link(b.inbox().join("f"), &backup).unwrap();
    chmod(&path, 0o2755);
    send(true).await;
    assert_eq!(
        (seen(&b.inbox()), fs::metadata(backup).unwrap().mode() & 0o7777),
        (seen(&a.tree()), 0o4750)
    );
}

fn hard_link(name: &[u8], first: u64, path: &[u8]) -> Vec<u8> {
    [&[7, name.len() as u8], name, &first.to_le_bytes(), &(path.len() as u16).to_le_bytes(), path]
        .concat()
}

/// Adds the flags of an extended page.
fn plain(entry: Vec<u8>) -> Vec<u8> {
    [entry, vec![0]].concat()
}

#[simulated]
async fn hard_links_do_not_lead_outside() {
    let (a, b) = nodes(|inbox| inbox.links(true));
    put(&a.tree(), "f", b"");
    put(b.dir.path(), "outside/precious", b"");
    let (mut hand, _) = RawTree::open_with(&a, &b, 0b10_0000, 7, "tree").await;
    symlink("../../outside", b.inbox().join("tree/theirs")).unwrap();
    let end = || plain(super::raw_tree::end());
    let entries = [
        directory(b"a"),
        plain(link(b"up", b"..")),
        end(),
        hard_link(b"b", 1, b"a/up"),
        hard_link(b"c", 1, b"../../outside/precious"),
        hard_link(b"d", 1, b"theirs/precious"),
        hard_link(b"e", u64::MAX, b"a/up"),
        end(),
    ];
    hand.extended_page(&entries).await;
    hand.finish_manifest().await;
    hand.expect_done().await;
    assert_eq!(names(&b.inbox().join("tree")), ["a", "theirs"]);
}

/// No file can get the highest user id. The program would run with the rights of the receiver.
#[simulated]
async fn set_id_bits_need_the_owner() {
    let (a, b) = nodes(|inbox| inbox.privileged(true));
    let (mut hand, _) = RawTree::open_with(&a, &b, 0b10_0000, 7, "tree").await;
    let inode = [&0o4755u16.to_le_bytes()[..], &[0; 12], &[0xff; 4], &[0; 6]].concat();
    hand.extended_page(&[[file(b"f", 1), vec![1], inode].concat(), plain(super::raw_tree::end())])
        .await;
    hand.pack(&[super::raw_tree::content(0, b"x")]).await;
    hand.finish_manifest().await;
    hand.expect_done().await;
    assert_eq!(fs::metadata(b.inbox().join("tree/f")).unwrap().mode() & 0o7777, 0o755);
}

/// The files never arrive, so the receiver would hold all their attributes.
#[simulated]
async fn attributes_in_progress_are_limited() {
    let (a, b) = nodes(|inbox| inbox);
    let (mut hand, _) = RawTree::open_with(&a, &b, 0b10_0000, 7, "tree").await;
    let attribute = [&[6][..], b"user.a", &120_000u32.to_le_bytes(), &vec![0; 120_000]].concat();
    for n in 100..171 {
        let entry =
            [&file(n.to_string().as_bytes(), 1)[..], &[1], &[0; 22], &[1, 0], &attribute].concat();
        hand.write(&message(16, &[&[1, 0][..], &entry].concat())).await;
    }
    hand.expect_fail(7).await;
}

/// No file can get the highest user id, so a new copy would be no better than the old one.
#[simulated]
async fn hard_links_stay_if_their_owner_cannot_be_set() {
    let (a, b) = nodes(|inbox| inbox.privileged(true));
    for (mode, is_sent) in [(0o644_u16, true), (0o644, false), (0o600, true), (0o600, false)] {
        let (mut hand, _) = RawTree::open_with(&a, &b, 0b10_0000, 7, "tree").await;
        let inode =
            [&mode.to_le_bytes()[..], &super::raw_tree::time(), &[0xff; 4], &[0; 6]].concat();
        let first = [file(b"f", 1), vec![1], inode].concat();
        hand.extended_page(&[first, hard_link(b"g", 0, b"f"), plain(super::raw_tree::end())]).await;
        assert_eq!(hand.read().await.1[10..12], [1 + u8::from(is_sent); 2], "{mode:o}");
        if is_sent {
            hand.pack(&[super::raw_tree::content(0, b"x")]).await;
        }
        hand.finish_manifest().await;
        hand.expect_done().await;
        let copy = fs::metadata(b.inbox().join("tree/g")).unwrap();
        assert_eq!((copy.nlink(), copy.mode() & 0o777, b.hidden(false)), (2, mode.into(), vec![]));
    }
}

/// A privileged inbox that counts corrected entries.
struct Corrections(TreeInbox, Arc<AtomicUsize>);

impl TreePolicy for Corrections {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        self.0.accept(offer)
    }

    fn corrected(&self, _: &TreeOffer, path: &Path) {
        self.1.fetch_add(usize::from(path == Path::new("f")), Ordering::Relaxed);
    }

    fn received(&self, tree: ReceivedTree) {
        self.0.received(tree);
    }

    fn is_privileged(&self, _: &TreeOffer) -> bool {
        true
    }
}

#[simulated]
async fn owner_that_cannot_be_set_is_no_correction() {
    let (a, b, count) = (Node::new(1), Node::new(2), Arc::new(AtomicUsize::new(0)));
    b.transfer.receive_trees("tree", Corrections(TreeInbox::new(b.inbox()), Arc::clone(&count)));
    for (mode, is_sent, corrections) in [(0o644_u16, true, 0), (0o644, false, 0), (0o600, false, 1)]
    {
        let (mut hand, _) = RawTree::open_with(&a, &b, 0b10_0000, 7, "tree").await;
        let inode =
            [&mode.to_le_bytes()[..], &super::raw_tree::time(), &[0xff; 4], &[0; 6]].concat();
        hand.extended_page(&[
            [file(b"f", 1), vec![1], inode].concat(),
            plain(super::raw_tree::end()),
        ])
        .await;
        assert_eq!(hand.read().await.1[10], 1 + u8::from(is_sent));
        if is_sent {
            hand.pack(&[super::raw_tree::content(0, b"x")]).await;
        }
        hand.finish_manifest().await;
        hand.expect_done().await;
        assert_eq!(count.load(Ordering::Relaxed), corrections, "{mode:o}");
    }
}

#[simulated]
async fn copies_in_place_of_hard_links_stay() {
    let (a, b) = (Node::new(1), Node::with(2, RecordingVfs::default().shared(), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "f", b"old");
    fs::hard_link(a.tree().join("f"), a.tree().join("g")).unwrap();
    assert_eq!(a.send_archive(&b, |plan| plan).await.unwrap().stored, 2);
    assert_eq!(fs::metadata(b.inbox().join("tree/g")).unwrap().nlink(), 1);
    let ids =
        || ["f", "g"].map(|name| fs::metadata(b.inbox().join("tree").join(name)).unwrap().ino());
    let before = ids();
    assert_eq!((a.send_archive(&b, |plan| plan).await.unwrap().stored, ids()), (0, before));
    put(&a.tree(), "f", b"newer");
    a.send_archive(&b, |plan| plan).await.unwrap();
    assert_eq!(fs::read(b.inbox().join("tree/g")).unwrap(), b"newer");
}
