//! Directories on a disk that has little room.

use std::fs;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use octopii_testkit::{DEADLINE, simulated};
use octopii_transfer::{FailureReason, TransferOptions};
use octopii_vfs::{RealVfs, Vfs, VfsLayer};
use tokio::time::timeout;

use super::raw_tree::{RawTree, content, end, file};
use super::{counts, failures, put, read_tree};
use crate::nodes::{Node, quick};
use crate::sending::{Adjust, Sending, tree_plan};

const MIB: u64 = 1 << 20;
const RESERVE: u64 = 64 * MIB;

/// A disk on which the files below `inbox` can take `capacity` bytes, beside the reserve.
#[derive(Debug, Default)]
struct SmallDisk {
    inbox: OnceLock<PathBuf>,
    capacity: u64,
    most_used: AtomicU64,
}

/// Entries can vanish meanwhile.
fn used(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| used(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |found| found.blocks() * 512),
    }
}

impl VfsLayer for SmallDisk {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, _: &Path) -> io::Result<u64> {
        let used = used(self.inbox.get().unwrap());
        self.most_used.fetch_max(used, Ordering::Relaxed);
        Ok((RESERVE + self.capacity).saturating_sub(used))
    }
}

fn nodes(capacity: u64) -> (Node, Node, Arc<SmallDisk>) {
    let disk = Arc::new(SmallDisk { capacity, ..SmallDisk::default() });
    let b = Node::with(2, disk.clone(), TransferOptions { min_free_space: RESERVE, ..quick() });
    disk.inbox.set(b.inbox()).unwrap();
    b.open_trees(|inbox| inbox);
    (Node::new(1), b, disk)
}

/// Each new version frees the space of the old one, so room for one more file is enough.
#[simulated]
async fn update_needs_room_for_one_file() {
    let (small, large) = (MIB / 4, MIB + MIB / 4);
    for sizes in [[small; 4], [large; 4], [large, MIB, large, MIB]] {
        let capacity = sizes.iter().sum::<u64>() + sizes[0] * 3 / 2;
        let (a, b, disk) = nodes(capacity);
        for version in [1, 2] {
            for (n, size) in sizes.into_iter().enumerate() {
                put(
                    &a.tree(),
                    &n.to_string(),
                    &vec![version; size as usize + usize::from(version)],
                );
            }
            let dry_run = tree_plan("tree").with(|it| it.set_dry_run(true));
            if version == 2 {
                let predicted = a.transfer.send_tree(b.addr(), a.tree(), dry_run).await.unwrap();
                assert_eq!(failures(&predicted), [], "{sizes:?}");
            }
            let report = a.send_tree(&b).await.unwrap();
            assert_eq!((failures(&report), report.stored), (vec![], 4), "{sizes:?}");
        }
        assert!(read_tree(&a.tree()) == read_tree(&b.inbox().join("tree")));
        assert!(disk.most_used.load(Ordering::Relaxed) <= capacity);
    }
}

/// The sender has more files in transfer than the disk has room for.
#[simulated]
async fn many_large_files_take_turns_on_a_full_disk() {
    let size = MIB + 1;
    let capacity = 16 * size + 5 * size / 2;
    let (a, b, disk) = nodes(capacity);
    for version in [1, 2] {
        for n in 0..16 {
            put(&a.tree(), &n.to_string(), &vec![version; size as usize + usize::from(version)]);
        }
        let report = a.send_tree(&b).await.unwrap();
        assert_eq!((failures(&report), report.stored), (vec![], 16));
    }
    assert!(read_tree(&a.tree()) == read_tree(&b.inbox().join("tree")));
    assert!(disk.most_used.load(Ordering::Relaxed) <= capacity);
}

/// Becomes full and slow when this directory has 12 MiB.
#[derive(Debug, Default)]
struct SlowWhenFull(OnceLock<PathBuf>);

impl VfsLayer for SlowWhenFull {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, _: &Path) -> io::Result<u64> {
        if used(self.0.get().unwrap()) < 12 * MIB {
            return Ok(u64::MAX / 2);
        }
        std::thread::sleep(Duration::from_millis(100));
        Ok(RESERVE)
    }
}

/// While one of the waiting files looks for space, the others must not hope that it frees some.
#[tokio::test(flavor = "multi_thread")]
async fn many_files_give_up_on_a_slow_and_full_disk() {
    let disk = Arc::new(SlowWhenFull::default());
    let a = Node::new(1);
    let b = Node::with(2, disk.clone(), TransferOptions { min_free_space: RESERVE, ..quick() });
    disk.0.set(b.inbox()).unwrap();
    b.open_trees(|inbox| inbox);
    for n in 0..32 {
        put(&a.tree(), &n.to_string(), &vec![1; MIB as usize + 1]);
    }

    let report = timeout(2 * DEADLINE, a.send_tree(&b)).await.unwrap().unwrap();
    let failed = failures(&report);
    assert!(failed.len() >= 8 && report.stored >= 8, "{report:?}");
    assert!(failed.iter().all(|(_, reason)| *reason == FailureReason::StorageFull), "{failed:?}");
}

/// Files that do not fit must not wait for each other, and their content is not sent.
#[simulated]
async fn files_that_never_fit_fail_and_the_others_arrive() {
    let (a, b, _) = nodes(2 * MIB);
    for name in ["a", "b", "c"] {
        put(&a.tree(), name, &vec![1; 3 * MIB as usize]);
    }
    put(&a.tree(), "d", b"fits");
    let report = a.send_tree(&b).await.unwrap();
    let mut failed = failures(&report);
    failed.sort_by(|a, b| a.0.cmp(&b.0));
    assert_eq!(failed, ["a", "b", "c"].map(|name| (name.to_owned(), FailureReason::StorageFull)));
    assert_eq!((counts(&report), report.sent_bytes), ((1, 0, 1, 3), 4));
}

/// The disk fills up between the verdict and the content.
#[simulated]
async fn small_file_leaves_the_reserve_when_it_is_written() {
    let (a, b, _) = nodes(MIB / 2);
    let mut hand = RawTree::open(&a, &b).await;
    let verdicts = hand.page(&[file(b"f", 3), end()]).await;
    assert_eq!(verdicts, [(2, 0), (2, 0)]);
    put(&b.inbox(), "filler", &vec![1; MIB as usize]);
    hand.pack(&[content(0, b"abc")]).await;
    assert_eq!(hand.results().await, [(0, (1, 4))]);
}

#[simulated]
async fn holes_need_no_room() {
    let (a, b, _) = nodes(2 * MIB);
    let image = fs::File::create(a.tree().join("image")).unwrap();
    image.write_all_at(b"end", 8 * MIB).unwrap();
    put(&a.tree(), "later", b"fits");
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!((failures(&report), report.stored), (vec![], 2));
}

#[derive(Debug)]
struct FewInodes(AtomicU64);

impl VfsLayer for FewInodes {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_inodes(&self, _: &Path) -> io::Result<u64> {
        Ok(self.0.load(Ordering::Relaxed))
    }
}

#[simulated]
async fn files_leave_a_reserve_of_inodes() {
    let disk = Arc::new(FewInodes(AtomicU64::new(1024)));
    let a = Node::new(1);
    let b = Node::with(2, disk.clone(), TransferOptions { min_free_space: RESERVE, ..quick() });
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "empty", b"");
    fs::create_dir(a.tree().join("dir")).unwrap();
    put(&a.tree(), "large", &vec![1; 2 * MIB as usize]);

    let refused = a.transfer.send_tree(b.addr(), a.tree(), tree_plan("tree")).await.unwrap();
    assert_eq!(refused.failures.len(), 3, "{refused:?}");
    assert!(refused.failures.iter().all(|it| it.error.message.contains("only 1024 inodes")));

    assert!(!b.inbox().join("tree/dir").exists());

    disk.0.store(1027, Ordering::Relaxed);
    let sent = a.transfer.send_tree(b.addr(), a.tree(), tree_plan("tree")).await.unwrap();
    assert_eq!(sent.stored, 2);

    // An update takes no further inode.
    disk.0.store(1000, Ordering::Relaxed);
    put(&a.tree(), "empty", b"content");
    put(&a.tree(), "large", &vec![2; 3 * MIB as usize]);
    let sent = a.transfer.send_tree(b.addr(), a.tree(), tree_plan("tree")).await.unwrap();
    assert_eq!(sent.stored, 2);

    // Unless the older version has another name.
    fs::hard_link(b.inbox().join("tree/empty"), b.inbox().join("snapshot")).unwrap();
    put(&a.tree(), "empty", b"new content");
    let refused = a.transfer.send_tree(b.addr(), a.tree(), tree_plan("tree")).await.unwrap();
    assert_eq!((refused.stored, refused.failures.len()), (0, 1), "{refused:?}");
}

/// Has no spare inode once it is `tight`, and counts the most files that the inbox has had then.
#[derive(Debug, Default)]
struct NoSpareInodes {
    tight: OnceLock<PathBuf>,
    most_files: AtomicU64,
}

fn count_files(path: &Path) -> u64 {
    fs::read_dir(path).map_or(1, |dir| dir.flatten().map(|entry| count_files(&entry.path())).sum())
}

impl VfsLayer for NoSpareInodes {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_inodes(&self, _: &Path) -> io::Result<u64> {
        let Some(inbox) = self.tight.get() else { return Ok(u64::MAX) };
        self.most_files.fetch_max(count_files(inbox), Ordering::Relaxed);
        Ok(1000)
    }
}

#[simulated]
async fn many_updates_borrow_few_inodes() {
    let (a, disk) = (Node::new(1), Arc::new(NoSpareInodes::default()));
    let b = Node::with(2, disk.clone(), TransferOptions { min_free_space: RESERVE, ..quick() });
    b.open_trees(|inbox| inbox);
    for size in [10_000, 20_000] {
        (0..600).for_each(|n| put(&a.tree(), &n.to_string(), &vec![n as u8; size]));
        let sent = a.transfer.send_tree(b.addr(), a.tree(), tree_plan("tree")).await.unwrap();
        assert_eq!(sent.stored, 600);
        disk.tight.get_or_init(|| b.inbox());
    }
    let most = disk.most_files.load(Ordering::Relaxed);
    assert!((600..750).contains(&most), "{most}");
}
