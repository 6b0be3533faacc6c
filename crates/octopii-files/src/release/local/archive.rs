//! A version as a sequence of parts, for a backup. All functions block.
//!
//! A file that the previous version has too is only named, and becomes a hard link again.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_sha256::internal::Sha256;
use octopii_transfer::display_path;
use octopii_transfer::internal::{Content, check_name};
use octopii_vfs::{FileHandle, OpenMode, Timestamp, Vfs};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::error::{DiskErrorCause, ReleaseDiskError, failed};
use super::manifest::{self, ManifestEntry, ManifestEntryKind, ManifestWriter, VerifyDepth};
use super::repository::{FILES, MANIFEST, VERSIONS, VersionRepository, installed, unfinished};

/// Size of the content in a part, and about that of a batch of parts.
const BATCH: usize = 1 << 20;

/// One piece of an archive of versions.
#[derive(Debug, Serialize, Deserialize)]
pub enum VersionPart {
    /// `base` is an earlier version in the same archive.
    Begin {
        /// Name of the release.
        name: String,
        /// Number of the version.
        version: u64,
        /// What its entries must add up to.
        content: Content,
        /// The version that `same_as` refers to.
        base: Option<u64>,
    },
    /// The content of a file follows, unless it is the same as that of a path in the base.
    Entry {
        /// The entry.
        entry: ManifestEntry,
        /// The path in the base.
        same_as: Option<ByteBuf>,
    },
    /// The next bytes of a file.
    Data(ByteBuf),
    /// The version is complete.
    End,
}

/// What files must have in common to share an inode: digest, mode and time.
type FileKey = ([u8; 32], u32, (i64, u32));

/// Reads a version, and verifies it on the way.
pub struct VersionReader {
    repository: VersionRepository,
    files: PathBuf,
    begin: Option<VersionPart>,
    /// `None` after the end.
    entries: Option<Box<dyn Iterator<Item = io::Result<ManifestEntry>> + Send>>,
    in_base: BTreeMap<FileKey, ByteBuf>,
    file: Option<OpenFile>,
}

struct OpenFile {
    handle: FileHandle,
    offset: u64,
    size: u64,
    hasher: Sha256,
    digest: [u8; 32],
}

impl VersionReader {
    /// The repository need not have the `base`.
    pub fn open(
        repository: &VersionRepository,
        name: &str,
        (version, content): (u64, Content),
        base: Option<(u64, Content)>,
    ) -> Result<Self, ReleaseDiskError> {
        let intact_manifest = |version, content| {
            let manifest = repository.manifest(&installed(version))?;
            if manifest::summarize(&manifest)? != content {
                return Err(io::Error::other("its manifest describes other content"));
            }
            Ok(manifest)
        };
        let files = installed(version).join(FILES);
        let manifest = intact_manifest(version, content).map_err(|e| damaged(&files, &e))?;

        let mut in_base = BTreeMap::new();
        if let Some((base, content)) = base
            && intact_manifest(base, content).is_ok()
        {
            repository.for_each_file(base, |entry, _| {
                let path = ByteBuf::from(entry.path().as_os_str().as_bytes());
                in_base.extend(key_of(entry).map(|key| (key, path)));
            });
        }
        let base = base.map(|(base, _)| base);
        Ok(Self {
            repository: repository.clone(),
            files,
            begin: Some(VersionPart::Begin { name: name.to_owned(), version, content, base }),
            entries: Some(Box::new(manifest::entries(&manifest))),
            in_base,
            file: None,
        })
    }

    /// Returns the next parts, or none after the end.
    pub fn next_batch(&mut self) -> Result<Vec<VersionPart>, ReleaseDiskError> {
        let mut batch = Vec::new();
        let mut size = 0;
        while size < BATCH
            && let Some(part) = self.next_part().map_err(|e| damaged(&self.files, &e))?
        {
            // The paths of an entry have at most about 4 KiB each.
            size += if let VersionPart::Data(data) = &part { data.len() } else { 2 << 10 };
            batch.push(part);
        }
        Ok(batch)
    }

    fn next_part(&mut self) -> io::Result<Option<VersionPart>> {
        if let Some(begin) = self.begin.take() {
            return Ok(Some(begin));
        }
        if let Some(file) = &mut self.file {
            if let Some(data) = file.next_data()? {
                return Ok(Some(VersionPart::Data(data.into())));
            }
            self.file = None;
        }

        let Some(entries) = &mut self.entries else { return Ok(None) };
        let Some(entry) = entries.next().transpose()? else {
            self.entries = None;
            return Ok(Some(VersionPart::End));
        };
        let same_as = key_of(&entry).and_then(|key| self.in_base.get(&key)).cloned();
        if let (ManifestEntryKind::File { size, digest, .. }, None) = (&entry.kind, &same_as) {
            let handle =
                self.repository.dir.open(&self.files.join(entry.path()), OpenMode::Read)?;
            let hasher = Sha256::new();
            self.file = Some(OpenFile { handle, offset: 0, size: *size, hasher, digest: *digest });
        }
        Ok(Some(VersionPart::Entry { entry, same_as }))
    }
}

impl OpenFile {
    /// Returns `None` after the end of an intact file.
    fn next_data(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.offset == self.size {
            if self.hasher.digest() != self.digest {
                return Err(io::Error::other("a file differs from the manifest"));
            }
            return Ok(None);
        }
        let mut data = vec![0; (self.size - self.offset).min(BATCH as u64) as usize];
        self.handle.read_exact_at(&mut data, self.offset)?;
        self.hasher.update(&data);
        self.offset += data.len() as u64;
        Ok(Some(data))
    }
}

fn key_of(entry: &ManifestEntry) -> Option<FileKey> {
    let ManifestEntryKind::File { digest, mode, .. } = entry.kind else { return None };
    Some((digest, mode, entry.modified))
}

fn damaged(files: &Path, error: &io::Error) -> ReleaseDiskError {
    let message = format!("{} is damaged: {error}", display_path(files));
    ReleaseDiskError::new(DiskErrorCause::Damaged, message)
}

/// Installs the versions of an archive below one directory, which has a repository for each
/// release.
pub struct VersionWriter {
    vfs: Arc<dyn Vfs>,
    root: PathBuf,
    current: Option<IncomingVersion>,
}

struct IncomingVersion {
    repository: VersionRepository,
    version: u64,
    content: Content,
    base: Option<u64>,
    place: PathBuf,
    manifest: ManifestWriter,
    /// The file that gets the next data, with its entry and its length so far.
    file: Option<(FileHandle, ManifestEntry, u64)>,
}

impl VersionWriter {
    /// Returns a writer that stores the versions below `root`.
    pub fn new(vfs: &Arc<dyn Vfs>, root: &Path) -> Self {
        Self { vfs: Arc::clone(vfs), root: root.to_owned(), current: None }
    }

    /// A version gets its name with its last part, verified and durable.
    pub fn write(&mut self, part: VersionPart) -> Result<(), ReleaseDiskError> {
        match (part, self.current.take()) {
            (VersionPart::Begin { name, version, content, base }, None) => {
                check_name(&name)
                    .map_err(|why| ReleaseDiskError::new(DiskErrorCause::Damaged, why))?;
                let repository = VersionRepository::create(&self.vfs, &self.root.join(name))?;
                self.current = Some(IncomingVersion::begin(repository, version, content, base)?);
            }
            (VersionPart::Entry { entry, same_as }, Some(mut incoming)) => {
                incoming.add(entry, same_as).map_err(failed(&incoming.repository.path))?;
                self.current = Some(incoming);
            }
            (VersionPart::Data(data), Some(mut incoming)) => {
                incoming.append(&data).map_err(failed(&incoming.repository.path))?;
                self.current = Some(incoming);
            }
            (VersionPart::End, Some(incoming)) => incoming.install()?,
            _ => {
                let message = "the parts of a release are out of order";
                return Err(ReleaseDiskError::new(DiskErrorCause::Damaged, message));
            }
        }
        Ok(())
    }
}

impl IncomingVersion {
    fn begin(
        repository: VersionRepository,
        version: u64,
        content: Content,
        base: Option<u64>,
    ) -> Result<Self, ReleaseDiskError> {
        let place = unfinished(&content, false);
        if repository.dir.attributes(&place).is_ok() {
            repository.remove_tree(&place)?;
        }
        repository.prepare(&place)?;
        let dir = &repository.dir;
        let create = || {
            dir.create_dir(&place.join(FILES))?;
            dir.set_attributes(&place.join(FILES), 0o755, None)?;
            ManifestWriter::new(dir.open(&place.join(MANIFEST), OpenMode::CreateNew)?)
        };
        let manifest = create().map_err(failed(&repository.path))?;
        Ok(Self { repository, version, content, base, place, manifest, file: None })
    }

    fn add(&mut self, entry: ManifestEntry, same_as: Option<ByteBuf>) -> io::Result<()> {
        self.close_file()?;
        self.manifest.add(&entry)?;
        let dir = &self.repository.dir;
        let path = self.place.join(FILES).join(entry.path());
        match (&entry.kind, self.base.zip(same_as)) {
            (ManifestEntryKind::Directory { mode }, _) => {
                dir.create_dir(&path)?;
                dir.set_attributes(&path, mode & 0o777, None)
            }
            (ManifestEntryKind::Link(target), _) => {
                dir.create_link(&path, OsStr::from_bytes(target))
            }
            (ManifestEntryKind::File { .. }, Some((base, same))) => dir.create_hard_link(
                &path,
                &installed(base).join(FILES).join(OsStr::from_bytes(&same)),
            ),
            (ManifestEntryKind::File { .. }, None) => {
                self.file = Some((dir.open(&path, OpenMode::CreateNew)?, entry, 0));
                Ok(())
            }
        }
    }

    fn append(&mut self, data: &[u8]) -> io::Result<()> {
        let (file, _, len) = self.file.as_mut().ok_or(io::ErrorKind::InvalidData)?;
        // Zeroes become a hole, as in the sparse file that they may have come from.
        if data.iter().any(|byte| *byte != 0) {
            file.write_all_at(data, *len)?;
        }
        *len += data.len() as u64;
        Ok(())
    }

    fn close_file(&mut self) -> io::Result<()> {
        let Some((file, entry, len)) = self.file.take() else { return Ok(()) };
        let ManifestEntryKind::File { mode, .. } = entry.kind else { return Ok(()) };
        let (seconds, nanoseconds) = entry.modified;
        file.set_len(len)?;
        file.set_attributes(mode & 0o555, Some(Timestamp { seconds, nanoseconds }))
    }

    fn install(mut self) -> Result<(), ReleaseDiskError> {
        self.close_file().map_err(failed(&self.repository.path))?;
        let Self { repository, version, content, place, manifest, .. } = self;
        manifest.finish().map_err(failed(&repository.path))?;
        repository.verify(&place, &content, VerifyDepth::Full)?;
        // An earlier restore can have left a version with this number.
        if repository.has(version) {
            repository.remove(version)?;
        }
        repository.install(&place, version)
    }
}

/// Copies all versions of the repositories below `from` to those below `to`. Returns their number.
pub fn copy_versions(vfs: &Arc<dyn Vfs>, from: &Path, to: &Path) -> Result<u64, ReleaseDiskError> {
    let mut writer = VersionWriter::new(vfs, to);
    let mut count = 0;
    for (name, repository) in repositories(vfs, from)? {
        let mut base = None;
        for version in repository.versions()? {
            let place = installed(version);
            let content = repository.manifest(&place).and_then(|it| manifest::summarize(&it));
            let content = content.map_err(failed(&repository.path.join(place)))?;
            let mut reader = VersionReader::open(&repository, &name, (version, content), base)?;
            while let batch = reader.next_batch()?
                && !batch.is_empty()
            {
                batch.into_iter().try_for_each(|part| writer.write(part))?;
            }
            base = Some((version, content));
            count += 1;
        }
    }
    Ok(count)
}

/// Like [`copy_versions`], and then removes the originals. `from` can be missing, or equal to `to`.
pub fn move_versions(vfs: &Arc<dyn Vfs>, from: &Path, to: &Path) -> Result<(), ReleaseDiskError> {
    let Ok(from) = vfs.canonicalize(from) else { return Ok(()) };
    if vfs.canonicalize(to).is_ok_and(|to| to == from) {
        return Ok(());
    }
    copy_versions(vfs, &from, to)?;
    for (_, repository) in repositories(vfs, &from)? {
        repository.versions()?.into_iter().try_for_each(|version| repository.remove(version))?;
        repository.remove_if_empty(None)?;
    }
    Ok(())
}

/// Returns the repositories below `root`, with the names of their releases.
fn repositories(
    vfs: &Arc<dyn Vfs>,
    root: &Path,
) -> Result<Vec<(String, VersionRepository)>, ReleaseDiskError> {
    let mut found = Vec::new();
    for entry in vfs.read_dir(root).map_err(failed(root))? {
        let path = root.join(&entry.name);
        if let Ok(name) = entry.name.into_string()
            && vfs.metadata(&path.join(VERSIONS)).is_ok()
        {
            found.push((name, VersionRepository::open(vfs, &path)?));
        }
    }
    Ok(found)
}
