//! A file has its owner, mode and time before its name, and the receiver warns when it loses
//! protection.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Once};

use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, Existing, InboxPolicy, Receipt, TransferError};
use octopii_vfs::{FileHandle, FileLayer, OpenMode, RealVfs, Timestamp, Vfs, VfsFile, VfsLayer};
use tracing::span::{Attributes, Id, Record};

use super::snapshot::{acl, set_attribute, set_time};
use super::{chmod, put};
use crate::nodes::{Node, names, quick};
use crate::sending::{Adjust, Sending, plan_for};

/// Owner, mode and modification time.
type Stored = (u32, u32, i64);

fn stored(path: &Path) -> Stored {
    let found = fs::metadata(path).unwrap();
    (found.uid(), found.mode() & 0o7777, found.mtime())
}

/// Records the metadata that a power cut would leave: that of the last full sync, and the name at
/// that time.
#[derive(Debug, Clone, Default)]
struct Disk {
    synced: Arc<Mutex<Option<(PathBuf, Stored)>>>,
    /// Error for each change of a mode or a time.
    fails: Option<io::ErrorKind>,
}

#[derive(Debug)]
struct DiskFile(FileHandle, PathBuf, Disk);

impl VfsLayer for Disk {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(DiskFile(RealVfs.open(path, mode)?, path.to_owned(), self.clone())))
    }
}

impl FileLayer for DiskFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        self.2.fails.map_or_else(|| self.0.set_attributes(mode, modified), |kind| Err(kind.into()))
    }

    fn sync_all(&self) -> io::Result<()> {
        *self.2.synced.lock().unwrap() = Some((self.1.clone(), stored(&self.1)));
        Ok(())
    }
}

fn nodes(disk: &Disk, existing: Existing) -> (Node, Node) {
    let b = Node::with(2, Arc::new(disk.clone()), quick());
    b.transfer.receive("file", InboxPolicy::new(b.inbox()).existing(existing).privileged(true));
    (Node::new(1), b)
}

async fn send(a: &Node, b: &Node, path: &Path, archive: bool) -> Result<Receipt, TransferError> {
    let options = plan_for("file");
    match archive {
        true => a.transfer.send(b.addr(), path, options.with(|it| it.set_archive(true))).await,
        false => a.transfer.send(b.addr(), &ChunkSource::File(path.to_owned()), options).await,
    }
}

#[simulated]
async fn metadata_is_durable_before_the_name() {
    for (archive, mode) in [(false, 0o644), (false, 0o444), (true, 0o644), (true, 0o400)] {
        let disk = Disk::default();
        let (a, b) = nodes(&disk, Existing::Replace);
        let path = a.source("f", b"content");
        if archive {
            // Only root can.
            drop(lchown(&path, Some(33), Some(33)));
        }
        set_time(&path, 1_000_000);
        chmod(&path, mode);
        send(&a, &b, &path, archive).await.unwrap();
        let (name, synced) = disk.synced.lock().unwrap().take().unwrap();
        assert_eq!(
            (name.extension(), synced),
            (Some("part".as_ref()), stored(&path)),
            "{archive} {mode:o}"
        );

        // The receiver has the content, and changes only the metadata.
        chmod(&path, 0o700);
        assert_eq!(send(&a, &b, &path, archive).await.unwrap().sent_bytes, 0);
        assert_eq!(disk.synced.lock().unwrap().take(), Some((b.inbox().join("f"), stored(&path))));
    }
}

#[simulated]
async fn disk_error_while_setting_the_mode_fails_the_file() {
    let (a, b) =
        nodes(&Disk { fails: Some(io::ErrorKind::Other), ..Disk::default() }, Existing::Replace);
    send(&a, &b, &a.source("f", b"content"), false).await.unwrap_err();
    assert_eq!(names(&b.inbox()), [""; 0]);
}

#[simulated]
async fn another_mode_is_another_copy_if_the_file_system_has_modes() {
    let without_modes = Disk { fails: Some(io::ErrorKind::Unsupported), ..Disk::default() };
    for (disk, archive) in
        [(Disk::default(), false), (Disk::default(), true), (without_modes, false)]
    {
        let (a, b) = nodes(&disk, Existing::KeepBoth);
        let path = a.source("f", b"content");
        for (mode, name) in [(0o644, "f"), (0o755, "f (1)"), (0o755, "f (1)"), (0o644, "f")] {
            chmod(&path, mode);
            let (name, mode) = if disk.fails.is_some() { ("f", 0o600) } else { (name, mode) };
            assert_eq!(send(&a, &b, &path, archive).await.unwrap().name, Some(name.into()));
            assert_eq!(stored(&b.inbox().join(name)).1, mode);
        }
        assert_eq!(names(&b.inbox()).len(), if disk.fails.is_some() { 1 } else { 2 });
    }
}

/// Collects the advice of this process.
struct Advice;

static ADVICE: Mutex<Vec<String>> = Mutex::new(Vec::new());

impl Advice {
    /// Takes the lines that contain `name`.
    fn take(name: &str) -> Vec<String> {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(|| tracing::subscriber::set_global_default(Self).unwrap());
        ADVICE.lock().unwrap().extract_if(.., |line| line.contains(name)).collect()
    }
}

impl tracing::Subscriber for Advice {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.target() == "octopii::advice"
    }

    fn event(&self, event: &tracing::Event<'_>) {
        event.record(&mut |_: &tracing::field::Field, text: &dyn std::fmt::Debug| {
            ADVICE.lock().unwrap().push(format!("{text:?}"));
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[simulated]
async fn lost_acl_causes_one_warning_on_each_side() {
    Advice::take("guarded");
    for (is_tree, is_changed) in [(false, false), (false, true), (true, false), (true, true)] {
        let (a, b) = nodes(&Disk::default(), Existing::Replace);
        b.open_trees(|inbox| inbox.delete(true));
        let (path, mut version) = (a.tree().join("guarded"), String::new());
        let copy = b.inbox().join(if is_tree { "tree/guarded" } else { "guarded" });
        let mut send_again = async |mode| {
            if is_changed || version.is_empty() {
                version.push('x');
                ["guarded", "guarded too"]
                    .iter()
                    .for_each(|name| put(&a.tree(), name, version.as_bytes()));
            }
            ["guarded", "guarded too"].iter().for_each(|name| chmod(&a.tree().join(name), mode));
            match is_tree {
                true => drop(a.send_archive(&b, |plan| plan).await.unwrap()),
                false => drop(send(&a, &b, &path, true).await.unwrap()),
            }
            Advice::take("guarded")
        };
        for mode in [0o640, 0o600, 0o750] {
            assert_eq!(send_again(mode).await, [""; 0]);
        }
        if set_attribute(&copy, "system.posix_acl_access", Some(&acl(5))) {
            let lines = send_again(0o750).await;
            assert!(
                matches!(&lines[..], [line, told] if line == told && line.starts_with("-a removes the ACL")),
                "{lines:?}"
            );
        }
    }
}
