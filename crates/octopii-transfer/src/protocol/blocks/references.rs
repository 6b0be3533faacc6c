//! References to an older version of a file at the receiver, and the list of its pieces.
//!
//! Both sides cut their version into pieces whose ends depend only on the content nearby. A piece without
//! changes therefore has the same fingerprint in both versions, also at another offset.

use fastcdc::v2020::FastCDC;

use crate::protocol::framing::{Malformed, Reader, message};
use crate::protocol::tags::{MAX_BLOCK, PART, Tag};

/// Sizes of a piece in bytes. On average, a change costs one piece more than its own length, and a list of
/// pieces takes 0.02 % of the file.
const MIN_PIECE: usize = 16 << 10;
const AVERAGE_PIECE: usize = 64 << 10;
const MAX_PIECE: usize = 256 << 10;

/// Maximum number of pieces in the list of a file.
pub(crate) const MAX_PIECES: usize = 1 << 19;

/// Length of a file that a list of pieces covers, unless its pieces are unusually short.
pub(crate) const COVERED: u64 = MAX_PIECES as u64 * AVERAGE_PIECE as u64;

/// A file of this length or less is sent without references.
pub(crate) const WORTHWHILE: u64 = 1 << 20;

/// A piece, without its content. Different pieces are equal only by accident.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Piece {
    /// CRC-32C of the first half of the piece, and of the second half in the upper bits.
    pub(crate) fingerprint: u64,
    pub(crate) len: u32,
}

/// Cuts a stream of bytes into pieces. Holds less than one piece and the latest bytes.
#[derive(Debug, Default)]
pub(crate) struct PieceCutter {
    rest: Vec<u8>,
}

impl PieceCutter {
    /// Returns the pieces that end in these bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Vec<Piece> {
        self.rest.extend_from_slice(bytes);
        self.cut(MAX_PIECE)
    }

    /// Returns the last pieces, at the end of the stream.
    pub(crate) fn finish(&mut self) -> Vec<Piece> {
        self.cut(1)
    }

    /// Cuts as long as `needed` bytes are left. With fewer bytes than the longest piece, the end is not final.
    fn cut(&mut self, needed: usize) -> Vec<Piece> {
        let (mut pieces, mut end) = (Vec::new(), 0);
        let mut ends = FastCDC::new(&self.rest, MIN_PIECE, AVERAGE_PIECE, MAX_PIECE);
        while self.rest.len() - end >= needed
            && let Some(found) = ends.next()
        {
            end = found.offset + found.length;
            let (first, second) = self.rest[found.offset..end].split_at(found.length / 2);
            let [first, second] = [first, second].map(|half| u64::from(crc32c::crc32c(half)));
            pieces.push(Piece { fingerprint: second << 32 | first, len: found.length as u32 });
        }
        self.rest.drain(..end);
        pieces
    }
}

/// Encodes consecutive pieces of the older version. An empty list is the end.
pub(crate) fn pieces(offset: u64, pieces: &[Piece]) -> Vec<u8> {
    message(Tag::Pieces, |out| {
        out.extend_from_slice(&offset.to_le_bytes());
        for piece in pieces {
            out.extend_from_slice(&piece.fingerprint.to_le_bytes());
            out.extend_from_slice(&piece.len.to_le_bytes());
        }
    })
}

/// Decodes a list of pieces and the offset of the first one.
pub(crate) fn decode_pieces(body: &[u8]) -> Result<(u64, Vec<Piece>), Malformed> {
    let mut r = Reader(body);
    let offset = r.u64()?;
    let (mut pieces, mut end) = (Vec::with_capacity(r.0.len() / PART), offset);
    while !r.0.is_empty() {
        let piece = Piece { fingerprint: r.u64()?, len: r.u32()? };
        end = end.checked_add(piece.len.into()).ok_or(Malformed("a piece ends behind every file"))?;
        if !(1..=MAX_PIECE).contains(&(piece.len as usize)) {
            return Err(Malformed("the length of a piece is out of range"));
        }
        pieces.push(piece);
    }
    Ok((offset, pieces))
}

/// A part of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Part {
    /// Offset of the same bytes in the older version. `None` if the message contains them.
    pub(crate) older: Option<u64>,
    pub(crate) len: u32,
}

/// Offset that stands for a part in the message.
const IN_MESSAGE: u64 = u64::MAX;

impl Part {
    /// Adds the next part, if both are one part of the same source.
    pub(crate) fn join(&mut self, next: Self) -> bool {
        let follows = self.older.map(|older| older + u64::from(self.len)) == next.older;
        if follows {
            self.len += next.len;
        }
        follows
    }

    /// Shortens the part to `len` bytes. Returns the rest, if there is one.
    pub(crate) fn split_off(&mut self, len: u32) -> Option<Self> {
        let rest = self.len.checked_sub(len).filter(|rest| *rest > 0)?;
        self.len = len;
        Some(Self { older: self.older.map(|older| older + u64::from(len)), len: rest })
    }
}

pub(crate) fn encode_parts(parts: &[Part]) -> Vec<u8> {
    let mut out = Vec::with_capacity(parts.len() * PART);
    for part in parts {
        out.extend_from_slice(&part.older.unwrap_or(IN_MESSAGE).to_le_bytes());
        out.extend_from_slice(&part.len.to_le_bytes());
    }
    out
}

/// Decodes the parts of a block of `len` bytes, of which the message contains `in_message`.
///
/// All references must be within the older version, which has `older_len` bytes.
pub(crate) fn decode_parts(
    body: &[u8],
    (len, in_message): (u32, usize),
    older_len: u64,
) -> Result<Vec<Part>, Malformed> {
    let (mut r, mut parts) = (Reader(body), Vec::with_capacity(body.len() / PART));
    let (mut whole, mut sent) = (0, 0);
    while !r.0.is_empty() {
        let older = Some(r.u64()?).filter(|&older| older != IN_MESSAGE);
        let part = Part { older, len: r.u32()? };
        let is_within = |start: u64| start.checked_add(part.len.into()).is_some_and(|end| end <= older_len);
        if !part.older.is_none_or(is_within) {
            return Err(Malformed("a reference leads out of the older version"));
        }
        whole += u64::from(part.len);
        sent += if older.is_none() { u64::from(part.len) } else { 0 };
        if part.len == 0 || whole > u64::from(len.min(MAX_BLOCK)) {
            return Err(Malformed("a part of a block is empty or too long"));
        }
        parts.push(part);
    }
    if whole != u64::from(len) || sent != in_message as u64 || sent == whole {
        return Err(Malformed("the parts of a block do not match its length"));
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::framing::HEADER_LEN;

    fn cut(content: &[u8], step: usize) -> Vec<Piece> {
        let mut cutter = PieceCutter::default();
        let mut pieces: Vec<_> = content.chunks(step).flat_map(|bytes| cutter.push(bytes)).collect();
        pieces.extend(cutter.finish());
        assert_eq!(pieces.iter().map(|piece| piece.len as usize).sum::<usize>(), content.len());
        pieces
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
        let pieces = cut(&content, 1 << 20);
        for step in [100_000, 262_144, content.len()] {
            assert_eq!(cut(&content, step), pieces, "{step}");
        }
        let shifted = cut(&[&[7; 1000], &content[..]].concat(), 1 << 20);
        assert_eq!(shifted[shifted.len() - 15..], pieces[pieces.len() - 15..]);
        assert_eq!(cut(&[0; 300_000], 1 << 20).len(), 2);
        assert!(cut(b"", 1).is_empty());
    }

    #[test]
    fn hostile_pieces_are_refused() {
        let piece = Piece { fingerprint: 5, len: MAX_PIECE as u32 };
        let decode = |offset, piece| decode_pieces(&pieces(offset, &[piece; 2])[HEADER_LEN..]);
        assert_eq!(decode(9, piece), Ok((9, vec![piece; 2])));
        assert!(decode(u64::MAX - 300_000, piece).is_err());
        for len in [0, piece.len + 1, u32::MAX] {
            assert!(decode(9, Piece { len, ..piece }).is_err(), "{len}");
        }
    }
}
