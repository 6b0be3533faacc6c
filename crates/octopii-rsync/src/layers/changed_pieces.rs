//! The new version of a large file under `--inplace`. It takes space only where it differs from the
//! old one.
//!
//! The hidden file has a hash in place of each piece that is *kept*: equal in both versions. A
//! later run can therefore continue the file, and can tell whether another program has changed a
//! kept piece. `octopii-transfer/formats/transfer.md` describes the file.

use std::io;

use octopii_vfs::{self as vfs, FileHandle, FileVersion, VfsFile};
use xxhash_rust::xxh3::xxh3_64;

use super::sparse::write_with_holes;

/// The unit of a change, in bytes. The header and each table of hashes have this length too.
pub(super) const PIECE: usize = 64 << 10;

/// Bytes of content that one table describes.
const GROUP: u64 = (PIECE / size_of::<u64>() * PIECE) as u64;

/// The hash in the table for a piece that the hidden file has itself. Holes cannot tell that: some
/// file systems make their own.
const STORED: u64 = 0;

/// A resumed transfer requests a block of this size again for a changed piece. After 32 such
/// requests, the sender would stop looking for differences.
const BLOCK: u64 = 1 << 20;
const MAX_REQUESTS: usize = 24;

/// Random bytes at the start of the hidden file, which tell it from a plain copy.
pub(super) type PiecesMarker = [u8; 8];

/// Reads and writes like the whole new version. A kept piece that has changed cannot be read.
#[derive(Debug)]
pub(super) struct ChangedPieces {
    hidden: FileHandle,
    old: Option<FileHandle>,
}

impl ChangedPieces {
    /// Takes over a file that is empty, or that an interrupted run has left. Without an `old`
    /// version, keeps no piece.
    pub(super) fn begin(
        hidden: FileHandle,
        old: Option<FileHandle>,
        key: PiecesMarker,
    ) -> io::Result<Self> {
        let pieces = Self { hidden, old };
        let stamp = pieces.stamp_of_old()?;
        if pieces.recorded_stamp()? != stamp
            && let Some(offset) = pieces.find_changed_block(MAX_REQUESTS)?
        {
            pieces.set_len(offset)?;
        }
        pieces.hidden.write_all_at(&[key, stamp.to_le_bytes()].concat(), 0)?;
        Ok(pieces)
    }

    /// Opens a file that has arrived. Returns `None` if it is a plain copy.
    pub(super) fn open(
        hidden: &FileHandle,
        old: &FileHandle,
        key: PiecesMarker,
    ) -> io::Result<Option<Self>> {
        let pieces = Self { hidden: FileHandle::clone(hidden), old: Some(FileHandle::clone(old)) };
        let has_key =
            hidden.len()? >= PIECE as u64 && pieces.number_at(0)? == u64::from_le_bytes(key);
        Ok(has_key.then_some(pieces))
    }

    pub(super) fn is_kept(&self, offset: u64) -> io::Result<bool> {
        Ok(self.number_at(hash_position(offset))? != STORED)
    }

    /// Returns whether the old file still has the pieces that were verified, but not stored.
    pub(super) fn fits(&self) -> io::Result<bool> {
        if self.recorded_stamp()? == self.stamp_of_old()? {
            return Ok(true);
        }
        // `chmod`, `touch` and `ln` change the stamp too.
        Ok(self.find_changed_block(0)?.is_none())
    }

    /// Returns a number that differs after any change of the old file.
    fn stamp_of_old(&self) -> io::Result<u64> {
        let Some(old) = &self.old else { return Ok(0) };
        let FileVersion { inode, len, modified_ns, changed_ns, .. } = old.version()?;
        let fields = [inode.into(), len.into(), modified_ns, changed_ns];
        Ok(xxh3_64(fields.map(i128::to_le_bytes).as_flattened()))
    }

    fn recorded_stamp(&self) -> io::Result<u64> {
        self.number_at(size_of::<PiecesMarker>() as u64)
    }

    /// Returns the offset of a block in which a kept piece has changed, after it has passed over
    /// `tolerated` such blocks.
    fn find_changed_block(&self, mut tolerated: usize) -> io::Result<Option<u64>> {
        let len = self.len()?;
        let mut piece = vec![0; PIECE];
        for block in (0..len).step_by(BLOCK as usize) {
            let mut has_changed = false;
            for start in (block..len.min(block + BLOCK)).step_by(PIECE) {
                has_changed |= self.is_kept(start)? && self.read_kept(start, &mut piece).is_err();
            }
            if !has_changed {
                continue;
            }
            if tolerated == 0 {
                return Ok(Some(block));
            }
            tolerated -= 1;
        }
        Ok(None)
    }

    /// Reads a kept piece from the old file. Fails if it has changed.
    fn read_kept(&self, start: u64, piece: &mut [u8]) -> io::Result<()> {
        self.read_old(start, piece)?;
        if hash(piece) != self.number_at(hash_position(start))? {
            return Err(rustix::io::Errno::BUSY.into());
        }
        Ok(())
    }

    fn read_old(&self, start: u64, piece: &mut [u8]) -> io::Result<()> {
        self.old.as_ref().ok_or(io::ErrorKind::NotFound)?.read_exact_at(piece, start)
    }

    /// Reads a field of the header or of a table. It is 0 behind the end of the file.
    fn number_at(&self, position: u64) -> io::Result<u64> {
        let mut bytes = [0; size_of::<u64>()];
        match self.hidden.read_exact_at(&mut bytes, position) {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(0),
            read => read.map(|()| u64::from_le_bytes(bytes)),
        }
    }

    /// `data` lies within one piece.
    fn write_piece(&self, data: &[u8], offset: u64, old: &mut [u8]) -> io::Result<()> {
        let start = offset - offset % PIECE as u64;
        // What cannot be read counts as changed.
        if data.len() == PIECE && self.read_old(start, old).is_ok() && old == data {
            return self.hidden.write_all_at(&hash(data).to_le_bytes(), hash_position(start));
        }
        if data.len() < PIECE && self.is_kept(start)? {
            self.read_kept(start, old)?;
            self.hidden.write_all_at(old, position(start))?;
        }
        self.hidden.write_all_at(&STORED.to_le_bytes(), hash_position(start))?;
        write_with_holes(&*self.hidden, data, position(offset))
    }
}

fn hash(piece: &[u8]) -> u64 {
    xxh3_64(piece).max(STORED + 1)
}

/// Returns where the hidden file has the table for this offset of the content.
fn table_position(offset: u64) -> u64 {
    PIECE as u64 + offset / GROUP * (PIECE as u64 + GROUP)
}

fn hash_position(offset: u64) -> u64 {
    table_position(offset) + offset % GROUP / PIECE as u64 * size_of::<u64>() as u64
}

/// Returns where the hidden file has this offset of the content.
fn position(offset: u64) -> u64 {
    table_position(offset) + PIECE as u64 + offset % GROUP
}

/// Returns the length of the hidden file for content of this length.
fn hidden_len(len: u64) -> u64 {
    len.checked_sub(1).map_or(PIECE as u64, |last| position(last) + 1)
}

fn rest_of_piece(offset: u64) -> usize {
    PIECE - (offset % PIECE as u64) as usize
}

impl vfs::FileLayer for ChangedPieces {
    fn inner(&self) -> &dyn VfsFile {
        &*self.hidden
    }

    fn len(&self) -> io::Result<u64> {
        let body = self.hidden.len()?.saturating_sub(PIECE as u64);
        let stride = PIECE as u64 + GROUP;
        Ok(body / stride * GROUP + (body % stride).saturating_sub(PIECE as u64))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.hidden.set_len(hidden_len(len))
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let len = buf.len().min(rest_of_piece(offset));
        if !self.is_kept(offset)? {
            return self.hidden.read_at(&mut buf[..len], position(offset));
        }
        let within = offset % PIECE as u64;
        let mut piece = vec![0; PIECE];
        self.read_kept(offset - within, &mut piece)?;
        buf[..len].copy_from_slice(&piece[within as usize..][..len]);
        Ok(len)
    }

    fn write_all_at(&self, mut data: &[u8], mut offset: u64) -> io::Result<()> {
        let mut old = vec![0; PIECE];
        while !data.is_empty() {
            let (piece, rest) = data.split_at(data.len().min(rest_of_piece(offset)));
            self.write_piece(piece, offset, &mut old)?;
            offset += piece.len() as u64;
            data = rest;
        }
        if self.hidden.len()? < hidden_len(offset) {
            self.hidden.set_len(hidden_len(offset))?;
        }
        Ok(())
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        vfs::FileLayer::write_all_at(self, data, offset)
    }

    /// Frees the stored pieces in the range. Kept ones take no space, and stay.
    fn punch_hole(&self, mut offset: u64, len: u64) -> io::Result<()> {
        let end = offset + len;
        while offset < end {
            let part = (end - offset).min(GROUP - offset % GROUP);
            self.hidden.punch_hole(position(offset), part)?;
            offset += part;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::{OpenMode, RealVfs, Timestamp, Vfs};

    use super::*;

    const KEY: PiecesMarker = *b"01234567";

    struct Files {
        hidden: FileHandle,
        old: FileHandle,
    }

    impl Files {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let create = |name| RealVfs.open(&dir.path().join(name), OpenMode::CreateNew).unwrap();
            Self { hidden: create("hidden"), old: create("old") }
        }

        fn begin(&self) -> ChangedPieces {
            ChangedPieces::begin(self.hidden.clone(), Some(self.old.clone()), KEY).unwrap()
        }

        fn fit(&self) -> bool {
            ChangedPieces::open(&self.hidden, &self.old, KEY).unwrap().unwrap().fits().unwrap()
        }

        /// Changes the stamp, also within one tick of the clock.
        fn touch(&self, seconds: i64) {
            self.old.set_attributes(0o600, Some(Timestamp { seconds, nanoseconds: 0 })).unwrap();
        }
    }

    #[test]
    fn any_writes_read_back_in_a_later_run() {
        // The second place spans two tables.
        for base in [0, GROUP - 2 * PIECE as u64] {
            let files = Files::new();
            files.old.write_all_at(&vec![1; 4 * PIECE + 9], base).unwrap();
            let mut expected = vec![0; 6 * PIECE];
            for (byte, start, len) in [
                (1, 0, 6 * PIECE),
                (0, PIECE - 3, 7),
                (2, 2 * PIECE, PIECE),
                (1, 2 * PIECE, PIECE),
                (0, 2 * PIECE, PIECE + 1),
            ] {
                expected[start..start + len].fill(byte);
                files
                    .begin()
                    .write_all_at(&expected[start..start + len], base + start as u64)
                    .unwrap();

                let mut found = vec![9; expected.len()];
                files.begin().read_exact_at(&mut found, base).unwrap();
                assert!(found == expected, "{base} {start}");
                assert_eq!(files.begin().len().unwrap(), base + expected.len() as u64);
            }
        }
    }

    #[test]
    fn only_a_change_of_a_kept_piece_spoils_the_new_version() {
        let files = Files::new();
        files.old.write_all_at(&vec![1; 2 * PIECE], 0).unwrap();
        files.begin().write_all_at(&[[1; PIECE], [2; PIECE]].concat(), 0).unwrap();
        assert!(ChangedPieces::open(&files.old, &files.old, KEY).unwrap().is_none());

        files.old.write_all_at(&[3], PIECE as u64).unwrap();
        files.touch(1);
        assert!(files.fit());

        files.old.write_all_at(&[3], 0).unwrap();
        files.touch(2);
        assert!(!files.fit());
        assert!(files.begin().read_exact_at(&mut [0], 5).is_err());
    }

    #[test]
    fn a_later_run_continues_only_as_far_as_it_can_repair() {
        let files = Files::new();
        let new = files.begin();
        for block in 0..MAX_REQUESTS as u64 + 2 {
            files.old.write_all_at(&[1; PIECE], block * BLOCK).unwrap();
            new.write_all_at(&[1; PIECE], block * BLOCK).unwrap();
        }

        files.old.set_len(BLOCK).unwrap();

        assert_eq!(files.begin().len().unwrap(), (MAX_REQUESTS as u64 + 1) * BLOCK);
    }
}
