//! A file system with the limits of exFAT or of an SMB share, on top of the real one.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii_vfs::{
    Attributes, DirHandle, FileHandle, FileLayer, OpenMode, RealVfs, Timestamp, Vfs, VfsDir,
    VfsFile, VfsLayer,
};

/// It has no creation times, links and extended attributes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Limited {
    /// Error for each change of a mode or a time.
    pub(crate) refuses: Option<io::ErrorKind>,
    /// Whether times are multiples of two seconds, from 1980 on.
    pub(crate) is_coarse: bool,
    /// Added to every inode. A test changes it to imitate a new mount.
    pub(crate) inode_offset: Arc<AtomicU64>,
}

#[derive(Debug)]
struct LimitedDir(DirHandle, Limited);

#[derive(Debug)]
struct LimitedFile(FileHandle, Limited);

impl Limited {
    fn stored(&self, time: Option<Timestamp>) -> io::Result<Option<Timestamp>> {
        let coarse = |time: Timestamp| Timestamp {
            seconds: (time.seconds & !1).max(315_532_800),
            nanoseconds: 0,
        };
        match self.refuses {
            Some(kind) => Err(kind.into()),
            None => Ok(time.map(|time| if self.is_coarse { coarse(time) } else { time })),
        }
    }
}

impl VfsLayer for Limited {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(LimitedDir(RealVfs.open_dir(path)?, self.clone())))
    }
}

impl FileLayer for LimitedFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        self.0.set_attributes(mode, self.1.stored(modified)?)
    }
}

impl VfsDir for LimitedDir {
    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        let found = self.0.attributes(path)?;
        Ok(Attributes {
            id: (found.id.0, found.id.1 + self.1.inode_offset.load(Ordering::Relaxed)),
            ..found
        })
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        self.0.names(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(LimitedFile(self.0.open(path, mode)?, self.1.clone())))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.0.create_dir(path)
    }

    fn read_link(&self, path: &Path) -> io::Result<OsString> {
        self.0.read_link(path)
    }

    fn create_link(&self, _: &Path, _: &OsStr) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        self.0.rename(from, to, replace)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.0.remove_dir(path)
    }

    fn set_attributes(
        &self,
        path: &Path,
        mode: u32,
        modified: Option<Timestamp>,
    ) -> io::Result<()> {
        self.0.set_attributes(path, mode, self.1.stored(modified)?)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.0.sync_dir(path)
    }

    fn sync_file_system(&self) -> io::Result<()> {
        self.0.sync_file_system()
    }
}
