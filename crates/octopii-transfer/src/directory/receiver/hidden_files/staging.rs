//! Places for files before their rename.
//!
//! A file is written in its own directory. It thus is on the right file system, and inherits group
//! and default ACL as any new file does. A small file has a hidden name. A large one is in a hidden
//! *staging directory*, with the journal that lets it resume (see [`super::partials`]).
//!
//! The staging directory of the root exists from the first write until the transfer is complete. It
//! also shows a later transfer that hidden files can be left.

mod cleanup;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, OnceLock};

use octopii_vfs::internal::staging_name;
use octopii_vfs::{DirHandle, LockGuard};
use parking_lot::Mutex;

use super::kind::RootKind;
use super::leftovers::TEMPORARY_SUFFIX;
use super::partials::{StagingDir, StagingRetention, TreePartialFiles};
use super::write_access::with_write_access;
use crate::Digest;
use crate::directory::path::MAX_DIRECTORY_PATH;
use crate::directory::receiver::requested::RequestedFile;
use crate::protocol::name::TEMPORARY_PREFIX;
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::retention::if_present;
use crate::receiver::partial::unused_dir::UnusedDir;
use crate::shared::SharedServiceState;

const LOG: &str = "octopii_transfer::directory::receiver::place::staging";

/// Room in a path for a staging directory and the name of a partial file, in bytes.
const STAGED_PATH: usize = 96;

/// Number of transfers of one source into a shared root that can run at once and later clean up
/// after each other.
const SHARED_NAMES: usize = 64;

/// The hidden files of one transfer. Paths are below the base. All methods block.
#[derive(Debug)]
pub(crate) struct StagingArea {
    base: DirHandle,
    /// Path of `base`, without symbolic links.
    base_path: PathBuf,
    pub(crate) root: PathBuf,
    /// Name of the staging directories; see [`name`](Self::name).
    name: OnceLock<String>,
    /// If other transfers can use the root at the same time: the names to try, those in use or left
    /// over first.
    shared_names: Vec<String>,
    pub(crate) kind: RootKind,
    /// Whether the transfer removes what the source lacks.
    is_mirror: bool,
    /// Lock on the staging directory of such a root.
    lock: Mutex<Option<Box<dyn LockGuard>>>,
    /// Keeps the names apart from those of other machines, which a lock does not reach.
    random: u32,
    /// Whether an earlier transfer can have left files.
    pub(crate) was_interrupted: bool,
    /// Whether a record shows after a crash that this transfer was interrupted.
    has_record: bool,
    begun: Once,
    partials: TreePartialFiles,
    state: Mutex<StagingState>,
}

#[derive(Debug, Default)]
struct StagingState {
    /// Number of small files so far.
    count: u64,
    /// Directories that have a staging directory.
    dirs: BTreeSet<PathBuf>,
    /// Directories that begin another file system.
    mounts: BTreeSet<PathBuf>,
    /// Whether this transfer has failed to remove one of its hidden files.
    has_failed_discard: bool,
    has_ended: bool,
}

impl StagingArea {
    /// `is_incomplete` is whether the record shows an interrupted transfer, and `None` without a
    /// record.
    pub(crate) fn new(
        service: &SharedServiceState,
        base: &DirHandle,
        base_path: &Path,
        root: &Path,
        is_incomplete: Option<bool>,
        kind: RootKind,
        is_mirror: bool,
    ) -> Self {
        let exists = |name: &String| base.attributes(&root.join(name)).is_ok();
        let mut shared_names = match &kind {
            RootKind::Shared(shared) => names_in_shared_root(base, root, shared.key()),
            RootKind::Recorded | RootKind::Unrecorded => Vec::new(),
        };
        shared_names.sort_by_cached_key(|name| !exists(name));

        let ttl = service.options.partial_file_ttl;
        let retention = match &kind {
            RootKind::Shared(shared) if shared.requests_files() => StagingRetention::Partials(ttl),
            RootKind::Shared(_) => StagingRetention::Everything,
            RootKind::Recorded | RootKind::Unrecorded => StagingRetention::Foreign(ttl),
        };
        let was_interrupted =
            is_incomplete == Some(true) || exists(shared_names.first().unwrap_or(&staging_name()));

        Self {
            partials: TreePartialFiles::new(Arc::clone(&service.vfs), Arc::clone(base), retention),
            was_interrupted,
            has_record: is_incomplete.is_some(),
            base: Arc::clone(base),
            base_path: base_path.to_owned(),
            root: root.to_owned(),
            name: OnceLock::new(),
            shared_names,
            kind,
            is_mirror,
            lock: Mutex::default(),
            random: rand::random(),
            begun: Once::new(),
            state: Mutex::default(),
        }
    }

    /// Returns the name of the staging directories. In a shared root, the first call claims the
    /// first name that no running transfer has locked.
    fn name(&self) -> &str {
        self.name.get_or_init(|| {
            if !self.kind.is_shared() {
                return staging_name();
            }
            for name in &self.shared_names {
                match self.claim(name) {
                    Ok(true) => return name.clone(),
                    Ok(false) => {}
                    // The root is not writable. `create` tries again, and reports the error.
                    Err(_) => break,
                }
            }
            format!("{}-r{:x}", staging_name(), self.random)
        })
    }

    /// Creates and locks a staging directory in the root. Returns false if a running transfer has
    /// it.
    fn claim(&self, name: &str) -> io::Result<bool> {
        let base = &*self.base;
        let dir = self.root.join(name);
        let id = || base.attributes(&dir).ok().map(|found| found.id);
        let created = with_write_access(base, &self.root, || base.create_dir(&dir));
        if let Err(e) = created
            && e.kind() != io::ErrorKind::AlreadyExists
            && id().is_none()
        {
            return Err(e);
        }

        // The previous holder removes the directory before it lets go.
        let before = id();
        let lock = base.lock_dir(&dir);
        let is_taken = lock.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock);
        if is_taken || before.is_none() || id() != before {
            return Ok(false);
        }
        *self.lock.lock() = lock.ok().flatten();
        Ok(true)
    }

    /// Enters the mount of an existing directory. Returns whether it begins another file system.
    pub(crate) fn enter(&self, dir: &Path) -> io::Result<bool> {
        if !self.base.enter_mount(dir)? {
            return Ok(false);
        }
        let is_new = self.state.lock().mounts.insert(dir.to_owned());
        Ok(is_new)
    }

    /// Returns the directory that begins the file system of `path`, if that is not the one of the
    /// base.
    pub(crate) fn mount_of(&self, path: &Path) -> Option<PathBuf> {
        let state = self.state.lock();
        if state.mounts.is_empty() {
            return None;
        }
        path.ancestors().find(|dir| state.mounts.contains(*dir)).map(Path::to_owned)
    }

    /// Returns whether the directory spans several file systems.
    pub(crate) fn has_inner_mounts(&self) -> bool {
        self.state.lock().mounts.last().is_some_and(|dir| *dir != self.root)
    }

    /// Creates the staging directory of the root. If the root is not writable, its subdirectories
    /// can still be.
    pub(crate) fn begin(&self) {
        if let Err(e) = self.create(&self.root) {
            tracing::debug!(
                target: LOG, dir = %self.root.display(),
                "cannot create a staging directory: {e}"
            );
        }
    }

    /// Returns a new hidden name for the small file or link at `path`.
    pub(crate) fn beside(&self, path: &Path) -> PathBuf {
        let count = {
            let mut state = self.state.lock();
            state.count += 1;
            state.count
        };
        // Other threads wait, because the staging directory shows after a crash that hidden files
        // can be left.
        self.begun.call_once(|| self.begin());

        let start = if self.kind.is_shared() {
            format!("{}.", self.name())
        } else {
            TEMPORARY_PREFIX.to_owned()
        };
        path.with_file_name(format!("{start}{:x}-{count:x}{TEMPORARY_SUFFIX}", self.random))
    }

    /// Removes a hidden file that will not be renamed. If that fails, the file becomes a leftover
    /// like those of an interrupted transfer.
    pub(crate) fn discard(&self, at: &Path) {
        let Err(e) = if_present(self.base.remove_file(at)) else { return };

        // A read-only file system also refuses to remove a file that was never created.
        let is_missing =
            self.base.attributes(at).is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
        if !is_missing {
            tracing::debug!(
                target: LOG, path = %at.display(),
                "cannot remove a temporary file: {e}"
            );
            self.state.lock().has_failed_discard = true;
        }
    }

    /// Returns whether the directory can contain hidden files that only a search finds.
    fn may_have_leftovers(&self) -> bool {
        self.was_interrupted || self.state.lock().has_failed_discard
    }

    /// Returns the path of a large file that has arrived.
    pub(crate) fn large(&self, file: &RequestedFile) -> PathBuf {
        self.staging_dir_of(&file.path).path.join(file.hidden_name())
    }

    pub(crate) fn staging_dir_of(&self, file: &Path) -> StagingDir {
        self.locate(self.dir_for(file).join(self.name()))
    }

    fn locate(&self, path: PathBuf) -> StagingDir {
        StagingDir { absolute: self.absolute(&path), path }
    }

    /// Returns the path of a large file from the parent of its staging directory. It does not
    /// depend on the root of the transfer.
    pub(crate) fn staged<'a>(&self, file: &'a Path) -> &'a Path {
        file.strip_prefix(self.dir_for(file)).unwrap_or(file)
    }

    /// Notes that a large file gets a partial file. Returns its [staged](Self::staged) path.
    pub(crate) fn begin_partial(&self, file: &RequestedFile) -> PathBuf {
        let staged = self.staged(&file.path);
        let own = self.staging_dir_of(&file.path);
        self.partials.begin(own, PartialName::of_destination(staged), self.large(file));
        staged.to_owned()
    }

    /// Notes that the file at the hidden path `at` is at its destination, or has been discarded.
    pub(crate) fn finish_file(&self, at: &Path) {
        self.partials.finish(at);
    }

    /// Notes that a file has not fitted on the disk. A mirror then gives up the partial files that
    /// it does not continue.
    pub(crate) fn note_full_disk(&self) {
        if self.is_mirror {
            self.partials.give_up_own();
        }
    }

    /// Returns whether `path` is a partial file or a journal that a running transfer has locked.
    pub(crate) fn is_in_use(&self, path: &Path) -> bool {
        PartialName::is_in_use_at(&*self.partials.vfs, &self.absolute(path))
    }

    /// Returns `None` unless `dir` is empty, or has only abandoned staging directories.
    pub(crate) fn unused_dir<'a>(&'a self, dir: &'a Path) -> Option<UnusedDir<'a>> {
        UnusedDir::inspect(&*self.base, dir, &|path| self.is_in_use(path))
    }

    /// Creates the staging directory for a large file. Returns its absolute path.
    pub(crate) fn prepare_large(&self, file: &RequestedFile) -> io::Result<PathBuf> {
        self.begin();
        self.create(self.dir_for(&file.path))?;
        Ok(self.staging_dir_of(&file.path).absolute)
    }

    /// Returns the directory that gets the staging directory for a large file.
    fn dir_for<'a>(&'a self, file: &'a Path) -> &'a Path {
        // The receiver of chunks needs an absolute path.
        let room =
            MAX_DIRECTORY_PATH.saturating_sub(self.base_path.as_os_str().len() + STAGED_PATH);
        let fits = |dir: &&Path| dir.as_os_str().as_bytes().len() <= room || *dir == self.root;
        file.ancestors().skip(1).find(fits).unwrap_or(&self.root)
    }

    /// Returns the path of the chunk of packs with this number.
    pub(crate) fn packs(&self, number: u64) -> PathBuf {
        self.root.join(self.name()).join(packs_name(number))
    }

    /// Creates the staging directory for chunks of packs. Returns its absolute path.
    pub(crate) fn prepare_packs(&self) -> io::Result<PathBuf> {
        self.create(&self.root).map(|()| self.absolute(&self.root.join(self.name())))
    }

    pub(crate) fn absolute(&self, path: &Path) -> PathBuf {
        if let RootKind::Shared(shared) = &self.kind
            && let Some(real) = shared.behind_link(path)
        {
            return real;
        }
        self.base_path.join(path)
    }

    fn create(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.has_ended {
            return Err(io::ErrorKind::Interrupted.into());
        }

        // Each time, because another transfer removes the directory if it finds it empty.
        if let Err(e) = self.base.create_dir(&dir.join(self.name()))
            && e.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(e);
        }

        let is_first = state.dirs.insert(dir.to_owned());
        // A power cut could otherwise keep hidden files and lose the only sign that they exist.
        if is_first && dir == self.root && !self.has_record {
            match self.base.sync_dir(dir) {
                // A root that this user cannot read cannot be searched either.
                Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {}
                synced => synced?,
            }
        }
        Ok(())
    }
}

/// Returns the names that the staging directories of the source with this `key` can have in a
/// shared root.
fn names_in_shared_root(base: &DirHandle, root: &Path, key: u32) -> Vec<String> {
    // A transfer with another root does not see the lock, but can write to the same subdirectory.
    let (device, inode) = base.attributes(root).map_or((0, 0), |found| found.id);
    let key = [u64::from(key), device, inode].map(u64::to_le_bytes);
    let hash = Digest::of(key.as_flattened()).to_string();

    let start = format!("{}-{}-", staging_name(), &hash[..8]);
    (0..SHARED_NAMES).map(|number| format!("{start}{number}")).collect()
}

/// Returns the name of a chunk of packs.
pub(crate) fn packs_name(number: u64) -> String {
    format!("p{number:016x}")
}
