//! Messages with content, and requests for repairs.

pub(crate) mod buffer_pool;
pub(crate) mod compression;
pub(crate) mod difference;
pub(crate) mod signatures;
pub(crate) mod tuner;
pub(crate) mod zero_pages;

use super::blocks::difference::BlockDifference;
use super::blocks::zero_pages::ZeroPageMap;
use super::framing::{HEADER_LEN, Malformed, decode, encode, message};
use super::tags::{DATA_SUFFIX, MAX_BLOCK, PAGE, Tag};

/// A part of the content that the receiver requests again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RepairSpan {
    pub(crate) offset: u64,
    pub(crate) len: u32,
}

pub(crate) fn again(span: RepairSpan) -> Vec<u8> {
    encode(Tag::Again, &[&span.offset, &span.len])
}

/// Encodes a request for the wrong pages of a damaged block, with the hashes of all its pages.
pub(crate) fn pages(span: RepairSpan, hashes: &[u64]) -> Vec<u8> {
    message(Tag::Pages, |out| {
        out.extend_from_slice(&again(span)[HEADER_LEN..]);
        out.extend(hashes.iter().flat_map(|hash| hash.to_le_bytes()));
    })
}

/// Encodes the start of a data message. `content_len` bytes of content and the prefix digest must
/// follow.
pub(crate) fn data_start(offset: u64, content_len: usize) -> Vec<u8> {
    start(Tag::Data, content_len + DATA_SUFFIX, &[&offset.to_le_bytes()])
}

/// Encodes the start of a compressed block of `len` bytes. A frame of `compressed_len` bytes and
/// the prefix digest must follow.
pub(crate) fn compressed_start(offset: u64, len: usize, compressed_len: usize) -> Vec<u8> {
    let fields = [&offset.to_le_bytes()[..], &(len as u32).to_le_bytes()];
    start(Tag::Compressed, compressed_len + DATA_SUFFIX, &fields)
}

/// Encodes the start of a sparse block. The pages with content and the prefix digest must follow.
pub(crate) fn sparse_start(offset: u64, pages: &ZeroPageMap) -> Vec<u8> {
    let fields = [&offset.to_le_bytes()[..], &(pages.len() as u32).to_le_bytes(), pages.map()];
    start(Tag::Sparse, pages.content_len() + DATA_SUFFIX, &fields)
}

/// Encodes the start of a difference. Its literals and the prefix digest must follow.
pub(crate) fn difference_start(offset: u64, difference: &BlockDifference) -> Vec<u8> {
    let fields = [&offset.to_le_bytes()[..], &difference.table(offset)];
    start(Tag::Difference, difference.literals.len() + DATA_SUFFIX, &fields)
}

/// Encodes the start of a repair that refers to the damaged block. Its literals must follow.
pub(crate) fn patch_start(offset: u64, patch: &BlockDifference) -> Vec<u8> {
    start(Tag::Patch, patch.literals.len(), &[&offset.to_le_bytes(), &patch.table(0)])
}

/// Encodes the start of a repair. `content_len` bytes of content must follow.
pub(crate) fn repair_start(offset: u64, content_len: usize) -> Vec<u8> {
    start(Tag::Repair, content_len, &[&offset.to_le_bytes()])
}

/// Encodes the start of a block for another receiver. `content_len` bytes of content must follow.
pub(crate) fn content_start(offset: u64, content_len: usize) -> Vec<u8> {
    start(Tag::Content, content_len, &[&offset.to_le_bytes()])
}

/// Encodes the start of a sparse block for another receiver. The pages with content must follow.
pub(crate) fn sparse_content_start(offset: u64, pages: &ZeroPageMap) -> Vec<u8> {
    let fields = [&offset.to_le_bytes()[..], &(pages.len() as u32).to_le_bytes(), pages.map()];
    start(Tag::SparseContent, pages.content_len(), &fields)
}

/// Encodes the first fields of a message. `more` bytes of its body must follow.
fn start(tag: Tag, more: usize, fields: &[&[u8]]) -> Vec<u8> {
    let mut out = message(tag, |out| fields.iter().for_each(|field| out.extend_from_slice(field)));
    let len = (out.len() - HEADER_LEN + more) as u32;
    out[1..HEADER_LEN].copy_from_slice(&len.to_le_bytes());
    out
}

pub(crate) fn decode_pages(body: &[u8]) -> Result<(RepairSpan, Vec<u64>), Malformed> {
    decode(body, |r| {
        let span = decode_again(r.take(12)?)?;
        Ok((span, (0..span.len.div_ceil(PAGE as u32)).map(|_| r.u64()).collect::<Result<_, _>>()?))
    })
}

pub(crate) fn decode_again(body: &[u8]) -> Result<RepairSpan, Malformed> {
    let out = decode(body, |r| Ok(RepairSpan { offset: r.u64()?, len: r.u32()? }))?;
    if out.len == 0 || out.len > MAX_BLOCK || out.offset.checked_add(out.len.into()).is_none() {
        return Err(Malformed("a request to resend a damaged block is out of range"));
    }
    Ok(out)
}
