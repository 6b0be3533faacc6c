//! Records: the operations in the body of a frame.

use super::segment::{FIRST_VERSION, REMOVAL_VERSION};
use super::{u32_at, u64_at};

/// Length of a record header in bytes. The payload follows.
pub(crate) const HEADER_LEN: usize = 24;

/// Operation of a record on its topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// Appends an entry at `index`. The payload is the entry.
    Append = 1,
    /// Removes the entries from `index` on. No payload.
    Truncate = 2,
    /// Removes the entries before `index`. No payload.
    Purge = 3,
    /// Sets a metadata value. `index` is the length of the key; the payload is the key and the
    /// value.
    Metadata = 4,
    /// Creates a topic. The payload is its name.
    Define = 5,
    /// States the bounds of a topic; only in checkpoints. `index` is the first entry. The payload
    /// is the next index, 8 bytes.
    Bounds = 6,
    /// Moves a cursor to `index`: the entries before it are acknowledged. The payload is the
    /// cursor's name. [`CURSOR_REMOVED`] removes the cursor.
    Cursor = 7,
    /// Copies the entry at `index` from an older segment, so that the older segment can be removed.
    Relocate = 8,
    /// Removes the topic with all its content. No payload. Only in segments of version 2.
    Remove = 9,
}

impl RecordKind {
    /// Returns the first format version that has this record.
    pub(crate) fn version(self) -> u32 {
        if self == Self::Remove { REMOVAL_VERSION } else { FIRST_VERSION }
    }

    /// Returns whether the record can make entries obsolete.
    pub(crate) fn removes_entries(self) -> bool {
        matches!(self, Self::Purge | Self::Truncate | Self::Remove)
    }
}

/// Index of a [`RecordKind::Cursor`] that removes the cursor.
pub(crate) const CURSOR_REMOVED: u64 = u64::MAX;

/// Header of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) kind: RecordKind,
    pub(crate) topic: u32,
    pub(crate) index: u64,
    /// Length of the payload in bytes.
    pub(crate) len: u32,
}

impl RecordHeader {
    /// Encodes the header. `payload_crc` is the CRC32C of the payload, `salt` that of the segment.
    pub(crate) fn encode(&self, payload_crc: u32, salt: u64) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[0] = self.kind as u8;
        out[4..8].copy_from_slice(&self.topic.to_le_bytes());
        out[8..16].copy_from_slice(&self.index.to_le_bytes());
        out[16..20].copy_from_slice(&self.len.to_le_bytes());
        let crc = checksum(payload_crc, &out, salt);
        out[20..24].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the header at the start of `bytes`, without verifying its checksum.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..HEADER_LEN)?;
        let kind = match bytes[0] {
            1 => RecordKind::Append,
            2 => RecordKind::Truncate,
            3 => RecordKind::Purge,
            4 => RecordKind::Metadata,
            5 => RecordKind::Define,
            6 => RecordKind::Bounds,
            7 => RecordKind::Cursor,
            8 => RecordKind::Relocate,
            9 => RecordKind::Remove,
            _ => return None,
        };
        Some(Self {
            kind,
            topic: u32_at(bytes, 4),
            index: u64_at(bytes, 8),
            len: u32_at(bytes, 16),
        })
    }
}

/// Returns whether `record`, a header with its payload, matches its checksum.
pub(crate) fn is_intact(record: &[u8], salt: u64) -> bool {
    record.len() >= HEADER_LEN
        && checksum(crc32c::crc32c(&record[HEADER_LEN..]), record, salt) == u32_at(record, 20)
}

// The payload comes first: writers hash it before they know the index and the segment.
fn checksum(payload_crc: u32, header: &[u8], salt: u64) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(payload_crc, &header[..20]), &salt.to_le_bytes())
}

/// Returns whether `body` consists of valid records, with headers that match `records_crc`.
pub(crate) fn is_body_intact(body: &[u8], records_crc: u32, salt: u64) -> bool {
    let mut crc = 0;
    let intact = split(body).all(|item| {
        item.is_some_and(|(header, at, _)| {
            let record = &body[at..at + HEADER_LEN + header.len as usize];
            crc = crc32c::crc32c_append(crc, &record[..HEADER_LEN]);
            is_intact(record, salt)
        })
    });
    intact && crc == records_crc
}

/// Splits a frame body into records: header, offset in the body and payload.
pub(crate) fn split(body: &[u8]) -> RecordIter<'_> {
    RecordIter { body, at: 0 }
}

/// Iterator over the records of a frame body. A `None` item means that the rest of the body is
/// malformed.
pub(crate) struct RecordIter<'a> {
    body: &'a [u8],
    at: usize,
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = Option<(RecordHeader, usize, &'a [u8])>;

    fn next(&mut self) -> Option<Self::Item> {
        let rest = &self.body[self.at..];
        if rest.is_empty() {
            return None;
        }
        let at = self.at;
        let parsed = RecordHeader::decode(rest).and_then(|header| {
            let end = HEADER_LEN.checked_add(header.len as usize)?;
            Some((header, at, rest.get(HEADER_LEN..end)?))
        });
        self.at = match parsed {
            Some((_, _, payload)) => at + HEADER_LEN + payload.len(),
            None => self.body.len(),
        };
        Some(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: RecordHeader =
        RecordHeader { kind: RecordKind::Append, topic: 3, index: 9, len: 5 };

    fn record(salt: u64) -> Vec<u8> {
        let mut record = HEADER.encode(crc32c::crc32c(b"entry"), salt).to_vec();
        record.extend(b"entry");
        record
    }

    #[test]
    fn record_is_valid_only_in_its_segment() {
        assert!(is_intact(&record(1), 1));
        assert!(!is_intact(&record(1), 2));
        assert!(!is_intact(&record(1)[..28], 1));
        assert!(!is_intact(&[], 1));
        for bit in 0..record(1).len() * 8 {
            let mut flipped = record(1);
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_intact(&flipped, 1), "bit {bit}");
        }
    }

    #[test]
    fn body_splits_into_records_up_to_an_invalid_one() {
        let mut body = [record(1), record(1)].concat();
        let offsets: Vec<_> =
            split(&body).map(|item| item.map(|(h, at, payload)| (h, at, payload.len()))).collect();
        assert_eq!(offsets, [Some((HEADER, 0, 5)), Some((HEADER, 29, 5))]);
        body.pop();
        assert_eq!(split(&body).map(|item| item.is_some()).collect::<Vec<_>>(), [true, false]);
        body[0] = 77;
        assert_eq!(split(&body).map(|item| item.is_some()).collect::<Vec<_>>(), [false]);
    }

    #[test]
    fn any_flipped_bit_invalidates_a_body() {
        let body = [record(1), record(1)].concat();
        let crc = crc32c::crc32c(&[&body[..24], &body[29..53]].concat());
        assert!(is_body_intact(&body, crc, 1));
        assert!(!is_body_intact(&body, crc, 2));
        assert!(!is_body_intact(&body[..29], crc, 1));
        assert!(is_body_intact(&[], 0, 1));
        for bit in 0..body.len() * 8 {
            let mut flipped = body.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_body_intact(&flipped, crc, 1), "bit {bit}");
        }
    }

    #[test]
    fn bytes_of_version_1_are_stable() {
        let mut expected = vec![1, 0, 0, 0, 3, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0];
        expected.extend([0x8, 0xab, 0x8e, 0xcf]);
        assert_eq!(record(1)[..24], expected);
    }
}
