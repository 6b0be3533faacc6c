//! Packs: messages with many small files.

use bytes::Bytes;

use super::{RECORDS, SMALL, Tag, decode_records, encode};
use crate::protocol::framing::{BodyReader, HEADER_LEN, Malformed, put};
use crate::{Digest, EntryError};

/// Maximum length of the body of a pack, in bytes.
pub(crate) const MAX_PACK: usize = 2 + RECORDS * (8 + 1 + 32 + 4) + 2 * SMALL as usize;
/// Length of the first field of a compressed pack, which contains the uncompressed length.
pub(super) const WHOLE_LEN: usize = 4;

/// Stands for the digest of a file in a chunk of packs. The digest of the chunk covers that file.
pub(crate) const OMITTED_DIGEST: Digest = Digest([0; 32]);

/// A file in a pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PackedFile {
    pub(crate) entry: u64,
    /// Digest and content, or the reason why they are missing.
    pub(crate) content: Result<(Digest, Bytes), EntryError>,
}

/// Appends a record to the body of a pack.
pub(crate) fn put_packed(
    out: &mut Vec<u8>,
    entry: u64,
    content: Result<(Digest, &[u8]), &EntryError>,
) {
    match content {
        Ok((digest, bytes)) => put(out, &[&entry, &0_u8, &digest, &(bytes.len() as u32), &bytes]),
        Err(why) => put(out, &[&entry, &1_u8, why]),
    }
}

/// Returns the start of a pack message. [`finish_pack`] sets its length and count.
pub(crate) fn begin_pack() -> Vec<u8> {
    vec![Tag::Pack as u8, 0, 0, 0, 0, 0, 0]
}

/// Completes a pack with `count` records that was started with [`begin_pack`].
pub(crate) fn finish_pack(
    mut whole: impl AsMut<[u8]> + AsRef<[u8]> + Send + 'static,
    count: usize,
) -> Bytes {
    let pack = whole.as_mut();
    let len = (pack.len() - HEADER_LEN) as u32;
    pack[1..HEADER_LEN].copy_from_slice(&len.to_le_bytes());
    pack[HEADER_LEN..HEADER_LEN + 2].copy_from_slice(&(count as u16).to_le_bytes());
    Bytes::from_owner(whole)
}

/// Encodes a compressed pack. `frame` is the compressed body of `pack`.
pub(crate) fn compressed_pack(pack: &[u8], frame: &[u8]) -> Bytes {
    encode(Tag::Compressed, &[&((pack.len() - HEADER_LEN) as u32), &frame])
}

/// Decodes a pack. The contents are slices of `body`, without a copy.
pub(crate) fn decode_pack(body: &Bytes) -> Result<Vec<PackedFile>, Malformed> {
    decode_records(body, |r| match (r.u64()?, r.u8()?) {
        (entry, 0) => {
            let digest = Digest(r.array()?);
            let len = r.u32()?;
            if u64::from(len) > SMALL {
                return Err(Malformed("a packed file is too large"));
            }
            Ok(PackedFile { entry, content: Ok((digest, body.slice_ref(r.take(len as usize)?))) })
        }
        (entry, 1) => Ok(PackedFile { entry, content: Err(r.entry_error()?) }),
        _ => Err(Malformed("a batch of small files contains an unknown kind of record")),
    })
}

/// Returns the uncompressed length, within the limits of a pack, and the compressed frame.
pub(crate) fn decode_compressed(body: &Bytes) -> Result<(usize, Bytes), Malformed> {
    let mut r = BodyReader(body);
    let len = r.u32()? as usize;
    if !(2..=MAX_PACK).contains(&len) {
        return Err(Malformed("a compressed batch of small files is too short or too long"));
    }
    if r.0.len() >= len {
        return Err(Malformed("a compressed batch of small files is not smaller than its content"));
    }
    Ok((len, body.slice_ref(r.0)))
}
