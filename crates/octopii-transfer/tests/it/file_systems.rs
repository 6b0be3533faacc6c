//! Destinations on file systems that lack features. `just file-systems` uses real ones.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    ChunkSource, Existing, FailureCode, InboxPolicy, TransferError, TransferOptions,
};
use octopii_vfs::{
    FileHandle, FileLayer, LockGuard, OpenMode, RealVfs, Timestamp, Vfs, VfsFile, VfsLayer,
};

use crate::nodes::{BLOCK, CHECKPOINT, Node, content, names, quick, read, send_and_cut, slowly};
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Sending, plan_for};

/// A share with mandatory locks. It has no size, no modes, no reservations and no sync of
/// directories.
#[derive(Debug)]
struct Share;

#[derive(Debug)]
struct SharedFile(FileHandle);

impl VfsLayer for Share {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        let file = RealVfs.open(path, mode)?;
        match RealVfs.lock(path) {
            Ok(_) => Ok(Arc::new(SharedFile(file))),
            Err(_) => Err(ErrorKind::PermissionDenied.into()),
        }
    }

    fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
        let (file, lock) = RealVfs.open_locked(path)?;
        Ok((Arc::new(SharedFile(file)), lock))
    }

    fn free_space(&self, _: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Err(ErrorKind::InvalidInput.into())
    }
}

impl FileLayer for SharedFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn set_attributes(&self, _: u32, _: Option<Timestamp>) -> io::Result<()> {
        Err(ErrorKind::PermissionDenied.into())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
}

#[simulated]
async fn share_with_mandatory_locks_resumes_and_replaces() {
    let b = Node::with(2, Arc::new(Share), TransferOptions::default());
    b.transfer.receive("file", InboxPolicy::new(b.inbox()).existing(Existing::Replace));
    let state_dir = Some(b.dir.path().join("state"));
    let sender = |id| {
        Node::with(
            id,
            RealVfs::shared(),
            TransferOptions { state_dir: state_dir.clone(), ..quick() },
        )
    };
    let path = b.source("f", &content(6 * BLOCK));

    send_and_cut(&sender(1), &path, &b, CHECKPOINT, slowly()).await;
    let journal = || names(&b.inbox()).into_iter().find(|name| name.ends_with(".journal"));
    eventually("a record", async || {
        journal().is_some_and(|name| read(&b.inbox().join(name)).len() > 100)
    })
    .await;
    let (a, source) = (sender(3), ChunkSource::File(path));
    assert!(a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap().resumed > 0);
    assert!(read(&b.inbox().join("f")) == content(6 * BLOCK));
    b.source("f", b"short");
    a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap();
    assert_eq!(
        (names(&b.inbox()), read(&b.inbox().join("f"))),
        (vec!["f".to_owned()], b"short".to_vec())
    );
}

/// Another program takes the space after the receiver has accepted the offer.
#[simulated]
async fn file_without_a_reservation_leaves_the_free_space() {
    #[derive(Debug)]
    struct Filling(AtomicU64);
    impl VfsLayer for Filling {
        fn inner(&self) -> &dyn Vfs {
            &Share
        }

        fn free_space(&self, _: &Path) -> io::Result<u64> {
            Ok(self.0.swap(0, Ordering::Relaxed))
        }

        fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
            Vfs::open_locked(&Share, path)
        }
    }
    let (a, b) = (Node::new(1), Node::with(2, Arc::new(Filling(u64::MAX.into())), quick()));
    b.open_inbox();
    let source = ChunkSource::Memory(content(BLOCK).into());
    let error = a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap_err();
    assert!(matches!(error, TransferError::StorageFull(_)), "{error}");
}

#[simulated]
async fn errors_of_the_disk_name_cause_and_remedy() {
    let vfs = RecordingVfs::default();
    let options = TransferOptions { min_free_space: 1000, ..quick() };
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), options));
    b.open_inbox();
    let source = ChunkSource::Memory(content(800).into());
    let send = async || a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap_err();
    vfs.fail(Op::Rename, 0, 1, ErrorKind::PermissionDenied);
    let error = send().await.to_string();
    let whole =
        "renaming the file to the destination failed at the receiver: permission denied; give";
    assert!(error.contains(whole), "{error}");
    // FAT stores no file of 4 GiB, however empty it is.
    vfs.fail(Op::Allocate, 0, 1, ErrorKind::FileTooLarge);
    let error = send().await;
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::TooLarge),
        "{error}"
    );
    vfs.set_free(1500);
    let error = send().await.to_string();
    assert!(
        error.contains(
            "needs 800 more bytes, but only 500 are available, since 1000 must stay free"
        ),
        "{error}"
    );
}
