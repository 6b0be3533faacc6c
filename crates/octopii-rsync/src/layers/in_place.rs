//! `--inplace`: a new version arrives and is verified as always. In place of its rename, it is
//! written into the old file.

use std::collections::BTreeMap;
use std::io;
use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::display_path;
use octopii_transfer::internal::rules::{Inode, Overlay, SetMetadata};
use octopii_vfs::{self as vfs, DirHandle, FileHandle, OpenMode, VfsDir, VfsFile, VfsInode};
use octopii_vfs::{Attributes, Timestamp};
use parking_lot::Mutex;
use rustix::io::Errno;

use super::backups::BackupLayer;
use super::changed_pieces::{ChangedPieces, PIECE, PiecesMarker};
use super::running_writes::{WRITES, WriteGuard};
use super::sparse::write_with_holes;
use crate::change::{Change, ChangeCallback};

#[derive(Debug)]
pub(crate) struct InPlaceLayer {
    dir: DirHandle,
    backups: Option<Arc<BackupLayer>>,
    is_sparse: bool,
    report: PartialWriteReporter,
    expected: Mutex<PendingRewrites>,
    /// `None` outside of a batch of renames.
    unsynced: Mutex<Option<Vec<WrittenFile>>>,
}

/// A file that has its new content, and gets its metadata after a sync of its file system.
#[derive(Debug)]
struct WrittenFile {
    rewrite: Arc<InPlaceRewrite>,
    source: Inode,
    after_write: Attributes,
    _running: WriteGuard<'static>,
}

/// Tells the user about a file that a failed write has left mixed.
pub(super) struct PartialWriteReporter(pub(super) ChangeCallback);

impl std::fmt::Debug for PartialWriteReporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reporter")
    }
}

/// Returns the message for a file whose write has begun, but not finished.
pub(crate) fn mixed(path: &Path) -> String {
    format!("{} is a mix of two versions: repeat the command to repair it", display_path(path))
}

/// The updates of the entries without an outcome.
#[derive(Debug, Default)]
struct PendingRewrites {
    by_path: BTreeMap<PathBuf, Arc<InPlaceRewrite>>,
    paths: BTreeMap<u64, PathBuf>,
}

/// One file that keeps its inode.
#[derive(Debug)]
pub(crate) struct InPlaceRewrite {
    dir: DirHandle,
    path: PathBuf,
    key: PiecesMarker,
    setter: Arc<dyn SetMetadata>,
    /// The metadata of the version that has arrived.
    source: Mutex<Option<Inode>>,
}

impl InPlaceLayer {
    pub(super) fn new(
        dir: DirHandle,
        backups: Option<Arc<BackupLayer>>,
        is_sparse: bool,
        report: PartialWriteReporter,
    ) -> Self {
        Self {
            dir,
            backups,
            is_sparse,
            report,
            expected: Mutex::default(),
            unsynced: Mutex::default(),
        }
    }

    /// Lets the file at `path` keep its inode. The result must take the place of `setter` in the
    /// request.
    pub(crate) fn expect(
        &self,
        entry: u64,
        path: &Path,
        setter: Arc<dyn SetMetadata>,
    ) -> Arc<InPlaceRewrite> {
        let rewrite = Arc::new(InPlaceRewrite {
            dir: Arc::clone(&self.dir),
            path: path.to_owned(),
            key: rand::random(),
            setter,
            source: Mutex::default(),
        });
        let mut expected = self.expected.lock();
        expected.paths.insert(entry, path.to_owned());
        expected.by_path.insert(path.to_owned(), Arc::clone(&rewrite));
        rewrite
    }

    pub(crate) fn settle(&self, entry: u64) {
        let mut expected = self.expected.lock();
        if let Some(path) = expected.paths.remove(&entry) {
            expected.by_path.remove(&path);
        }
    }

    fn write(&self, hidden: &Path, rewrite: Arc<InPlaceRewrite>) -> io::Result<()> {
        let source = rewrite.source.lock().take().ok_or(io::ErrorKind::InvalidData)?;
        let arrived = self.dir.open(hidden, OpenMode::ReadWrite)?;
        let old = self.open_writable(&rewrite.path)?;
        let pieces = ChangedPieces::open(&arrived, &old, rewrite.key)?;
        if let Some(pieces) = &pieces
            && !pieces.fits()?
        {
            // Another program has written to the file.
            return Err(Errno::BUSY.into());
        }
        if let Some(backups) = &self.backups {
            backups.copy_before_write(&rewrite.path)?;
        }

        let running = WRITES.begin(&rewrite.path)?;
        let new: &dyn VfsFile = pieces.as_ref().map_or(&*arrived, |pieces| pieces);
        self.overwrite(new, pieces.as_ref(), &*old, &rewrite.path)?;

        // The time tells the next run that the file is complete, so it follows the sync.
        if let Some(after_write) = self.status_for_batch(&rewrite.path, &*old)
            && let Some(batch) = &mut *self.unsynced.lock()
        {
            batch.push(WrittenFile { rewrite, source, after_write, _running: running });
        } else {
            old.sync_data().inspect_err(|_| self.report_mixed(&rewrite.path))?;
            drop(running);
            rewrite.setter.set(old.inode(), &source);
            old.sync_all()?;
        }
        self.dir.remove_file(hidden)
    }

    /// Returns `None` if `file` needs a sync of its own. It can be mounted from another file system,
    /// or have a further name that the batch writes to.
    fn status_for_batch(&self, path: &Path, file: &dyn VfsFile) -> Option<Attributes> {
        let (device, _) = self.dir.attributes(path.parent()?).ok()?.id;
        let status = file.inode().ok()?.status().ok()?;
        (status.attributes.id.0 == device && status.links <= 1).then_some(status.attributes)
    }

    /// Opens the inode of a file, unless another program has changed it since its write.
    fn open_unchanged(&self, file: &WrittenFile) -> io::Result<Box<dyn VfsInode>> {
        let inode = self.dir.open_inode(&file.rewrite.path)?;
        let content = |it: &Attributes| (it.id, it.len, it.modified);
        if content(&inode.status()?.attributes) != content(&file.after_write) {
            return Err(io::Error::other("another program has changed it: repeat the command"));
        }
        Ok(inode)
    }

    fn report_mixed(&self, path: &Path) {
        (self.report.0)(Change::Error(mixed(path)));
    }

    /// Gives `old` the content of `new`.
    fn overwrite(
        &self,
        new: &dyn VfsFile,
        pieces: Option<&ChangedPieces>,
        old: &dyn VfsFile,
        path: &Path,
    ) -> io::Result<()> {
        let before = old.version()?;
        let len = new.len()?;

        // The new end comes first, so that a full disk leaves the old version whole.
        if len > before.len
            && let Err(e) = self.append(new, old, before.len..len)
        {
            old.set_len(before.len)?;
            old.inode()?.set_modified(Timestamp::from_nanos(before.modified_ns))?;
            return Err(e);
        }

        let written = self.copy_differences(new, pieces, old, 0..len.min(before.len));
        written.and_then(|()| old.set_len(len)).inspect_err(|_| self.report_mixed(path))
    }

    /// The owner of a read-only file can replace it without the option, so that must work here too.
    fn open_writable(&self, path: &Path) -> io::Result<FileHandle> {
        match self.dir.open(path, OpenMode::ReadWrite) {
            Err(denied) if denied.kind() == io::ErrorKind::PermissionDenied => {
                let inode = self.dir.open_inode(path)?;
                let mode = inode.status()?.attributes.mode;
                inode.set_mode(mode | 0o600).map_err(|_| denied)?;
                let opened = self.dir.open(path, OpenMode::ReadWrite);
                inode.set_mode(mode).and(opened)
            }
            opened => opened,
        }
    }

    /// Writes only what differs, so that the snapshots of a file system keep sharing the rest.
    fn copy_differences(
        &self,
        new: &dyn VfsFile,
        pieces: Option<&ChangedPieces>,
        old: &dyn VfsFile,
        range: Range<u64>,
    ) -> io::Result<()> {
        let mut wanted = buffer_for(&range);
        let mut found = buffer_for(&range);
        for offset in range.clone().step_by(PIECE) {
            if let Some(pieces) = pieces
                && pieces.is_kept(offset)?
            {
                continue;
            }
            let len = (range.end - offset).min(PIECE as u64) as usize;
            new.read_exact_at(&mut wanted[..len], offset)?;
            if old.read_exact_at(&mut found[..len], offset).is_ok() && found[..len] == wanted[..len]
            {
                continue;
            }
            match self.write_piece(old, &wanted[..len], offset) {
                // A write needs space in a hole, and on a file system that overwrites no block.
                Err(e) if matches!(e.kind(), StorageFull | QuotaExceeded) => {
                    new.punch_hole(0, offset + len as u64)?;
                    self.write_piece(old, &wanted[..len], offset)?;
                }
                written => written?,
            }
        }
        Ok(())
    }

    /// Writes in order, because `--append-verify` takes a file with the full length for complete.
    fn append(&self, new: &dyn VfsFile, old: &dyn VfsFile, range: Range<u64>) -> io::Result<()> {
        // The new end of a sparse image must not take its full size.
        let has_holes = old.allocated_bytes()? < range.start;
        let mut buffer = buffer_for(&range);
        for offset in range.clone().step_by(PIECE) {
            let piece = &mut buffer[..(range.end - offset).min(PIECE as u64) as usize];
            new.read_exact_at(piece, offset)?;
            if has_holes {
                write_with_holes(old, piece, offset)?;
            } else {
                self.write_piece(old, piece, offset)?;
            }
        }
        Ok(())
    }

    fn write_piece(&self, old: &dyn VfsFile, piece: &[u8], offset: u64) -> io::Result<()> {
        if self.is_sparse {
            write_with_holes(old, piece, offset)
        } else {
            old.write_all_at(piece, offset)
        }
    }
}

/// Returns room for the longest piece of `range`. Most files are far smaller than a piece.
fn buffer_for(range: &Range<u64>) -> Vec<u8> {
    vec![0; (range.end - range.start).min(PIECE as u64) as usize]
}

impl vfs::DirLayer for InPlaceLayer {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        let rewrite = self.expected.lock().by_path.get(to).cloned();
        match rewrite {
            Some(rewrite) => self.write(from, rewrite),
            None => self.dir.rename(from, to, replace),
        }
    }

    fn begin_renames(&self) -> io::Result<()> {
        *self.unsynced.lock() = Some(Vec::new());
        Ok(())
    }

    fn finish_renames(&self) -> io::Result<()> {
        let files = self.unsynced.lock().take().unwrap_or_default();
        if files.is_empty() {
            return Ok(());
        }

        if let Err(error) = self.dir.sync_file_system() {
            files.iter().for_each(|file| self.report_mixed(&file.rewrite.path));
            return Err(error);
        }
        for file in &files {
            file.rewrite.setter.set(self.open_unchanged(file), &file.source);
        }
        Ok(())
    }
}

impl Overlay for InPlaceRewrite {
    fn key(&self) -> &[u8] {
        &self.key
    }

    fn cover(&self, hidden: FileHandle) -> io::Result<FileHandle> {
        // An unreadable file gets a whole hidden copy.
        let old = self.dir.open(&self.path, OpenMode::Read).ok();
        Ok(Arc::new(ChangedPieces::begin(hidden, old, self.key)?))
    }
}

impl SetMetadata for InPlaceRewrite {
    fn set(&self, _hidden: io::Result<Box<dyn VfsInode>>, source: &Inode) {
        *self.source.lock() = Some(source.clone());
    }

    fn prepare_directory(&self, target: io::Result<Box<dyn VfsInode>>, source: &Inode) {
        self.setter.prepare_directory(target, source);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "prepares real files")]
mod tests {
    use std::fs;

    use octopii_vfs::{RealVfs, Vfs};

    use super::*;

    /// Records the syncs of the file system, and whether each file could get its metadata.
    #[derive(Debug)]
    struct Steps(DirHandle, Mutex<Vec<&'static str>>);

    impl vfs::DirLayer for Steps {
        fn inner(&self) -> &dyn VfsDir {
            &*self.0
        }

        fn sync_file_system(&self) -> io::Result<()> {
            self.1.lock().push("sync");
            Ok(())
        }
    }

    impl SetMetadata for Steps {
        fn set(&self, target: io::Result<Box<dyn VfsInode>>, _: &Inode) {
            self.1.lock().push(if target.is_ok() { "time" } else { "error" });
        }

        fn prepare_directory(&self, _: io::Result<Box<dyn VfsInode>>, _: &Inode) {}
    }

    #[test]
    fn files_of_a_batch_get_their_times_after_one_sync() {
        let dir = tempfile::tempdir().unwrap();
        let steps = Arc::new(Steps(RealVfs.open_dir(dir.path()).unwrap(), Mutex::default()));
        let report = PartialWriteReporter(Arc::new(|_| panic!("no file is mixed")));
        let layer = InPlaceLayer::new(steps.clone(), None, false, report);
        fs::write(dir.path().join("linked"), "").unwrap();
        fs::hard_link(dir.path().join("linked"), dir.path().join("other name")).unwrap();
        layer.begin_renames().unwrap();
        for (entry, name) in (0..).zip(["a", "b", "c", "linked"]) {
            fs::write(dir.path().join(name), "old").unwrap();
            fs::write(dir.path().join("hidden"), "newer").unwrap();
            let rewrite = layer.expect(entry, name.as_ref(), steps.clone());
            let (modified, attributes) = (Timestamp::default(), <_>::default());
            *rewrite.source.lock() = Some(Inode { mode: 0, modified, owner: None, attributes });
            layer.rename("hidden".as_ref(), name.as_ref(), true).unwrap();
        }
        fs::write(dir.path().join("b"), "of another program").unwrap();

        layer.finish_renames().unwrap();
        assert_eq!(*steps.1.lock(), ["time", "sync", "time", "error", "time"]);
        assert_eq!(fs::read(dir.path().join("c")).unwrap(), b"newer");
    }
}
