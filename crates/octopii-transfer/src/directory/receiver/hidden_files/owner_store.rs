//! Storage for the record of a directory's owner.
//!
//! The record is in the receiver's state directory. Without a usable one, it is a note on the
//! directory itself. Without notes too, it is beside the directory.
//!
//! The record of the source is not in the tree, because other tools would copy it. It identifies
//! the directory by its creation time, because inodes change with a mount.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::internal::{create_dir_all_durable, read_file, write_file_durable};
use octopii_vfs::{DirHandle, Vfs};

use super::leftovers::with_write_access;
use super::owner::OwnerRecord;
use crate::Digest;
use crate::receiver::partial::unused_dir::remove_hidden_dir;

const LOG: &str = "octopii_transfer::directory::receiver::place::owner_store";

/// Directory in the state directory. It has a subdirectory for each name, and in it one for each
/// parent.
const IN_STATE: &str = "directories";
/// Directory beside the received ones, with a subdirectory for each of their names.
const BESIDE: &str = ".octopii-trees";
const FILE: &str = "owner";

/// The places for the record of one directory. All methods block.
#[derive(Debug)]
pub(crate) struct OwnerRecordStore {
    vfs: Arc<dyn Vfs>,
    base: DirHandle,
    /// Path of `base`, without symbolic links.
    base_path: PathBuf,
    name: PathBuf,
    in_state: Option<PathBuf>,
    /// Whether the directory has a note.
    has_note: bool,
    /// Whether the place beside the directory is the only one with the record.
    is_beside: bool,
    /// Whether an unfinished directory also gets a note, so that a new container can continue it.
    pub(crate) notes_unfinished: bool,
}

impl OwnerRecordStore {
    pub(crate) fn new(
        vfs: &Arc<dyn Vfs>,
        state_dir: Option<&Path>,
        base: &DirHandle,
        base_path: &Path,
        name: &Path,
    ) -> Self {
        Self {
            vfs: Arc::clone(vfs),
            base: Arc::clone(base),
            base_path: base_path.to_owned(),
            name: name.to_owned(),
            in_state: state_dir
                .map(|dir| dir.join(IN_STATE).join(hashed(name)).join(hashed(base_path))),
            has_note: false,
            is_beside: false,
            notes_unfinished: false,
        }
    }

    /// Returns the place beside the directory, below the base.
    pub(crate) fn beside(&self) -> PathBuf {
        Path::new(BESIDE).join(hashed(&self.name))
    }

    /// Returns the record that describes the existing directory.
    pub(crate) fn find(&mut self) -> io::Result<Option<OwnerRecord>> {
        // A note that cannot be read is as good as none: the directory then stays untouched.
        let note = self
            .base
            .note(&self.name)
            .ok()
            .flatten()
            .and_then(|note| OwnerRecord::decode(&note).ok());
        self.has_note = note.is_some();
        let in_state = self.in_state.as_ref().and_then(|dir| self.read(dir));
        let beside = self.read(&self.base_path.join(self.beside()));

        for owner in [in_state, note, beside].into_iter().flatten() {
            if let Some(owner) = owner.confirm(&*self.base, &self.name)? {
                return Ok(Some(owner));
            }
        }
        self.find_under_other_parent()
    }

    /// The parent can have moved. Only inode and creation time together prove that.
    fn find_under_other_parent(&self) -> io::Result<Option<OwnerRecord>> {
        let Some(same_name) = self.in_state.as_ref().and_then(|dir| dir.parent()) else {
            return Ok(None);
        };
        let (_, inode) = self.base.attributes(&self.name)?.id;
        let created = self.base.created(&self.name)?;

        for entry in self.vfs.read_dir(same_name).unwrap_or_default() {
            let Some(owner) = self.read(&same_name.join(&entry.name)) else { continue };
            if owner.has_creation_time() && owner.inode == inode && Some(owner.created) == created {
                return Ok(Some(owner));
            }
        }
        Ok(None)
    }

    fn read(&self, dir: &Path) -> Option<OwnerRecord> {
        OwnerRecord::decode(&read_file(&*self.vfs, &dir.join(FILE), 1024).ok()?).ok()
    }

    fn dirs(&self) -> impl Iterator<Item = PathBuf> {
        self.in_state.clone().into_iter().chain([self.base_path.join(self.beside())])
    }

    /// Creates an empty place before the directory exists. After a crash, it shows that this
    /// receiver has created the directory. Errors only lose this evidence; [`write`](Self::write)
    /// reports them.
    pub(crate) fn announce(&self) {
        for dir in self.dirs() {
            if self.prepare_empty(&dir).is_ok() {
                return;
            }
        }
        tracing::debug!(
            target: LOG,
            name = %self.name.display(),
            "cannot record that this receiver is creating the directory"
        );
    }

    fn prepare_empty(&self, dir: &Path) -> io::Result<()> {
        create_dir_all_durable(&*self.vfs, dir)?;
        match self.vfs.remove_file(&dir.join(FILE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.vfs.sync_dir(dir)),
        }
    }

    /// Returns whether a place is announced, but has no record.
    pub(crate) fn is_announced(&self) -> bool {
        self.dirs().any(|dir| self.vfs.metadata(&dir).is_ok() && self.read(&dir).is_none())
    }

    /// Stores the record in the first place that takes it. Durable when this returns.
    pub(crate) fn write(&mut self, owner: &OwnerRecord) -> io::Result<()> {
        let bytes = owner.encode();
        self.is_beside = false;

        if let Some(dir) = &self.in_state {
            match self.write_in(dir, &bytes) {
                Ok(()) if self.notes_unfinished && !owner.complete => {
                    // Without a note, only this state directory can continue.
                    self.has_note |= self.set_note(Some(&bytes)).is_ok();
                    return Ok(());
                }
                Ok(()) => return self.remove_note(),
                Err(e) => {
                    tracing::warn!(
                        target: LOG,
                        dir = %dir.display(),
                        "cannot write the state file that records who sent a received directory: \
                         {e}"
                    );
                }
            }
        }

        if self.set_note(Some(&bytes)).is_ok() {
            self.has_note = true;
            return Ok(());
        }

        self.is_beside = true;
        self.write_in(&self.base_path.join(self.beside()), &bytes)
    }

    fn write_in(&self, dir: &Path, record: &[u8]) -> io::Result<()> {
        create_dir_all_durable(&*self.vfs, dir)?;
        write_file_durable(&*self.vfs, &dir.join(FILE), record)
    }

    fn set_note(&self, note: Option<&[u8]>) -> io::Result<()> {
        with_write_access(&*self.base, &self.name, || self.base.set_note(&self.name, note))
    }

    fn remove_note(&mut self) -> io::Result<()> {
        if !self.has_note {
            return Ok(());
        }
        self.has_note = false;
        self.set_note(None)
    }

    /// Removes the place beside the directory with all its files, unless the record needs it.
    pub(crate) fn remove_beside(&self) -> io::Result<()> {
        use io::ErrorKind::{DirectoryNotEmpty, NotFound};
        let beside = self.beside();
        if self.base.attributes(&beside).is_err() {
            return Ok(());
        }

        if self.is_beside {
            for name in self.base.list(&beside)? {
                if name != FILE {
                    self.base.remove_file(&beside.join(name))?;
                }
            }
            return Ok(());
        }

        remove_hidden_dir(&*self.base, &beside)?;
        // The places of other directories can remain.
        match self.base.remove_dir(Path::new(BESIDE)) {
            Err(e) if matches!(e.kind(), DirectoryNotEmpty | NotFound) => Ok(()),
            other => other,
        }
    }
}

pub(super) fn hashed(path: &Path) -> String {
    Digest::of(path.as_os_str().as_bytes()).to_string()[..32].to_owned()
}
