//! Journal of a partial file: the blocks that are on the disk, and how to verify them.
//!
//! The receiver appends a record after it has synced the content of its blocks. A journal ends
//! before its first invalid record. `formats/transfer.md` describes the file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_sha256::internal::{HashState, Sha256};
use octopii_vfs::{FileHandle, Vfs};

use crate::Digest;
use crate::digest::checksum;
use crate::protocol::framing::{BodyReader, Malformed, put};
use crate::protocol::{CHECKPOINT, ResumeKey, ResumePoint};

const MAGIC: &[u8; 8] = b"OCTOPRT1";
const CHECKSUM: usize = 8;
const HEADER: usize = 8 + 16 + 8 + 4 + CHECKSUM;
/// Length of a record before its entries: the number of the first block, and the number of blocks.
const RECORD: usize = 8 + 4;
const ENTRY: usize = HashState::LEN + 4;

/// Maximum length of a journal in bytes. This covers 1.8 TiB in blocks of 1 MiB.
const MAX_LEN: u64 = 64 << 20;

/// Upper limit for the length of a record. Blocks have at least [`SMALLEST_BLOCK`] bytes, and the
/// receiver appends a record every few dozen MiB.
const MAX_RECORD: u64 = 1 << 20;

/// Minimum block size of a journal. With smaller blocks, the journal would be too large in
/// relation to the content.
pub(crate) const SMALLEST_BLOCK: u32 = 256 << 10;

/// Value of the size field if the size is unknown.
const UNKNOWN: u64 = u64::MAX;

/// Identity of the content that a journal describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JournalHeader {
    pub(crate) key: ResumeKey,
    pub(crate) size: Option<u64>,
    pub(crate) block_size: u32,
}

/// A block that is on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JournalEntry {
    /// Hash state at the end of the block.
    pub(crate) chain: HashState,
    /// CRC-32C of the block.
    pub(crate) crc: u32,
}

/// A journal that is open for appending.
#[derive(Debug)]
pub(crate) struct Journal {
    about: JournalHeader,
    file: FileHandle,
    end: u64,
    /// Number of blocks in the journal.
    blocks: u64,
    /// Directory of the journal and its partial file, until their names are durable.
    unsynced_dir: Option<(Arc<dyn Vfs>, PathBuf)>,
}

/// Content that an earlier transfer has received, according to its journal.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResumedContent {
    pub(crate) entries: Vec<JournalEntry>,
    /// Can be a multiple of the block size of the transfer.
    pub(crate) block_size: u32,
}

impl Journal {
    /// Starts a new journal and removes the previous content of `file`. Blocks the thread.
    pub(crate) fn begin(about: JournalHeader, file: FileHandle) -> io::Result<Self> {
        file.set_len(0)?;
        let header = encode_header(&about);
        file.write_all_at(&header, 0)?;
        Ok(Self { about, file, end: header.len() as u64, blocks: 0, unsynced_dir: None })
    }

    /// Opens the journal of an earlier transfer. Returns `None` if it has no content to resume
    /// from.
    ///
    /// The resumed content ends at a multiple of [`CHECKPOINT`], within the `stored` bytes of the
    /// partial file. Blocks the thread.
    pub(crate) fn resume(
        about: JournalHeader,
        file: FileHandle,
        stored: u64,
    ) -> io::Result<Option<(Self, ResumedContent)>> {
        let len = file.len()?;
        if len > MAX_LEN {
            return Ok(None);
        }
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let Some((mut entries, end)) = decode(&bytes, &about) else { return Ok(None) };
        let block_size = u64::from(about.block_size);
        let whole =
            (entries.len() as u64 * block_size).min(stored).min(about.size.unwrap_or(u64::MAX));
        let blocks = whole / CHECKPOINT * CHECKPOINT / block_size;
        if blocks == 0 {
            return Ok(None);
        }
        entries.truncate(blocks as usize);
        Ok(Some((
            Self { about, file, end: end as u64, blocks, unsynced_dir: None },
            ResumedContent { entries, block_size: about.block_size },
        )))
    }

    /// Makes the first [`append`](Self::append) sync `dir` too. A power cut could otherwise lose
    /// the names of the journal and of its partial file.
    pub(crate) fn in_dir(self, vfs: &Arc<dyn Vfs>, dir: &Path) -> Self {
        Self { unsynced_dir: Some((Arc::clone(vfs), dir.to_owned())), ..self }
    }

    /// Returns the size of the journal's blocks. It is a multiple of that of the transfer.
    pub(crate) fn block_size(&self) -> u32 {
        self.about.block_size
    }

    /// Returns the number of content bytes that the journal covers.
    pub(crate) fn bytes(&self) -> u64 {
        self.blocks * u64::from(self.about.block_size)
    }

    /// Returns whether a transfer could resume from the journal, with `more` additional blocks.
    pub(crate) fn is_worth_keeping(&self, more: usize) -> bool {
        self.bytes() + more as u64 * u64::from(self.about.block_size) >= CHECKPOINT
    }

    /// Returns whether the journal has reached its maximum length.
    pub(crate) fn is_full(&self) -> bool {
        self.end >= MAX_LEN - MAX_RECORD
    }

    /// Appends the next blocks and syncs the journal. The caller has already synced the content of
    /// the blocks. Blocks the thread.
    pub(crate) fn append(&mut self, entries: &[JournalEntry]) -> io::Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let record = encode_record(&self.about, self.blocks, entries);
        self.file.write_all_at(&record, self.end)?;
        self.file.sync_data()?;
        if let Some((vfs, dir)) = self.unsynced_dir.take() {
            vfs.sync_dir(&dir)?;
        }
        self.end += record.len() as u64;
        self.blocks += entries.len() as u64;
        Ok(())
    }
}

impl JournalEntry {
    /// Returns the entry for this block and the `next` one, which has `next_len` bytes.
    pub(crate) fn join(self, next: Self, next_len: u32) -> Self {
        let crc = crc32c::crc32c_combine(self.crc, next.crc, next_len as usize);
        Self { chain: next.chain, crc }
    }
}

impl ResumedContent {
    /// Returns the hasher after the first `blocks` blocks.
    pub(crate) fn hasher_after(&self, blocks: u64) -> Option<Sha256> {
        match usize::try_from(blocks).ok()?.checked_sub(1) {
            None => Some(Sha256::resumable()),
            Some(last) => {
                Sha256::resume(self.entries.get(last)?.chain, blocks * u64::from(self.block_size))
            }
        }
    }

    /// Returns the length and the digest of the content, for the sender, and the hasher at its end.
    pub(crate) fn have(&self) -> Option<(ResumePoint, Sha256)> {
        let blocks = self.entries.len() as u64;
        let hasher = self.hasher_after(blocks)?;
        Some((
            ResumePoint {
                bytes: blocks * u64::from(self.block_size),
                prefix: Digest(hasher.digest()),
            },
            hasher,
        ))
    }
}

pub(crate) fn encode_header(about: &JournalHeader) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    put(&mut out, &[&about.key.0, &about.size.unwrap_or(UNKNOWN), &about.block_size]);
    let checksum = checksum(&[&out]);
    out.extend_from_slice(&checksum);
    out
}

pub(crate) fn encode_record(
    about: &JournalHeader,
    first: u64,
    entries: &[JournalEntry],
) -> Vec<u8> {
    let mut out = Vec::with_capacity(RECORD + entries.len() * ENTRY + CHECKSUM);
    put(&mut out, &[&first, &(entries.len() as u32)]);
    for entry in entries {
        put(&mut out, &[&entry.chain.0, &entry.crc]);
    }
    let checksum = checksum(&[&about.key.0, &out]);
    out.extend_from_slice(&checksum);
    out
}

/// Decodes a journal. Returns its blocks and the end of the last valid record, or `None` if it
/// belongs to other content.
///
/// A record can begin before the end of the previous ones, because a resumed transfer drops the
/// blocks behind the last checkpoint. It then replaces the blocks from there on.
pub(crate) fn decode(bytes: &[u8], about: &JournalHeader) -> Option<(Vec<JournalEntry>, usize)> {
    let (header, mut rest) = bytes.split_at_checked(HEADER)?;
    // The source can have grown since.
    let size =
        Some(u64::from_le_bytes(*header[24..].first_chunk()?)).filter(|size| *size != UNKNOWN);
    let size = size.min(about.size);
    if header != encode_header(&JournalHeader { size, ..*about }) {
        return None;
    }
    let mut entries: Vec<JournalEntry> = Vec::new();
    while let Ok((first, new, after)) = decode_record(rest, about) {
        let Some(kept) = usize::try_from(first).ok().filter(|&first| first <= entries.len()) else {
            break;
        };
        entries.truncate(kept);
        entries.extend(new);
        rest = after;
    }
    Some((entries, bytes.len() - rest.len()))
}

fn decode_record<'a>(
    bytes: &'a [u8],
    about: &JournalHeader,
) -> Result<(u64, Vec<JournalEntry>, &'a [u8]), Malformed> {
    let mut r = BodyReader(bytes);
    let first = r.u64()?;
    let mut entries = Vec::new();
    for _ in 0..r.u32()? {
        entries.push(JournalEntry { chain: HashState(r.array()?), crc: r.u32()? });
    }

    let record = &bytes[..bytes.len() - r.0.len()];
    if r.array()? != checksum(&[&about.key.0, record]) {
        return Err(Malformed("the record is damaged"));
    }
    Ok((first, entries, r.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use octopii_vfs::{OpenMode, RealVfs, Vfs};

    const BLOCK: u32 = 1 << 20;

    fn about() -> JournalHeader {
        JournalHeader { key: ResumeKey([7; 16]), size: Some(100 << 20), block_size: BLOCK }
    }

    fn entries(range: std::ops::Range<u8>) -> Vec<JournalEntry> {
        range.map(|n| JournalEntry { chain: HashState([n; 32]), crc: u32::from(n) }).collect()
    }

    fn file(dir: &tempfile::TempDir) -> FileHandle {
        RealVfs.open(&dir.path().join("j"), OpenMode::CreateNew).unwrap()
    }

    #[test]
    fn what_was_appended_is_taken_over_up_to_a_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let file = file(&dir);
        let mut journal = Journal::begin(about(), FileHandle::clone(&file)).unwrap();
        journal.append(&entries(0..3)).unwrap();
        let nothing = Journal::resume(about(), FileHandle::clone(&file), u64::MAX).unwrap();
        assert!(nothing.is_none(), "less than a checkpoint");
        journal.append(&entries(3..10)).unwrap();
        let again = |stored| Journal::resume(about(), FileHandle::clone(&file), stored).unwrap();
        let (mut journal, prefix) = again(u64::MAX).unwrap();
        assert_eq!((journal.bytes(), prefix.entries), (8 << 20, entries(0..8)));
        assert_eq!(again(5 << 20).unwrap().1.entries, entries(0..4), "the file is shorter");
        // New blocks follow the resumed ones.
        journal.append(&entries(20..24)).unwrap();
        let expected = [entries(0..8), entries(20..24)].concat();
        assert_eq!(again(u64::MAX).unwrap().1.entries, expected);
        let other = JournalHeader { key: ResumeKey([8; 16]), ..about() };
        assert!(Journal::resume(other, FileHandle::clone(&file), u64::MAX).unwrap().is_none());
        let other = JournalHeader { size: Some(1), ..about() };
        assert!(Journal::resume(other, FileHandle::clone(&file), u64::MAX).unwrap().is_none());
    }

    #[test]
    fn a_flipped_or_cut_journal_ends_before_the_damage() {
        let good = [
            encode_header(&about()),
            encode_record(&about(), 0, &entries(0..2)),
            encode_record(&about(), 2, &entries(2..4)),
        ]
        .concat();
        let second = HEADER + RECORD + 2 * ENTRY + CHECKSUM;
        let expect = |bytes: &[u8], damaged_at: usize| match damaged_at {
            at if at < HEADER => assert!(decode(bytes, &about()).is_none(), "{at}"),
            at if at < second => {
                assert_eq!(decode(bytes, &about()), Some((vec![], HEADER)), "{at}");
            }
            at if at < good.len() => {
                assert_eq!(decode(bytes, &about()), Some((entries(0..2), second)), "{at}");
            }
            _ => assert_eq!(decode(bytes, &about()), Some((entries(0..4), good.len()))),
        };
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 4;
            expect(&bad, at);
            expect(&good[..at], at);
        }
        expect(&good, good.len());
        // A record must not leave a gap.
        let gap = [encode_header(&about()), encode_record(&about(), 1, &entries(0..1))].concat();
        assert_eq!(decode(&gap, &about()), Some((vec![], HEADER)));
        // A count of 4 billion blocks must not reserve memory.
        let mut lie = encode_header(&about());
        lie.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]);
        assert_eq!(decode(&lie, &about()), Some((vec![], HEADER)));
    }
}
