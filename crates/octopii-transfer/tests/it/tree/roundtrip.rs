//! Complete transfers, and updates that send only changes.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use octopii_testkit::simulated;
use octopii_transfer::{
    EntryOutcome, Existing, FailureCode, FailureReason, Phase, SourceError, TransferError,
    TreeReport,
};

use super::{chmod, counts, failures, put, read_tree};
use crate::nodes::{Node, content, names, next_event};
use crate::sending::{Adjust, Sending, plan_for, tree_plan};

/// Creates files with sizes around the limits, empty directories, and unusual names, modes and
/// times. Returns the number of files.
fn create_files(node: &Node) -> usize {
    let tree = node.tree();
    let sizes = [0, 1, 4096, (1 << 20) - 1, 1 << 20, (1 << 20) + 1, 3_000_000];
    for (i, size) in sizes.into_iter().enumerate() {
        put(&tree, &format!("sizes/{i}"), &content(size));
    }
    let odd = [
        "a b",
        "-rf",
        "a:b",
        "back\\slash",
        "..a",
        "\u{e9}\u{4e16}",
        "%s",
        "*",
        ".hidden",
        "\u{202e}exe",
    ];
    for name in odd {
        put(&tree.join("odd"), name, name.as_bytes());
    }
    fs::write(tree.join("odd").join(OsStr::from_bytes(b"\xff\xfe")), "not text").unwrap();
    fs::write(tree.join("odd").join("x".repeat(255)), "long").unwrap();
    fs::create_dir_all(tree.join("empty/in/empty")).unwrap();
    for (name, mode) in
        [("m0", 0o600), ("m1", 0o755), ("m2", 0o4755), ("m3", 0o1777), ("m4", 0o444)]
    {
        put(&tree, &format!("modes/{name}"), b"x");
        chmod(&tree.join("modes").join(name), mode);
    }
    let old = SystemTime::UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789);
    File::options().write(true).open(tree.join("sizes/2")).unwrap().set_modified(old).unwrap();
    chmod(&tree.join("empty/in"), 0o2770);
    chmod(&tree.join("empty"), 0o555);
    chmod(&tree, 0o750);
    File::open(tree.join("empty")).unwrap().set_modified(old).unwrap();
    sizes.len() + odd.len() + 2 + 5
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_arrives_unchanged_and_is_sent_once() {
    let (a, b) = (Node::new(1), Node::new(2));
    let received = b.open_trees(|inbox| inbox);
    let files = create_files(&a) as u64;
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!(report.failures, []);
    assert_eq!(report.warnings, []);
    assert_eq!(counts(&report), (files, 0, 7, 0));
    assert!(report.is_complete());
    let mut wanted = read_tree(&a.tree());
    // Set-id and sticky bits are not transferred.
    wanted.values_mut().for_each(|(_, mode, ..)| *mode &= 0o777);
    assert_eq!(read_tree(&b.inbox().join("tree")), wanted);
    let theirs = next_event(&received).await;
    assert_eq!(theirs.path, b.inbox().join("tree"));
    let TreeReport { duration, sent_bytes, .. } = report;
    assert_eq!(TreeReport { duration, sent_bytes, ..theirs.report }, report);
    assert_eq!(sent_bytes, report.stored_bytes);

    // Repeat the transfer without changes. Then change the content of one file and the mode of
    // another, and add a file.
    let again = a.send_tree(&b).await.unwrap();
    assert_eq!((counts(&again), again.stored_bytes), ((0, files, 7, 0), 0));
    assert_eq!(again.manifest, report.manifest);
    put(&a.tree(), "sizes/1", b"2");
    chmod(&a.tree().join("sizes/0"), 0o640);
    put(&a.tree(), "new/file", b"new");
    let third = a.send_tree(&b).await.unwrap();
    assert_eq!((counts(&third), third.stored_bytes), ((2, files - 1, 8, 0), 4));
    assert_ne!(third.manifest, report.manifest);
    let mut wanted = read_tree(&a.tree());
    wanted.values_mut().for_each(|(_, mode, ..)| *mode &= 0o777);
    assert_eq!(read_tree(&b.inbox().join("tree")), wanted);
    assert_eq!(names(&b.inbox()), ["tree"]);
}

/// The files need several pages and packs.
#[tokio::test(flavor = "multi_thread")]
async fn many_small_files_arrive() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let tree = a.tree();
    for dir in 0..60 {
        fs::create_dir(tree.join(format!("d{dir}"))).unwrap();
        for file in 0..50 {
            fs::write(tree.join(format!("d{dir}/{file}")), format!("{dir}/{file}")).unwrap();
        }
    }
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (told, progress) = (Arc::clone(&seen), Arc::new(Mutex::new(Vec::new())));
    let latest = Arc::clone(&progress);
    let mut options = tree_plan("tree");
    options.on_entry(Arc::new(move |_, path, outcome| {
        told.lock().unwrap().push((path.to_owned(), outcome.clone()));
    }));
    options.on_progress(Arc::new(move |now| latest.lock().unwrap().push(now)));
    let report = a.transfer.send_tree(b.addr(), &tree, options).await.unwrap();
    assert_eq!(counts(&report), (3000, 0, 61, 0));
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&tree));
    let seen = seen.lock().unwrap();
    assert_eq!(seen.len(), 3061, "every path is told once");
    let stored = |(_, outcome): &&(_, EntryOutcome)| matches!(outcome, EntryOutcome::Stored { .. });
    assert_eq!(seen.iter().filter(stored).count(), 3000);
    let last = *progress.lock().unwrap().last().unwrap();
    assert_eq!(
        (last.peer, last.phase, last.total),
        (b.addr(), Phase::Finishing, Some(last.verified))
    );
    let last = last.tree.unwrap();
    assert!(last.complete && (last.found, last.settled) == (3000, 3000), "{last:?}");
    assert_eq!(last.found_bytes, last.settled_bytes);
}

#[simulated]
async fn what_is_not_sent_is_reported() {
    let (a, b) = (Node::new(1), Node::new(2));
    let received = b.open_trees(|inbox| inbox.links(true));
    let tree = a.tree();
    put(&tree, "dir/file", b"x");
    put(&tree, "odd\nname", b"x");
    put(&tree, ".octopii-0.new", b"x");
    symlink("file", tree.join("dir/inside")).unwrap();
    symlink("../dir", tree.join("dir/up")).unwrap();
    symlink("/etc/passwd", tree.join("absolute")).unwrap();
    symlink("../../outside", tree.join("dir/outside")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(tree.join("socket")).unwrap();

    let report = a.send_tree(&b).await.unwrap();
    let link = |name: &str| (name.to_owned(), FailureReason::Link);
    let omitted = |name: &str| (name.to_owned(), FailureReason::UnsupportedType);
    let expected = ["absolute", "dir/inside", "dir/outside", "dir/up", "socket"].map(omitted);
    assert_eq!(failures(&report), expected);
    assert_eq!((counts(&report), report.is_complete()), ((2, 0, 2, 5), false));
    let theirs = next_event(&received).await.report;
    assert_eq!(failures(&theirs), expected, "the receiver knows what it did not get");

    let options = tree_plan("tree").with(|it| it.set_links(true));
    let report = a.transfer.send_tree(b.addr(), &tree, options.clone()).await.unwrap();
    assert_eq!(failures(&report), [link("absolute"), link("dir/outside"), omitted("socket")]);
    assert_eq!(counts(&report), (2, 2, 2, 3));
    assert_eq!(report.omitted, 1, "only the socket");
    let inside = b.inbox().join("tree/dir/inside");
    assert_eq!(fs::read_link(inside).unwrap(), std::path::Path::new("file"));
    let again = a.transfer.send_tree(b.addr(), &tree, options).await.unwrap();
    assert_eq!(counts(&again), (0, 4, 2, 3));
}

#[simulated]
async fn what_cannot_be_read_ends_the_tree_only_if_asked() {
    // Root then obeys modes, on the only thread of this test.
    #[cfg(target_os = "linux")]
    {
        let mut rights = rustix::thread::capabilities(None).unwrap();
        rights.effective = rustix::thread::CapabilitySet::empty();
        rustix::thread::set_capabilities(None, rights).unwrap();
    }
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let tree = a.tree();
    put(&tree, "fine", b"x");
    put(&tree, "secret/file", b"x");
    chmod(&tree.join("secret"), 0o000);
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!(failures(&report), [("secret".to_owned(), FailureReason::Unreadable)]);
    let options = tree_plan("tree").with(|it| it.set_strict(true));
    let error = a.transfer.send_tree(b.addr(), &tree, options).await.unwrap_err();
    chmod(&tree.join("secret"), 0o700);
    assert!(matches!(error, TransferError::Source(SourceError::Unreadable { .. })), "{error}");
}

/// With checksums, the receiver detects changes that keep size and time. If only the time differs,
/// the file is not sent.
#[simulated]
async fn checksums_detect_changes_with_equal_times() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let tree = a.tree();
    put(&tree, "sly", b"before");
    put(&tree, "touched", b"same");
    put(&tree, "large", &content(2_000_000));
    let options = tree_plan("tree").with(|it| it.set_checksum(true));
    let first = a.transfer.send_tree(b.addr(), &tree, options.clone()).await.unwrap();
    assert_eq!(counts(&first), (3, 0, 1, 0));
    let time = fs::metadata(tree.join("sly")).unwrap().modified().unwrap();
    put(&tree, "sly", b"behind");
    let sly = File::options().write(true).open(tree.join("sly")).unwrap();
    sly.set_modified(time).unwrap();
    let touched = File::options().write(true).open(tree.join("touched")).unwrap();
    touched.set_modified(time + Duration::from_secs(9)).unwrap();
    assert_eq!(a.send_tree(&b).await.unwrap().stored, 1, "by time: the touched one");
    touched.set_modified(time + Duration::from_secs(99)).unwrap();
    let third = a.transfer.send_tree(b.addr(), &tree, options).await.unwrap();
    assert_eq!((counts(&third), third.stored_bytes), ((1, 2, 1, 0), 6), "by content: the sly one");
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&tree));
}

/// By default, the receiver updates only directories from the same source.
#[simulated]
async fn only_directories_of_the_same_source_are_updated() {
    let (a, b, c) = (Node::new(1), Node::new(2), Node::new(3));
    b.open_trees(|inbox| inbox);
    put(&b.inbox(), "tree/mine", b"the user's own");
    put(&a.tree(), "f", b"a");
    put(&c.tree(), "f", b"c");
    for _ in 0..2 {
        assert_eq!(a.send_tree(&b).await.unwrap().name.to_str(), Some("tree (1)"));
        assert_eq!(c.send_tree(&b).await.unwrap().name.to_str(), Some("tree (2)"));
    }
    assert_eq!(names(&b.inbox().join("tree")), ["mine"]);
    assert_eq!(fs::read(b.inbox().join("tree (1)/f")).unwrap(), b"a");
    assert_eq!(fs::read(b.inbox().join("tree (2)/f")).unwrap(), b"c");
    // Another directory has the name of a received one. It must not be updated.
    fs::rename(b.inbox().join("tree (1)"), b.inbox().join("moved")).unwrap();
    put(&b.inbox(), "tree (1)/theirs", b"");
    assert_eq!(a.send_tree(&b).await.unwrap().name.to_str(), Some("tree (3)"));
    assert_eq!(names(&b.inbox().join("tree (1)")), ["theirs"]);

    for (existing, code) in
        [(Existing::Skip, FailureCode::Skipped), (Existing::Refuse, FailureCode::Exists)]
    {
        b.open_trees(|inbox| inbox.existing(existing));
        let error = a.send_tree(&b).await.unwrap_err();
        let is_refused =
            matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == code);
        assert!(is_refused, "{existing}: {error}");
    }
    b.open_trees(|inbox| inbox.existing(Existing::Replace));
    assert_eq!(a.send_tree(&b).await.unwrap().name.to_str(), Some("tree"));
    assert_eq!(names(&b.inbox().join("tree")), ["f", "mine"]);
}

#[simulated]
async fn read_only_directories_are_updated() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.mode_mask(0o770));
    put(&a.tree(), "d/f", b"1");
    chmod(&a.tree().join("d/f"), 0o444);
    chmod(&a.tree().join("d"), 0o555);
    a.send_tree(&b).await.unwrap();
    chmod(&a.tree().join("d"), 0o755);
    put(&a.tree(), "d/g", b"2");
    chmod(&a.tree().join("d"), 0o555);
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!((counts(&report), report.failures), ((1, 1, 2, 0), vec![]));
    assert_eq!(report.warnings, []);
    let mode = |path| fs::metadata(b.inbox().join(path)).unwrap().permissions().mode() & 0o7777;
    assert_eq!((mode("tree/d"), mode("tree/d/f")), (0o550, 0o440));
}

#[simulated]
async fn only_directories_are_trees_and_somebody_must_take_them() {
    let (a, b) = (Node::new(1), Node::new(2));
    let error = a.send_tree(&b).await.unwrap_err();
    assert!(matches!(error, TransferError::Refused { .. }), "{error}");
    b.open_trees(|inbox| inbox);
    let file = a.source("file", b"x");
    let options = || plan_for("tree");
    let error = a.transfer.send_tree(b.addr(), &file, options()).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(SourceError::NotADirectory(_))), "{error}");
    let error =
        a.transfer.send_tree(b.addr(), file.with_file_name("no"), options()).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(SourceError::NotFound(_))), "{error}");
    let named = options().with(|it| it.set_name(Some("other".to_owned())));
    let report = a.transfer.send_tree(b.addr(), a.tree(), named).await.unwrap();
    assert_eq!((report.name.to_str(), counts(&report)), (Some("other"), (0, 0, 1, 0)));
    let bad = options().with(|it| it.set_name(Some("../up".to_owned())));
    let error = a.transfer.send_tree(b.addr(), a.tree(), bad).await.unwrap_err();
    assert!(matches!(error, TransferError::Refused { .. }), "{error}");
}

/// The limit applies to small and large files together.
#[simulated]
async fn a_limited_rate_is_kept() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    for n in 0..20 {
        put(&a.tree(), &format!("{n}"), &content(50_000));
    }
    put(&a.tree(), "large", &content(2_000_000));
    let rate_limit = std::num::NonZeroU64::new(3_000_000);
    let options = plan_for("tree").with(|it| it.set_rate_limit(rate_limit));
    let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
    assert_eq!((report.stored, report.stored_bytes), (21, 3_000_000));

    assert!(report.duration > Duration::from_millis(850), "{:?}", report.duration);
}

#[simulated]
async fn progress_moves_within_a_large_file() {
    let (a, b, c) = (Node::new(1), Node::new(2), Node::new(3));
    let _open = [&b, &c].map(|peer| peer.open_trees(|inbox| inbox));
    put(&a.tree(), "model", &content(4 << 20));
    for (name, peers) in [("alone", vec![b.addr()]), ("relayed", vec![b.addr(), c.addr()])] {
        let (mut plan, seen) =
            (octopii_transfer::TransferPlan::push(), Arc::new(Mutex::new(Vec::new())));
        let told = Arc::clone(&seen);
        plan.set_purpose("tree".into())
            .set_name(Some(name.into()))
            .set_rate_limit(2_000_000.try_into().ok());
        plan.on_progress(Arc::new(move |now| told.lock().unwrap().push(now)));
        for sent in a.transfer.execute(a.tree().into(), peers.clone(), plan).await {
            sent.unwrap();
        }
        for peer in peers {
            let seen = seen.lock().unwrap();
            let bytes: Vec<_> =
                seen.iter().filter(|it| it.peer == peer).map(|it| it.verified).collect();
            assert!(bytes.is_sorted() && bytes.last() == Some(&(4 << 20)), "{name}: {bytes:?}");
            assert!(bytes.iter().any(|it| (1..4 << 20).contains(it)), "{name}: {bytes:?}");
        }
    }
}
