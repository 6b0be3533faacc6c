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

use octopii_vfs::internal::{create_dir_all_durable, read_file};
use octopii_vfs::{DirHandle, FileHandle, OpenMode, Vfs};

use super::owner::OwnerRecord;
use super::write_access::with_write_access;
use crate::Digest;
use crate::receiver::partial::partial_file::sync_dir_and_name;
use crate::receiver::partial::retention::if_present;
use crate::receiver::partial::shared_syncs::{SharedSync, SyncMember, sync_with};
use crate::receiver::partial::unused_dir::remove_hidden_dir;

const LOG: &str = "octopii_transfer::directory::receiver::place::owner_store";

/// Directory in the state directory. It has a subdirectory for each name, and in it one for each
/// parent.
pub(super) const IN_STATE: &str = "directories";
/// Directory beside the received ones, with a subdirectory for each of their names.
const BESIDE: &str = ".octopii-trees";
const FILE: &str = "owner";
const TEMPORARY_FILE: &str = "owner.tmp";

/// Number of attempts to create a place. Another transfer can remove an empty [`BESIDE`] meanwhile.
const CREATION_ATTEMPTS: usize = 8;

/// The places for the record of one directory. All methods block.
#[derive(Debug)]
pub(crate) struct OwnerRecordStore {
    vfs: Arc<dyn Vfs>,
    base: DirHandle,
    name: PathBuf,
    in_state: Option<RecordDir>,
    beside: RecordDir,
    /// The note of the directory.
    note: Option<OwnerRecord>,
    /// Whether the place beside the directory is the only one with the record.
    is_beside: bool,
    /// Whether an unfinished directory also gets a note, so that a new container can continue it.
    pub(crate) notes_unfinished: bool,
}

/// A place that has the record in a file.
#[derive(Debug)]
struct RecordDir {
    vfs: Arc<dyn Vfs>,
    path: PathBuf,
    /// The directory two levels above, which all places of this kind share.
    top: PathBuf,
    /// Whether only this user can write there. Elsewhere, a link can take the place of the file.
    is_private: bool,
    member: Option<Arc<SyncMember>>,
    /// The device of the received directory.
    device: Option<u64>,
    /// Set before the first change, if the transfer can share its syncs here.
    shared: Option<SharedSync>,
    /// The record in the file, if that is known and has today's format.
    stored: Option<OwnerRecord>,
    /// Whether this transfer has made the name of the place durable.
    is_durable: bool,
    /// The same for the name of the file.
    is_file_durable: bool,
}

impl OwnerRecordStore {
    pub(crate) fn new(
        vfs: &Arc<dyn Vfs>,
        state_dir: Option<&Path>,
        base: &DirHandle,
        base_path: &Path,
        name: &Path,
        member: Option<&Arc<SyncMember>>,
    ) -> Self {
        let device = member.and_then(|_| base.attributes(Path::new("")).ok()).map(|it| it.id.0);
        let place = |top: PathBuf, below: PathBuf| RecordDir {
            vfs: Arc::clone(vfs),
            path: top.join(below),
            is_private: top != base_path,
            top,
            member: member.cloned(),
            device,
            shared: None,
            stored: None,
            is_durable: false,
            is_file_durable: false,
        };
        let hashed_name = PathBuf::from(hashed(name));
        Self {
            vfs: Arc::clone(vfs),
            base: Arc::clone(base),
            name: name.to_owned(),
            in_state: state_dir
                .map(|dir| place(dir.join(IN_STATE), hashed_name.join(hashed(base_path)))),
            beside: place(base_path.to_owned(), Path::new(BESIDE).join(hashed_name)),
            note: None,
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
        self.note = note;

        let in_state = self.in_state.as_mut().and_then(RecordDir::load);
        let beside = std::iter::once_with(|| self.beside.load());
        for owner in [in_state, note].into_iter().chain(beside).flatten() {
            if let Some(owner) = owner.confirm(&*self.base, &self.name)? {
                return Ok(Some(owner));
            }
        }
        self.find_under_other_parent()
    }

    /// Returns the record that [`find`](Self::find) has seen in the first place, if no other place
    /// needs a change.
    pub(crate) fn stored(&self) -> Option<OwnerRecord> {
        match &self.in_state {
            Some(place) => place.stored.filter(|_| self.note.is_none()),
            None => self.note,
        }
    }

    /// The parent can have moved. Only inode and creation time together prove that.
    fn find_under_other_parent(&self) -> io::Result<Option<OwnerRecord>> {
        let Some(same_name) = self.in_state.as_ref().and_then(|place| place.path.parent()) else {
            return Ok(None);
        };
        let (_, inode) = self.base.attributes(&self.name)?.id;
        let created = self.base.created(&self.name)?;

        for entry in self.vfs.read_dir(same_name).unwrap_or_default() {
            let Some(owner) = read(&*self.vfs, &same_name.join(&entry.name)) else { continue };
            if owner.has_creation_time() && owner.inode == inode && Some(owner.created) == created {
                return Ok(Some(owner));
            }
        }
        Ok(None)
    }

    /// Creates an empty place before the directory exists. After a crash, it shows that this
    /// receiver has created the directory. Errors only lose this evidence; [`write`](Self::write)
    /// reports them.
    pub(crate) fn announce(&mut self) {
        for place in self.in_state.iter_mut().chain([&mut self.beside]) {
            if place.prepare_empty().is_ok() {
                return;
            }
        }
        tracing::debug!(
            target: LOG,
            name = %self.name.display(),
            "cannot record that this receiver is creating the directory"
        );
    }

    /// Returns whether a place is announced, but has no record.
    pub(crate) fn is_announced(&self) -> bool {
        let is_empty = |dir| self.vfs.metadata(dir).is_ok() && read(&*self.vfs, dir).is_none();
        self.in_state.iter().chain([&self.beside]).any(|place| is_empty(&place.path))
    }

    /// Stores the record in the first place that takes it. Durable when this returns.
    pub(crate) fn write(&mut self, owner: &OwnerRecord) -> io::Result<()> {
        self.is_beside = false;

        if let Some(place) = &mut self.in_state {
            match place.write(owner) {
                Ok(()) if self.notes_unfinished && !owner.complete => {
                    // Without a note, only this state directory can continue.
                    if let Err(e) = self.set_note(Some(owner)) {
                        tracing::debug!(target: LOG, "cannot note an unfinished directory: {e}");
                    }
                    return Ok(());
                }
                Ok(()) => return self.remove_note(),
                Err(e) => {
                    tracing::warn!(
                        target: LOG,
                        dir = %place.path.display(),
                        "cannot write the state file that records who sent a received directory: \
                         {e}"
                    );
                }
            }
        }

        if self.set_note(Some(owner)).is_ok() {
            return Ok(());
        }

        self.is_beside = true;
        self.beside.write(owner)
    }

    fn set_note(&mut self, note: Option<&OwnerRecord>) -> io::Result<()> {
        let bytes = note.map(OwnerRecord::encode);
        let set = || self.base.set_note(&self.name, bytes.as_deref());
        with_write_access(&*self.base, &self.name, set)?;
        self.note = note.copied();
        Ok(())
    }

    fn remove_note(&mut self) -> io::Result<()> {
        if self.note.is_some() { self.set_note(None) } else { Ok(()) }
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

impl RecordDir {
    fn load(&mut self) -> Option<OwnerRecord> {
        self.stored = None;
        let bytes = read_bytes(&*self.vfs, &self.path)?;
        let owner = OwnerRecord::decode(&bytes).ok()?;
        self.stored = (owner.encode() == bytes).then_some(owner);
        Some(owner)
    }

    /// Leaves the place without a record. Durable when this returns.
    fn prepare_empty(&mut self) -> io::Result<()> {
        self.stored = None;
        self.create()?;
        let had_record = match self.vfs.remove_file(&self.path.join(FILE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => false,
            removed => removed.map(|()| true)?,
        };
        self.sync(|| {
            if had_record {
                self.vfs.sync_dir(&self.path)?;
            }
            self.sync_place()
        })?;
        self.is_durable = true;
        Ok(())
    }

    /// Stores the record. After a crash, the place has the earlier record or this one.
    fn write(&mut self, owner: &OwnerRecord) -> io::Result<()> {
        // After an error, the content is unknown.
        let stored = self.stored.take().filter(|_| self.is_private);
        let bytes = owner.encode();
        let written = if stored.is_some_and(|stored| stored.differs_only_in_progress(owner)) {
            // Any mixture of both records is valid.
            self.join();
            self.write_file(OpenMode::ReadWrite, &bytes)
        } else {
            self.add_or_replace(&bytes)
        };
        match written {
            // The place has been removed during the transfer.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                self.is_durable = false;
                self.add_or_replace(&bytes)?;
            }
            written => written?,
        }
        self.stored = Some(*owner);
        self.is_file_durable = true;
        Ok(())
    }

    fn add_or_replace(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.is_file_durable = false;
        if !self.is_durable {
            self.create()?;
            self.sync(|| self.sync_place())?;
            self.is_durable = true;
        }
        // A file whose content a crash has lost counts as no record.
        match self.write_file(OpenMode::CreateNew, bytes) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => self.replace(bytes),
            written => written,
        }
    }

    fn write_file(&self, mode: OpenMode, bytes: &[u8]) -> io::Result<()> {
        let file = self.vfs.open(&self.path.join(FILE), mode)?;
        file.write_all_at(bytes, 0)?;
        self.sync(|| {
            file.sync_data()?;
            if self.is_file_durable { Ok(()) } else { self.vfs.sync_dir(&self.path) }
        })
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.path.join(TEMPORARY_FILE);
        if_present(self.vfs.remove_file(&temporary))?;
        let file = self.vfs.open(&temporary, OpenMode::CreateNew)?;
        file.write_all_at(bytes, 0)?;
        self.sync(|| file.sync_data())?;
        drop(file);
        self.vfs.rename(&temporary, &self.path.join(FILE))?;
        self.sync(|| self.vfs.sync_dir(&self.path))
    }

    /// Creates the place, without a sync of the two levels below `top`.
    fn create(&mut self) -> io::Result<()> {
        self.join();
        if self.shared.is_none() && self.vfs.metadata(&self.top).is_err() {
            create_dir_all_durable(&*self.vfs, &self.top)?;
            self.join();
        }

        for _ in 1..CREATION_ATTEMPTS {
            match self.vfs.create_dir_all(&self.path) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                created => return created,
            }
        }
        self.vfs.create_dir_all(&self.path)
    }

    /// Syncs the names that lead to the place. A killed process can have created them.
    fn sync_place(&self) -> io::Result<()> {
        self.vfs.sync_dir(self.path.parent().unwrap_or(&self.top))?;
        sync_dir_and_name(&*self.vfs, &self.top)
    }

    fn join(&mut self) {
        if self.shared.is_none() {
            let joined = self.member.as_ref().and_then(|it| it.join(&*self.vfs, &self.top));
            // The sync of another file system would wait for the data of unrelated programs.
            self.shared = joined.filter(|shared| Some(shared.device()) == self.device);
        }
    }

    fn sync(&self, own: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        sync_with(self.shared.as_ref(), own)
    }
}

fn read(vfs: &dyn Vfs, dir: &Path) -> Option<OwnerRecord> {
    OwnerRecord::decode(&read_bytes(vfs, dir)?).ok()
}

fn read_bytes(vfs: &dyn Vfs, dir: &Path) -> Option<Vec<u8>> {
    read_file(vfs, &dir.join(FILE), 1024).ok()
}

/// Opens a file in the state directory. Creates it, and its directory, if they are missing.
pub(super) fn open_or_create(vfs: &dyn Vfs, path: &Path) -> io::Result<FileHandle> {
    let create = || vfs.open(path, OpenMode::CreateNew);
    vfs.open(path, OpenMode::ReadWrite).or_else(|_| create()).or_else(|_| {
        vfs.create_dir_all(&path.with_file_name(""))?;
        create()
    })
}

/// Replaces the content of a file in the state directory, without a sync.
pub(super) fn overwrite(vfs: &dyn Vfs, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = open_or_create(vfs, path)?;
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)
}

pub(super) fn hashed(path: &Path) -> String {
    Digest::of(path.as_os_str().as_bytes()).to_string()[..32].to_owned()
}
