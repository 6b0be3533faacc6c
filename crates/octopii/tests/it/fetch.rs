//! Tests of sharing directories and fetching from them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii::network::Limits;
use octopii::rpc::Code;
use octopii::transfer::{Digest, FetchError, SharedKind, TransferError};
use octopii::{Config, NodeBuilder, OctopiiNode, StartError};
use octopii_testkit::loopback::{self, Link};
use octopii_testkit::{eventually, eventually_blocking, simulated, world};
use tempfile::tempdir;

use crate::{config, fixture};

/// Transfers resume at multiples of this size.
pub(crate) const CHECKPOINT: u64 = 4 << 20;

/// A rate at which a transfer cannot finish its last MiB while its sender shuts down.
pub(crate) const SLOW: u64 = 256 << 10;

/// Returns content in which no two blocks of 1 MiB are equal.
pub(crate) fn content(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    octopii_testkit::Rng::labelled(0, "content").fill(&mut bytes);
    bytes
}

pub(crate) fn put(root: &Path, path: &str, content: &[u8]) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

pub(crate) async fn start(
    config: Config,
    build: impl FnOnce(NodeBuilder) -> NodeBuilder,
) -> OctopiiNode {
    // Partial files expire by their real times.
    world::use_real_calendar();
    let mut config = Config { consensus: false, ..config };
    // A node that shuts down interrupts its transfers at once.
    config.rpc.drain_timeout = Duration::ZERO;
    build(fixture::builder(config)).start(&fixture::runtime()).await.unwrap()
}

/// Lists names with their kinds and sizes.
pub(crate) async fn list(
    node: &OctopiiNode,
    from: &OctopiiNode,
    path: &str,
) -> BTreeMap<String, (SharedKind, u64)> {
    let mut files = node.list_shared(from.local_addr(), path).await.unwrap();
    let mut listed = BTreeMap::new();
    while let Some(file) = files.next().await {
        let file = file.unwrap();
        listed.insert(file.name, (file.kind, file.size));
    }
    listed
}

pub(crate) fn code(error: &FetchError) -> Option<Code> {
    match error {
        FetchError::Refused { status, .. } => Some(status.code),
        _ => None,
    }
}

#[simulated]
async fn a_fetch_outlasts_the_deadline_of_other_calls() {
    let home = tempdir().unwrap();
    put(home.path(), "logs/big", &content(200_000));
    let mut sharing = config(home.path(), "a");
    sharing.rpc.max_stream_deadline = Duration::from_millis(300);
    let a = start(sharing, |builder| builder.share(home.path().join("logs"))).await;
    let b = start(config(home.path(), "b"), |builder| builder).await;
    let fetch = b.fetch(a.local_addr(), "logs/big", home.path().join("copy"));
    assert_eq!(fetch.rate_limit(100_000).await.unwrap().bytes, 200_000);
}

#[tokio::test]
async fn files_and_directories_are_listed_and_fetched() {
    let home = tempdir().unwrap();
    let (logs, copies) = (home.path().join("logs"), home.path().join("copies"));
    let data = content(1_200_000);
    put(&logs, "today.log", &data);
    for n in 0..600 {
        put(&logs, &format!("old/{n}.log"), b"old");
    }
    let holder = start(config(home.path(), "a"), |node| node.share(&logs)).await;
    // Nobody can connect to this node, so the content must use its own connection.
    let limits = Limits { handshakes: 0, ..Limits::default() };
    let node = start(Config { limits, ..config(home.path(), "b") }, |node| node).await;
    let peer = holder.local_addr();

    assert_eq!(list(&node, &holder, "").await.keys().collect::<Vec<_>>(), ["logs"]);
    let listed = list(&node, &holder, "logs").await;
    assert_eq!(listed["today.log"], (SharedKind::File, 1_200_000));
    assert_eq!(listed["old"].0, SharedKind::Directory);
    assert_eq!(list(&node, &holder, "logs/old").await.len(), 600);
    assert_eq!(list(&node, &holder, "logs/today.log").await.len(), 1);

    let verified = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&verified);
    let fetched = node
        .fetch(peer, "logs/today.log", format!("{}/", copies.display()))
        .on_progress(move |progress| seen.store(progress.verified, Ordering::Relaxed))
        .await
        .unwrap();
    assert_eq!((fetched.bytes, fetched.digest), (1_200_000, Digest::of(&data)));
    assert_eq!(fetched.path, copies.join("today.log"));
    assert!(fs::read(&fetched.path).unwrap() == data);
    assert_eq!(verified.load(Ordering::Relaxed), 1_200_000);

    // The second fetch of a directory updates the first copy.
    let copy = copies.join("copy");
    for (n, stored) in [(0, 601), (1, 1)] {
        put(&logs, "new", &[n]);
        let fetched = node.fetch(peer, "logs", &copy).await.unwrap();
        let report = fetched.tree.unwrap();
        assert_eq!((fetched.path, report.failed), (copy.clone(), 0));
        assert_eq!(report.stored, stored + u64::from(n == 0));
    }
    assert_eq!(fs::read(copy.join("new")).unwrap(), [1]);
    assert!(fs::read(copy.join("today.log")).unwrap() == data);
}

#[tokio::test]
async fn refusals_say_what_is_missing() {
    let home = tempdir().unwrap();
    put(home.path(), "open/file", b"x");
    put(home.path(), "closed/file", b"x");
    put(home.path(), "secret", b"x");
    std::os::unix::fs::symlink("../secret", home.path().join("open/link")).unwrap();
    let (open, closed) = (home.path().join("open"), home.path().join("closed"));
    let holder = start(config(home.path(), "a"), |node| {
        node.share(&open).share_with(&closed, |peer| peer.node_id == 0)
    })
    .await;
    let node = start(config(home.path(), "b"), |node| node).await;
    assert_eq!(list(&node, &holder, "").await.keys().collect::<Vec<_>>(), ["open"]);
    let into = home.path().join("into/");
    for (path, expected) in [
        ("closed/file", Code::PermissionDenied),
        ("open/none", Code::NotFound),
        ("none", Code::NotFound),
        ("", Code::NotFound),
        ("open/../secret", Code::NotFound),
        ("open/../closed/file", Code::NotFound),
        ("/secret", Code::NotFound),
        ("open/link", Code::FailedPrecondition),
        ("open/file/x", Code::NotFound),
    ] {
        let error = node.fetch(holder.local_addr(), path, &into).await.unwrap_err();
        assert_eq!(code(&error), Some(expected), "{path}: {error}");
        assert!(!error.to_string().contains(home.path().to_str().unwrap()), "{error}");
    }
    // A node that shares nothing.
    let error = holder.fetch(node.local_addr(), "open/file", &into).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::FailedPrecondition), "{error}");
    let mut files = holder.list_shared(node.local_addr(), "").await.unwrap();
    let error = files.next().await.unwrap().unwrap_err();
    assert!(error.to_string().contains("nothing is shared"), "{error}");
    assert!(!into.exists());

    let twice = fixture::builder(config(home.path(), "c")).share(&open).share(open.join("../open"));
    let error = twice.start(&fixture::runtime()).await.unwrap_err();
    assert!(matches!(error, StartError::Share { .. }), "{error}");
}

/// Nodes can send only what was requested from them.
#[tokio::test]
async fn transfers_that_were_not_requested_are_refused() {
    let home = tempdir().unwrap();
    put(home.path(), "file", b"x");
    let a = start(config(home.path(), "a"), |node| node).await;
    let b = start(config(home.path(), "b"), |node| node).await;
    for source in [home.path().join("file"), a.data_dir().to_owned()] {
        let error = a.transfer(source, b.local_addr()).purpose("octopii.fetch").await.unwrap_err();
        assert!(error.to_string().contains("not requested"), "{error}");
    }
}

/// Changes a file after its digest is known, but keeps its size and time.
pub(crate) fn falsify(path: &Path, data: &[u8]) {
    use std::os::unix::fs::{FileExt, MetadataExt};

    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    let before = file.metadata().unwrap();
    file.write_all_at(data, 0).unwrap();
    // The time of the inode has coarse steps.
    eventually_blocking("a later time of the inode", || {
        file.set_modified(before.modified().unwrap()).unwrap();
        file.metadata().unwrap().ctime_nsec() != before.ctime_nsec()
    });
}

/// The first peer sends other content, the second one dies, and the third one has the rest.
#[simulated]
async fn file_is_fetched_by_its_digest_from_several_peers() {
    const SIZE: usize = 6 << 20;
    let home = tempdir().unwrap();
    let data = content(SIZE);
    let digest = Digest::of(&data);
    let mut holders = Vec::new();
    for name in ["empty", "liar", "dying", "whole"] {
        let root = home.path().join(name).join("files");
        put(&root, "some/file", if name == "empty" { b"other" } else { &data });
        put(&root, "another", b"other");
        holders.push(start(config(home.path(), &format!("{name}/node")), |n| n.share(&root)).await);
    }
    let node = start(config(home.path(), "b"), |node| node).await;
    let copies = home.path().join("copies");
    fs::create_dir(&copies).unwrap();
    // The liar now knows the digest of its file.
    let fetched =
        node.fetch_digest(digest, [holders[1].local_addr()], home.path().join("first")).await;
    assert_eq!(fetched.unwrap().digest, digest);
    falsify(&home.path().join("liar/files/some/file"), &vec![1; SIZE]);

    let addresses: Vec<_> = holders.iter().map(OctopiiNode::local_addr).collect();
    let verified = Arc::new(Mutex::new(BTreeMap::new()));
    let seen = Arc::clone(&verified);
    let fetching = node
        .fetch_digest(digest, addresses.clone(), &copies)
        .rate_limit(SLOW)
        .on_progress(move |progress| {
            let mut seen = seen.lock().unwrap();
            let most: &mut u64 = seen.entry(progress.peer).or_default();
            *most = progress.verified.max(*most);
        })
        .into_future();
    let dying = async {
        let has_checkpoint = || verified.lock().unwrap().get(&addresses[2]) >= Some(&CHECKPOINT);
        eventually("a checkpoint from the second peer", async || has_checkpoint()).await;
        holders[2].shutdown().await;
    };
    let (fetched, ()) = tokio::join!(fetching, dying);
    let fetched = fetched.unwrap();
    assert_eq!((fetched.digest, fetched.peer), (digest, addresses[3]));
    assert_eq!(fetched.path, copies.join(digest.to_string()));
    assert!(fs::read(&fetched.path).unwrap() == data);
    assert_eq!(fs::read_dir(&copies).unwrap().count(), 1, "partial files are left");
    // The last peer has sent only the rest.
    let from_second = verified.lock().unwrap()[&addresses[2]];
    assert!(fetched.resumed + CHECKPOINT > from_second, "{} of {from_second}", fetched.resumed);

    // Without another peer, the wrong content is an error.
    falsify(&home.path().join("whole/files/some/file"), &vec![1; SIZE]);
    let lie = node.fetch_digest(digest, [addresses[3]], home.path().join("lie")).await.unwrap_err();
    assert!(matches!(lie, FetchError::Transfer(TransferError::DigestMismatch(_))), "{lie}");
    assert!(!home.path().join("lie").exists());
    let none =
        node.fetch_digest(digest, &addresses[..2], home.path().join("lie")).await.unwrap_err();
    assert!(matches!(none, FetchError::NoPeer(_)), "{none}");
}

#[simulated]
async fn interrupted_fetch_continues_after_a_restart_of_the_sharing_node() {
    let home = tempdir().unwrap();
    let (files, data) = (home.path().join("files"), content(6 << 20));
    put(&files, "big", &data);
    let at_port = |port| Config { bind: ([127, 0, 0, 1], port).into(), ..config(home.path(), "a") };
    let holder = start(at_port(crate::free_address().port()), |node| node.share(&files)).await;
    let node = start(config(home.path(), "b"), |node| node).await;
    let (peer, verified) = (holder.local_addr(), Arc::new(AtomicU64::new(0)));
    let seen = Arc::clone(&verified);
    let fetching = node
        .fetch(peer, "files/big", home.path().join("big"))
        .rate_limit(SLOW)
        .retries(100)
        .on_progress(move |progress| {
            seen.fetch_max(progress.verified, Ordering::Relaxed);
        })
        .into_future();
    let restarting = async {
        eventually("a checkpoint", async || verified.load(Ordering::Relaxed) >= CHECKPOINT).await;
        holder.shutdown().await;
        start(at_port(peer.port()), |node| node.share(&files)).await
    };
    let (fetched, _holder) = tokio::join!(fetching, restarting);
    let fetched = fetched.unwrap();
    assert!(fetched.resumed >= CHECKPOINT, "{}", fetched.resumed);
    assert!(fs::read(home.path().join("big")).unwrap() == data);
}

/// The partial file has other content, so the sharing node offers the file twice with one id.
#[simulated]
async fn interrupted_fetch_is_repeated_after_any_change_of_its_source() {
    for (path, new_len) in [("f", 6 << 20), ("f", 7 << 20), ("f", 5 << 20), ("d/f", 6 << 20)] {
        let home = tempdir().unwrap();
        let files = home.path().join("files");
        let copies = home.path().join("copies/");
        put(&files, path, &content(6 << 20));
        let holder = start(config(home.path(), "a"), |node| node.share(&files)).await;
        let name = format!("files/{}", &path[..1]);

        let node = start(config(home.path(), "b"), |node| node).await;
        node.transfer_service().resume_by_destination();
        let fetching = node.fetch(holder.local_addr(), name.as_str(), &copies).rate_limit(SLOW);
        let interrupting = async {
            tokio::time::sleep(Duration::from_secs(CHECKPOINT / SLOW + 2)).await;
            node.shutdown().await;
        };
        let (interrupted, ()) = tokio::join!(fetching.retries(0).into_future(), interrupting);
        interrupted.unwrap_err();

        let mut new = content(new_len);
        new.reverse();
        put(&files, path, &new);
        // The second offer can overtake the cancellation of the first.
        let jitter = Duration::from_millis(20);
        loopback::set_link(holder.local_addr(), Link { jitter, ..Link::default() });
        let node = start(config(home.path(), "c"), |node| node).await;
        node.transfer_service().resume_by_destination();
        let fetching = node.fetch(holder.local_addr(), name.as_str(), &copies);
        fetching.retries(0).await.unwrap();
        assert!(fs::read(copies.join(path)).unwrap() == new, "{path} with {new_len} bytes");
    }
}

/// The sharing node offers the file twice with one id, because the existing file has the same
/// sample.
#[tokio::test]
async fn file_with_a_small_change_is_fetched_again() {
    let home = tempdir().unwrap();
    let (files, copies, mut data) =
        (home.path().join("files"), home.path().join("copies"), content(500_000));
    put(&copies, "f", &data);
    data[5000] ^= 1;
    put(&files, "f", &data);
    let holder = start(config(home.path(), "a"), |node| node.share(&files)).await;
    let node = start(config(home.path(), "b"), |node| node).await;
    let fetched = node.fetch(holder.local_addr(), "files/f", &copies).await.unwrap();
    assert!(fs::read(fetched.path).unwrap() == data);
}
