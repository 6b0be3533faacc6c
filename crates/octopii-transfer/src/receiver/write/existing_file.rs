//! Existing files with the offered content.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_sha256::internal::Sha256;
use octopii_transport::Executor;
use octopii_vfs::{FileHandle, FileKind, FileVersion, OpenMode, Timestamp, Vfs, VfsFile};
use parking_lot::Mutex;

use crate::protocol::OfferExtension;
use crate::protocol::sample::sample;
use crate::receiver::partial::partial_file::sync_dir_and_name;
use crate::receiver::policy::file_name::{LatestNumbers, numbered};
use crate::receiver::write::archived::ArchivedMetadata;
use crate::receiver::write::finished_chunk::FinishedChunk;
use crate::receiver::write::metadata::FileMetadata;
use crate::{AckLevel, Digest, Existing, FailureCode, Location, TransferError};

/// Bytes that are hashed per call on a blocking thread.
const STEP: u64 = 64 << 20;
/// Bytes per read.
const PIECE: u64 = 1 << 20;

/// An existing file that has the offered content, if the sender confirms its digest.
#[derive(Debug)]
pub(crate) struct ExistingFile {
    vfs: Arc<dyn Vfs>,
    path: PathBuf,
    file: FileHandle,
    /// Version of the file before it was hashed.
    version: FileVersion,
    /// Metadata that the file gets, because the offered file replaces it.
    pub(crate) metadata: FileMetadata,
    /// Whether that changes the file.
    pub(crate) is_corrected: bool,
    pub(crate) size: u64,
    pub(crate) digest: Digest,
}

/// Number of the oldest and of the newest numbered files that are compared with an offer.
const COMPARED: u64 = 16;

/// Existing files with a failed sync, by device and inode.
///
/// Linux reports a failed writeback once, and keeps the content in the page cache. A second sync
/// would succeed, although the content is not on the disk.
#[derive(Debug, Default)]
pub(crate) struct FailedSyncs(Mutex<BTreeSet<(u64, u64)>>);

/// Number of failed syncs after which no existing file counts as durable.
const MAX_FAILED: usize = 1024;

impl FailedSyncs {
    fn contains(&self, file: &FileVersion) -> bool {
        let failed = self.0.lock();
        failed.len() >= MAX_FAILED || failed.contains(&(file.device, file.inode))
    }

    fn insert(&self, file: &FileVersion) {
        self.0.lock().insert((file.device, file.inode));
    }

    /// Records a new file whose name could not be synced.
    pub(super) fn insert_file(&self, file: &FileHandle) {
        match file.version() {
            Ok(version) => self.insert(&version),
            Err(e) => tracing::warn!("cannot identify a file whose sync has failed: {e}"),
        }
    }
}

/// A file that a sender offers, with the place that the policy has chosen for it.
pub(crate) struct OfferedFile<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) name: &'a OsStr,
    pub(crate) existing: Existing,
    pub(crate) size: u64,
    pub(crate) extension: OfferExtension,
    pub(crate) archived: Option<Arc<ArchivedMetadata>>,
}

/// An existing file with the offered size and sample. Its digest is not known yet.
pub(crate) struct SimilarFile(Box<ExistingFile>);

impl SimilarFile {
    /// Hashes the file. Returns `None` if it cannot be read.
    pub(crate) async fn hash(self, executor: &Executor) -> Option<Box<ExistingFile>> {
        let mut found = self.0;
        let mut hasher = Sha256::new();
        let mut at = 0;
        while at < found.size {
            let file = FileHandle::clone(&found.file);
            let end = found.size.min(at + STEP);
            let hashing = move || {
                let hashed = hash(&*file, &mut hasher, at..end);
                hashed.map(|()| hasher)
            };
            hasher = executor.blocking(hashing).await.ok()?;
            at = end;
        }
        found.digest = Digest(hasher.digest());
        Some(found)
    }

    /// Returns the path of the file if it has this digest, and has reached `level`. Blocks.
    pub(crate) fn confirm(
        self,
        digest: Digest,
        level: AckLevel,
        failed_syncs: &FailedSyncs,
    ) -> Option<PathBuf> {
        let mut found = self.0;
        found.digest = found.current_digest().ok()?;
        if found.digest != digest {
            return None;
        }

        let path = found.path.clone();
        if let Err(error) = found.finish(digest, level, failed_syncs) {
            tracing::warn!(path = %path.display(), "cannot use a file with equal content: {error}");
            return None;
        }
        Some(path)
    }
}

impl ExistingFile {
    /// Searches a file with the offered size and sample. Blocks.
    ///
    /// The file has the name of the destination. If the receiver keeps both files, it can have a
    /// number too.
    ///
    /// Only a file with the same sample is hashed. A sender that knows none of the content
    /// therefore gets no digest.
    pub(crate) fn search(
        vfs: &Arc<dyn Vfs>,
        latest_numbers: &LatestNumbers,
        file: OfferedFile<'_>,
        failed_syncs: &FailedSyncs,
    ) -> Option<SimilarFile> {
        let OfferedFile { dir, name, existing, size, extension: offered, archived } = file;
        let sample = offered.sample?;
        let stated = FileMetadata::offered(offered, archived);

        let path = |n| dir.join(numbered(name, n));
        let mut numbers = BTreeSet::from([0]);
        // A numbered copy does not make the file under the name itself right.
        if existing == Existing::KeepBoth && !offered.only_compares {
            // A free name gets the file.
            vfs.metadata(&path(0)).ok()?;
            numbers.extend(latest_numbers.taken(&path(0), |n| vfs.metadata(&path(n)).is_ok()));
            let last = numbers.last().copied().unwrap_or(0);
            numbers.extend((0..last.min(COMPARED + 1)).chain(last.saturating_sub(COMPARED)..last));
        }
        // The latest file has the highest number.
        let (path, file, version) = numbers.into_iter().rev().map(path).find_map(|path| {
            vfs.metadata(&path)
                .ok()
                .filter(|found| found.kind == FileKind::File && found.len == size)?;
            let (file, version) = open_same(&**vfs, &path, size, sample).ok()??;
            // This policy changes no existing file, so only a further copy can have the sender's
            // mode.
            let is_other =
                existing == Existing::KeepBoth && stated.would_differ(vfs, &*file, &path);
            (!is_other).then_some((path, file, version))
        })?;

        let metadata = if existing == Existing::Replace {
            stated.limited_by(&*file)
        } else {
            FileMetadata::default()
        };
        // A sample misses most small changes. Differences find them without a pass over both files.
        let modified = Timestamp::from_nanos(version.modified_ns);
        let is_older_version =
            offered.differences && metadata.attributes.is_some_and(|(_, time)| time != modified);
        if is_older_version || failed_syncs.contains(&version) {
            return None;
        }

        let found = Self {
            is_corrected: metadata.corrects(&*file),
            vfs: Arc::clone(vfs),
            path,
            file,
            version,
            metadata,
            size,
            digest: Digest::of(b""),
        };
        found.can_get_metadata().then(|| SimilarFile(Box::new(found)))
    }

    /// Checks the digest of the sender, and that the name still has this content. At the level
    /// `durable`, syncs the file.
    pub(crate) fn finish(
        mut self,
        expected: Digest,
        level: AckLevel,
        failed_syncs: &FailedSyncs,
    ) -> Result<FinishedChunk, TransferError> {
        if self.digest != expected {
            return Err(TransferError::Protocol("the sender has confirmed another digest"));
        }
        let is_same = self.follow_replacement();
        let is_same = is_same.map_err(|e| TransferError::store("checking", &self.path, e))?;
        if !is_same || failed_syncs.contains(&self.version) {
            let message = "the receiver's copy changed during the comparison; send the file again";
            return Err(TransferError::unacceptable(FailureCode::Busy, message));
        }
        // Setting equal attributes would change the version, so that other transfers of the same
        // content would hash the file again.
        if !self.metadata.matches(&*self.file) {
            self.metadata.advise(&*self.vfs, &self.path);
            self.metadata.apply(&*self.file, &self.path)?;
        }
        if level == AckLevel::Durable {
            self.sync().inspect_err(|_| failed_syncs.insert(&self.version))?;
        }
        let location = Location::File(self.path);
        let level = level.max(AckLevel::Verified);
        Ok(FinishedChunk {
            location,
            digest: self.digest,
            level,
            size: self.size,
            reservation: None,
        })
    }

    /// Opens the file that has the name now, and returns whether it has the hashed content.
    ///
    /// Another upload of the same content can have replaced the file. If yet another one does so
    /// during the second pass, it counts as later than this transfer.
    fn follow_replacement(&mut self) -> io::Result<bool> {
        let Some(file) = self.open_by_name()? else { return Ok(false) };
        let before = file.version()?;
        if before == self.version {
            return Ok(true);
        }

        self.file = file;
        self.version = before;
        if before.len != self.size || self.current_digest()? != self.digest {
            return Ok(false);
        }
        let after = self.file.version()?;
        let is_unwritten = after.len == before.len && after.modified_ns == before.modified_ns;
        Ok(is_unwritten && self.can_get_metadata())
    }

    fn current_digest(&self) -> io::Result<Digest> {
        let mut hasher = Sha256::new();
        hash(&*self.file, &mut hasher, 0..self.size)?;
        Ok(Digest(hasher.digest()))
    }

    /// A change would also apply to other names of the file. A new file replaces it instead.
    fn can_get_metadata(&self) -> bool {
        let has_other_names =
            self.file.inode().and_then(|inode| inode.status()).is_ok_and(|status| status.links > 1);
        !has_other_names || self.metadata.matches(&*self.file)
    }

    fn sync(&self) -> Result<(), TransferError> {
        self.file.sync_all().map_err(|e| TransferError::store("syncing", &self.path, e))?;
        let Some(dir) = self.path.parent() else { return Ok(()) };
        sync_dir_and_name(&*self.vfs, dir)
            .map_err(|e| TransferError::store("syncing the directory", dir, e))
    }

    /// Opens what the path leads to, if that is a regular file.
    fn open_by_name(&self) -> io::Result<Option<FileHandle>> {
        match self.vfs.metadata(&self.path) {
            Ok(found) if found.kind == FileKind::File => {
                self.vfs.open(&self.path, OpenMode::Read).map(Some)
            }
            Ok(_) => Ok(None),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }
}

/// Opens a file if it has the sample of the offered content.
fn open_same(
    vfs: &dyn Vfs,
    path: &Path,
    size: u64,
    wanted: Digest,
) -> io::Result<Option<(FileHandle, FileVersion)>> {
    let file = vfs.open(path, OpenMode::Read)?;
    let version = file.version()?;
    let read = |offset, len| {
        let mut part = vec![0; len];
        file.read_exact_at(&mut part, offset).map(|()| part)
    };
    let is_same = sample(size, read)? == wanted;
    Ok(is_same.then_some((file, version)))
}

fn hash(file: &dyn VfsFile, hasher: &mut Sha256, range: std::ops::Range<u64>) -> io::Result<()> {
    let mut piece = vec![0; (range.end - range.start).min(PIECE) as usize];
    let mut at = range.start;
    while at < range.end {
        let part = &mut piece[..(range.end - at).min(PIECE) as usize];
        file.read_exact_at(part, at)?;
        hasher.update(part);
        at += part.len() as u64;
    }
    Ok(())
}
