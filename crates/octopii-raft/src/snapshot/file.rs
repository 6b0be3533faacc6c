//! File format of a snapshot: a [`SnapshotHeader`], the state, then the length (8 bytes) and the
//! CRC32C (4) of both.
//!
//! `formats/raft.md` has the details. A file gets its final name only when it is complete and
//! synced.

use std::io;
use std::io::{BufReader, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_vfs::{FileHandle, OpenMode, Vfs};

use crate::error::SnapshotError;
use crate::protocol::wire::WireSnapshotMeta;
use crate::snapshot::header::{SnapshotHeader, read_meta};
use crate::state_machine::SnapshotSource;

pub(super) const TRAILER: u64 = 12;
/// Magic, version and length of the metadata.
const MIN_HEADER: u64 = 16;
const BUFFER: usize = 256 << 10;

/// Free space that a snapshot must leave on the disk, in bytes. The log grows while a snapshot is
/// written or received, and a node without space for its log stops.
pub(crate) const RESERVED_FOR_LOG: u64 = 16 << 20;

/// Writes a snapshot to `path` and replaces an existing file.
///
/// Writes and syncs a temporary file, renames it, then syncs the directory. Fails if less than
/// [`RESERVED_FOR_LOG`] would remain free, or as soon as `is_closed` is true.
pub(crate) fn write(
    vfs: &dyn Vfs,
    path: &Path,
    header: &SnapshotHeader,
    source: Box<dyn SnapshotSource>,
    is_closed: &AtomicBool,
) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    match vfs.remove_file(&temporary) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let writing = || {
        let file = vfs.open(&temporary, OpenMode::CreateNew)?;
        let buffer = Vec::with_capacity(BUFFER);
        SnapshotWriter { vfs, path: &temporary, file, at: 0, crc: 0, buffer, is_closed }
            .write_snapshot(header, source)
    };
    let written = catch_unwind(AssertUnwindSafe(writing));
    if let Err(e) = written.unwrap_or_else(|_| Err(io::Error::other("the state machine panicked")))
    {
        // The first error is the cause. If the removal fails, the next start removes the file.
        let _ = vfs.remove_file(&temporary);
        return Err(e);
    }
    vfs.rename(&temporary, path)?;
    vfs.sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Verifies the checksum of the snapshot at `path`, and returns its content for reading.
pub(crate) fn open(vfs: &dyn Vfs, path: &Path) -> Result<VerifiedSnapshot, SnapshotError> {
    let damaged = |what| SnapshotError::Damaged { path: path.to_owned(), what };
    let io = |source| SnapshotError::Io { path: path.to_owned(), source };
    let file = vfs.open(path, OpenMode::Read).map_err(io)?;
    let size = file.len().map_err(io)?;
    let Some(end) = size.checked_sub(TRAILER).filter(|end| *end >= MIN_HEADER) else {
        return Err(damaged("it is too short"));
    };
    let mut trailer = [0; TRAILER as usize];
    file.read_exact_at(&mut trailer, end).map_err(io)?;
    let (len, crc) = trailer.split_at(8);
    if len != end.to_le_bytes() {
        return Err(damaged("its length differs from the recorded length"));
    }
    if crc != checksum(&file, end).map_err(io)?.to_le_bytes() {
        return Err(damaged("its checksum does not match"));
    }
    let mut payload = BufReader::with_capacity(BUFFER, SnapshotReader { file, at: 0, end });
    let header = SnapshotHeader::read(path, &mut payload)?;
    Ok(VerifiedSnapshot { path: path.to_owned(), header, size, payload })
}

/// Returns the metadata of the snapshot at `path`. Verifies nothing: the caller only needs
/// candidates to ask for another snapshot.
pub(crate) fn read_unverified(
    vfs: &dyn Vfs,
    path: &Path,
) -> Result<WireSnapshotMeta, SnapshotError> {
    let io = |source| SnapshotError::Io { path: path.to_owned(), source };
    let file = vfs.open(path, OpenMode::Read).map_err(io)?;
    let end = file.len().map_err(io)?;
    let (_, meta) = read_meta(
        path,
        &mut BufReader::with_capacity(BUFFER, SnapshotReader { file, at: 0, end }),
    )?;
    Ok(meta)
}

/// Returns the end of a snapshot with `len` bytes and this checksum before it.
pub(super) fn trailer(len: u64, crc: u32) -> Vec<u8> {
    [&len.to_le_bytes()[..], &crc.to_le_bytes()].concat()
}

fn checksum(file: &FileHandle, end: u64) -> io::Result<u32> {
    let mut buffer = vec![0; BUFFER];
    let mut at = 0;
    let mut crc = 0;
    while at < end {
        let part = &mut buffer[..(end - at).min(BUFFER as u64) as usize];
        file.read_exact_at(part, at)?;
        crc = crc32c::crc32c_append(crc, part);
        at += part.len() as u64;
    }
    Ok(crc)
}

/// A snapshot with a valid checksum.
#[derive(Debug)]
pub(crate) struct VerifiedSnapshot {
    pub(crate) path: PathBuf,
    pub(crate) header: SnapshotHeader,
    pub(crate) size: u64,
    /// The state.
    pub(crate) payload: BufReader<SnapshotReader>,
}

#[derive(Debug)]
struct SnapshotWriter<'a> {
    vfs: &'a dyn Vfs,
    path: &'a Path,
    file: FileHandle,
    at: u64,
    crc: u32,
    buffer: Vec<u8>,
    is_closed: &'a AtomicBool,
}

impl SnapshotWriter<'_> {
    fn write_snapshot(
        mut self,
        header: &SnapshotHeader,
        source: Box<dyn SnapshotSource>,
    ) -> io::Result<()> {
        self.write_all(&header.encode())?;
        source.write_to(&mut self)?;
        self.flush()?;
        self.write_all(&trailer(self.at, self.crc))?;
        self.flush()?;
        self.file.sync_data()
    }
}

impl Write for SnapshotWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        // A state machine may pass its whole state at once.
        let part = &data[..data.len().min(BUFFER - self.buffer.len())];
        self.buffer.extend_from_slice(part);
        if self.buffer.len() == BUFFER {
            self.flush()?;
        }
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(io::Error::other("consensus has been shut down"));
        }
        let dir = self.path.parent().unwrap_or(Path::new("."));
        if self.vfs.free_space(dir)? < RESERVED_FOR_LOG + self.buffer.len() as u64 {
            let message = format!(
                "less than {RESERVED_FOR_LOG} bytes would remain free for the Raft log: free some \
                 disk space"
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        self.file.write_all_at(&self.buffer, self.at)?;
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        self.at += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

/// Reads a snapshot file up to its trailer.
#[derive(Debug)]
pub(crate) struct SnapshotReader {
    file: FileHandle,
    at: u64,
    end: u64,
}

impl Read for SnapshotReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = (self.end - self.at).min(out.len() as u64) as usize;
        self.file.read_exact_at(&mut out[..len], self.at)?;
        self.at += len as u64;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::{RealVfs, VfsLayer};

    use super::*;
    use crate::protocol::types::{LeaderId, LogId};
    use crate::protocol::version::{ClusterVersion, LATEST};

    static OPEN: AtomicBool = AtomicBool::new(false);

    struct BytesSource(Vec<u8>);

    impl SnapshotSource for BytesSource {
        fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(&self.0)
        }
    }

    struct FailingSource;

    impl SnapshotSource for FailingSource {
        fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(&vec![7; 2 * BUFFER])?;
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    fn header() -> SnapshotHeader {
        let mut header = SnapshotHeader { revision: 7, ..SnapshotHeader::default() };
        header.meta.last_log_id =
            Some(LogId { leader_id: LeaderId { term: 2, node_id: 1 }, index: 9 });
        header
    }

    #[test]
    fn snapshot_content_is_read_as_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.snap");
        let body: Vec<u8> = (0..3 * BUFFER as u32 + 17).map(|i| (i * 31) as u8).collect();
        write(&RealVfs, &path, &header(), Box::new(BytesSource(body.clone())), &OPEN).unwrap();
        let mut verified = open(&RealVfs, &path).unwrap();
        assert_eq!(verified.header.encode(), header().encode());
        let mut read = Vec::new();
        verified.payload.read_to_end(&mut read).unwrap();
        assert_eq!(read, body);
    }

    #[test]
    fn damaged_and_truncated_snapshots_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.snap");
        write(&RealVfs, &path, &header(), Box::new(BytesSource(vec![5; 40])), &OPEN).unwrap();
        let whole = octopii_vfs::internal::read_file(&RealVfs, &path, 1 << 20).unwrap();
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x40;
            octopii_vfs::internal::write_file_durable(&RealVfs, &path, &damaged).unwrap();
            assert!(
                matches!(open(&RealVfs, &path), Err(SnapshotError::Damaged { .. })),
                "byte {at}"
            );
            octopii_vfs::internal::write_file_durable(&RealVfs, &path, &whole[..at]).unwrap();
            assert!(
                matches!(open(&RealVfs, &path), Err(SnapshotError::Damaged { .. })),
                "cut at {at}"
            );
        }
    }

    #[test]
    fn snapshot_of_a_newer_version_is_not_called_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let (path, number) = (dir.path().join("s.snap"), LATEST + 1);
        let newer = SnapshotHeader {
            version: ClusterVersion { number, ..ClusterVersion::default() }.into(),
            ..header()
        };
        write(&RealVfs, &path, &newer, Box::new(BytesSource(Vec::new())), &OPEN).unwrap();
        assert!(
            matches!(open(&RealVfs, &path), Err(SnapshotError::Version { found, .. }) if found == number)
        );
    }

    #[test]
    fn failed_write_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.snap");
        let error = write(&RealVfs, &path, &header(), Box::new(FailingSource), &OPEN).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(RealVfs.read_dir(dir.path()).unwrap().is_empty());
    }

    /// File system with the given number of free bytes.
    #[derive(Debug)]
    struct SmallDisk(u64);

    impl VfsLayer for SmallDisk {
        fn inner(&self) -> &dyn Vfs {
            &RealVfs
        }

        fn free_space(&self, _: &Path) -> io::Result<u64> {
            Ok(self.0)
        }
    }

    #[test]
    fn snapshots_reserve_space_for_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.snap");
        let write = |free| {
            let source = Box::new(BytesSource(vec![5; 1000]));
            write(&SmallDisk(free), &path, &header(), source, &OPEN)
        };
        assert_eq!(write(RESERVED_FOR_LOG + 1000).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(RealVfs.read_dir(dir.path()).unwrap().is_empty());
        write(RESERVED_FOR_LOG + 2000).unwrap();
    }
}
