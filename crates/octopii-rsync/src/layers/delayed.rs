//! `--delay-updates`: new versions wait under hidden names until all of them have arrived.
//!
//! After a full disk, no file is renamed, but a file that a directory replaces may already be
//! deleted.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use octopii_transfer::{Digest, display_path};
use octopii_vfs::{self as vfs, DirHandle, VfsDir};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::{HIDDEN, is_hidden};
use crate::error::describe;

/// A destination in which a waiting version already stands for its name, so that it can get further
/// names.
#[derive(Debug)]
pub(super) struct DelayedUpdates {
    dir: DirHandle,
    /// Start of the hidden names of all runs on this machine, and of those of this attempt.
    family: String,
    own: String,
    /// The paths of the waiting versions, each with a NUL at its end. A file keeps the memory
    /// small.
    list: Mutex<Option<File>>,
}

impl DelayedUpdates {
    pub(super) fn new(dir: DirHandle) -> Self {
        let host = Digest::of(rustix::system::uname().nodename().to_bytes()).to_string();
        let family = format!("{HIDDEN}delayed-{}-", &host[..8]);
        // From the process id, `sweep` sees whether the run has ended.
        let own = format!("{family}{}-{:x}-", std::process::id(), rand::random::<u64>());
        Self { dir, family, own, list: Mutex::default() }
    }

    fn hidden(&self, path: &Path) -> PathBuf {
        let name = Digest::of(path.file_name().unwrap_or_default().as_bytes()).to_string();
        path.with_file_name(format!("{}{}", self.own, &name[..32]))
    }

    /// Removes what a killed run has left in `dir`.
    pub(super) fn sweep(&self, dir: &Path) {
        for name in self.dir.list(dir).unwrap_or_default().filter(|name| self.is_abandoned(name)) {
            if let Err(e) = self.dir.remove_file(&dir.join(name)) {
                tracing::debug!(
                    target: "octopii::rsync::keep::delayed",
                    "cannot remove a hidden file of an earlier run: {e}"
                );
            }
        }
    }

    /// Returns whether `name` is a hidden file of a process on this machine that has ended.
    fn is_abandoned(&self, name: &OsStr) -> bool {
        self.process_of(name).is_some_and(|id| test_kill_process(id) == Err(Errno::SRCH))
    }

    fn process_of(&self, name: &OsStr) -> Option<Pid> {
        let rest = name.to_str()?.strip_prefix(&self.family)?;
        let id: i32 = rest.split('-').next()?.parse().ok()?;
        Pid::from_raw(id.max(0))
    }

    /// Renames each waiting version, or removes it once the transfer `is_stopped`. Returns the
    /// first error. Durable when this returns.
    pub(super) fn finish(&self, is_stopped: &dyn Fn() -> bool) -> io::Result<()> {
        let Some(mut list) = self.list.lock().take() else { return Ok(()) };
        let syncs_each = !self.dir.is_file_system_sync_reliable();
        let mut outcome = Ok(());
        list.rewind()?;

        for path in BufReader::new(list).split(0) {
            let path = PathBuf::from(OsString::from_vec(path?));
            let mut done = self.finish_entry(&path, is_stopped);
            if done.is_ok() && syncs_each {
                done = self.dir.sync_entry(path.parent().unwrap_or(&path));
            }
            if let Err(e) = done
                && outcome.is_ok()
            {
                outcome =
                    Err(io::Error::other(format!("{}: {}", display_path(&path), describe(&e))));
            }
        }

        let synced = if syncs_each { Ok(()) } else { self.dir.sync_file_system() };
        outcome.and(synced)
    }

    /// Renames or removes one waiting version. Its directory has its final mode and time already,
    /// and keeps them.
    fn finish_entry(&self, path: &Path, is_stopped: &dyn Fn() -> bool) -> io::Result<()> {
        let parent = path.parent().unwrap_or(path);
        let before = self.dir.attributes(parent)?;
        if before.mode & 0o300 != 0o300 {
            self.dir.set_attributes(parent, before.mode | 0o300, None)?;
        }

        let hidden = self.hidden(path);
        let done = if is_stopped() {
            self.dir.remove_file(&hidden)
        } else {
            self.dir
                .rename(&hidden, path, true)
                .inspect_err(|_| drop(self.dir.remove_file(&hidden)))
        };

        match self.dir.set_attributes(parent, before.mode, Some(before.modified)) {
            // The directory of another user, which the receiver has not changed either.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => done,
            restored => done.and(restored),
        }
    }
}

impl vfs::DirLayer for DelayedUpdates {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
        let may_wait = self.list.lock().is_some() && path.file_name().is_some() && !is_hidden(path);
        if may_wait {
            let hidden = self.hidden(path);
            if self.dir.attributes(&hidden).is_ok() {
                return (&*self.dir, hidden.into());
            }
        }
        (&*self.dir, path.into())
    }

    fn create_hard_link(&self, path: &Path, existing: &Path) -> io::Result<()> {
        self.dir.create_hard_link(path, &self.locate(existing).1)
    }

    fn rename(&self, from: &Path, to: &Path, _: bool) -> io::Result<()> {
        // The receiver reports this for the one entry. Later, it would fail the whole transfer.
        if self.dir.attributes(to).is_ok_and(|found| found.kind == vfs::EntryKind::Directory) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let mut list = self.list.lock();
        let list = match &mut *list {
            Some(list) => list,
            none => none.insert(tempfile::tempfile()?),
        };
        self.dir.rename(from, &self.hidden(to), true)?;
        let listed = list.write_all(&[to.as_os_str().as_bytes(), &[0]].concat());
        listed.inspect_err(|_| drop(self.dir.remove_file(&self.hidden(to))))
    }
}
