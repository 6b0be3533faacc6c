//! Segment files: their names and their header.

use super::{PAGE, u32_at, u64_at};

const MAGIC: &[u8; 8] = b"OCTOPWAL";
/// Replaces the magic of a header in a file with obsolete content.
const UNUSED: &[u8; 8] = b"OCTOPNEW";
/// Header flag.
const REUSED: u32 = 1;
/// Format version of a new log.
pub(crate) const FIRST_VERSION: u32 = 1;
/// Format version from the first removal of a topic on. A reader of version 1 would take that
/// record for an interrupted write, and cut the log off there.
pub(crate) const REMOVAL_VERSION: u32 = 2;
pub(crate) const LATEST_VERSION: u32 = REMOVAL_VERSION;
const SPARE: &str = ".spare";
/// No real log reaches this limit. It prevents overflows.
const MAX_SEQUENCE: u64 = u64::MAX >> 1;
/// Length of the used part of the header in bytes.
const HEADER_LEN: usize = 52;
/// Offset of a second copy of the header in the page, in another sector. Without the salt in the
/// header, no other checksum of the segment can be verified.
const COPY_OFFSET: usize = 2048;

/// Header of a segment, stored in its first page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// Format version. It is never lower than that of the predecessor.
    pub(crate) version: u32,
    /// Position of the segment in the log, starting at 1. The file name contains it.
    pub(crate) sequence: u64,
    /// Included in all checksums of the segment.
    pub(crate) salt: u64,
    /// Number of the first frame in the segment.
    pub(crate) first_frame: u64,
    /// End of the frames in segment `sequence - 1`, in bytes. All of them were synced before this
    /// header was written.
    pub(crate) predecessor_end: u64,
    /// Whether the file was another segment before. If so, old bytes follow the last frame instead
    /// of zeroes.
    pub(crate) reused: bool,
}

/// Result of decoding the first page of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadHeader {
    Valid(SegmentHeader),
    /// A valid header of a later format version.
    Unsupported(u32),
    /// A former segment file, prepared for reuse.
    Unused,
    Invalid,
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut page = vec![0; PAGE as usize];
        page[0..8].copy_from_slice(MAGIC);
        page[8..12].copy_from_slice(&self.version.to_le_bytes());
        page[12..16].copy_from_slice(&u32::from(self.reused).to_le_bytes());
        page[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        page[24..32].copy_from_slice(&self.salt.to_le_bytes());
        page[32..40].copy_from_slice(&self.first_frame.to_le_bytes());
        page[40..48].copy_from_slice(&self.predecessor_end.to_le_bytes());
        let crc = crc32c::crc32c(&page[..48]);
        page[48..52].copy_from_slice(&crc.to_le_bytes());
        page.copy_within(..HEADER_LEN, COPY_OFFSET);
        page
    }

    /// Decodes the header from the first page of a file, which may be incomplete.
    pub(crate) fn decode(page: &[u8]) -> ReadHeader {
        let one =
            |at: usize| page.get(at..at + HEADER_LEN).map_or(ReadHeader::Invalid, Self::decode_one);
        match one(0) {
            ReadHeader::Invalid => one(COPY_OFFSET),
            header => header,
        }
    }

    fn decode_one(bytes: &[u8]) -> ReadHeader {
        if bytes.starts_with(UNUSED) && bytes[8..].iter().all(|b| *b == 0) {
            return ReadHeader::Unused;
        }
        if &bytes[0..8] != MAGIC || crc32c::crc32c(&bytes[..48]) != u32_at(bytes, 48) {
            return ReadHeader::Invalid;
        }
        match u32_at(bytes, 8) {
            version @ FIRST_VERSION..=LATEST_VERSION => ReadHeader::Valid(Self {
                version,
                sequence: u64_at(bytes, 16),
                salt: u64_at(bytes, 24),
                first_frame: u64_at(bytes, 32),
                predecessor_end: u64_at(bytes, 40),
                reused: u32_at(bytes, 12) & REUSED != 0,
            }),
            other => ReadHeader::Unsupported(other),
        }
    }
}

/// Returns the first page of a file that is prepared for reuse but is not a segment yet.
pub(crate) fn unused_page() -> Vec<u8> {
    let mut page = vec![0; PAGE as usize];
    page[0..8].copy_from_slice(UNUSED);
    page.copy_within(..HEADER_LEN, COPY_OFFSET);
    page
}

/// Returns the name of a segment file, such as `0000000000000001.wal`. The sequence is hexadecimal,
/// so that names sort in order.
pub(crate) fn file_name(sequence: u64) -> String {
    format!("{sequence:016x}.wal")
}

/// Returns the name of a spare file, such as `0000000000000001.spare`. A spare is an obsolete
/// segment file kept for reuse.
pub(crate) fn spare_name(sequence: u64) -> String {
    format!("{sequence:016x}{SPARE}")
}

/// Returns whether this is the name of a spare file.
pub(crate) fn is_spare(name: &std::ffi::OsStr) -> bool {
    parse(name, SPARE).is_some()
}

/// Returns the sequence in the name of a segment file, or `None` for other names.
pub(crate) fn parse_file_name(name: &std::ffi::OsStr) -> Option<u64> {
    parse(name, ".wal")
}

fn parse(name: &std::ffi::OsStr, suffix: &str) -> Option<u64> {
    let hex = name.to_str()?.strip_suffix(suffix)?;
    let lower = hex.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    (hex.len() == 16 && lower)
        .then(|| u64::from_str_radix(hex, 16).ok())
        .flatten()
        .filter(|s| (1..=MAX_SEQUENCE).contains(s))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: SegmentHeader = SegmentHeader {
        version: 1,
        sequence: 2,
        salt: 0x1122_3344_5566_7788,
        first_frame: 10,
        predecessor_end: 8192,
        reused: false,
    };

    #[test]
    fn header_copy_replaces_an_invalid_header() {
        let page = HEADER.encode();
        assert_eq!(SegmentHeader::decode(&page), ReadHeader::Valid(HEADER));
        for bit in 0..HEADER_LEN * 8 {
            let mut flipped = page.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                SegmentHeader::decode(&flipped[..COPY_OFFSET]),
                ReadHeader::Invalid,
                "bit {bit}"
            );
            assert_eq!(SegmentHeader::decode(&flipped), ReadHeader::Valid(HEADER), "bit {bit}");
            flipped[COPY_OFFSET + bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&flipped), ReadHeader::Invalid, "bit {bit}, twice");
        }
        assert_eq!(SegmentHeader::decode(&page[..51]), ReadHeader::Invalid);
        assert_eq!(SegmentHeader::decode(&[]), ReadHeader::Invalid);
    }

    #[test]
    fn unused_page_is_neither_a_header_nor_damage() {
        let page = unused_page();
        assert_eq!(SegmentHeader::decode(&page), ReadHeader::Unused);
        for bit in 0..HEADER_LEN * 8 {
            let mut flipped = page.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                SegmentHeader::decode(&flipped[..COPY_OFFSET]),
                ReadHeader::Invalid,
                "bit {bit}"
            );
            assert_eq!(SegmentHeader::decode(&flipped), ReadHeader::Unused, "bit {bit}");
        }
        let reused = SegmentHeader { reused: true, ..HEADER };
        assert_eq!(SegmentHeader::decode(&reused.encode()), ReadHeader::Valid(reused));
        assert_eq!(reused.encode()[12..16], [1, 0, 0, 0]);
        assert!(is_spare(spare_name(9).as_ref()) && !is_spare(file_name(9).as_ref()));
        assert_eq!(parse_file_name(spare_name(9).as_ref()), None);
    }

    #[test]
    fn bytes_of_version_1_are_stable() {
        let page = HEADER.encode();
        assert_eq!(page.len() as u64, PAGE);
        assert_eq!(&page[..16], b"OCTOPWAL\x01\0\0\0\0\0\0\0");
        assert_eq!(
            page[16..32],
            [2, 0, 0, 0, 0, 0, 0, 0, 0x88, 0x77, 0x66, 0x55, 0x44, 0x33, 0x22, 0x11]
        );
        assert_eq!(page[32..48], [10, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0, 0, 0, 0, 0]);
        assert_eq!(page[48..52], [0xdd, 0x2f, 0x22, 0xf0]);
        assert!(page[52..2048].iter().chain(&page[2100..]).all(|b| *b == 0));
        assert_eq!(page[2048..2100], page[..52]);
    }

    #[test]
    fn only_canonical_file_names_are_segments() {
        assert_eq!(file_name(0x1f), "000000000000001f.wal");
        assert_eq!(parse_file_name("000000000000001f.wal".as_ref()), Some(0x1f));
        for name in [
            "000000000000001F.wal",
            "1f.wal",
            "0000000000000000.wal",
            "ffffffffffffffff.wal",
            "lock",
            "000000000000001f.wal~",
        ] {
            assert_eq!(parse_file_name(name.as_ref()), None, "{name}");
        }
    }
}
