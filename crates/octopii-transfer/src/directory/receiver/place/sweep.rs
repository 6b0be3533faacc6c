//! Removes the files of crashed transfers when a policy is installed.

use std::io;
use std::path::Path;

use octopii_vfs::{Vfs, VfsDir, staging_name};
use parking_lot::Mutex;

use super::leftovers::{if_present, remove_complete_files, search, with_write_access};
use super::record::BESIDE;

/// Cleans up the interrupted directories in `dir`. Calls `partial_files` for each directory that can contain
/// partial files. Blocks.
///
/// `opening` is held with each lock of a directory. Without it, a new transfer could fail because of that lock.
pub(crate) fn sweep(
    vfs: &dyn Vfs,
    dir: &Path,
    opening: &Mutex<()>,
    partial_files: &dyn Fn(&Path),
) -> io::Result<()> {
    let found = vfs.canonicalize(dir).and_then(|dir| Ok((vfs.open_dir(&dir)?, dir)));
    let (names, base, dir) = match found.and_then(|(base, dir)| Ok((base.list(Path::new(""))?, base, dir))) {
        Ok(found) => found,
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
            return Ok(());
        }
        Err(e) => return Err(e),
    };
    // An error in one directory must not affect the others.
    let report = |path: &Path, swept: io::Result<()>| match swept {
        Err(e) if e.kind() != io::ErrorKind::WouldBlock => {
            tracing::warn!(dir = %dir.join(path).display(), "cannot clean up after an earlier transfer: {e}");
        }
        _ => {}
    };
    let (base, own) = (&*base as &dyn VfsDir, staging_name());
    for root in names.filter(|name| base.attributes(&Path::new(name).join(&own)).is_ok()) {
        let root = Path::new(&root);
        let swept = search(base, root, |parent, found| {
            let _held = opening.lock();
            let _lock = base.lock_dir(root)?;
            if !found.files.is_empty() {
                let remove = || found.files.iter().try_for_each(|file| if_present(base.remove_file(file)));
                with_write_access(base, parent, remove)?;
            }
            let mut dirs = found.dirs.iter().filter(|staging| staging.ends_with(&own));
            dirs.try_for_each(|staging| {
                remove_complete_files(base, staging).map(|()| partial_files(&dir.join(staging)))
            })
        });
        report(root, swept);
    }
    // Version 0.1.0 has its files beside the directories.
    for name in base.list(Path::new(BESIDE)).unwrap_or_default() {
        let hidden = Path::new(BESIDE).join(name);
        let _held = opening.lock();
        let lock = hidden.join("lock");
        if base.attributes(&lock).is_ok() {
            let swept = vfs.lock(&dir.join(lock)).and_then(|_lock| {
                remove_complete_files(base, &hidden).map(|()| partial_files(&dir.join(&hidden)))
            });
            report(&hidden, swept);
        }
    }
    Ok(())
}
