//! The list of pieces and the references of version 0.1.0. This version only answers such senders.

use crate::protocol::blocks::difference::{BlockPart, PartSource};
use crate::protocol::framing::{BodyReader, Malformed, message};
use crate::protocol::tags::{MAX_BLOCK, PART, Tag};

/// Maximum number of pieces in the list of a file.
pub(crate) const MAX_PIECES: usize = 1 << 19;

/// Length of a file that a list of pieces covers, unless its pieces are unusually short.
pub(crate) const COVERED: u64 = MAX_PIECES as u64 * (64 << 10);

/// Offset that stands for a part in the message.
const IN_MESSAGE: u64 = u64::MAX;

/// Returns the entry of a piece in the list: the CRC-32C of each half, and the length.
pub(crate) fn entry(piece: &[u8]) -> [u32; 3] {
    let (first, second) = piece.split_at(piece.len() / 2);
    [crc32c::crc32c(first), crc32c::crc32c(second), piece.len() as u32]
}

/// Encodes the entries of consecutive pieces of the older version. An empty list is the end.
pub(crate) fn pieces(offset: u64, entries: &[[u32; 3]]) -> Vec<u8> {
    message(Tag::Pieces, |out| {
        out.extend_from_slice(&offset.to_le_bytes());
        out.extend(entries.as_flattened().iter().flat_map(|field| field.to_le_bytes()));
    })
}

/// Decodes the parts of a block of `len` bytes, of which the message contains `in_message`.
///
/// All references must be within the older version, which has `older_len` bytes.
pub(crate) fn decode_parts(
    body: &[u8],
    len: u32,
    in_message: usize,
    older_len: u64,
) -> Result<Vec<BlockPart>, Malformed> {
    let mut r = BodyReader(body);
    let mut parts = Vec::with_capacity(body.len() / PART);
    let mut whole = 0;
    let mut sent = 0;
    while !r.0.is_empty() {
        let older = Some(r.u64()?).filter(|&older| older != IN_MESSAGE);
        let part = BlockPart {
            source: older.map_or(PartSource::Literal, PartSource::Older),
            len: r.u32()?,
        };
        let is_within =
            |start: u64| start.checked_add(part.len.into()).is_some_and(|end| end <= older_len);
        if !older.is_none_or(is_within) {
            return Err(Malformed(
                "a delta transfer refers to data outside the receiver's existing file",
            ));
        }
        whole += u64::from(part.len);
        sent += if older.is_none() { u64::from(part.len) } else { 0 };
        if part.len == 0 || whole > u64::from(len.min(MAX_BLOCK)) {
            return Err(Malformed("in a delta transfer, a part of a block is empty or too long"));
        }
        parts.push(part);
    }
    if whole != u64::from(len) || sent != in_message as u64 || sent == whole {
        return Err(Malformed(
            "in a delta transfer, the parts of a block do not add up to its length",
        ));
    }
    Ok(parts)
}
