//! Calls that some file systems lack, and their replacements.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::{
    AtFlags, Mode, OFlags, RenameFlags, linkat, openat, renameat, renameat_with, statat, unlinkat,
};
use rustix::io::Errno;

use super::errno::common_code;
use super::system::system;

/// Renames an entry, unless the new name exists.
pub(super) fn rename_no_replace(
    from_dir: BorrowedFd<'_>,
    from: &OsStr,
    to_dir: BorrowedFd<'_>,
    to: &OsStr,
) -> Result<(), Errno> {
    match renameat_with(from_dir, from, to_dir, to, RenameFlags::NOREPLACE).map_err(common_code) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {}
        other => return other,
    }
    // A hard link also fails atomically if the name exists. A crash between the two calls leaves
    // the complete file under both names.
    match linkat(from_dir, from, to_dir, to, AtFlags::empty()) {
        Ok(()) => unlinkat(from_dir, from, AtFlags::empty()),
        Err(Errno::EXIST) => Err(Errno::EXIST),
        // File systems report the lack of hard links with many codes. If the cause is another one,
        // the rename reports it too.
        Err(_) => rename_if_free(from_dir, from, to_dir, to),
    }
}

/// Checks the new name, and renames. Other threads of this process cannot take the name in between.
/// Another process can, and its file is then overwritten. exFAT through FUSE needs this fallback.
fn rename_if_free(
    from_dir: BorrowedFd<'_>,
    from: &OsStr,
    to_dir: BorrowedFd<'_>,
    to: &OsStr,
) -> Result<(), Errno> {
    static RENAMING: Mutex<()> = Mutex::new(());
    let _alone = RENAMING.lock();
    match statat(to_dir, to, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(_) => Err(Errno::EXIST),
        Err(Errno::NOENT) => renameat(from_dir, from, to_dir, to),
        Err(e) => Err(e),
    }
}

/// Syncs a directory. Succeeds on a file system that has no such call, such as SMB before Linux
/// 4.17.
pub(super) fn sync_dir(dir: OwnedFd) -> io::Result<()> {
    match system().sync_all(&dir.into()) {
        Err(e) if Errno::from_io_error(&e) == Some(Errno::INVAL) => Ok(()),
        synced => synced,
    }
}

/// Syncs a drop box: a directory that this user may write to, but cannot open for reading.
///
/// A new file in the directory gives the handle with which to sync the whole file system. Where
/// that call is missing or hides errors, the sync of the file commits the journal, which has the
/// earlier changes of the directory.
///
/// `tempfile` cannot create a file relative to `from`.
pub(super) fn sync_drop_box(from: BorrowedFd<'_>, dir: &Path) -> io::Result<()> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut attempts = 0..100;
    let file = loop {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!(".octopii-sync-{}-{number}", std::process::id()));
        match openat(from, &path, flags, Mode::RUSR) {
            // A process in another container can have the same id.
            Err(Errno::EXIST) if attempts.next().is_some() => {}
            opened => {
                break opened
                    .and_then(|file| unlinkat(from, &path, AtFlags::empty()).map(|()| file))?;
            }
        }
    };
    match system().sync_file_system(file.as_fd()) {
        Ok(()) | Err(Errno::NOSYS) => system().sync_all(&file.into()),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::CWD;

    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn a_drop_box_is_synced_and_keeps_no_file() {
        use std::os::unix::fs::PermissionsExt;

        use crate::{RealVfs, Vfs};

        let dir = tempfile::tempdir().unwrap();
        let set_mode =
            |mode| fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        let sync = || {
            // Without capabilities, modes apply to root too. They belong to this thread alone.
            let mut own = rustix::thread::capabilities(None).unwrap();
            own.effective = rustix::thread::CapabilitySet::empty();
            rustix::thread::set_capabilities(None, own).unwrap();
            RealVfs.read_dir(dir.path()).unwrap_err();
            let opened = RealVfs.open_dir(dir.path()).unwrap();
            [RealVfs.sync_dir(dir.path()), opened.sync_dir(Path::new(""))]
                .map(|it| it.map_err(|e| e.kind()))
        };
        for (mode, expected) in [(0o333, Ok(())), (0o111, Err(io::ErrorKind::PermissionDenied))] {
            set_mode(mode);
            assert_eq!(
                std::thread::scope(|scope| scope.spawn(sync).join().unwrap()),
                [expected; 2]
            );
        }
        set_mode(0o700);
        assert!(RealVfs.read_dir(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn rename_without_links_keeps_an_existing_name() {
        let dir = tempfile::tempdir().unwrap();
        let [new, old, free] =
            ["new", "old", "free"].map(|name| dir.path().join(name).into_os_string());
        fs::write(&new, "new").unwrap();
        fs::write(&old, "old").unwrap();
        assert_eq!(rename_if_free(CWD, &new, CWD, &old), Err(Errno::EXIST));
        rename_if_free(CWD, &new, CWD, &free).unwrap();
        assert_eq!([old, free].map(|path| fs::read_to_string(path).unwrap()), ["old", "new"]);
    }
}
