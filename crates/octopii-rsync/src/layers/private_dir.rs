//! The directory for the hidden files that cannot be beside their destination. All functions block.
//!
//! Its path is the same in each run of a user, so an interrupted file resumes. Runs share a lock on
//! it, and a sweep needs that lock for itself.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_transfer::TransferOptions;
use octopii_vfs::{DirHandle, RealVfs, Vfs};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::geteuid;

/// Attempts to lock a directory that another run is sweeping, and the pause after each.
const LOCK_ATTEMPTS: u32 = 250;
const LOCK_PAUSE: Duration = Duration::from_millis(20);

const LOG: &str = "octopii::rsync::keep::private_dir";

const STICKY: u32 = 0o1000;

/// A directory that no other user can read, change or replace.
#[derive(Debug)]
pub(super) struct PrivateDir {
    /// Has no symbolic links.
    pub(super) path: PathBuf,
    pub(super) handle: DirHandle,
    lock: File,
}

impl PrivateDir {
    /// Opens or creates the directory in the first safe place. A disk is better than memory: a disk
    /// image can be large.
    pub(super) fn open() -> Option<Self> {
        let mut places = places();
        places.sort_by_cached_key(|place| is_in_memory(place));
        for place in &places {
            match Self::open_in(place) {
                Ok(private) => return Some(private),
                Err(e) => {
                    tracing::debug!(target: LOG, "cannot stage files in {}: {e}", place.display());
                }
            }
        }
        None
    }

    /// Lets sweeps in.
    pub(super) fn release(&self) {
        if let Err(e) = flock(&self.lock, FlockOperation::Unlock) {
            tracing::debug!(target: LOG, "cannot unlock {}: {e}", self.path.display());
        }
    }

    fn open_in(place: &Path) -> io::Result<Self> {
        // Root can have the home of another user, and must create nothing there.
        check_is_safe(&nearest_existing(place).canonicalize()?)?;
        for _ in 0..LOCK_ATTEMPTS {
            DirBuilder::new().recursive(true).mode(0o700).create(place.join(name()))?;
            match Self::lock(place, FlockOperation::NonBlockingLockShared) {
                Err(e)
                    if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::NotFound) =>
                {
                    std::thread::sleep(LOCK_PAUSE);
                }
                locked => return locked,
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Opens the existing directory in `place`.
    fn lock(place: &Path, operation: FlockOperation) -> io::Result<Self> {
        let place = place.canonicalize()?;
        let path = place.join(name());
        let found = path.symlink_metadata()?;
        check_is_safe(&place)?;
        if !found.is_dir() || found.uid() != geteuid().as_raw() || found.mode() & 0o077 != 0 {
            return Err(io::Error::other(
                "the existing staging directory is not private to this user",
            ));
        }

        let lock = File::open(&path)?;
        flock(&lock, operation)?;
        // A sweep can have removed the directory before the lock, and anybody can have taken its
        // name.
        let locked = lock.metadata()?;
        if locked.uid() != found.uid() || path.symlink_metadata()?.ino() != locked.ino() {
            return Err(Errno::NOENT.into());
        }

        let handle = RealVfs.open_dir(&path)?;
        handle.check_writable(Path::new(""))?;
        Ok(Self { path, handle, lock })
    }
}

impl Drop for PrivateDir {
    fn drop(&mut self) {
        // A child process can have inherited the descriptor for a moment.
        self.release();
    }
}

/// Removes the hidden files that are older than partial files may be, and then each empty private
/// directory.
pub(super) fn sweep() {
    for place in places() {
        if let Err(e) = sweep_in(&place, TransferOptions::default().partial_file_ttl)
            && e.kind() != io::ErrorKind::NotFound
        {
            tracing::debug!(target: LOG, "cannot clean up in {}: {e}", place.display());
        }
    }
}

fn sweep_in(place: &Path, time_to_live: Duration) -> io::Result<()> {
    let private = PrivateDir::lock(place, FlockOperation::NonBlockingLockExclusive)?;
    for stand_in in private.path.read_dir()? {
        let stand_in = stand_in?.path();
        for entry in stand_in.read_dir()? {
            remove_if_idle(&entry?.path(), time_to_live)?;
        }
        remove_if_empty(&stand_in)?;
    }
    remove_if_empty(&private.path)
}

fn remove_if_idle(path: &Path, time_to_live: Duration) -> io::Result<()> {
    if idle_time(path)? < time_to_live {
        return Ok(());
    }
    if path.symlink_metadata()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

fn remove_if_empty(dir: &Path) -> io::Result<()> {
    match fs::remove_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed,
    }
}

/// Returns the time since the last write to a file, or into a directory of files.
fn idle_time(path: &Path) -> io::Result<Duration> {
    let found = path.symlink_metadata()?;
    let mut latest = found.modified()?;
    if found.is_dir() {
        for entry in path.read_dir()? {
            latest = latest.max(entry?.metadata()?.modified()?);
        }
    }
    Ok(latest.elapsed().unwrap_or_default())
}

/// Like all hidden names, this one is neither sent nor removed by `--delete`.
fn name() -> String {
    format!("{}inplace-{}", super::HIDDEN, geteuid().as_raw())
}

/// Returns the directories that can contain the private one. Those that outlast a restart come
/// first.
fn places() -> Vec<PathBuf> {
    let state = octopii_files::internal::state_dir();
    state.into_iter().chain(["/var/tmp".into(), std::env::temp_dir()]).collect()
}

fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."))
}

/// Fails if another user could rename `dir`, a directory above it, or an entry of this user in it.
fn check_is_safe(dir: &Path) -> io::Result<()> {
    // In a user namespace, root of the machine has another id.
    let trusted = [0, geteuid().as_raw(), Path::new("/").metadata()?.uid()];
    for dir in dir.ancestors() {
        let found = dir.symlink_metadata()?;
        let is_open = found.mode() & 0o022 != 0 && found.mode() & STICKY == 0;
        if is_open || !trusted.contains(&found.uid()) {
            return Err(io::Error::other(format!("other users can change {}", dir.display())));
        }
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn is_in_memory(place: &Path) -> bool {
    // `TMPFS_MAGIC` and `RAMFS_MAGIC`.
    let types = [0x0102_1994, 0x8584_58f6];
    rustix::fs::statfs(nearest_existing(place))
        .is_ok_and(|found| types.contains(&(found.f_type as u32)))
}

#[cfg(not(target_os = "linux"))]
fn is_in_memory(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn chmod(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    fn place() -> tempfile::TempDir {
        let place = tempfile::tempdir().unwrap();
        chmod(place.path(), 0o700);
        place
    }

    #[test]
    fn a_directory_that_others_can_read_or_replace_is_not_used() {
        let place = place();
        let own = place.path().join(name());
        for (of_place, of_own, is_used) in [
            (0o755, 0o700, true),
            (0o1777, 0o700, true),
            (0o775, 0o700, false),
            (0o755, 0o750, false),
        ] {
            fs::create_dir(&own).unwrap();
            chmod(place.path(), of_place);
            chmod(&own, of_own);
            assert_eq!(
                PrivateDir::open_in(place.path()).is_ok(),
                is_used,
                "{of_place:o} {of_own:o}"
            );
            fs::remove_dir(&own).unwrap();
        }

        symlink(".", &own).unwrap();
        chmod(place.path(), 0o700);
        assert!(PrivateDir::open_in(place.path()).is_err());
    }

    #[test]
    fn a_sweep_removes_only_old_files_that_no_run_uses() {
        let place = place();
        let private = PrivateDir::open_in(place.path()).unwrap();
        let partial = private.path.join("etc/staging/partial");
        fs::create_dir_all(private.path.join("etc/staging")).unwrap();
        fs::write(&partial, "").unwrap();
        fs::write(private.path.join("etc/small"), "").unwrap();

        assert!(sweep_in(place.path(), Duration::ZERO).is_err() && partial.exists());

        private.release();
        // Only the file shows that the directory is recent.
        File::open(private.path.join("etc/staging"))
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        sweep_in(place.path(), Duration::from_secs(3600)).unwrap();
        assert!(partial.exists());

        sweep_in(place.path(), Duration::ZERO).unwrap();
        assert!(!private.path.exists());
    }
}
