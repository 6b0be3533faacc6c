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

use crate::names::value;

/// The attribute that tells the receiver which file the source is. No file has it.
const IDENTITY: &str = "octopii.source";

/// Records beyond this size go into a temporary file, in bytes.
const IN_MEMORY: usize = 16 << 20;

/// Minimum number of listed entries that keep their record. The window of the sender is smaller.
const RECENT: usize = 1 << 17;

/// The sources to remove. A record has the [`version`] and the real path, with a NUL at its end.
#[derive(Default)]
pub(super) struct Removal {
    /// Records without an acknowledgement, the newer ones first. A skipped entry never gets one.
    listed: Mutex<[BTreeMap<OsString, Vec<u8>>; 2]>,
    acknowledged: Mutex<Option<io::Result<SpooledTempFile>>>,
    /// The times of up to [`RECENT`] directories before their first removal, by device and inode.
    times: Mutex<BTreeMap<(u64, u64), Timestamp>>,
}

impl Removal {
    /// Notes the version of the file at `real` that the manifest has at `path`.
    pub(super) fn note_listed(&self, path: &Path, real: PathBuf, listed: &Attributes) {
        let record =
            [version(&real, listed).as_flattened(), real.as_os_str().as_bytes(), b"\0"].concat();
        let [newer, older] = &mut *self.listed.lock();
        if newer.len() == RECENT {
            *older = std::mem::take(newer);
        }
        newer.insert(path.into(), record);
    }

    pub(super) fn acknowledge(&self, path: &Path) {
        let record =
            self.listed.lock().iter_mut().find_map(|records| records.remove(path.as_os_str()));
        let mut acknowledged = self.acknowledged.lock();
        let records = acknowledged.take().unwrap_or_else(|| Ok(SpooledTempFile::new(IN_MEMORY)));
        *acknowledged = Some(records.and_then(|mut records| {
            records.write_all(
                &record.ok_or_else(|| io::Error::other(format!("{path:?} was not listed")))?,
            )?;
            Ok(records)
        }));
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
                "the sources stay, because their list in the temporary directory has failed: {e}"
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
            let mut listed = [[0; 8]; 2];
            let mut path = Vec::new();
            records.read_exact(listed.as_flattened_mut())?;
            records.read_until(0, &mut path)?;
            let path = Path::new(OsStr::from_bytes(
                path.strip_suffix(b"\0").ok_or(ErrorKind::UnexpectedEof)?,
            ));
            match self.remove(path, listed) {
                // Two arguments or attempts can have the same file.
                Err(e) if e.kind() != ErrorKind::NotFound => {
                    report(format!("the source {path:?} stays: {e}"));
                }
                removed => has_removed |= removed.is_ok(),
            }
        }
        Ok(has_removed)
    }

    fn remove(&self, path: &Path, [listed, listed_change]: [[u8; 8]; 2]) -> io::Result<()> {
        let dir = RealVfs.open_dir(path.parent().unwrap_or(path))?;
        let name = Path::new(path.file_name().unwrap_or_default());
        let [now, change] = version(path, &dir.attributes(name)?);
        if now != listed || change != listed_change && ![change, listed_change].contains(&[0; 8]) {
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

/// Returns a hash of the attributes, and the time of the last change, which also shows a write that
/// hides its time. That time is 0 for a file with several names, because it changes with their
/// number.
fn version(path: &Path, found: &Attributes) -> [[u8; 8]; 2] {
    let mut hasher = DefaultHasher::new();
    (found.id, found.len, found.mode, found.modified).hash(&mut hasher);
    let only = path.symlink_metadata().ok().filter(|it| it.nlink() == 1);
    let change =
        only.map_or(0, |it| it.ctime().wrapping_mul(1_000_000_000).wrapping_add(it.ctime_nsec()));
    [hasher.finish().to_le_bytes(), change.to_le_bytes()]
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
