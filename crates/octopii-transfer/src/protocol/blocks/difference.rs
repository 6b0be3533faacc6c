//! A block as a difference from an older version, and the repair of such a block.
//!
//! A difference contains offsets, not hashes. Every node with the same older version can therefore
//! decode it.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::protocol::framing::{BodyReader, Malformed, put_varint};
use crate::protocol::tags::{MAX_BLOCK, PAGE};

/// Maximum number of parts in a difference.
pub(crate) const MAX_DIFFERENCE_PARTS: usize = 1 << 14;

/// Place of the bytes of a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartSource {
    /// The message contains them.
    Literal,
    Zeroes,
    /// The older version has them at this offset.
    Older(u64),
}

impl PartSource {
    /// Returns the place of the bytes that are `len` bytes further.
    pub(crate) fn after(self, len: u64) -> Self {
        match self {
            Self::Older(offset) => Self::Older(offset + len),
            other => other,
        }
    }
}

/// A part of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockPart {
    pub(crate) source: PartSource,
    pub(crate) len: u32,
}

/// Appends a part unless it is empty. Extends the last part, if the new one continues it.
pub(crate) fn push_part(parts: &mut Vec<BlockPart>, source: PartSource, len: u32) {
    match parts.last_mut() {
        Some(last) if last.source.after(last.len.into()) == source => last.len += len,
        _ if len > 0 => parts.push(BlockPart { source, len }),
        _ => {}
    }
}

/// A block without the parts that the receiver has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockDifference {
    pub(crate) parts: Vec<BlockPart>,
    /// The literal parts, in order. If they are shorter than these parts, they are one zstd frame.
    pub(crate) literals: Bytes,
}

impl BlockDifference {
    /// Copies the literal parts out of a block, so that the block need not stay in memory.
    pub(crate) fn new(parts: Vec<BlockPart>, mut content: &[u8]) -> Self {
        let mut literals = Vec::with_capacity(literal_len(&parts));
        for part in &parts {
            let bytes;
            (bytes, content) = content.split_at(part.len as usize);
            if part.source == PartSource::Literal {
                literals.extend_from_slice(bytes);
            }
        }
        Self { parts, literals: literals.into() }
    }

    /// Returns the difference of a block from a damaged copy, with the [`page_hashes`] of that
    /// copy.
    pub(crate) fn patch(content: &[u8], damaged: &[u64]) -> Self {
        let mut parts = Vec::new();
        for (n, page) in content.chunks(PAGE).enumerate() {
            let is_intact = damaged.get(n) == Some(&xxh3_64(page));
            let source =
                if is_intact { PartSource::Older((n * PAGE) as u64) } else { PartSource::Literal };
            push_part(&mut parts, source, page.len() as u32);
        }
        Self::new(parts, content)
    }

    /// Returns the length of the block.
    pub(crate) fn len(&self) -> usize {
        self.parts.iter().map(|part| part.len as usize).sum()
    }

    /// Returns the length of the literal parts, uncompressed.
    pub(crate) fn literal_len(&self) -> usize {
        literal_len(&self.parts)
    }

    pub(crate) fn is_compressed(&self) -> bool {
        self.literals.len() < self.literal_len()
    }

    /// Writes the block, which has the length of `out`. `read` fills a buffer from an offset of the
    /// older version.
    ///
    /// Returns `None` if `read` does, or if the literals are still compressed.
    pub(crate) fn compose(
        &self,
        mut out: &mut [u8],
        read: impl Fn(&mut [u8], u64) -> Option<()>,
    ) -> Option<()> {
        let mut literals = BodyReader(&self.literals);
        for part in &self.parts {
            let now;
            (now, out) = out.split_at_mut_checked(part.len as usize)?;
            match part.source {
                PartSource::Literal => now.copy_from_slice(literals.take(now.len()).ok()?),
                PartSource::Zeroes => now.fill(0),
                PartSource::Older(offset) => read(now, offset)?,
            }
        }
        Some(())
    }

    /// Encodes the parts of the block at `offset`. The literals must follow.
    ///
    /// A reference states how its distance from the older version differs from that of the previous
    /// one. That takes one byte for a file that was changed in place.
    pub(crate) fn table(&self, offset: u64) -> Vec<u8> {
        let mut out = Vec::new();
        let mut expected = offset;
        put_varint(&mut out, self.parts.len() as u64);
        for part in &self.parts {
            let len = u64::from(part.len);
            match part.source {
                PartSource::Literal => put_varint(&mut out, len << 2),
                PartSource::Zeroes => put_varint(&mut out, len << 2 | 1),
                PartSource::Older(older) => {
                    let change = older.wrapping_sub(expected).cast_signed();
                    put_varint(&mut out, len << 2 | 2);
                    put_varint(&mut out, (change << 1 ^ change >> 63).cast_unsigned());
                    expected = older;
                }
            }
            expected = expected.wrapping_add(len);
        }
        out
    }

    /// Decodes the table and the literals of the block at `offset`. The older version has
    /// `older_len` bytes.
    pub(crate) fn decode(offset: u64, body: Bytes, older_len: u64) -> Result<Self, Malformed> {
        let mut r = BodyReader(&body);
        let mut parts = Vec::new();
        let mut expected = offset;
        let mut whole = 0;
        let count = r.varint()?;
        if !(1..=MAX_DIFFERENCE_PARTS as u64).contains(&count) || older_len == 0 {
            return Err(Malformed(
                "a block of a delta transfer has no parts, too many parts, or no existing file to \
                 copy from",
            ));
        }
        for _ in 0..count {
            let entry = r.varint()?;
            let len = entry >> 2;
            whole += len;
            if len == 0 || whole > MAX_BLOCK.into() {
                return Err(Malformed(
                    "in a delta transfer, a part of a block is empty or too long",
                ));
            }
            let source = match entry & 3 {
                0 => PartSource::Literal,
                1 => PartSource::Zeroes,
                2 => {
                    let change = r.varint()?;
                    expected = expected.wrapping_add(change >> 1 ^ (change & 1).wrapping_neg());
                    if expected.checked_add(len).is_none_or(|end| end > older_len) {
                        return Err(Malformed(
                            "a delta transfer refers to data outside the receiver's existing file",
                        ));
                    }
                    PartSource::Older(expected)
                }
                _ => {
                    return Err(Malformed(
                        "in a delta transfer, a part of a block has an unknown kind",
                    ));
                }
            };
            parts.push(BlockPart { source, len: len as u32 });
            expected = expected.wrapping_add(len);
        }
        let sent = r.0.len();
        let needed = literal_len(&parts);
        if sent > needed || (sent == 0 && needed > 0) {
            return Err(Malformed(
                "in a delta transfer, the parts of a block do not add up to its length",
            ));
        }
        Ok(Self { parts, literals: body.slice(body.len() - sent..) })
    }
}

fn literal_len(parts: &[BlockPart]) -> usize {
    parts
        .iter()
        .filter(|part| part.source == PartSource::Literal)
        .map(|part| part.len as usize)
        .sum()
}

/// Hashes each page of a damaged block.
pub(crate) fn page_hashes(content: &[u8]) -> Vec<u64> {
    content.chunks(PAGE).map(xxh3_64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compose(difference: &BlockDifference, older: &[u8]) -> Vec<u8> {
        let mut out = vec![9; difference.len()];
        let read = |out: &mut [u8], at| {
            older.get(at as usize..at as usize + out.len()).map(|part| out.copy_from_slice(part))
        };
        difference.compose(&mut out, read).unwrap();
        out
    }

    #[test]
    fn difference_has_the_documented_bytes() {
        let mut parts = Vec::new();
        let sources = [
            PartSource::Older(6),
            PartSource::Older(8),
            PartSource::Literal,
            PartSource::Zeroes,
            PartSource::Older(1),
        ];
        sources.into_iter().for_each(|source| push_part(&mut parts, source, 2));
        let difference = BlockDifference::new(parts, b"6789ab\x00\x0012");
        let body = [&difference.table(5)[..], &difference.literals].concat();
        assert_eq!(body, [4, 18, 2, 8, 9, 10, 25, b'a', b'b']);
        assert_eq!(BlockDifference::decode(5, body.into(), 10), Ok(difference.clone()));
        assert_eq!(compose(&difference, b"0123456789"), b"6789ab\x00\x0012");
    }

    #[test]
    fn hostile_differences_are_refused() {
        let cases: [(&str, &[u8]); 10] = [
            ("no parts", &[0]),
            ("too many parts", &[0x81, 0x80, 1]),
            ("a missing part", &[2, 5]),
            ("an empty part", &[1, 1]),
            ("an unknown kind", &[1, 7]),
            ("more than a block", &[2, 5, 0x81, 0x80, 0x80, 2]),
            ("behind the older version", &[1, 18, 14]),
            ("before the older version", &[1, 18, 1]),
            ("no literals", &[1, 4]),
            ("too many literals", &[1, 4, 1, 2]),
        ];
        for (what, body) in cases {
            assert!(
                BlockDifference::decode(0, Bytes::copy_from_slice(body), 10).is_err(),
                "{what}"
            );
        }
        assert!(BlockDifference::decode(0, Bytes::from_static(&[1, 18, 12]), 10).is_ok());
        assert!(BlockDifference::decode(0, Bytes::from_static(&[1, 5]), 0).is_err());
    }

    #[test]
    fn patch_contains_only_the_damaged_pages() {
        let content: Vec<u8> = (0..5 * PAGE + 7).map(|n| (n % 251) as u8).collect();
        let mut damaged = content.clone();
        damaged[PAGE + 1] ^= 1;
        damaged[5 * PAGE] ^= 1;
        let patch = BlockDifference::patch(&content, &page_hashes(&damaged));
        assert_eq!((patch.literals.len(), compose(&patch, &damaged)), (PAGE + 7, content));
    }
}
