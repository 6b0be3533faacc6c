//! The operating system's file system.
#![expect(clippy::disallowed_methods, reason = "this is the one place that touches std::fs")]

mod dir;
mod errno;
mod fallback;
mod file;
mod inode;
mod lock;
mod no_links;
#[cfg(target_os = "linux")]
mod quota;
mod space;
#[cfg(target_os = "linux")]
mod syncfs;
pub(crate) mod system;

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::CWD;

use crate::staging::is_staged;
use crate::{DirEntry, DirHandle, FileHandle, FileKind, LockGuard, Metadata, OpenMode, Vfs};
use dir::RealDir;
use file::RealFile;
pub use file::clone_content;
use no_links::open_without_links;
use space::Room;
use system::system;

/// The operating system's file system. Creates files with mode 0600 and directories with mode 0700,
/// so that only the node's own user can read them.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealVfs;

impl RealVfs {
    /// Returns a shared handle, as the crates above require it.
    pub fn shared() -> Arc<dyn Vfs> {
        Arc::new(Self)
    }
}

impl Vfs for RealVfs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        if is_staged(path) {
            return Ok(Arc::new(RealFile(open_without_links(path, mode.flags())?)));
        }
        let writes = mode != OpenMode::Read;
        let is_new = mode == OpenMode::CreateNew;
        Ok(Arc::new(RealFile(
            OpenOptions::new()
                .read(true)
                .write(writes)
                .create_new(is_new)
                .mode(0o600)
                .open(path)?,
        )))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn rename_no_replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        Ok(fallback::rename_no_replace(CWD, from.as_os_str(), CWD, to.as_os_str())?)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        use std::os::unix::fs::DirBuilderExt;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let dir = match File::open(path) {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                return fallback::sync_drop_box(CWD, path);
            }
            opened => opened?,
        };
        system().sync_all(&dir).map_err(|e| match e.kind() {
            io::ErrorKind::InvalidInput => io::Error::new(
                e.kind(),
                "the file system cannot sync a directory, so a power cut could lose files: use a \
                 local file system",
            ),
            _ => e,
        })
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            match entry.metadata() {
                Ok(m) => {
                    entries.push(DirEntry { name: entry.file_name(), metadata: metadata_of(&m) });
                }
                // Another process removed the file during the listing.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        Ok(metadata_of(&fs::symlink_metadata(path)?))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        lock::lock(path)
    }

    fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
        lock::open_locked(path)
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        Ok(room(path)?.bytes)
    }

    fn free_inodes(&self, path: &Path) -> io::Result<u64> {
        Ok(room(path)?.inodes)
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(RealDir::open(path)?))
    }

    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        fs::canonicalize(path)
    }
}

fn room(path: &Path) -> io::Result<Room> {
    let disk = rustix::fs::statfs(path);
    let room = Room::of(disk)?;
    #[cfg(target_os = "linux")]
    if let Ok(disk) = &disk {
        return Ok(room.min(quota::room(path, disk)?));
    }
    Ok(room)
}

fn metadata_of(m: &fs::Metadata) -> Metadata {
    let kind = if m.file_type().is_file() {
        FileKind::File
    } else if m.file_type().is_dir() {
        FileKind::Directory
    } else {
        FileKind::Other
    };
    Metadata { kind, len: if kind == FileKind::File { m.len() } else { 0 } }
}
