//! File systems that change some calls of another file system and forward the rest. Tests use them to delay,
//! fail or record calls.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::{
    DirEntry, DirHandle, FileHandle, FileVersion, LockGuard, Metadata, OpenMode, Timestamp, Vfs, VfsFile,
};

/// A file system on top of another one. Every method that a layer does not override forwards to
/// [`inner`](Self::inner). Every `VfsLayer` implements [`Vfs`].
///
/// Opened files belong to the file system beneath, unless the layer's [`open`](Self::open) wraps them in a
/// [`FileLayer`].
pub trait VfsLayer: Send + Sync + fmt::Debug + 'static {
    /// The file system that receives the forwarded calls.
    fn inner(&self) -> &dyn Vfs;

    /// See [`Vfs::open`].
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        self.inner().open(path, mode)
    }

    /// See [`Vfs::rename`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner().rename(from, to)
    }

    /// See [`Vfs::rename_no_replace`].
    fn rename_no_replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner().rename_no_replace(from, to)
    }

    /// See [`Vfs::remove_file`].
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.inner().remove_file(path)
    }

    /// See [`Vfs::create_dir_all`].
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner().create_dir_all(path)
    }

    /// See [`Vfs::sync_dir`].
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.inner().sync_dir(path)
    }

    /// See [`Vfs::read_dir`].
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.inner().read_dir(path)
    }

    /// See [`Vfs::metadata`].
    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.inner().metadata(path)
    }

    /// See [`Vfs::lock`].
    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        self.inner().lock(path)
    }

    /// See [`Vfs::open_locked`]. Calls [`lock`](Self::lock) and [`open`](Self::open) of this layer, so that a layer
    /// sees all files. A layer above a file system with mandatory locks must override it.
    fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
        let lock = VfsLayer::lock(self, path)?;
        Ok((VfsLayer::open(self, path, OpenMode::ReadWrite)?, lock))
    }

    /// See [`Vfs::free_space`].
    fn free_space(&self, path: &Path) -> io::Result<u64> {
        self.inner().free_space(path)
    }

    /// See [`Vfs::open_dir`].
    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        self.inner().open_dir(path)
    }

    /// See [`Vfs::canonicalize`].
    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        self.inner().canonicalize(path)
    }
}

impl<T: VfsLayer> Vfs for T {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        VfsLayer::open(self, path, mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        VfsLayer::rename(self, from, to)
    }

    fn rename_no_replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        VfsLayer::rename_no_replace(self, from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        VfsLayer::remove_file(self, path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        VfsLayer::create_dir_all(self, path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        VfsLayer::sync_dir(self, path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        VfsLayer::read_dir(self, path)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        VfsLayer::metadata(self, path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        VfsLayer::lock(self, path)
    }

    fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
        VfsLayer::open_locked(self, path)
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        VfsLayer::free_space(self, path)
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        VfsLayer::open_dir(self, path)
    }

    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        VfsLayer::canonicalize(self, path)
    }

    fn is_simulated(&self) -> bool {
        self.inner().is_simulated()
    }
}

/// A file on top of another one. Every method that a layer does not override forwards to
/// [`inner`](Self::inner). Every `FileLayer` implements [`VfsFile`].
pub trait FileLayer: Send + Sync + fmt::Debug {
    /// The file that receives the forwarded calls.
    fn inner(&self) -> &dyn VfsFile;

    /// See [`VfsFile::read_at`].
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner().read_at(buf, offset)
    }

    /// See [`VfsFile::read_stream`].
    fn read_stream(&self, limit: u64) -> io::Result<Vec<u8>> {
        self.inner().read_stream(limit)
    }

    /// See [`VfsFile::write_all_at`].
    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.inner().write_all_at(data, offset)
    }

    /// See [`VfsFile::write_all_at_uncached`]. Forwards to the file beneath, not to
    /// [`write_all_at`](Self::write_all_at): a layer that changes writes must override both.
    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.inner().write_all_at_uncached(data, offset)
    }

    /// See [`VfsFile::len`].
    fn len(&self) -> io::Result<u64> {
        self.inner().len()
    }

    /// See [`VfsFile::is_empty`].
    fn is_empty(&self) -> io::Result<bool> {
        self.inner().is_empty()
    }

    /// See [`VfsFile::modified`].
    fn modified(&self) -> io::Result<Option<SystemTime>> {
        self.inner().modified()
    }

    /// See [`VfsFile::set_attributes`].
    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        self.inner().set_attributes(mode, modified)
    }

    /// See [`VfsFile::mode`].
    fn mode(&self) -> io::Result<Option<u32>> {
        self.inner().mode()
    }

    /// See [`VfsFile::inode`].
    fn inode(&self) -> io::Result<Box<dyn crate::VfsInode>> {
        self.inner().inode()
    }

    /// See [`VfsFile::version`].
    fn version(&self) -> io::Result<FileVersion> {
        self.inner().version()
    }

    /// See [`VfsFile::set_len`].
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner().set_len(len)
    }

    /// See [`VfsFile::allocate`].
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.inner().allocate(len)
    }

    /// See [`VfsFile::allocated_bytes`].
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.inner().allocated_bytes()
    }

    /// See [`VfsFile::next_data_range`].
    fn next_data_range(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.inner().next_data_range(offset)
    }

    /// See [`VfsFile::punch_hole`].
    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        self.inner().punch_hole(offset, len)
    }

    /// See [`VfsFile::check_private`].
    fn check_private(&self) -> io::Result<()> {
        self.inner().check_private()
    }

    /// See [`VfsFile::sync_data`].
    fn sync_data(&self) -> io::Result<()> {
        self.inner().sync_data()
    }
}

impl<T: FileLayer> VfsFile for T {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        FileLayer::read_at(self, buf, offset)
    }

    fn read_stream(&self, limit: u64) -> io::Result<Vec<u8>> {
        FileLayer::read_stream(self, limit)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        FileLayer::write_all_at(self, data, offset)
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        FileLayer::write_all_at_uncached(self, data, offset)
    }

    fn len(&self) -> io::Result<u64> {
        FileLayer::len(self)
    }

    fn is_empty(&self) -> io::Result<bool> {
        FileLayer::is_empty(self)
    }

    fn modified(&self) -> io::Result<Option<SystemTime>> {
        FileLayer::modified(self)
    }

    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        FileLayer::set_attributes(self, mode, modified)
    }

    fn mode(&self) -> io::Result<Option<u32>> {
        FileLayer::mode(self)
    }

    fn inode(&self) -> io::Result<Box<dyn crate::VfsInode>> {
        FileLayer::inode(self)
    }

    fn version(&self) -> io::Result<FileVersion> {
        FileLayer::version(self)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        FileLayer::set_len(self, len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        FileLayer::allocate(self, len)
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        FileLayer::allocated_bytes(self)
    }

    fn next_data_range(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        FileLayer::next_data_range(self, offset)
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        FileLayer::punch_hole(self, offset, len)
    }

    fn check_private(&self) -> io::Result<()> {
        FileLayer::check_private(self)
    }

    fn sync_data(&self) -> io::Result<()> {
        FileLayer::sync_data(self)
    }
}
