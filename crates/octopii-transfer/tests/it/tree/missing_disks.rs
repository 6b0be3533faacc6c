//! A disk that is missing at the sender deletes nothing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use octopii_testkit::simulated;
use octopii_transfer::internal::MissingDisks;
use octopii_transfer::{Exclude, SourceError, TransferError, TreeReport};
use octopii_vfs::internal::MountHistory;
use octopii_vfs::{FileHandle, OpenMode, RealVfs, Vfs, VfsLayer};
use tempfile::TempDir;

use super::put;
use crate::nodes::{Node, names, quick};

/// A file system with its own `/etc/fstab` and table of mounts.
#[derive(Debug)]
struct Tables(TempDir);

impl VfsLayer for Tables {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        match path.to_str() {
            Some("/etc/fstab") => RealVfs.open(&self.0.path().join("fstab"), mode),
            Some("/proc/self/mountinfo") => RealVfs.open(&self.0.path().join("mounts"), mode),
            _ => RealVfs.open(path, mode),
        }
    }
}

impl Tables {
    fn set_mounted(&self, point: Option<&Path>) {
        let mut table = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n".to_owned();
        if let Some(point) = point {
            table += &format!("2 1 8:17 / {} rw - ext4 /dev/sdb1 rw\n", point.display());
        }
        fs::write(self.0.path().join("mounts"), table).unwrap();
    }
}

/// Returns two nodes with equal trees, the sender's tables, and the mount point in its tree.
async fn mirrored_disk() -> (Node, Node, Arc<Tables>, PathBuf) {
    let tables = Arc::new(Tables(tempfile::tempdir().unwrap()));
    let a = Node::with(1, Arc::clone(&tables) as _, quick());
    let b = Node::new(2);
    b.open_trees(|inbox| inbox.delete(true));
    for path in ["notes", "old", "media/disk/1.jpg", "media/disk/2.jpg"] {
        put(&a.tree(), path, b"content");
    }
    a.send_tree(&b).await.unwrap();

    let point = a.tree().canonicalize().unwrap().join("media/disk");
    tables.set_mounted(Some(&point));
    (a, b, tables, point)
}

fn failed_paths(report: &TreeReport) -> Vec<&str> {
    report.failures.iter().map(|entry| entry.path.to_str().unwrap()).collect()
}

#[simulated]
async fn empty_source_removes_nothing_without_force() {
    let (a, b, ..) = mirrored_disk().await;
    let copy = b.inbox().join("tree");
    fs::remove_dir_all(a.tree()).unwrap();
    put(&a.tree(), "left.tmp", b"");
    fs::create_dir(a.tree().join("lost+found")).unwrap();
    let mut exclude = Exclude::default();
    exclude.add("*.tmp");
    let send = async |force| {
        let exclude = exclude.clone();
        a.send_plan(&b, |plan| plan.set_delete(true).set_exclude(exclude).set_force(force)).await
    };

    let error = send(false).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(SourceError::Empty(_))), "{error}");
    assert!(["media", "notes", "old"].iter().all(|name| copy.join(name).exists()));

    assert_eq!(send(true).await.unwrap().removed, 6);
    put(&copy, "own.tmp", b"");
    send(false).await.expect("there is nothing to lose");
}

#[simulated]
async fn mount_point_of_fstab_keeps_its_copy() {
    let (a, b, tables, point) = mirrored_disk().await;
    let fstab = format!("UUID=1 {} ext4 nofail 0 2\n", point.display());
    fs::write(tables.0.path().join("fstab"), fstab).unwrap();
    fs::remove_file(a.tree().join("old")).unwrap();
    fs::remove_dir_all(&point).and_then(|()| fs::create_dir(&point)).unwrap();
    let send = async || a.send_plan(&b, |plan| plan.set_delete(true)).await.unwrap();

    tables.set_mounted(None);
    let report = send().await;
    assert_eq!((failed_paths(&report), report.omitted, report.removed), (vec!["media/disk"], 0, 1));
    assert_eq!(names(&b.inbox().join("tree/media/disk")), ["1.jpg", "2.jpg"]);

    fs::write(point.join("stray"), "").unwrap();
    assert_eq!(send().await.removed, 0);
    fs::remove_file(point.join("stray")).unwrap();
    drop(fs::remove_file(b.inbox().join("tree/media/disk/stray")));

    // This disk was really emptied.
    tables.set_mounted(Some(&point));
    let report = send().await;
    assert_eq!((report.failed, report.removed), (0, 2));

    tables.set_mounted(None);
    assert_eq!(send().await.failed, 0, "there is nothing to lose");
}

#[simulated]
async fn disk_that_a_watch_has_seen_keeps_its_copy_even_without_its_mount_point() {
    let (a, b, tables, point) = mirrored_disk().await;
    let history = Arc::new(MountHistory::default());
    history.observe(&*tables, &a.tree().canonicalize().unwrap()).unwrap();
    tables.set_mounted(None);
    fs::remove_dir_all(point.parent().unwrap()).unwrap();

    let seen = MissingDisks::Seen(history);
    let report = a.send_plan(&b, |plan| plan.set_delete(true).set_missing_disks(seen)).await;
    assert_eq!(failed_paths(&report.unwrap()), ["media/disk"]);
    assert_eq!(names(&b.inbox().join("tree/media/disk")), ["1.jpg", "2.jpg"]);
}
