//! Compares the files of the store with their checksums at each start.
//!
//! A large store takes longer than a start may. Its verification continues while the node serves.
//! This is safe, because each read also checks its block. Any failure leaves a marker file. The
//! next start then waits for the whole verification, and so repairs the store.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use bytes::Buf;
use lsm_tree::file::{BLOBS_FOLDER, TABLES_FOLDER};
use lsm_tree::{AbstractTree, AnyTree, BlobFile, Table};
use octopii_vfs::internal::{lacks_descriptors, write_file_durable};
use octopii_vfs::{OpenMode, RealVfs, Vfs};
use parking_lot::Mutex;

use super::blobs::{decode_pointer, read_records};
use super::error::{convert, mismatch};
use super::manifests::checksum;
use super::{HOW_TO_REPAIR, REPLACED, damaged};

/// Verifies a store, and records its failures. Dropping it ends the verification.
pub(super) struct StoreVerifier {
    marker: PathBuf,
    has_failed: AtomicBool,
    /// Whether the marker is on the disk.
    is_marked: Mutex<bool>,
    is_replaced: Arc<AtomicBool>,
}

impl StoreVerifier {
    pub(super) fn new(dir: &Path) -> Arc<Self> {
        Self::with_marker(dir.join("needs-verification"))
    }

    fn with_marker(marker: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            marker,
            has_failed: AtomicBool::new(false),
            is_marked: Mutex::default(),
            is_replaced: Arc::default(),
        })
    }

    /// Returns a verifier for the next content of the store. The files of this one are about to be
    /// deleted.
    pub(super) fn renew(&self) -> Arc<Self> {
        self.is_replaced.store(true, Ordering::SeqCst);
        Self::with_marker(self.marker.clone())
    }

    /// Returns a function that converts the errors of a read that can outlive the content, or the
    /// store.
    pub(super) fn for_long_read(self: &Arc<Self>) -> impl Fn(io::Error) -> io::Error + use<> {
        let verifier = Arc::downgrade(self);
        let is_replaced = Arc::clone(&self.is_replaced);
        move |error| match verifier.upgrade() {
            Some(verifier) => {
                verifier.record(&error);
                error
            }
            None if is_replaced.load(Ordering::SeqCst) => io::Error::new(
                REPLACED,
                "the read was interrupted, because a snapshot has replaced this node's state: try \
                 again",
            ),
            None => io::Error::new(
                REPLACED,
                "the node was shut down during the read: ask a running node",
            ),
        }
    }

    /// Runs `checks`. Without a marker, returns after `wait` at the latest and continues in the
    /// background.
    pub(super) fn verify(
        self: &Arc<Self>,
        checks: impl Iterator<Item = io::Result<()>> + Send + 'static,
        wait: Duration,
    ) -> io::Result<()> {
        if self.marker.try_exists()? {
            tracing::warn!("the store has failed in an earlier run: verifying the whole store");
            checks.collect::<io::Result<()>>()?;
            return RealVfs.remove_file(&self.marker);
        }
        // Without a buffer, either the start takes the result, or the thread keeps it.
        let verifier = Arc::downgrade(self);
        let (done, result) = sync_channel(0);
        std::thread::Builder::new().name("octopii-verify".to_owned()).spawn(move || {
            let result: io::Result<()> =
                checks.take_while(|_| verifier.strong_count() > 0).collect();
            if let Err(error) = done.send(result).or_else(|unsent| unsent.0)
                && let Some(verifier) = verifier.upgrade()
            {
                verifier.record(&error);
                if lacks_descriptors(&error) {
                    tracing::warn!("the verification of the store has ended early: {error}");
                } else {
                    tracing::error!("cannot verify the store: {error}. {HOW_TO_REPAIR}");
                }
            }
        })?;
        match result.recv_timeout(wait) {
            Ok(result) => result.inspect_err(|error| self.record(error)),
            Err(RecvTimeoutError::Timeout) => Ok(()),
            Err(RecvTimeoutError::Disconnected) => {
                Err(io::Error::other("the verification has panicked"))
            }
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Records a failure, unless `error` says nothing about the files.
    pub(super) fn record(&self, error: &io::Error) {
        if !lacks_descriptors(error) {
            self.record_failure();
        }
    }

    /// Makes the next start wait for the whole verification.
    pub(super) fn record_failure(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
        let mut is_marked = self.is_marked.lock();
        if !*is_marked {
            match write_file_durable(&RealVfs, &self.marker, &[]) {
                Ok(()) => *is_marked = true,
                Err(error) => tracing::warn!("cannot write {}: {error}", self.marker.display()),
            }
        }
    }
}

/// Converts the error with which fjall has failed to open the store at `dir`.
///
/// fjall seeks to the offset in the trailer of each file without a check, which fails with
/// `EINVAL`. A file system returns the same for a call that it does not support. Only the files
/// tell which one has happened.
pub(super) fn explain_failed_open(dir: &Path, error: fjall::Error) -> io::Error {
    let is_invalid = matches!(&error, fjall::Error::Storage(lsm_tree::Error::Io(e)) if e.kind() == ErrorKind::InvalidInput);
    // A part that cannot be read proves no damage.
    let list = |dir: PathBuf| {
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let folders = |keyspace: PathBuf| [TABLES_FOLDER, BLOBS_FOLDER].map(|name| keyspace.join(name));
    let find = || {
        let mut files = list(dir.join("keyspaces")).flat_map(folders).flat_map(list);
        files.find(|file| has_valid_trailer(file).is_ok_and(|is_valid| !is_valid))
    };
    match is_invalid.then(find).flatten() {
        Some(file) => {
            damaged(format!("{} is cut off, or contains an invalid offset", file.display()))
        }
        None => convert(error),
    }
}

fn has_valid_trailer(path: &Path) -> io::Result<bool> {
    /// It ends with the offset and the length of the table of contents.
    const TRAILER: u64 = 38;
    let len = path.metadata()?.len();
    let mut offset = [0; 8];
    if len < TRAILER {
        return Ok(false);
    }
    RealVfs.open(path, OpenMode::Read)?.read_exact_at(&mut offset, len - 16)?;
    Ok(u64::from_le_bytes(offset) < len)
}

/// Verifies one table or blob file of `tree` with each item.
///
/// The checksum of a file is fast, but fjall records a wrong one after a short write. Those of its
/// parts then decide.
pub(super) fn verify_files(tree: &AnyTree) -> impl Iterator<Item = io::Result<()>> + use<> {
    let version = tree.current_version();
    let tables: Vec<_> = version.iter_tables().cloned().collect();
    let blob_files: Vec<_> = version.blob_files.iter().cloned().collect();
    // Without the folder, fjall forgets all blob files. Each checkpoint writes at least one.
    let lost_folder = matches!(tree, AnyTree::Blob(_)) && blob_files.is_empty();
    let ids = blob_files.iter().map(BlobFile::id).collect();
    let tables = tables.into_iter().map(move |table| {
        if checksum(&table.path)? != table.checksum().into_u128() {
            table.iter().try_for_each(|entry| entry.map(drop)).map_err(|error| {
                match convert(error) {
                    error if error.kind() == ErrorKind::InvalidData => mismatch(&table.path),
                    error => error,
                }
            })?;
        }
        verify_references(&table, &ids, lost_folder)
    });
    tables.chain(blob_files.into_iter().map(|file| {
        if checksum(file.path())? == file.checksum().into_u128() {
            Ok(())
        } else {
            read_records(&file)?.try_for_each(|record| record.map(drop))
        }
    }))
}

/// Checks that the blob files of a table exist. Their list has no checksum, and fjall panics if it
/// is wrong.
fn verify_references(
    table: &Table,
    blob_files: &BTreeSet<u64>,
    lost_folder: bool,
) -> io::Result<()> {
    let missing = || damaged(format!("{} refers to a missing blob file", table.path.display()));
    let Some(region) = &table.regions.linked_blob_files else {
        // A table that has just got its heads has no list. fjall notices a missing file itself, but
        // no missing folder.
        let check = |entry| if decode_pointer(&entry).is_some() { Err(missing()) } else { Ok(()) };
        return if lost_folder {
            table.iter().try_for_each(|entry| check(entry.map_err(convert)?))
        } else {
            Ok(())
        };
    };
    let mut list = vec![0; region.size() as usize];
    RealVfs.open(&table.path, OpenMode::Read)?.read_exact_at(&mut list, *region.offset())?;
    // A count, then 32 bytes for each file, which begin with its id.
    let mut rest = &list[..];
    if rest.try_get_u32_le().is_ok_and(|count| 32 * u64::from(count) == rest.len() as u64)
        && rest.chunks(32).all(|mut file| blob_files.contains(&file.get_u64_le()))
    {
        return Ok(());
    }
    Err(missing())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::iter::once;
    use std::os::unix::fs::FileExt;

    use bytes::Bytes;
    use octopii_testkit::eventually_blocking;
    use octopii_vfs::internal::read_file;
    use rustix::io::Errno;

    use super::*;
    use crate::store::lsm::LsmStore;
    use crate::store::state::KeyNamespace;
    use crate::store::{Store, StoreChanges, StoreKey};

    #[test]
    fn damage_found_after_a_start_fails_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let ((found, checks), running) = (sync_channel(1), StoreVerifier::new(dir.path()));
        running.verify(checks.into_iter(), Duration::ZERO).unwrap();
        found.send(Err(damaged("a block"))).unwrap();
        eventually_blocking("a marker", || running.marker.exists());

        let start = |check| StoreVerifier::new(dir.path()).verify(once(check), Duration::ZERO);
        start(Err(damaged("a block"))).unwrap_err();
        start(Ok(())).unwrap();
        assert!(!running.marker.exists());
    }

    fn value(n: u8) -> Bytes {
        vec![n; 300].into()
    }

    /// Writes two values for the key 7, and returns the directory of the keyspace.
    fn fill(dir: &Path) -> PathBuf {
        let mut store = LsmStore::open(dir, 1 << 20).unwrap();
        for n in [1, 2] {
            store.apply(&StoreChanges::unit(StoreKey::new(&[7]), Some(value(n)))).unwrap();
        }
        dir.join("keyspaces/1")
    }

    fn open_verified(dir: &Path) -> io::Result<LsmStore> {
        StoreVerifier::new(dir).record_failure();
        LsmStore::open(dir, 1 << 20)
    }

    #[test]
    fn missing_blob_files_fail_the_start() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::remove_dir_all(fill(dir.path()).join("blobs")).unwrap();
        assert_eq!(open_verified(dir.path()).err().unwrap().kind(), ErrorKind::InvalidData);
    }

    /// The table of an application's key has heads, and so no list of its blob files.
    #[test]
    fn only_the_current_keyspace_needs_its_blob_folder() {
        let dir = tempfile::tempdir().unwrap();
        let key = [KeyNamespace::Application as u8];
        let mut store = LsmStore::open(dir.path(), 1 << 20).unwrap();
        store.apply(&StoreChanges::unit(StoreKey::new(&key), Some(value(1)))).unwrap();
        drop(store);

        // A crash or a full disk has interrupted the creation of a spare keyspace.
        std::fs::create_dir_all(dir.path().join("keyspaces/2/tables")).unwrap();
        let store = open_verified(dir.path()).unwrap();
        assert_eq!(store.view().get(&key).unwrap(), Some(value(1)));
        drop(store);

        std::fs::remove_dir_all(dir.path().join("keyspaces/1/blobs")).unwrap();
        assert_eq!(open_verified(dir.path()).err().unwrap().kind(), ErrorKind::InvalidData);
        // fjall has created the folder again.
        assert_eq!(open_verified(dir.path()).err().unwrap().kind(), ErrorKind::InvalidData);
    }

    #[test]
    fn invalid_trailer_is_damage() {
        for (name, is_cut) in
            [("tables/1", true), ("tables/1", false), ("blobs/1", true), ("blobs/1", false)]
        {
            let dir = tempfile::tempdir().unwrap();
            let file = File::options().write(true).open(fill(dir.path()).join(name)).unwrap();
            let highest_byte = file.metadata().unwrap().len() - 9;
            if is_cut { file.set_len(37) } else { file.write_all_at(&[0x80], highest_byte) }
                .unwrap();
            let error = open_verified(dir.path()).err().unwrap();
            assert!(
                error.kind() == ErrorKind::InvalidData && error.to_string().contains(name),
                "{error}"
            );
        }
    }

    /// A start removes a damaged store.
    #[test]
    fn unsupported_call_is_no_damage() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path());
        let refused = || lsm_tree::Error::Io(Errno::INVAL.into());
        assert_eq!(convert(refused()).kind(), ErrorKind::InvalidInput);
        assert_eq!(
            explain_failed_open(dir.path(), refused().into()).kind(),
            ErrorKind::InvalidInput
        );
    }

    /// A changed byte that nothing reads has the same effect as a wrong record of the checksum.
    #[test]
    fn intact_parts_outweigh_the_checksum_of_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let keyspace = fill(dir.path());
        let table = read_file(&RealVfs, &keyspace.join("tables/1"), 1 << 20).unwrap();
        let referenced_bytes =
            table.windows(8).position(|bytes| bytes == 300_u64.to_le_bytes()).unwrap();
        for (name, unused) in [("tables/1", referenced_bytes as u64), ("blobs/1", 20)] {
            File::options()
                .write(true)
                .open(keyspace.join(name))
                .unwrap()
                .write_all_at(&[99], unused)
                .unwrap();
        }
        assert_eq!(open_verified(dir.path()).unwrap().view().get(&[7]).unwrap(), Some(value(2)));
    }

    #[test]
    fn flipped_bit_fails_the_start_or_has_no_effect() {
        let dir = tempfile::tempdir().unwrap();
        let (keyspace, open) = (fill(dir.path()), || open_verified(dir.path()));
        let manifest =
            format!("v{}", read_file(&RealVfs, &keyspace.join("current"), 1024).unwrap()[0]);
        for (name, step) in [("current", 1), (&manifest, 1), ("tables/1", 7), ("blobs/1", 3)] {
            let path = keyspace.join(name);
            let file = File::options().write(true).open(&path).unwrap();
            for (at, intact) in
                (0..).zip(read_file(&RealVfs, &path, 1 << 20).unwrap()).step_by(step)
            {
                file.write_all_at(&[intact ^ 4], at).unwrap();
                match open() {
                    Ok(store) => {
                        let all: io::Result<Vec<_>> =
                            store.view().range([0].into(), [9].into()).collect();
                        assert_eq!(
                            all.unwrap(),
                            [(Bytes::from(vec![7]), value(2))],
                            "byte {at} of {name}"
                        );
                        assert_eq!(
                            store.view().get(&[7]).unwrap(),
                            Some(value(2)),
                            "byte {at} of {name}"
                        );
                    }
                    Err(error) => {
                        assert_eq!(
                            error.kind(),
                            ErrorKind::InvalidData,
                            "byte {at} of {name}: {error}"
                        );
                    }
                }
                file.write_all_at(&[intact], at).unwrap();
            }
        }
        open().unwrap();
    }

    /// Reading this file fails like a bad sector.
    #[test]
    fn unreadable_file_is_damaged() {
        assert_eq!(
            checksum(Path::new("/proc/self/mem")).unwrap_err().kind(),
            ErrorKind::InvalidData
        );
    }
}
