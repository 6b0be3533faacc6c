//! A directory with the versions of one release: `versions/41/manifest` and `versions/41/files`.
//!
//! A name in `versions` appears only for a verified and durable version. Only an interrupted removal
//! on overlayfs leaves it without a manifest. Everything unfinished is in `incoming`,
//! under the digest of its content, so that a later attempt continues there. All
//! methods block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_rpc::{Bincode, Codec};
use octopii_transfer::internal::{Content, is_own_name};
use octopii_transfer::{Digest, display_path};
use octopii_vfs::internal::{create_dir_all_durable, read_file, write_file_durable};
use octopii_vfs::{DirHandle, FileHandle, LockGuard, OpenMode, Timestamp, Vfs};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::{DiskErrorCause, ReleaseDiskError, failed};
use super::manifest::{
    self, ManifestEntry, ManifestEntryKind, ManifestWriter, VerifiedDigests, VerifyDepth,
};
use crate::clock::now;

pub(super) const VERSIONS: &str = "versions";
pub(super) const INCOMING: &str = "incoming";
/// The directory with the files, inside a version.
pub const FILES: &str = "files";
/// The list of those files, inside a version.
pub const MANIFEST: &str = "manifest";

/// Size from which a manifest is asked for the digest of a file, before a transfer reads that file.
const LARGE: u64 = 1 << 20;

/// An open directory with the versions of one release.
#[derive(Debug, Clone)]
pub struct VersionRepository {
    pub(super) vfs: Arc<dyn Vfs>,
    /// Absolute, and without links.
    pub path: PathBuf,
    pub(crate) dir: DirHandle,
    /// The versions that this process has synced. A killed one, or an operator, can have left
    /// others without a sync.
    durable: Arc<Mutex<BTreeSet<u64>>>,
    hashed: Arc<VerifiedDigests>,
}

/// Returns the place of a version, below its repository.
pub fn installed(version: u64) -> PathBuf {
    Path::new(VERSIONS).join(version.to_string())
}

/// Returns the place of an unfinished version. An upload has no manifest yet, so it cannot share
/// the place of a copy.
pub fn unfinished(content: &Content, is_upload: bool) -> PathBuf {
    let kind = if is_upload { "upload" } else { "copy" };
    Path::new(INCOMING).join(format!("{kind}-{}", &Digest(content.digest).to_string()[..32]))
}

/// Returns the file system of a directory.
pub fn device(vfs: &dyn Vfs, dir: &Path) -> Option<u64> {
    Some(vfs.open_dir(dir).ok()?.attributes(Path::new("")).ok()?.id.0)
}

pub(super) fn unless(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|e| if e.kind() == kind { Ok(()) } else { Err(e) })
}

impl VersionRepository {
    /// Opens a repository, and creates what is missing. Every user can read new directories.
    pub fn create(vfs: &Arc<dyn Vfs>, path: &Path) -> Result<Self, ReleaseDiskError> {
        let repository = Self::create_empty(vfs, path)?;
        repository.create_layout().map(|()| repository)
    }

    pub(super) fn create_empty(vfs: &Arc<dyn Vfs>, path: &Path) -> Result<Self, ReleaseDiskError> {
        let missing: Vec<_> = path
            .ancestors()
            .take_while(|dir| !dir.is_empty() && vfs.metadata(dir).is_err())
            .collect();
        let open_up = |dir: &&Path| vfs.open_dir(dir)?.set_attributes(Path::new(""), 0o755, None);
        create_dir_all_durable(&**vfs, path)
            .and_then(|()| missing.iter().try_for_each(open_up))
            .map_err(failed(path))?;
        Self::open(vfs, path)
    }

    pub(super) fn create_layout(&self) -> Result<(), ReleaseDiskError> {
        let create =
            |name| unless(io::ErrorKind::AlreadyExists, self.dir.create_dir(Path::new(name)));
        let created = create(VERSIONS).and_then(|()| create(INCOMING));
        let opened =
            created.and_then(|()| self.dir.set_attributes(Path::new(VERSIONS), 0o755, None));
        opened.and_then(|()| self.dir.sync_dir(Path::new(""))).map_err(failed(&self.path))
    }

    /// Opens an existing repository.
    pub fn open(vfs: &Arc<dyn Vfs>, path: &Path) -> Result<Self, ReleaseDiskError> {
        let path = vfs.canonicalize(path).map_err(failed(path))?;
        let dir = vfs.open_dir(&path).map_err(failed(&path))?;
        Ok(Self {
            vfs: Arc::clone(vfs),
            dir,
            path,
            durable: Arc::default(),
            hashed: Arc::default(),
        })
    }

    /// Returns a handle for the check of one transfer, which need not read the `hashed` files
    /// again.
    pub fn knowing(&self, hashed: VerifiedDigests) -> Self {
        Self { hashed: Arc::new(hashed), ..self.clone() }
    }

    /// Returns the numbers of the versions, in their order.
    pub fn versions(&self) -> Result<Vec<u64>, ReleaseDiskError> {
        let names =
            self.dir.list(Path::new(VERSIONS)).map_err(failed(&self.path.join(VERSIONS)))?;
        let number =
            |name: &str| name.parse().ok().filter(|number: &u64| number.to_string() == name);
        let mut versions: Vec<_> = names.filter_map(|name| number(name.to_str()?)).collect();
        versions.sort_unstable();
        Ok(versions)
    }

    /// Returns whether the version is installed, without verifying it.
    pub fn has(&self, version: u64) -> bool {
        self.dir.attributes(&installed(version)).is_ok()
    }

    /// Returns the real path of the files of a version.
    pub(crate) fn files(&self, version: u64) -> PathBuf {
        self.path.join(installed(version)).join(FILES)
    }

    pub(crate) fn manifest(&self, place: &Path) -> io::Result<FileHandle> {
        self.dir.open(&place.join(MANIFEST), OpenMode::Read)
    }

    /// Checks the version at `place`. Everything that is missing or unreadable counts as damage.
    pub fn verify(
        &self,
        place: &Path,
        content: &Content,
        depth: VerifyDepth,
    ) -> Result<(), ReleaseDiskError> {
        let at = self.path.join(place).join(FILES);
        let (manifest, files) =
            self.manifest(place).and_then(|it| Ok((it, self.vfs.open_dir(&at)?))).map_err(|e| {
                ReleaseDiskError::new(
                    DiskErrorCause::Damaged,
                    format!("{} is damaged: {e}", display_path(&self.path.join(place))),
                )
            })?;
        manifest::check(&manifest, &files, &at, content, depth, &self.hashed)
    }

    /// Checks a version that has its name already, and makes it durable. Only `Damaged` calls for a
    /// repair.
    pub fn adopt(
        &self,
        version: u64,
        content: &Content,
        depth: VerifyDepth,
    ) -> Result<(), ReleaseDiskError> {
        let place = installed(version);
        let Err(damage) = self.verify(&place, content, depth) else {
            if self.durable.lock().contains(&version) {
                return Ok(());
            }
            if let Err(error) = self.sweep(&place) {
                tracing::warn!("cannot clean up after an interrupted repair: {}", error.message);
            }
            return self.install(&place, version);
        };
        self.forget(version);
        // A repair would overwrite an intact version, perhaps under a running program.
        let own = self.manifest(&place).and_then(|manifest| manifest::summarize(&manifest));
        if own.is_ok_and(|own| {
            own != *content && self.verify(&place, &own, VerifyDepth::Full).is_ok()
        }) {
            let path = display_path(&self.path.join(place));
            let message = format!(
                "{path} contains a release version from another cluster: remove it, or choose a \
                 new directory"
            );
            return Err(ReleaseDiskError::new(DiskErrorCause::Unusable, message));
        }
        Err(damage)
    }

    /// Removes the hidden files of a repair that a crash has interrupted after its last file. No
    /// transfer would follow.
    fn sweep(&self, place: &Path) -> Result<(), ReleaseDiskError> {
        let path = self.path.join(place);
        let hidden = |dir: &Path| {
            let names = self.dir.list(dir).map_err(failed(&path))?;
            let names = names.filter(|name| is_own_name(name.as_encoded_bytes()));
            Ok::<_, ReleaseDiskError>(names.map(|name| dir.join(name)).collect::<Vec<_>>())
        };
        let clear = |dir: &Path| hidden(dir)?.iter().try_for_each(|it| self.remove_tree(it));
        // A transfer marks its top directory, so that mark goes last.
        if hidden(place)?.is_empty() {
            return Ok(());
        }
        let _lock = self.dir.lock_dir(place).map_err(failed(&path))?;
        for entry in manifest::entries(&self.manifest(place).map_err(failed(&path))?) {
            let entry = entry.map_err(failed(&path))?;
            if matches!(entry.kind, ManifestEntryKind::Directory { .. }) {
                clear(&place.join(FILES).join(entry.path()))?;
            }
        }
        clear(&place.join(FILES))?;
        self.sync(place).map_err(failed(&path))?;
        clear(place)
    }

    /// Creates the place for an upload, and postpones its expiry.
    pub(crate) fn prepare(&self, place: &Path) -> Result<(), ReleaseDiskError> {
        let time = Timestamp { seconds: now() as i64, nanoseconds: 0 };
        let created = unless(io::ErrorKind::AlreadyExists, self.dir.create_dir(place));
        created
            .and_then(|()| self.dir.set_attributes(place, 0o755, Some(time)))
            .map_err(failed(&self.path.join(place)))
    }

    /// Locks a directory against transfers. `Busy` means that one is running, or that a rival has
    /// taken the directory.
    pub(crate) fn lock(
        &self,
        place: &Path,
    ) -> Result<Option<Box<dyn LockGuard>>, ReleaseDiskError> {
        self.dir.lock_dir(place).map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::NotFound => ReleaseDiskError::new(
                DiskErrorCause::Busy,
                "another transfer of the same content is in progress: try again",
            ),
            _ => failed(&self.path.join(place))(e),
        })
    }

    /// Writes the manifest of an upload, and installs it if it has the announced content. A changed
    /// file gets a time that is later than all that its path has had.
    pub(crate) fn seal(&self, version: u64, content: &Content) -> Result<(), ReleaseDiskError> {
        let place = unfinished(content, true);
        let at = self.path.join(&place).join(FILES);
        let path = place.join(MANIFEST);
        let used = self.used_times()?;
        let begin = || {
            unless(io::ErrorKind::NotFound, self.dir.remove_file(&path))?;
            let writer = ManifestWriter::new(self.dir.open(&path, OpenMode::CreateNew)?)?;
            // This mode is no part of the content. The publisher refuses a source that is closed.
            self.dir.set_attributes(&place.join(FILES), 0o755, None)?;
            Ok((writer, self.vfs.open_dir(&at)?))
        };
        let (mut writer, files) = begin().map_err(failed(&at))?;
        let found =
            manifest::scan(&files, &at, &|found| self.hashed.of(found), &mut |mut entry| {
                if let ManifestEntryKind::File { mode, .. } = &entry.kind
                    && files.status(entry.path()).map_err(failed(&at))?.links == 1
                    && let Some(latest) =
                        used.latest(entry.path()).filter(|latest| *latest >= entry.modified.0)
                {
                    let later = Timestamp { seconds: latest.saturating_add(1), nanoseconds: 0 };
                    files.set_attributes(entry.path(), *mode, Some(later)).map_err(failed(&at))?;
                    entry.modified = (later.seconds, 0);
                }
                writer.add(&entry).map_err(failed(&at))
            })?;
        if found != *content {
            return Err(ReleaseDiskError::new(
                DiskErrorCause::Damaged,
                "the uploaded files differ from the files that the publisher announced for this \
                 release version",
            ));
        }
        writer.finish().map_err(failed(&at))?;
        self.install(&place, version)
    }

    /// Makes the verified version at `place` durable under its number. It can have that name
    /// already.
    pub fn install(&self, place: &Path, version: u64) -> Result<(), ReleaseDiskError> {
        let install = || {
            self.restore_manifest_mode(place)?;
            self.sync(place)?;
            if place != installed(version) {
                self.dir.rename(place, &installed(version), false)?;
            }
            self.dir
                .sync_dir(Path::new(INCOMING))
                .and_then(|()| self.dir.sync_dir(Path::new(VERSIONS)))
        };
        install().map_err(failed(&self.path.join(installed(version))))?;
        self.durable.lock().insert(version);
        Ok(())
    }

    fn sync(&self, place: &Path) -> io::Result<()> {
        if self.dir.is_file_system_sync_reliable() {
            return self.dir.sync_file_system();
        }
        for entry in manifest::entries(&self.manifest(place)?) {
            let entry = entry?;
            if !matches!(entry.kind, ManifestEntryKind::Link(_)) {
                self.dir.sync_entry(&place.join(FILES).join(entry.path()))?;
            }
        }
        [FILES, MANIFEST, ""]
            .iter()
            .try_for_each(|name| self.dir.sync_entry(place.join(name).components().as_path()))
    }

    /// Makes the next [`adopt`](Self::adopt) of this version sync it again.
    pub(super) fn forget(&self, version: u64) {
        self.durable.lock().remove(&version);
    }

    /// Calls `each` with the files of a version, as far as its manifest can be read.
    pub fn for_each_file(&self, version: u64, mut each: impl FnMut(&ManifestEntry, &[u8; 32])) {
        let Ok(manifest) = self.manifest(&installed(version)) else { return };
        for entry in manifest::entries(&manifest).map_while(Result::ok) {
            if let ManifestEntryKind::File { digest, .. } = &entry.kind {
                each(&entry, digest);
            }
        }
    }

    /// Returns the digests that the large files of all versions should have, by device and inode.
    /// An upload would otherwise read the weights of every kept model, because they all have the
    /// same size.
    pub(crate) fn known_digests(&self) -> Result<BTreeMap<(u64, u64), Digest>, ReleaseDiskError> {
        let mut known = BTreeMap::new();
        for version in self.versions()? {
            self.for_each_file(version, |entry, digest| {
                if matches!(entry.kind, ManifestEntryKind::File { size: LARGE.., .. })
                    && let Ok(found) =
                        self.dir.attributes(&installed(version).join(FILES).join(entry.path()))
                {
                    known.insert(found.id, Digest(*digest));
                }
            });
        }
        Ok(known)
    }

    /// Reads a small file of the repository's owner.
    pub fn load<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, ReleaseDiskError> {
        let path = self.path.join(name);
        let bytes = match read_file(&*self.vfs, &path, 1 << 20) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.map_err(failed(&path))?,
        };
        let checked = bytes
            .split_last_chunk()
            .filter(|(rest, sum)| crc32c::crc32c(rest).to_le_bytes() == **sum);
        let damaged = || {
            ReleaseDiskError::new(
                DiskErrorCause::Unusable,
                format!("{} is damaged: remove it", display_path(&path)),
            )
        };
        checked.and_then(|(rest, _)| Bincode::decode(rest).ok()).ok_or_else(damaged).map(Some)
    }

    /// Replaces such a file durably.
    pub fn store(&self, name: &str, value: &impl Serialize) -> Result<(), ReleaseDiskError> {
        let path = self.path.join(name);
        let mut bytes = Bincode::encode(value).map_err(io::Error::other).map_err(failed(&path))?;
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        write_file_durable(&*self.vfs, &path, &bytes).map_err(failed(&path))
    }
}
