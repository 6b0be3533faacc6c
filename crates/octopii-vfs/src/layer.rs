//! File systems that change some calls of another file system and forward the rest. Tests use them
//! to delay, fail or record calls.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::{
    Attributes, DirEntry, DirHandle, ExtendedAttributes, FileHandle, FileVersion, LockGuard,
    Metadata, Names, OpenMode, SpecialFile, Status, Timestamp, Vfs, VfsDir, VfsFile, VfsInode,
};

/// Defines a trait with methods that forward to `inner`, and implements the base trait with them. A
/// method that begins with `at` has a path as its first argument, and forwards to the result of
/// `locate`.
macro_rules! layer {
    (
        $(#[$doc:meta])* trait $layer:ident: [$($bound:tt)*] { $($own:tt)* }
        impl $base:ident { $($other:tt)* }
        $($(#[$note:meta])* fn $method:ident($($name:ident: $type:ty),*) -> $output:ty;)*
        $(at $located:ident($($more:ident: $kind:ty),*) -> $result:ty;)*
    ) => {
        $(#[$doc])*
        pub trait $layer: $($bound)* {
            $($own)*

            $(#[doc = concat!(" See [`", stringify!($base), "::", stringify!($method), "`].")]
            $(#[$note])*
            fn $method(&self, $($name: $type),*) -> io::Result<$output> {
                self.inner().$method($($name),*)
            })*

            $(#[doc = concat!(" See [`", stringify!($base), "::", stringify!($located), "`].")]
            fn $located(&self, path: &Path, $($more: $kind),*) -> io::Result<$result> {
                let (dir, path) = self.locate(path);
                dir.$located(&path, $($more),*)
            })*
        }

        // The default of a method can promise less than the file system beneath.
        #[deny(clippy::missing_trait_methods)]
        impl<T: $layer> $base for T {
            $($other)*

            $(fn $method(&self, $($name: $type),*) -> io::Result<$output> {
                $layer::$method(self, $($name),*)
            })*

            $(fn $located(&self, path: &Path, $($more: $kind),*) -> io::Result<$result> {
                $layer::$located(self, path, $($more),*)
            })*
        }
    };
}

layer! {
    /// A file system on top of another one. Every method that a layer does not override forwards to
    /// [`inner`](Self::inner). Every `VfsLayer` implements [`Vfs`].
    ///
    /// Opened files belong to the file system beneath, unless the layer's [`open`](Self::open)
    /// wraps them in a [`FileLayer`].
    trait VfsLayer: [Send + Sync + fmt::Debug + 'static] {
        /// The file system that receives the forwarded calls.
        fn inner(&self) -> &dyn Vfs;

        /// See [`Vfs::open_locked`]. Calls [`lock`](Self::lock) and [`open`](Self::open) of this
        /// layer, so that a layer sees all files. A layer above a file system with mandatory locks
        /// must override it.
        fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
            let lock = VfsLayer::lock(self, path)?;
            Ok((VfsLayer::open(self, path, OpenMode::ReadWrite)?, lock))
        }
    }

    impl Vfs {
        fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
            VfsLayer::open_locked(self, path)
        }

        fn is_simulated(&self) -> bool {
            self.inner().is_simulated()
        }
    }

    fn open(path: &Path, mode: OpenMode) -> FileHandle;
    fn rename(from: &Path, to: &Path) -> ();
    fn rename_no_replace(from: &Path, to: &Path) -> ();
    fn remove_file(path: &Path) -> ();
    fn create_dir_all(path: &Path) -> ();
    fn sync_dir(path: &Path) -> ();
    fn read_dir(path: &Path) -> Vec<DirEntry>;
    fn metadata(path: &Path) -> Metadata;
    fn lock(path: &Path) -> Box<dyn LockGuard>;
    fn free_space(path: &Path) -> u64;
    fn free_inodes(path: &Path) -> u64;
    fn open_dir(path: &Path) -> DirHandle;
    fn canonicalize(path: &Path) -> PathBuf;
}

layer! {
    /// A file on top of another one. Every method that a layer does not override forwards to
    /// [`inner`](Self::inner). Every `FileLayer` implements [`VfsFile`].
    trait FileLayer: [Send + Sync + fmt::Debug] {
        /// The file that receives the forwarded calls.
        fn inner(&self) -> &dyn VfsFile;

        /// See [`VfsFile::sync_all`]. Calls [`sync_data`](Self::sync_data) of this layer, so that a
        /// layer sees all syncs, and then `sync_all` of the file beneath.
        fn sync_all(&self) -> io::Result<()> {
            FileLayer::sync_data(self)?;
            self.inner().sync_all()
        }
    }

    impl VfsFile {
        fn sync_all(&self) -> io::Result<()> {
            FileLayer::sync_all(self)
        }

        fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
            crate::read_exact_at(self, buf, offset)
        }

        fn descriptor(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
            None
        }
    }

    fn read_at(buf: &mut [u8], offset: u64) -> usize;
    fn read_stream(limit: u64) -> Vec<u8>;
    fn write_all_at(data: &[u8], offset: u64) -> ();
    /// Forwards to the file beneath, not to [`write_all_at`](Self::write_all_at): a layer that
    /// changes writes must override both.
    fn write_all_at_uncached(data: &[u8], offset: u64) -> ();
    fn len() -> u64;
    fn is_empty() -> bool;
    fn modified() -> Option<SystemTime>;
    fn set_attributes(mode: u32, modified: Option<Timestamp>) -> ();
    fn mode() -> Option<u32>;
    #[doc(hidden)]
    fn acl() -> Option<Vec<u8>>;
    fn inode() -> Box<dyn VfsInode>;
    fn version() -> FileVersion;
    fn set_len(len: u64) -> ();
    fn allocate(len: u64) -> ();
    fn allocated_bytes() -> u64;
    fn next_data_range(offset: u64) -> Option<Range<u64>>;
    fn punch_hole(offset: u64, len: u64) -> ();
    fn check_private() -> ();
    fn sync_data() -> ();
}

layer! {
    /// An open directory on top of another one. Every `DirLayer` implements [`VfsDir`].
    #[doc(hidden)]
    trait DirLayer: [Send + Sync + fmt::Debug] {
        /// The directory that receives the forwarded calls.
        fn inner(&self) -> &dyn VfsDir;

        /// Returns the directory and the path to which a call with one path is forwarded.
        fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
            (self.inner(), path.into())
        }

        /// See [`VfsDir::is_file_system_sync_reliable`].
        fn is_file_system_sync_reliable(&self) -> bool {
            self.inner().is_file_system_sync_reliable()
        }
    }

    impl VfsDir {
        fn origin(&self, path: &Path) -> Option<PathBuf> {
            let (dir, path) = self.locate(path);
            dir.origin(&path)
        }

        fn check_writable(&self, path: &Path) -> io::Result<()> {
            let (dir, path) = self.locate(path);
            dir.check_writable(&path)
        }

        fn is_file_system_sync_reliable(&self) -> bool {
            DirLayer::is_file_system_sync_reliable(self)
        }
    }

    fn create_hard_link(path: &Path, existing: &Path) -> ();
    fn rename(from: &Path, to: &Path, replace: bool) -> ();
    #[doc(hidden)]
    fn begin_renames() -> ();
    #[doc(hidden)]
    fn finish_renames() -> ();
    fn sync_file_system() -> ();
    at attributes() -> Attributes;
    at status() -> Status;
    at extended_attributes() -> ExtendedAttributes;
    at acl() -> Option<Vec<u8>>;
    at open_inode() -> Box<dyn VfsInode>;
    at created() -> Option<Timestamp>;
    at crosses_mount() -> bool;
    at enter_mount() -> bool;
    at lock_dir() -> Option<Box<dyn LockGuard>>;
    at note() -> Option<Vec<u8>>;
    at set_note(note: Option<&[u8]>) -> ();
    at list() -> Names;
    at names() -> Vec<OsString>;
    at open(mode: OpenMode) -> FileHandle;
    at create_dir() -> ();
    at create_unfinished_dir() -> ();
    at read_link() -> OsString;
    at create_link(target: &OsStr) -> ();
    at create_special(kind: SpecialFile) -> ();
    at remove_file() -> ();
    at remove_dir() -> ();
    at set_attributes(mode: u32, modified: Option<Timestamp>) -> ();
    at sync_dir() -> ();
    at sync_entry() -> ();
}
