//! Calls that some file systems lack, and their replacements.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, RenameFlags, linkat, renameat, renameat_with, statat, unlinkat};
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
    // A hard link also fails atomically if the name exists. A crash between the two calls leaves the complete file
    // under both names.
    match linkat(from_dir, from, to_dir, to, AtFlags::empty()) {
        Ok(()) => unlinkat(from_dir, from, AtFlags::empty()),
        Err(Errno::EXIST) => Err(Errno::EXIST),
        // File systems report the lack of hard links with many codes. If the cause is another one, the rename
        // reports it too.
        Err(_) => rename_if_free(from_dir, from, to_dir, to),
    }
}

/// Checks the new name, and renames. Other threads of this process cannot take the name in between.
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

/// Syncs a directory. Succeeds on a file system that has no such call, such as SMB before Linux 4.17.
pub(super) fn sync_dir(dir: OwnedFd) -> io::Result<()> {
    match system().sync_all(&dir.into()) {
        Err(e) if Errno::from_io_error(&e) == Some(Errno::INVAL) => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::CWD;

    use super::*;

    #[test]
    fn rename_without_links_keeps_an_existing_name() {
        let dir = tempfile::tempdir().unwrap();
        let [new, old, free] = ["new", "old", "free"].map(|name| dir.path().join(name).into_os_string());
        fs::write(&new, "new").unwrap();
        fs::write(&old, "old").unwrap();
        assert_eq!(rename_if_free(CWD, &new, CWD, &old), Err(Errno::EXIST));
        rename_if_free(CWD, &new, CWD, &free).unwrap();
        assert_eq!([old, free].map(|path| fs::read_to_string(path).unwrap()), ["old", "new"]);
    }
}
