//! `--remove-source-files`. A source goes only if the receiver has acknowledged the very version
//! that is still there.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use octopii_vfs::Timestamp;
use octopii_vfs::{Attributes, ExtendedAttributes, RealVfs, Vfs, VfsDir};
use parking_lot::Mutex;
use tempfile::SpooledTempFile;

use crate::error::describe;
use crate::names::value;

/// The attribute that tells the receiver which file the source is. No file has it.
const IDENTITY: &str = "octopii.source";

/// Records beyond this size go into a temporary file, in bytes.
const IN_MEMORY: usize = 16 << 20;

/// Minimum number of listed entries that keep their record. The window of the sender is smaller.
const RECENT: usize = 1 << 17;

/// The sources to remove. A record has the [`FileFingerprint`] and the real path, with a NUL at its
/// end.
#[derive(Default)]
pub(super) struct SourceRemover {
    listed: Mutex<UnacknowledgedSources>,
    acknowledged: Mutex<Option<io::Result<SpooledTempFile>>>,
    /// The times of up to [`RECENT`] directories before their first removal, by device and inode.
    times: Mutex<BTreeMap<(u64, u64), Timestamp>>,
}

/// Records without an acknowledgement. A skipped entry never gets one, so the oldest are dropped.
#[derive(Default)]
struct UnacknowledgedSources {
    newer: BTreeMap<OsString, Vec<u8>>,
    older: BTreeMap<OsString, Vec<u8>>,
}

/// Tells whether a file has changed.
#[derive(Clone, Copy)]
struct FileFingerprint {
    /// A hash of the attributes.
    hash: u64,
    /// Time of the last change in nanoseconds, which also shows a write that hides its time. It is
    /// 0 for a file with several names, because it changes with their number.
    changed: i64,
}

impl SourceRemover {
    /// Notes the version of the file at `real` that the manifest has at `path`.
    pub(super) fn note_listed(&self, path: &Path, real: PathBuf, listed: &Attributes) {
        let mut record = FileFingerprint::of(&real, listed).encode();
        record.extend(real.as_os_str().as_bytes());
        record.push(0);
        self.listed.lock().insert(path, record);
    }

    pub(super) fn acknowledge(&self, path: &Path) {
        let record = self.listed.lock().remove(path);

        // After one error, the list is incomplete for good, and no source is removed.
        let mut acknowledged = self.acknowledged.lock();
        let records = acknowledged.get_or_insert_with(|| Ok(SpooledTempFile::new(IN_MEMORY)));
        let Ok(file) = records else { return };
        let written = match record {
            Some(record) => file.write_all(&record),
            None => Err(io::Error::other(format!(
                "the receiver confirmed {path:?}, but that path is not in the sender's file list"
            ))),
        };
        if let Err(e) = written {
            *records = Err(e);
        }
    }

    pub(super) fn forget(&self) {
        *self.acknowledged.lock() = None;
    }

    pub(super) fn has_removed(&self) -> bool {
        !self.times.lock().is_empty()
    }

    /// Returns the time that a directory had before this run removed from it.
    pub(super) fn earlier_time(&self, dir: &Attributes) -> Option<Timestamp> {
        self.times.lock().get(&dir.id).copied()
    }

    /// Removes the acknowledged sources until `is_stopped`, and reports those that stay. Returns
    /// whether it has removed any.
    pub(super) fn run(&self, report: &dyn Fn(String), is_stopped: &dyn Fn() -> bool) -> bool {
        let Some(records) = self.acknowledged.lock().take() else { return false };
        let removed = records
            .and_then(|records| self.remove_all(BufReader::new(records), report, is_stopped));
        removed.unwrap_or_else(|e| {
            report(format!(
                "the source files were not removed, because the temporary file that lists them \
                 cannot be written or read: {}",
                describe(&e)
            ));
            false
        })
    }

    fn remove_all(
        &self,
        mut records: BufReader<SpooledTempFile>,
        report: &dyn Fn(String),
        is_stopped: &dyn Fn() -> bool,
    ) -> io::Result<bool> {
        records.rewind()?;
        let mut has_removed = false;
        while !is_stopped() && !records.fill_buf()?.is_empty() {
            let listed = FileFingerprint::read(&mut records)?;
            let mut path = Vec::new();
            records.read_until(0, &mut path)?;
            let path = path.strip_suffix(b"\0").ok_or(ErrorKind::UnexpectedEof)?;
            let path = Path::new(OsStr::from_bytes(path));

            match self.remove(path, listed) {
                Ok(()) => has_removed = true,
                // Two arguments or attempts can have the same file.
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                Err(e) => report(format!("the source {path:?} was not removed: {}", describe(&e))),
            }
        }
        Ok(has_removed)
    }

    fn remove(&self, path: &Path, listed: FileFingerprint) -> io::Result<()> {
        let dir = RealVfs.open_dir(path.parent().unwrap_or(path))?;
        let name = Path::new(path.file_name().unwrap_or_default());
        let now = FileFingerprint::of(path, &dir.attributes(name)?);
        if now.differs_from(listed) {
            return Err(io::Error::other(
                "it has changed during the transfer: run the command again",
            ));
        }

        let before = dir.attributes(Path::new(""))?;
        let mut times = self.times.lock();
        if times.len() < RECENT {
            times.entry(before.id).or_insert(before.modified);
        }
        dir.remove_file(name)
    }
}

impl UnacknowledgedSources {
    fn insert(&mut self, path: &Path, record: Vec<u8>) {
        if self.newer.len() == RECENT {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(path.into(), record);
    }

    fn remove(&mut self, path: &Path) -> Option<Vec<u8>> {
        let path = path.as_os_str();
        self.newer.remove(path).or_else(|| self.older.remove(path))
    }
}

impl FileFingerprint {
    fn of(path: &Path, found: &Attributes) -> Self {
        let mut hasher = DefaultHasher::new();
        (found.id, found.len, found.mode, found.modified).hash(&mut hasher);

        let mut changed = 0;
        if let Ok(inode) = path.symlink_metadata()
            && inode.nlink() == 1
        {
            changed = inode.ctime().wrapping_mul(1_000_000_000).wrapping_add(inode.ctime_nsec());
        }
        Self { hash: hasher.finish(), changed }
    }

    fn differs_from(self, other: Self) -> bool {
        let knows_times = self.changed != 0 && other.changed != 0;
        self.hash != other.hash || (knows_times && self.changed != other.changed)
    }

    fn encode(self) -> Vec<u8> {
        [self.hash.to_le_bytes(), self.changed.to_le_bytes()].concat()
    }

    fn read(records: &mut impl Read) -> io::Result<Self> {
        let mut hash = [0; 8];
        let mut changed = [0; 8];
        records.read_exact(&mut hash)?;
        records.read_exact(&mut changed)?;
        Ok(Self { hash: u64::from_le_bytes(hash), changed: i64::from_le_bytes(changed) })
    }
}

/// Adds the identity of the entry at `path` to its attributes.
pub(super) fn identify(
    dir: &dyn VfsDir,
    path: &Path,
    attributes: &mut ExtendedAttributes,
) -> io::Result<()> {
    attributes.push((IDENTITY.into(), identity(dir, path)?));
    attributes.sort();
    Ok(())
}

/// Returns whether the source with these attributes can be the very entry at `path`. Blocks.
pub(crate) fn is_same_file(attributes: &ExtendedAttributes, dir: &dyn VfsDir, path: &Path) -> bool {
    let both = value(attributes, IDENTITY).zip(identity(dir, path).ok());
    both.is_some_and(|(source, own)| source.starts_with(&own) || own.starts_with(source))
}

/// Returns the inode number, and the time of creation if it is known. The device would differ on a
/// shared file system.
fn identity(dir: &dyn VfsDir, path: &Path) -> io::Result<Vec<u8>> {
    let created = dir.created(path)?.map(|time| format!("{}.{} ", time.seconds, time.nanoseconds));
    Ok(format!("{} {}", dir.attributes(path)?.id.1, created.unwrap_or_default()).into_bytes())
}
