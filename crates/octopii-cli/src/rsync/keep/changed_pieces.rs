//! The new version of a large file under `--inplace`. It takes space only where it differs from the old one.

use std::collections::BTreeMap;
use std::io;

use octopii_vfs::{self as vfs, FileHandle, FileVersion, VfsFile};
use parking_lot::Mutex;

use super::sparse::write_with_holes;

/// The unit of a change, in bytes.
pub(super) const PIECE: usize = 64 << 10;

/// Reads and writes like the whole new version.
#[derive(Debug)]
pub(super) struct ChangedPieces {
    hidden: FileHandle,
    old: FileHandle,
    old_version: FileVersion,
    /// One bit for each piece that only `old` has, by its number divided by 64. Holes cannot tell that: some file systems make their own.
    kept: Mutex<BTreeMap<u64, u64>>,
}

impl ChangedPieces {
    pub(super) fn new(hidden: FileHandle, old: FileHandle) -> io::Result<Self> {
        Ok(Self { hidden, old_version: old.version()?, old, kept: Mutex::default() })
    }

    pub(super) fn is_kept(&self, offset: u64) -> bool {
        let (word, bit) = position(offset);
        self.kept.lock().get(&word).is_some_and(|bits| bits & bit != 0)
    }

    fn set_kept(&self, offset: u64, is_kept: bool) {
        let (word, bit) = position(offset);
        let mut kept = self.kept.lock();
        let bits = kept.entry(word).or_default();
        *bits = if is_kept { *bits | bit } else { *bits & !bit };
    }

    /// Returns whether `file` still has the pieces that were verified, but not stored.
    pub(super) fn fits(&self, file: &dyn VfsFile) -> io::Result<bool> {
        Ok(file.version()? == self.old_version)
    }

    /// `data` lies within one piece.
    fn write_piece(&self, data: &[u8], offset: u64, old: &mut [u8]) -> io::Result<()> {
        let start = offset - offset % PIECE as u64;
        // What cannot be read counts as changed.
        let is_equal = data.len() == PIECE && self.old.read_exact_at(old, start).is_ok() && old == data;
        if data.len() < PIECE && self.is_kept(start) {
            self.old.read_exact_at(old, start)?;
            self.hidden.write_all_at(old, start)?;
        }
        self.set_kept(start, is_equal);
        if is_equal { Ok(()) } else { write_with_holes(&*self.hidden, data, offset) }
    }
}

fn position(offset: u64) -> (u64, u64) {
    let piece = offset / PIECE as u64;
    (piece / 64, 1 << (piece % 64))
}

fn rest_of_piece(offset: u64) -> usize {
    PIECE - (offset % PIECE as u64) as usize
}

impl vfs::FileLayer for ChangedPieces {
    fn inner(&self) -> &dyn VfsFile {
        &*self.hidden
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let len = buf.len().min(rest_of_piece(offset));
        let file = if self.is_kept(offset) { &self.old } else { &self.hidden };
        file.read_at(&mut buf[..len], offset)
    }

    fn write_all_at(&self, mut data: &[u8], mut offset: u64) -> io::Result<()> {
        let mut old = vec![0; PIECE];
        while !data.is_empty() {
            let (piece, rest) = data.split_at(data.len().min(rest_of_piece(offset)));
            self.write_piece(piece, offset, &mut old)?;
            offset += piece.len() as u64;
            data = rest;
        }
        if self.hidden.len()? < offset { self.hidden.set_len(offset) } else { Ok(()) }
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        vfs::FileLayer::write_all_at(self, data, offset)
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::{OpenMode, RealVfs, Vfs};

    use super::*;

    #[test]
    fn any_writes_read_back_and_a_changed_old_file_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let [hidden, old] =
            ["hidden", "old"].map(|name| RealVfs.open(&dir.path().join(name), OpenMode::CreateNew).unwrap());
        old.write_all_at(&vec![1; 4 * PIECE + 9], 0).unwrap();
        let new = ChangedPieces::new(hidden, old.clone()).unwrap();
        let mut expected = vec![0; 6 * PIECE];
        for (byte, start, len) in [
            (1, 0, 6 * PIECE),
            (0, PIECE - 3, 7),
            (2, 2 * PIECE, PIECE),
            (1, 2 * PIECE, PIECE),
            (0, 2 * PIECE, PIECE + 1),
        ] {
            expected[start..start + len].fill(byte);
            new.write_all_at(&expected[start..start + len], start as u64).unwrap();
            let mut found = vec![9; expected.len()];
            new.read_exact_at(&mut found, 0).unwrap();
            assert!(found == expected, "{start}");
        }
        assert!(new.fits(&*old).unwrap());
        old.set_len(1).unwrap();
        assert!(!new.fits(&*old).unwrap());
    }
}
