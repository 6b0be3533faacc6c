//! Signatures: the hashes of the pieces of an older version. The sender requests them, and the
//! receiver answers.
//!
//! Both sides cut their version into pieces whose ends depend only on the content nearby. A piece
//! without changes therefore has the same hash in both versions, also at another offset.

use std::ops::Range;

use fastcdc::v2020::FastCDC;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::protocol::blocks::zero_pages::is_zero;
use crate::protocol::framing::{BodyReader, Malformed, message, put_varint};
use crate::protocol::tags::{MAX_RANGES, MAX_SIGNED_PIECES, Tag};

/// Maximum number of bytes in the ranges of one request.
const MAX_SIGNED_BYTES: u64 = 64 << 20;

/// Length of a hash in bytes. A match also needs the same length, and the digest of its block
/// decides.
const HASH_LEN: usize = 6;

/// Average length of pieces, as a power of two. A piece has between a quarter and four times that
/// length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PieceSize(u8);

impl PieceSize {
    pub(crate) const FINE: Self = Self(8);
    pub(crate) const MEDIUM: Self = Self(12);
    pub(crate) const COARSE: Self = Self(16);
    const LARGEST: Self = Self(19);

    /// Returns the size for the first pass over a file. Larger pieces keep the list of a large file
    /// short.
    pub(crate) fn for_file(len: u64) -> Self {
        Self(
            Self::COARSE.0
                + u8::from(len > 1 << 30)
                + u8::from(len > 4 << 30)
                + u8::from(len > 8 << 30),
        )
    }

    pub(crate) fn average(self) -> u64 {
        1 << self.0
    }

    fn shortest(self) -> u64 {
        self.average() / 4
    }

    /// Returns the minimum and the "average" for FastCDC. It does not read the bytes below the
    /// minimum, so large pieces get a high one, and end soon after it.
    fn cutting(self) -> [u64; 2] {
        if self.0 >= Self::COARSE.0 {
            [self.average() / 4 * 3, self.average() / 2]
        } else {
            [self.shortest(), self.average()]
        }
    }

    fn longest(self) -> u64 {
        self.average() * 4
    }
}

/// A piece, without its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) at: u64,
    pub(crate) len: u32,
    /// `None` if the piece contains only zeroes.
    pub(crate) hash: Option<u64>,
}

impl Piece {
    /// Hashes a piece. The hash is not linear: with a CRC, all records that end in their own CRC
    /// would be equal.
    pub(crate) fn of(at: u64, content: &[u8], seed: u64) -> Self {
        let hash = || xxh3_64_with_seed(content, seed) & ((1 << (8 * HASH_LEN)) - 1);
        Self { at, len: content.len() as u32, hash: (!is_zero(content)).then(hash) }
    }
}

/// Cuts a stream of bytes into pieces. Holds at most twice the longest piece.
#[derive(Debug)]
pub(crate) struct PieceCutter {
    size: PieceSize,
    /// Offset of `rest`.
    at: u64,
    rest: Vec<u8>,
}

impl PieceCutter {
    /// Starts with the first piece at `at`.
    pub(crate) fn new(size: PieceSize, at: u64) -> Self {
        Self { size, at, rest: Vec::new() }
    }

    /// Returns the end of the pieces so far.
    pub(crate) fn at(&self) -> u64 {
        self.at
    }

    /// Returns whether the next bytes are those at this offset, for pieces of this size.
    pub(crate) fn continues(&self, size: PieceSize, at: u64) -> bool {
        (self.size, self.at + self.rest.len() as u64) == (size, at)
    }

    /// Calls `found` with offset and content of each piece that these bytes complete.
    pub(crate) fn push(&mut self, mut bytes: &[u8], mut found: impl FnMut(u64, &[u8])) {
        let longest = self.size.longest() as usize;
        let mut rest = std::mem::take(&mut self.rest);
        // Only the pieces that begin in earlier bytes need a copy.
        let earlier = rest.len();
        if earlier > 0 {
            rest.extend_from_slice(&bytes[..bytes.len().min(longest)]);
            let end = self.cut(&rest, longest, &mut found);
            if end < earlier {
                rest.drain(..end);
                bytes = &[];
            } else {
                rest.clear();
                bytes = &bytes[end - earlier..];
            }
        }
        rest.extend_from_slice(&bytes[self.cut(bytes, longest, found)..]);
        self.rest = rest;
    }

    /// Calls `found` for the last pieces, at the end of the stream.
    pub(crate) fn finish(&mut self, found: impl FnMut(u64, &[u8])) {
        let rest = std::mem::take(&mut self.rest);
        self.cut(&rest, 1, found);
    }

    /// Cuts as long as `needed` bytes are left, and returns the length of the pieces. With fewer
    /// bytes than the longest piece, the end is not final.
    fn cut(&mut self, bytes: &[u8], needed: usize, mut found: impl FnMut(u64, &[u8])) -> usize {
        let [minimum, average] = self.size.cutting().map(|len| len as usize);
        let mut ends = FastCDC::new(bytes, minimum, average, self.size.longest() as usize);
        let mut end = 0;
        while bytes.len() - end >= needed
            && let Some(piece) = ends.next()
        {
            end = piece.offset + piece.length;
            found(self.at + piece.offset as u64, &bytes[piece.offset..end]);
        }
        self.at += end as u64;
        end
    }
}

/// A request for the signatures of some ranges of the older version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SignRequest {
    /// Seed of the hashes. It is random, so a false match does not repeat in the next transfer.
    pub(crate) seed: u64,
    pub(crate) size: PieceSize,
    /// Whether the receiver holds back the last pieces, until an open request continues the last
    /// range.
    pub(crate) is_open: bool,
    /// In ascending order, not empty, and without overlaps.
    pub(crate) ranges: Vec<Range<u64>>,
}

impl SignRequest {
    /// Creates a request for any ranges. Omits their bytes behind the older version, and beyond the
    /// limits.
    pub(crate) fn new(
        seed: u64,
        size: PieceSize,
        mut wanted: Vec<Range<u64>>,
        older_len: u64,
    ) -> Self {
        wanted.iter_mut().for_each(|range| range.end = range.end.min(older_len));
        wanted.retain(|range| !range.is_empty());
        wanted.sort_by_key(|range| range.start);
        let mut ranges = Vec::<Range<u64>>::new();
        let mut room = max_bytes(size);
        for range in wanted {
            let start = ranges.last().map_or(0, |last| last.end).max(range.start);
            let len = range.end.saturating_sub(start).min(room);
            room -= len;
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end += len,
                _ if len > 0 => ranges.push(start..start + len),
                _ => {}
            }
        }
        ranges.truncate(MAX_RANGES);
        Self { seed, size, is_open: false, ranges }
    }

    /// Returns the maximum number of pieces in the answer.
    pub(crate) fn max_pieces(&self) -> usize {
        let held_back = if self.is_open { self.size.longest() } else { 0 };
        let bytes =
            self.ranges.iter().map(|range| range.end - range.start).sum::<u64>() + held_back;
        (bytes / self.size.shortest()) as usize + self.ranges.len()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        message(Tag::Sign, |out| {
            out.extend_from_slice(&self.seed.to_le_bytes());
            out.extend([self.size.0, self.is_open.into()]);
            let mut end = 0;
            for range in &self.ranges {
                put_varint(out, range.start - end);
                put_varint(out, range.end - range.start);
                end = range.end;
            }
        })
    }

    pub(crate) fn decode(body: &[u8], older_len: u64) -> Result<Self, Malformed> {
        let mut r = BodyReader(body);
        let seed = r.u64()?;
        let size = PieceSize(r.u8()?);
        let flags = r.u8()?;
        if !(PieceSize::FINE.0..=PieceSize::LARGEST.0).contains(&size.0) || flags > 1 {
            return Err(Malformed(
                "a request for the checksums of a delta transfer has an unknown piece size or flag",
            ));
        }
        let mut ranges = Vec::new();
        let mut end = 0;
        let mut bytes = 0;
        while !r.0.is_empty() {
            let start = advance(end, r.varint()?, older_len)?;
            end = advance(start, r.varint()?, older_len)?;
            bytes += end - start;
            if start == end || ranges.len() == MAX_RANGES || bytes > max_bytes(size) {
                return Err(Malformed(
                    "a request for the checksums of a delta transfer has an empty range, or is too \
                     large",
                ));
            }
            ranges.push(start..end);
        }
        Ok(Self { seed, size, is_open: flags == 1, ranges })
    }
}

fn max_bytes(size: PieceSize) -> u64 {
    MAX_SIGNED_BYTES.min(MAX_SIGNED_PIECES as u64 * size.shortest())
}

fn advance(at: u64, len: u64, older_len: u64) -> Result<u64, Malformed> {
    at.checked_add(len)
        .filter(|end| *end <= older_len)
        .ok_or(Malformed("a range leaves the older version"))
}

/// Encodes the answer to a request. The pieces are in ascending order. It omits those with only
/// zeroes.
pub(crate) fn signatures(pieces: &[Piece]) -> Vec<u8> {
    message(Tag::Signatures, |out| {
        let mut end = 0;
        for piece in pieces {
            let Some(hash) = piece.hash else { continue };
            if piece.at > end {
                put_varint(out, (piece.at - end) << 1 | 1);
            }
            put_varint(out, u64::from(piece.len) << 1);
            out.extend_from_slice(&hash.to_le_bytes()[..HASH_LEN]);
            end = piece.at + u64::from(piece.len);
        }
    })
}

/// Decodes an answer with at most `most` pieces.
pub(crate) fn decode_signatures(
    body: &[u8],
    most: usize,
    older_len: u64,
) -> Result<Vec<Piece>, Malformed> {
    let mut r = BodyReader(body);
    let mut pieces = Vec::new();
    let mut end = 0;
    while !r.0.is_empty() {
        let at = end;
        let entry = r.varint()?;
        let len = entry >> 1;
        end = advance(at, len, older_len)?;
        if entry & 1 == 1 {
            continue;
        }
        if !(1..=PieceSize::LARGEST.longest()).contains(&len) || pieces.len() == most {
            return Err(Malformed(
                "the checksums of a delta transfer cover too many pieces, or a length that is out \
                 of range",
            ));
        }
        let mut hash = [0; 8];
        hash[..HASH_LEN].copy_from_slice(r.take(HASH_LEN)?);
        pieces.push(Piece { at, len: len as u32, hash: Some(u64::from_le_bytes(hash)) });
    }
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::framing::HEADER_LEN;

    fn cut(content: &[u8], size: PieceSize, step: usize) -> Vec<(u32, Option<u64>)> {
        let (mut cutter, mut pieces) = (PieceCutter::new(size, 0), Vec::new());
        let mut found = |at, bytes: &[u8]| pieces.push(Piece::of(at, bytes, 7));
        content.chunks(step).for_each(|bytes| cutter.push(bytes, &mut found));
        cutter.finish(found);
        assert_eq!(pieces.iter().map(|piece| piece.len as usize).sum::<usize>(), content.len());
        pieces.iter().map(|piece| (piece.len, piece.hash)).collect()
    }

    /// The sender and the receiver read in different steps. Their pieces must be equal.
    #[test]
    fn pieces_depend_only_on_the_content() {
        let mut state = 1_u64;
        let mut next = || {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (state >> 56) as u8
        };
        let content: Vec<u8> = (0..2_000_000).map(|_| next()).collect();
        for size in [PieceSize::FINE, PieceSize::MEDIUM, PieceSize::COARSE] {
            let pieces = cut(&content, size, 1 << 20);
            for step in [333, 1_024, 1_025, 16_383, 100_000, 262_144, content.len()] {
                assert_eq!(cut(&content, size, step), pieces, "{step}");
            }
            let shifted = cut(&[&[7; 1000], &content[..]].concat(), size, 1 << 20);
            assert_eq!(shifted[shifted.len() - 15..], pieces[pieces.len() - 15..]);
        }
        // FastCDC does not document a minimum above its average.
        let coarse = cut(&content, PieceSize::COARSE, 1 << 20);
        assert!(coarse[..coarse.len() - 1].iter().all(|(len, _)| *len >= 48 << 10));
        assert!((27..=34).contains(&coarse.len()), "{}", coarse.len());
        assert_eq!(
            cut(&content, PieceSize::LARGEST, 1 << 20),
            cut(&content, PieceSize::LARGEST, 99_999)
        );
        assert_eq!(
            cut(&[0; 300_000], PieceSize::COARSE, 1 << 20),
            [(262_144, None), (37_856, None)]
        );
        assert!(cut(b"", PieceSize::FINE, 1).is_empty());
    }

    #[test]
    fn requests_stay_within_the_limits_of_the_receiver() {
        let request =
            SignRequest::new(1, PieceSize::FINE, vec![90..200, 5..20, 7..9, 10..30, 40..40], 100);
        assert_eq!(request.ranges, [5..30, 90..100]);
        assert!(SignRequest::decode(&request.encode()[HEADER_LEN..], 99).is_err());
        let many = (0..10_000).map(|n| n * 10..n * 10 + 5).collect();
        for ranges in [request.ranges, many, vec![0..1 << 40, 1 << 41..1 << 42]] {
            let mut request = SignRequest::new(1, PieceSize::FINE, ranges, 1 << 50);
            assert_eq!(
                SignRequest::decode(&request.encode()[HEADER_LEN..], 1 << 50),
                Ok(request.clone())
            );
            request.ranges.push(1 << 45..(1 << 45) + (17 << 20));
            assert!(SignRequest::decode(&request.encode()[HEADER_LEN..], 1 << 50).is_err());
        }
    }

    #[test]
    fn hostile_signatures_are_refused() {
        let piece = |at, len| Piece { at, len, hash: Some(5) };
        let decode = |pieces: &[Piece], most, len| {
            decode_signatures(&signatures(pieces)[HEADER_LEN..], most, len)
        };
        let pieces = [piece(9, 100), piece(109, 1), piece(5000, 2 << 20)];
        assert_eq!(decode(&pieces, 3, 5000 + (2 << 20)), Ok(pieces.to_vec()));
        assert!(decode(&pieces, 2, u64::MAX).is_err());
        assert!(decode(&pieces, 3, 4999 + (2 << 20)).is_err());
        for len in [0, (2 << 20) + 1, u32::MAX] {
            assert!(decode(&[piece(9, len)], 1, u64::MAX).is_err(), "{len}");
        }
    }
}
