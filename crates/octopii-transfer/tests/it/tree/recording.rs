//! Directory handles of a [`RecordingVfs`], which use the real file system.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{
    Attributes, DirHandle, FileHandle, FileLayer, LockGuard, OpenMode, Timestamp, VfsDir, VfsFile,
};

use crate::recording::{Op, RecordingVfs};

#[derive(Debug)]
pub(crate) struct RecordingDir(pub(crate) DirHandle, pub(crate) RecordingVfs);

#[derive(Debug)]
struct RecordingFile(FileHandle, RecordingVfs, PathBuf);

impl RecordingDir {
    /// Returns the path as stored on the disk, if names ignore case and the two forms of `é`.
    fn spelled(&self, path: &Path) -> PathBuf {
        if !self.1.is_folding() {
            return path.to_owned();
        }
        path.iter().fold(PathBuf::new(), |dir, name| {
            let names = self.0.names(&dir).unwrap_or_default();
            let folded =
                |name: &OsStr| name.to_string_lossy().to_lowercase().replace("e\u{301}", "\u{e9}");
            let same = names.into_iter().find(|there| folded(there) == folded(name));
            dir.join(same.unwrap_or_else(|| name.to_owned()))
        })
    }
}

impl RecordingDir {
    /// Records that the directory above `path` has an unsynced name.
    fn name_changed(&self, path: &Path) {
        self.1.set_synced(path.parent().unwrap(), false);
    }

    /// If modes are enforced, fails unless the mode of the directory has these bits.
    fn permitted(&self, dir: &Path, bits: u32) -> io::Result<()> {
        match self.1.is_unprivileged() && self.0.attributes(dir)?.mode & bits != bits {
            true => Err(io::ErrorKind::PermissionDenied.into()),
            false => Ok(()),
        }
    }
}

impl VfsDir for RecordingDir {
    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        path.parent().map_or(Ok(()), |dir| self.permitted(dir, 0o100))?;
        self.0.attributes(&self.spelled(path))
    }

    fn crosses_mount(&self, path: &Path) -> io::Result<bool> {
        Ok(self.1.is_mounted(path) || self.0.crosses_mount(path)?)
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Option<Box<dyn LockGuard>>> {
        self.1.count_lock(self.0.lock_dir(path).map(Option::unwrap)).map(Some)
    }

    fn note(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        self.0.note(path)
    }

    fn set_note(&self, path: &Path, note: Option<&[u8]>) -> io::Result<()> {
        self.0.set_note(path, note)
    }

    fn created(&self, path: &Path) -> io::Result<Option<Timestamp>> {
        let born = self.0.created(&self.spelled(path))?;
        Ok(if self.1.is_ageless() { None } else { born })
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        self.permitted(path, 0o400)?;
        self.1.perhaps_fail(Op::TreeList)?;
        let mut names = self.0.names(&self.spelled(path))?;
        if self.1.is_odd() {
            names.push(OsString::from("z".repeat(300)));
        }
        Ok(names)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(RecordingFile(
            self.0.open(&self.spelled(path), mode)?,
            self.1.clone(),
            path.to_owned(),
        )))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.0.create_dir(&self.spelled(path)).inspect(|()| self.name_changed(path))
    }

    fn create_unfinished_dir(&self, path: &Path) -> io::Result<()> {
        self.0.create_unfinished_dir(&self.spelled(path)).inspect(|()| self.name_changed(path))
    }

    fn read_link(&self, path: &Path) -> io::Result<OsString> {
        match self.1.is_odd() {
            true => Ok(OsString::from("z".repeat(5000))),
            false => self.0.read_link(&self.spelled(path)),
        }
    }

    fn create_link(&self, path: &Path, target: &OsStr) -> io::Result<()> {
        self.1.run(Op::TreeWrite, || self.0.create_link(&self.spelled(path), target))
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        if !self.1.set_synced(from, true) {
            return Err(io::Error::other("a power cut could leave this name without its content"));
        }
        self.name_changed(to);
        self.1
            .run(Op::TreeRename, || self.0.rename(&self.spelled(from), &self.spelled(to), replace))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.1.perhaps_fail(Op::TreeUnlink)?;
        self.0.remove_file(&self.spelled(path)).inspect(|()| self.name_changed(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.1.run(Op::TreeRemove, || self.0.remove_dir(&self.spelled(path)))?;
        self.1.set_synced(path, true);
        self.name_changed(path);
        Ok(())
    }

    fn set_attributes(
        &self,
        path: &Path,
        mode: u32,
        modified: Option<Timestamp>,
    ) -> io::Result<()> {
        self.1.perhaps_fail(Op::TreeAttributes)?;
        self.1.set_synced(path, false);
        self.0.set_attributes(&self.spelled(path), mode, modified)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.1.set_synced(path, true);
        self.0.sync_dir(path)
    }

    fn sync_entry(&self, path: &Path) -> io::Result<()> {
        self.1.run(Op::TreeSyncEntry, || self.0.sync_entry(path))?;
        self.1.set_synced(path, true);
        Ok(())
    }

    fn is_file_system_sync_reliable(&self) -> bool {
        self.1.unsynced().is_none()
    }

    fn sync_file_system(&self) -> io::Result<()> {
        // The POSIX back end lacks the call. The tests check only when the receiver makes it.
        self.1.run(Op::TreeSync, || match self.0.sync_file_system() {
            Err(e) if e.kind() == io::ErrorKind::Unsupported => Ok(()),
            synced => synced,
        })
    }
}

impl FileLayer for RecordingFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let n = self.0.read_at(buf, offset)?;
        self.1.read(&mut buf[..n], offset);
        Ok(n)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.1.set_synced(&self.2, false);
        self.1.run(Op::TreeWrite, || self.0.write_all_at(data, offset))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.run(Op::TreeSyncEntry, || self.0.sync_data())?;
        self.1.set_synced(&self.2, true);
        Ok(())
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.1.run(Op::TreeWrite, || self.0.write_all_at_uncached(data, offset))
    }
}
