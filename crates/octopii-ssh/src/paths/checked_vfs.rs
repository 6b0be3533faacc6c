//! The file system of a command that root runs.
//!
//! The check of the typed paths is not enough: a login takes time, and `recv`, `share` and
//! `--watch` open their paths again for days. So every call checks its path for
//! [foreign links](super::foreign_links) again. What is opened for reading, and every directory,
//! must also be the inode at the resolved path. Calls below an open directory follow no link, and
//! cost nothing more.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_files::internal::FileNodeBuilder;
use octopii_vfs::{
    DirEntry, DirHandle, FileHandle, LockGuard, Metadata, OpenMode, RealVfs, Vfs, VfsLayer,
};

use super::advice::ADVICE;
use super::foreign_links::{ForeignLink, LinkPolicy, replaced};

const POLICY: LinkPolicy = LinkPolicy::Checked;

#[derive(Debug)]
struct CheckedVfs;

impl LinkPolicy {
    /// Returns the real file system, which follows only the links that this policy allows.
    pub fn vfs(self) -> Arc<dyn Vfs> {
        if self.is_active() { Arc::new(CheckedVfs) } else { RealVfs::shared() }
    }

    /// Lets a node follow only the links that this policy allows.
    pub fn restrict(self, builder: FileNodeBuilder) -> FileNodeBuilder {
        if self.is_active() { builder.vfs(self.vfs()) } else { builder }
    }
}

// The calls keep their paths. `RealVfs` follows no link at all to the files of a receiver, which a
// resolved path would undo.
impl VfsLayer for CheckedVfs {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        resolve(path)?;
        let file = RealVfs.open(path, mode)?;
        if mode == OpenMode::Read {
            let version = file.version()?;
            POLICY.check_opened(path, (version.device, version.inode))?;
        }
        Ok(file)
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        resolve(path)?;
        let dir = RealVfs.open_dir(path)?;
        POLICY.check_opened(path, dir.attributes(Path::new(""))?.id)?;
        Ok(dir)
    }

    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        let resolved = resolve(path)?;
        let real = RealVfs.canonicalize(path)?;
        if resolved.is_some_and(|resolved| resolved != real) {
            // Some file systems also correct the case of a name, so compare the inodes.
            let found = real.symlink_metadata()?;
            if found.is_symlink() {
                return Err(replaced());
            }
            POLICY.check_opened(path, (found.dev(), found.ino()))?;
        }
        Ok(real)
    }

    fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
        resolve(path)?;
        RealVfs.open_locked(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        resolve(path)?;
        RealVfs.lock(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        resolve(path)?;
        RealVfs.create_dir_all(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        resolve(path)?;
        RealVfs.read_dir(path)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        check_parent(path)?;
        RealVfs.metadata(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_parent(from)?;
        check_parent(to)?;
        RealVfs.rename(from, to)
    }

    fn rename_no_replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_parent(from)?;
        check_parent(to)?;
        RealVfs.rename_no_replace(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        check_parent(path)?;
        RealVfs.remove_file(path)
    }
}

/// Checks the path of a call that does not follow its last name.
fn check_parent(path: &Path) -> io::Result<()> {
    resolve(path.parent().unwrap_or(path)).map(drop)
}

/// Names a foreign link on this machine, because a peer learns only that a permission is missing.
fn resolve(path: &Path) -> io::Result<Option<PathBuf>> {
    POLICY.resolve(path).inspect_err(|error| {
        if let Some(link) = ForeignLink::of(error) {
            tracing::warn!(target: ADVICE, "{link}");
        }
    })
}
