//! What a blob store needs: the results behind a quorum, and a holder that finds its chunks.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use octopii::transfer::{Digest, INBOX, InboxPolicy, Refusal};
use octopii::{Bytes, OctopiiNode, TransferError};
use octopii_testkit::simulated;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::fetch::falsify;
use crate::{fixture, plain_node};

/// A node that shares a directory, and a node that fetches from it.
struct Cache {
    holder: OctopiiNode,
    reader: OctopiiNode,
    share: PathBuf,
    _home: TempDir,
}

impl Cache {
    async fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let share = home.path().join("share");
        fs::create_dir(&share).unwrap();
        let runtime = fixture::runtime();
        let holder = plain_node(home.path(), "holder").share(&share).start(&runtime).await.unwrap();
        let reader = plain_node(home.path(), "reader").start(&runtime).await.unwrap();
        Self { holder, reader, share, _home: home }
    }

    fn store_as(&self, path: impl AsRef<Path>, content: &str) -> Digest {
        let path = self.share.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
        Digest::of(content.as_bytes())
    }

    /// Stores a chunk under its digest, with this number of `levels` like `ab/` in between.
    fn store(&self, dir: &str, levels: usize, content: &str) -> Digest {
        let name = Digest::of(content.as_bytes()).to_string();
        let prefixes = PathBuf::from_iter((0..levels).map(|level| &name[2 * level..][..2]));
        self.store_as(Path::new(dir).join(prefixes).join(&name), content)
    }

    async fn has(&self, digest: Digest) -> bool {
        let holders = [self.holder.local_addr()];
        self.reader.fetch_digest_into(digest, holders, tokio::io::sink()).await.is_ok()
    }
}

#[simulated]
async fn a_small_share_finds_each_new_file_at_once() {
    let cache = Cache::start().await;
    for number in 0..300 {
        cache.store("", 0, &number.to_string());
    }
    assert!(!cache.has(Digest::of(b"new")).await);
    assert!(cache.has(cache.store_as("reports/today.txt", "new")).await);
}

#[simulated]
async fn a_large_share_finds_new_chunks_and_files_at_once() {
    for (dir, levels) in [("", 0), ("chunks", 0), ("", 1), ("a/chunks", 2), ("deep", 3)] {
        let cache = Cache::start().await;
        for number in 0..1100 {
            cache.store(dir, levels, &number.to_string());
        }
        assert!(!cache.has(Digest::of(b"new")).await);

        assert!(cache.has(cache.store(dir, levels, "new")).await, "{dir:?} {levels}");
        if !dir.is_empty() {
            assert!(
                cache.has(cache.store("tomorrow", levels.min(2), "newer")).await,
                "{dir:?} {levels}"
            );
        }
        let other = cache.store_as(Path::new(dir).join("notes.txt"), "other");
        assert!(cache.has(other).await, "{dir:?} {levels}");
    }
}

/// A chunk with other content shows whether a miss has looked at the chunks.
#[simulated]
async fn a_large_share_reuses_a_search_only_for_chunks_and_unchanged_directories() {
    let cache = Cache::start().await;
    for number in 0..1100 {
        cache.store("chunks", 0, &number.to_string());
    }
    cache.store_as("results/old/report", "old");
    for dir in ["", "chunks", "results", "results/old"] {
        fs::File::open(cache.share.join(dir)).unwrap().set_modified(UNIX_EPOCH).unwrap();
    }
    assert!(!cache.has(Digest::of(b"missing")).await);

    let chunk = Path::new("chunks").join(Digest::of(b"7").to_string());
    let overwritten = cache.store_as(chunk, "overwritten");
    assert!(!cache.has(overwritten).await);
    for path in ["results/old/report", "results/old/new", "results/new/below/file", "chunks/new"] {
        assert!(cache.has(cache.store_as(path, path)).await, "{path}");
        assert!(!cache.has(Digest::of(b"missing")).await);
    }
    sleep(Duration::from_secs(60)).await;
    assert!(cache.has(overwritten).await);
}

#[simulated]
async fn a_holder_stops_offering_a_damaged_chunk() {
    let cache = Cache::start().await;
    let digest = cache.store("", 0, "content");
    cache.store_as("spare", "content");
    assert!(cache.has(digest).await);

    let path = cache.share.join(digest.to_string());
    falsify(&path, b"#ontent");
    assert!(!cache.has(digest).await);
    assert!(cache.has(digest).await, "the spare copy is intact");

    fs::remove_file(cache.share.join("spare")).unwrap();
    assert!(!cache.has(digest).await);
    falsify(&path, b"content");
    assert!(cache.has(digest).await, "the file is repaired");
}

#[simulated]
async fn a_chunk_that_was_damaged_before_the_start_is_offered_after_its_repair() {
    let cache = Cache::start().await;
    let digest = cache.store("", 0, "content");
    let path = cache.share.join(digest.to_string());
    falsify(&path, b"#ontent");
    assert!(!cache.has(digest).await);

    falsify(&path, b"content");
    assert!(cache.has(digest).await);
}

#[simulated]
async fn directories_named_after_commits_are_no_fan_out() {
    let cache = Cache::start().await;
    for number in 0..600 {
        cache.store(&format!("builds/abc{number:04}"), 0, &number.to_string());
    }
    assert!(!cache.has(Digest::of(b"new")).await);
    assert!(cache.has(cache.store("builds/abc0599", 0, "new")).await);
}

#[simulated]
async fn a_writer_learns_the_results_behind_its_quorum() {
    let (home, runtime) = (tempfile::tempdir().unwrap(), fixture::runtime());
    let mut replicas = Vec::new();
    for (name, seconds) in [("fast", 0), ("slow", 20), ("failing", 10)] {
        let handler = move |_| async move {
            sleep(Duration::from_secs(seconds)).await;
            if name == "failing" { Err(Refusal::rejected("over the quota")) } else { Ok(()) }
        };
        let inbox = InboxPolicy::new(home.path().join("inboxes").join(name));
        let builder = plain_node(home.path(), name).receive_with(INBOX, inbox, handler);
        replicas.push(builder.start(&runtime).await.unwrap());
    }
    let writer = plain_node(home.path(), "writer").start(&runtime).await.unwrap();
    let peers = [0, 1, 2, 1].map(|at| replicas[at].local_addr());
    let write = || writer.transfer_to_all(Bytes::from("chunk"), peers).quorum(1).with_remaining();

    let begun = Instant::now();
    let (results, remaining) = write().await;
    assert!(begun.elapsed() < Duration::from_secs(10));
    assert!(
        results[1..].iter().all(|(_, result)| matches!(result, Err(TransferError::Unfinished)))
    );
    let results = remaining.await;
    assert_eq!(Vec::from_iter(results.iter().map(|(peer, _)| *peer)), peers);
    assert!([0, 1, 3].iter().all(|at| results[*at].1.is_ok()), "{results:?}");
    assert!(results[2].1.as_ref().unwrap_err().to_string().contains("over the quota"));

    let (_, remaining) = write().await;
    writer.shutdown().await;
    let results = remaining.await;
    assert!(results.iter().all(|(_, result)| !matches!(result, Err(TransferError::Unfinished))));
}
