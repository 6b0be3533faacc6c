//! Options of a fetch, single shared paths, and fetches into a writer.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii::rpc::Code;
use octopii::transfer::{
    Digest, EntryOutcome, Existing, FetchEvent, FetchWatch, SharedKind, SharedPath,
};
use octopii::{Config, OctopiiNode};
use octopii_testkit::simulated;
use tempfile::tempdir;
use tokio::io::{AsyncReadExt, duplex};
use tokio::time::timeout;

use crate::config;
use crate::fetch::{CHECKPOINT, SLOW, code, content, list, put, start};

/// Returns the paths of all files and links below `root`, without Octopii's own.
pub(crate) fn files(root: &Path) -> String {
    let (mut found, mut todo) = (BTreeSet::new(), vec![root.to_owned()]);
    while let Some(dir) = todo.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.file_name().as_bytes().starts_with(b".octopii") {
            } else if entry.file_type().unwrap().is_dir() {
                todo.push(entry.path());
            } else {
                found.insert(entry.path().strip_prefix(root).unwrap().display().to_string());
            }
        }
    }
    Vec::from_iter(found).join(" ")
}

/// Runs a test with a home directory, a node that shares `site` in it, and a node that fetches.
async fn with_site(test: impl AsyncFnOnce(&Path, OctopiiNode, OctopiiNode)) {
    let home = tempdir().unwrap();
    for path in ["site/a", "site/b", "site/sub/c"] {
        put(home.path(), path, b"1");
    }
    let holder = start(config(home.path(), "a"), |n| n.share(home.path().join("site"))).await;
    let node = start(config(home.path(), "b"), |node| node).await;
    Box::pin(test(home.path(), holder, node)).await;
}

#[tokio::test]
async fn delete_mirrors_the_directory_within_its_limits() {
    with_site(async |home, holder, node| {
        let fetch = || node.fetch(holder.local_addr(), "site", home.join("backups/"));
        let copy = home.join("backups/site");
        assert_eq!(fetch().delete().await.unwrap().path, copy);
        for extra in ["x", "old/y", "mine.key"] {
            put(&copy, extra, b"");
        }
        put(home, "site/theirs.key", b"");
        let mirror = || fetch().delete().exclude("*.key");
        fetch().exclude("*.key").await.unwrap();
        let error = mirror().max_delete(2).await.unwrap_err();
        assert!(error.to_string().contains("limit of 2"), "{error}");
        assert_eq!(files(&copy), "a b mine.key old/y sub/c x");
        assert_eq!(mirror().max_delete(3).await.unwrap().tree.unwrap().removed, 3);
        assert_eq!(files(&copy), "a b mine.key sub/c");
    })
    .await;
}

#[tokio::test]
async fn empty_source_removes_nothing_without_force() {
    with_site(async |home, holder, node| {
        let fetch = || node.fetch(holder.local_addr(), "site/sub", home.join("copy")).delete();
        fetch().await.unwrap();
        fs::remove_file(home.join("site/sub/c")).unwrap();
        let error = fetch().await.unwrap_err();
        assert!(error.to_string().contains("the source is empty"), "{error}");
        assert_eq!(files(&home.join("copy")), "c");
        fetch().force().await.unwrap();
        assert_eq!(files(&home.join("copy")), "");
        // Now there is nothing to lose.
        fetch().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn empty_destination_is_used_and_then_updated() {
    with_site(async |home, holder, node| {
        let copy = home.join("copies/new");
        fs::create_dir_all(&copy).unwrap();
        for _ in 0..2 {
            let fetch = node.fetch(holder.local_addr(), "site", home.join("copies")).name("new");
            assert_eq!(fetch.await.unwrap().path, copy);
        }
        assert_eq!(files(&home.join("copies")), "new/a new/b new/sub/c");
    })
    .await;
}

#[tokio::test]
async fn a_fetch_to_a_named_path_does_not_leave_the_old_content() {
    with_site(async |home, holder, node| {
        let (peer, dir) = (holder.local_addr(), home.join("etc"));
        let copy = dir.join("a");
        let named = || node.fetch(peer, "site/a", &copy);
        for (fetch, expected) in [
            (named(), "a"),
            (node.fetch(peer, "site/a", &dir).name("a"), "a"),
            (node.fetch_digest(Digest::of(b"1"), [peer], &copy), "a"),
            (named().existing(Existing::KeepBoth), "a (1)"),
            (node.fetch(peer, "site/a", &dir), "a (1)"),
        ] {
            put(&dir, "a", b"old");
            assert_eq!(fetch.await.unwrap().path, dir.join(expected));
            assert_eq!(fs::read(dir.join(expected)).unwrap(), b"1");
        }
        named().existing(Existing::Refuse).await.unwrap_err();
        assert_eq!(fs::read(&copy).unwrap(), b"old");
    })
    .await;
}

#[tokio::test]
async fn directory_goes_into_an_existing_one_unless_that_is_its_copy() {
    with_site(async |home, holder, node| {
        let fetch = |path, to: &str| node.fetch(holder.local_addr(), path, home.join(to)).delete();
        fs::create_dir(home.join("empty")).unwrap();
        put(home, "full/mine", b"");
        for (to, copy) in [("new", "new"), ("empty", "empty/site"), ("full", "full/site")] {
            for _ in 0..2 {
                assert_eq!(fetch("site", to).dry_run().await.unwrap().path, home.join(copy));
                assert_eq!(fetch("site", to).await.unwrap().path, home.join(copy));
            }
        }
        assert_eq!(files(&home.join("full")), "mine site/a site/b site/sub/c");

        // The copy of another source is a directory like any other.
        fs::remove_dir_all(home.join("new/sub")).unwrap();
        assert_eq!(fetch("site/sub", "new").await.unwrap().path, home.join("new/sub"));
        assert_eq!(files(&home.join("new")), "a b sub/c");
    })
    .await;
}

#[tokio::test]
async fn named_path_of_a_directory_gets_no_number() {
    with_site(async |home, holder, node| {
        let dir = home.join("copies");
        let fetch = |to: &Path| node.fetch(holder.local_addr(), "site", to);
        put(&dir, "file", b"");
        put(&dir, "other/mine", b"");
        fetch(&dir.join("file")).await.unwrap_err();
        fetch(&dir).name("other").await.unwrap_err();
        assert_eq!(files(&dir), "file other/mine");

        let asked = fetch(&dir).name("other").existing(Existing::KeepBoth).await.unwrap();
        assert_eq!(asked.path, dir.join("other (1)"));
    })
    .await;
}

#[tokio::test]
async fn dry_run_lists_the_changes_and_makes_none() {
    with_site(async |home, holder, node| {
        let fetch = || node.fetch(holder.local_addr(), "site", home.join("deep/down/")).delete();
        let copy = home.join("deep/down/site");
        let planned = async || {
            let seen = Arc::new(Mutex::new(BTreeSet::new()));
            let entries = Arc::clone(&seen);
            let fetch = fetch().dry_run().on_entry(move |path, outcome| {
                let sign = match outcome {
                    EntryOutcome::Stored { .. } => '+',
                    EntryOutcome::Removed => '-',
                    _ => return,
                };
                entries.lock().unwrap().insert(format!("{sign}{}", path.display()));
            });
            assert_eq!(fetch.await.unwrap().path, copy);
            Vec::from_iter(seen.lock().unwrap().clone()).join(" ")
        };
        assert_eq!(planned().await, "+a +b +sub/c");
        assert!(!home.join("deep").exists());
        fetch().await.unwrap();
        put(home, "site/new", b"");
        put(&copy, "old", b"");
        assert_eq!(planned().await, "+new -old");
        put(home, "site/b", b"2");
        for (path, resumed) in [("site/a", 1), ("site/b", 0), ("site/sub/c", 0)] {
            let file = node.fetch(holder.local_addr(), path, &copy).dry_run().await.unwrap();
            assert_eq!((file.bytes, file.resumed), (1, resumed), "{path}");
        }
        assert_eq!(files(&copy), "a b old sub/c");
    })
    .await;
}

#[tokio::test]
async fn checksum_and_links_reach_the_sharing_node() {
    with_site(async |home, holder, node| {
        let fetch = || node.fetch(holder.local_addr(), "site", home.join("copy"));
        symlink("a", home.join("site/link")).unwrap();
        let report = fetch().links(false).await.unwrap().tree.unwrap();
        assert_eq!((report.stored, report.failed, report.omitted, report.sent_bytes), (3, 1, 1, 3));
        assert_eq!(files(&home.join("copy")), "a b sub/c");
        let modified = fs::metadata(home.join("site/a")).unwrap().modified().unwrap();
        // Otherwise, the sharing node would hash a file that it has written just now.
        tokio::time::sleep(Duration::from_millis(50)).await;
        fetch().await.unwrap();
        put(home, "copy/a", b"2");
        fs::File::open(home.join("copy/a")).unwrap().set_modified(modified).unwrap();
        for (fetch, expected) in [(fetch(), b"2"), (fetch().checksum(), b"1")] {
            fetch.await.unwrap();
            assert_eq!(fs::read(home.join("copy/link")).unwrap(), expected);
        }
    })
    .await;
}

#[tokio::test]
async fn archive_needs_the_permission_of_the_share() {
    with_site(async |home, holder, node| {
        let error =
            node.fetch(holder.local_addr(), "site", home.join("copy")).archive().await.unwrap_err();
        assert_eq!(code(&error), Some(Code::PermissionDenied), "{error}");
        assert!(!home.join("copy").exists());
    })
    .await;
}

#[tokio::test]
async fn one_path_is_shared_without_its_siblings() {
    let home = tempdir().unwrap();
    let (home, odd) = (home.path(), OsStr::from_bytes(b"caf\xe9"));
    put(home, "etc/secret", b"secret");
    put(&home.join("etc").join(odd), "menu", b"menu");
    put(home, "etc/target", b"target");
    symlink("target", home.join("etc/link")).unwrap();
    let holder = start(config(home, "a"), |node| {
        node.share(home.join("etc/link"))
            .share_path(SharedPath::new(home.join("etc").join(odd)).name("odd"))
            .share_path(SharedPath::new("/").name("root"))
    })
    .await;
    let node = start(config(home, "b"), |node| node).await;
    let fetch = |path: &str| node.fetch(holder.local_addr(), path, home.join("copies/"));
    assert_eq!(list(&node, &holder, "").await.keys().collect::<Vec<_>>(), ["link", "odd", "root"]);
    assert_eq!(
        list(&node, &holder, "link").await,
        [("link".to_owned(), (SharedKind::File, 6))].into()
    );
    assert_eq!(fs::read(fetch("link").await.unwrap().path).unwrap(), b"target");
    fetch("odd").name(odd).await.unwrap();
    assert_eq!(fs::read(home.join("copies").join(odd).join("menu")).unwrap(), b"menu");
    for path in ["secret", "target", "link/secret", "link/../secret", "odd/../secret"] {
        assert_eq!(code(&fetch(path).await.unwrap_err()), Some(Code::NotFound), "{path}");
    }
    // Only the test's own directory is included.
    let home = home.canonicalize().unwrap();
    let mut patterns = String::new();
    for dir in home.join("etc").ancestors().collect::<Vec<_>>().into_iter().rev().skip(1) {
        let above = dir.parent().unwrap().join("*");
        patterns += &format!("{}\n!{}\n", above.display(), dir.display());
    }
    let root = fetch("root").exclude(patterns).await.unwrap().path;
    assert!(root.join(home.strip_prefix("/").unwrap()).join("etc/secret").exists());
}

/// Reads events until the copy has these files.
async fn until_synced(watch: &mut FetchWatch, copy: &Path, expected: &str) {
    loop {
        let event =
            timeout(Duration::from_secs(60), watch.next()).await.expect(expected).unwrap().unwrap();
        if matches!(event, FetchEvent::Fetched { in_sync: true, .. }) && files(copy) == expected {
            return;
        }
    }
}

#[tokio::test]
async fn watch_follows_changes_and_a_restart_of_the_sharing_node() {
    let home = tempdir().unwrap();
    let (site, copy) = (home.path().join("site"), home.path().join("copy"));
    put(&site, "sub/a", b"");
    put(&site, "other/b", b"");
    let at_port = |port| Config { bind: ([127, 0, 0, 1], port).into(), ..config(home.path(), "a") };
    let holder = start(at_port(crate::free_address().port()), |node| node.share(&site)).await;
    let node = start(config(home.path(), "b"), |node| node).await;
    let peer = holder.local_addr();
    for (path, expected) in
        [("site/sub/a", Code::FailedPrecondition), ("site/none", Code::NotFound)]
    {
        let mut watch = node.fetch(peer, path, &copy).watch().unwrap();
        assert_eq!(code(&watch.next().await.unwrap().unwrap_err()), Some(expected));
        assert!(watch.next().await.is_none());
    }
    let mut watch = node.fetch(peer, "site", &copy).delete().exclude("*.tmp").watch().unwrap();
    until_synced(&mut watch, &copy, "other/b sub/a").await;
    put(&site, "sub/new/c", b"");
    put(&site, "sub/x.tmp", b"");
    fs::remove_file(site.join("sub/a")).unwrap();
    until_synced(&mut watch, &copy, "other/b sub/new/c").await;
    // Only the event shows this change.
    for content in [b"1", b"2"] {
        let next = home.path().join("next");
        fs::write(&next, content).unwrap();
        fs::File::open(&next).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        fs::rename(&next, site.join("other/b")).unwrap();
        while fs::read(copy.join("other/b")).unwrap() != content {
            until_synced(&mut watch, &copy, "other/b sub/new/c").await;
        }
    }
    // A fetch of the changed directories alone cannot repair this.
    fs::remove_dir_all(copy.join("other")).unwrap();
    put(&site, "sub/d", b"");
    until_synced(&mut watch, &copy, "other/b sub/d sub/new/c").await;
    holder.shutdown().await;
    fs::remove_dir_all(site.join("sub")).unwrap();
    let _holder = start(at_port(peer.port()), |node| node.share(&site)).await;
    until_synced(&mut watch, &copy, "other/b").await;
}

/// The file appears after the listing of its directory, and the fetch ends before the peer reports
/// it.
#[tokio::test]
async fn watch_is_not_in_sync_while_the_peer_holds_a_change_back() {
    let home = tempdir().unwrap();
    let (site, copy) = (home.path().join("site"), home.path().join("copy"));
    put(&site, "early", b"");
    let holder = start(config(home.path(), "a"), |node| node.share(&site)).await;
    let node = start(config(home.path(), "b"), |node| node).await;
    let fetch = node.fetch(holder.local_addr(), "site", &copy).on_entry(move |path, _| {
        if path == Path::new("early") && !site.join("late").exists() {
            put(&site, "late", b"");
        }
    });
    let mut watch = fetch.watch().unwrap();
    let mut next =
        async || timeout(Duration::from_secs(60), watch.next()).await.unwrap().unwrap().unwrap();
    while !matches!(next().await, FetchEvent::Fetched { in_sync: true, .. }) {}
    assert_eq!(files(&copy), "early late");
}

#[simulated]
async fn writer_gets_each_byte_once_across_a_restart_of_the_sharing_node() {
    let home = tempdir().unwrap();
    let (dumps, data) = (home.path().join("dumps"), content(7 << 20));
    put(&dumps, "big", &data);
    let at_port = |port| Config { bind: ([127, 0, 0, 1], port).into(), ..config(home.path(), "a") };
    let holder = start(at_port(crate::free_address().port()), |node| node.share(&dumps)).await;
    let node = start(config(home.path(), "b"), |node| node).await;
    let (peer, (writer, mut reader)) = (holder.local_addr(), duplex(1 << 20));
    let fetching =
        node.fetch_into(peer, "dumps/big", writer).rate_limit(SLOW).retries(100).into_future();
    let reading = async {
        // The bytes behind the checkpoint are sent twice.
        let mut read = vec![0; CHECKPOINT as usize + (1 << 20)];
        reader.read_exact(&mut read).await.unwrap();
        holder.shutdown().await;
        let holder = start(at_port(peer.port()), |node| node.share(&dumps)).await;
        reader.read_to_end(&mut read).await.unwrap();
        (read, holder)
    };
    let (fetched, (read, _holder)) = tokio::join!(fetching, reading);
    let fetched = fetched.unwrap();
    assert!(read == data && fetched.digest == Digest::of(&data));
    assert!(fetched.resumed >= CHECKPOINT, "{}", fetched.resumed);

    let error = node.fetch_into(peer, "dumps", tokio::io::sink()).await.unwrap_err();
    assert!(error.to_string().contains("a directory cannot be written to a pipe"), "{error}");
    let (closed, _) = duplex(1);
    let error = node.fetch_into(peer, "dumps/big", closed).retries(5).await.unwrap_err();
    assert!(error.to_string().contains("has closed it"), "{error}");
}
