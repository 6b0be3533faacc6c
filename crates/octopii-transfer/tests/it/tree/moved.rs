//! Files that the receiver has under their old names.

use std::fs;
use std::os::unix::fs::MetadataExt;

use octopii_testkit::simulated;
use octopii_transfer::Exclude;

use super::snapshot::set_time;
use super::{put, read_tree};
use crate::nodes::{BLOCK, Node, quick};
use crate::recording::RecordingVfs;

fn content(len: usize, seed: u8) -> Vec<u8> {
    let mut content = vec![0; len];
    octopii_testkit::Rng::labelled(seed.into(), &len.to_string()).fill(&mut content);
    content
}

#[simulated]
async fn renamed_files_and_directories_do_not_travel() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "large", &content(2 * BLOCK, 1));
    // Only their paths tell these files apart.
    for n in 0..60 {
        let path = format!("m/{}/{}", n / 10, n % 10);
        put(&a.tree(), &path, &content(100, n));
        set_time(&a.tree().join(path), 1);
    }
    a.send_tree(&b).await.unwrap();
    for (from, to) in [("m", "a"), ("a", "z"), ("large", "z/0/renamed")] {
        fs::rename(a.tree().join(from), a.tree().join(to)).unwrap();
        assert_eq!(
            a.send_plan(&b, |plan| plan.set_delete(true)).await.unwrap().sent_bytes,
            0,
            "{from}"
        );
        assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
    }
    // The old name stays, and a change of one file must not reach the other.
    fs::rename(a.tree().join("z/0/renamed"), a.tree().join("again")).unwrap();
    assert_eq!(a.send_tree(&b).await.unwrap().sent_bytes, 0);
    assert_eq!(b.inbox().join("tree/again").metadata().unwrap().nlink(), 1);
    assert_eq!(b.hidden(true), [""; 0]);
}

#[simulated]
async fn file_with_the_same_size_and_time_but_other_content_is_sent() {
    let (a, b, c) = (Node::new(1), Node::new(2), Node::new(3));
    let _open = [&b, &c].map(|peer| peer.open_trees(|inbox| inbox));
    for round in 0..2 {
        for size in [100, 2 * BLOCK] {
            put(&a.tree(), &format!("{size}-{round}"), &content(size, round));
            set_time(&a.tree().join(format!("{size}-{round}")), 1);
        }
        let mut plan = octopii_transfer::TransferPlan::push();
        plan.set_purpose("tree".into());
        for sent in a.transfer.execute(a.tree().into(), vec![b.addr(), c.addr()], plan).await {
            assert_eq!(sent.unwrap().tree.unwrap().stored, 2);
        }
    }
    for peer in [&b, &c] {
        assert_eq!(
            (read_tree(&peer.inbox().join("tree")), peer.hidden(true)),
            (read_tree(&a.tree()), vec![])
        );
    }
}

#[simulated]
async fn search_reads_no_excluded_entry() {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "private/f", &content(100, 1));
    put(&a.tree(), "mounted/h", &content(400, 3));
    put(&a.tree(), "g.key", &content(200, 2));
    a.send_tree(&b).await.unwrap();
    fs::rename(a.tree().join("private/f"), a.tree().join("f")).unwrap();
    fs::rename(a.tree().join("g.key"), a.tree().join("g")).unwrap();
    fs::rename(a.tree().join("mounted/h"), a.tree().join("h")).unwrap();
    vfs.mount("tree/mounted");
    let mut exclude = Exclude::default();
    exclude.add("private/\n*.key");
    assert_eq!(a.send_plan(&b, |plan| plan.set_exclude(exclude)).await.unwrap().sent_bytes, 700);
}

#[simulated]
async fn swapped_rotated_and_overwritten_names_do_not_travel() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    let files =
        [("x", 100), ("y", 100), ("log", 2 * BLOCK), ("log.1", 2 * BLOCK), ("sub/new", 2 * BLOCK)];
    for (n, (name, size)) in (1..).zip(files) {
        put(&a.tree(), name, &content(size, n));
        set_time(&a.tree().join(name), n.into());
    }
    a.send_tree(&b).await.unwrap();
    let changes: [&[_]; 4] = [
        &[("x", "t"), ("y", "x"), ("t", "y")],
        &[("log", "t"), ("log.1", "log"), ("t", "log.1")],
        &[("log.1", "log.2"), ("log", "log.1"), ("x", "log")],
        &[("sub/new", "log.2")],
    ];
    for renames in changes {
        for (from, to) in renames {
            fs::rename(a.tree().join(from), a.tree().join(to)).unwrap();
        }
        let sent = a.send_plan(&b, |plan| plan.set_delete(true)).await.unwrap().sent_bytes;
        assert_eq!(sent, 0, "{renames:?}");
        assert!(read_tree(&b.inbox().join("tree")) == read_tree(&a.tree()));
    }
    // A rotation with full retention has no new name, and leaves an empty log.
    fs::rename(a.tree().join("log"), a.tree().join("y")).unwrap();
    put(&a.tree(), "log", b"");
    assert_eq!(a.send_tree(&b).await.unwrap().sent_bytes, 0);
    assert!(read_tree(&b.inbox().join("tree")) == read_tree(&a.tree()));
    assert_eq!(b.hidden(true), [""; 0]);
}

#[simulated]
async fn directory_that_takes_the_name_of_another_one_does_not_travel() {
    replace_directory(None).await;
    // A new name near the end of a page begins a new search.
    replace_directory(Some("next/909-new")).await;
}

async fn replace_directory(further_file: Option<&str>) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    further_file.inspect(|name| put(&a.tree(), name, &content(50, 3)));
    // The first looks of the search do not reach beyond `live`.
    for (seed, dir) in [(1, "live"), (2, "next")] {
        for n in 0..1100 {
            put(&a.tree(), &format!("{dir}/{n}"), &content(100 + n, seed));
            set_time(&a.tree().join(format!("{dir}/{n}")), seed.into());
        }
    }
    a.send_tree(&b).await.unwrap();
    fs::remove_dir_all(a.tree().join("live")).unwrap();
    fs::rename(a.tree().join("next"), a.tree().join("live")).unwrap();
    assert_eq!(a.send_plan(&b, |plan| plan.set_delete(true)).await.unwrap().sent_bytes, 0);
    assert!(read_tree(&b.inbox().join("tree")) == read_tree(&a.tree()));
}

#[simulated]
async fn new_snapshot_takes_moved_files_from_the_older_one() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    for (n, name) in (1..).zip(["x", "y", "d/log", "private/key"]) {
        put(&a.tree(), name, &content(if n == 3 { 2 * BLOCK } else { 100 }, n));
        set_time(&a.tree().join(name), n.into());
    }
    a.send_plan(&b, |plan| plan.set_name(Some("1".into()))).await.unwrap();
    let before = read_tree(&b.inbox().join("1"));
    for (from, to) in
        [("x", "t"), ("y", "x"), ("t", "y"), ("d/log", "log.1"), ("private/key", "key")]
    {
        fs::rename(a.tree().join(from), a.tree().join(to)).unwrap();
    }
    fs::remove_dir(a.tree().join("private")).unwrap();
    let mut exclude = Exclude::default();
    exclude.add("private/");
    let sending = a.send_plan(&b, |plan| {
        plan.set_name(Some("2".into())).set_link_dest(vec!["../1".into()]).set_exclude(exclude)
    });
    assert_eq!(sending.await.unwrap().sent_bytes, 100, "only the file from the excluded directory");
    assert!(read_tree(&b.inbox().join("2")) == read_tree(&a.tree()));
    assert!(read_tree(&b.inbox().join("1")) == before);
}

/// `split`, tar and reproducible builds give many files one size and time.
#[simulated]
async fn shards_are_told_apart_by_their_names() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    let shard = |name: &str, seed, time| {
        put(&a.tree(), name, &content(100, seed));
        set_time(&a.tree().join(name), time);
    };
    shard("a/edited", 100, 1);
    for n in 0..5 {
        shard(&format!("b/{n}"), n, 1);
        shard(&format!("current/{n}"), 10 + n, 2);
    }
    a.send_tree(&b).await.unwrap();
    let send = async || a.send_plan(&b, |plan| plan.set_delete(true)).await.unwrap().sent_bytes;

    shard("a/edited", 101, 3);
    fs::rename(a.tree().join("b"), a.tree().join("next")).unwrap();
    assert_eq!(send().await, 100, "only the edited file");

    fs::rename(a.tree().join("current"), a.tree().join("old")).unwrap();
    fs::rename(a.tree().join("next"), a.tree().join("current")).unwrap();
    assert_eq!(send().await, 0);
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
}
