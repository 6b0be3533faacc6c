//! Messages that assign the files of a shared pack to entries.

use bytes::Bytes;

use super::{RECORDS, Tag, message};
use crate::protocol::framing::{BodyReader, Malformed, decode, flags, put};

const FLAG_LAST: u8 = 1;

/// Length of the fixed fields in bytes: chunk, offset, flags and count.
pub(super) const UNPACK_FIXED: usize = 8 + 8 + 1 + 2;

/// Marks a file that this receiver has not requested.
const NONE: u64 = u64::MAX;

/// Describes one pack in a chunk of packs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnpackMessage {
    pub(crate) chunk: u64,
    /// Start of the pack message in the chunk.
    pub(crate) offset: u64,
    /// Whether the receiver can remove the chunk.
    pub(crate) last: bool,
    /// Entry of each file in the pack. `None` if this receiver has not requested it.
    pub(crate) entries: Vec<Option<u64>>,
}

pub(crate) fn unpack(unpack: &UnpackMessage) -> Bytes {
    message(Tag::Unpack, |out| {
        let UnpackMessage { chunk, offset, last, entries } = unpack;
        put(out, &[chunk, offset, &flags(&[(*last, FLAG_LAST)]), &(entries.len() as u16)]);
        entries.iter().for_each(|entry| put(out, &[&entry.unwrap_or(NONE)]));
    })
}

pub(crate) fn decode_unpack(body: &[u8]) -> Result<UnpackMessage, Malformed> {
    let invalid = "an unpack message is invalid";
    let entry =
        |r: &mut BodyReader<'_>| r.u64().map(|entry| Some(entry).filter(|entry| *entry != NONE));
    decode(body, |r| {
        let chunk = r.u64()?;
        let offset = r.u64()?;
        let last = r.flags(FLAG_LAST, invalid)? != 0;
        Ok(UnpackMessage { chunk, offset, last, entries: r.list(0..=RECORDS, invalid, entry)? })
    })
}
