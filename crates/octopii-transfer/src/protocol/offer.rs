//! The offer of a sender and the acceptance of a receiver.

use std::fmt;

use bytes::Bytes;
use octopii_vfs::Timestamp;

use super::framing::{BodyReader, Malformed, encode, flags, message, put};
use super::inode::Inode;
use super::outcome::AckLevel;
use super::relay::RelayKey;
use super::tags::{CHECKPOINT, MAX_BLOCK, MAX_META, MAX_NAME_FIELD, MAX_PURPOSE, MIN_BLOCK, Tag};
use crate::older_peer::OLDER_SENDER;
use crate::{Digest, TransferId};

const FLAG_SIZE: u8 = 1;
const FLAG_NAME: u8 = 2;
const FLAG_RELAY: u8 = 4;
const FLAG_RESUME: u8 = 8;
const FLAG_COMPRESSED: u8 = 16;
/// Position of the requested acknowledgement level in the flags. It has two bits, and 0 means none.
const ACK_SHIFT: u32 = 5;
const FLAG_ACK: u8 = 3 << ACK_SHIFT;
const FLAG_HOLES: u8 = 128;
/// Flag of the acceptance: other nodes can fetch the content from this receiver.
const FLAG_SHARES: u8 = 1;
/// Flag of the acceptance: blocks can be compressed.
const FLAG_DECOMPRESSES: u8 = 2;
/// Flag of the acceptance: an existing file has the content.
const FLAG_EXISTS: u8 = 4;
/// Flag of the acceptance: the receiver signs an older version on request. Its length follows.
const FLAG_SIGNS: u8 = 16;
/// Flag of the acceptance: the sample of that version follows.
const FLAG_OLDER_SAMPLE: u8 = 32;
/// Maximum length of an older version. The distance between two offsets must fit into an `i64`.
const MAX_OLDER_LEN: u64 = 1 << 62;
/// Value of a progress message before the acceptance: the existing file gets other metadata.
pub(crate) const CORRECTED: u64 = u64::MAX;
/// Flags of the extension.
const FLAG_ATTRIBUTES: u8 = 1;
const FLAG_SAMPLE: u8 = 2;
/// Only senders that are no longer supported set this flag.
const FLAG_RETIRED: u8 = 4;
const FLAG_INODE: u8 = 8;
const FLAG_DIFFERENCES: u8 = 16;
const FLAG_NO_REPLACE: u8 = 32;
const FLAG_SOURCE_MODE: u8 = 64;
const FLAG_COMPARES: u8 = 128;

/// First message of the sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OfferBody {
    pub(crate) id: TransferId,
    pub(crate) block_size: u32,
    pub(crate) size: Option<u64>,
    pub(crate) purpose: String,
    pub(crate) name: Option<String>,
    pub(crate) meta: Bytes,
    /// Relay key, if receivers can fetch the content from each other.
    pub(crate) relay: Option<RelayKey>,
    /// Resume key, if the transfer can be resumed.
    pub(crate) resume: Option<ResumeKey>,
    /// Minimum acknowledgement level. `None` stands for the best level that the destination
    /// supports.
    pub(crate) ack: Option<AckLevel>,
    /// Whether the sender can compress blocks.
    pub(crate) compressed: bool,
    /// Approximate number of bytes outside holes, if the source has holes.
    pub(crate) stored: Option<u64>,
    pub(crate) extension: OfferExtension,
    /// Metadata of a file in an archive transfer. It is a part of the extension.
    pub(crate) inode: Option<Inode>,
}

/// The last fields of an offer, which have their own byte of flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct OfferExtension {
    /// Permission bits and modification time for the received file.
    pub(crate) attributes: Option<(u16, Timestamp)>,
    /// [`sample`](super::sample::sample) of the content. The receiver can then look for an existing
    /// file with this content.
    pub(crate) sample: Option<Digest>,
    /// Whether blocks can be differences from an older version that the receiver has.
    pub(crate) differences: bool,
    /// Whether the content can be incomplete without an error, so that it must replace no file.
    pub(crate) no_replace: bool,
    /// Whether the mode in `attributes` also applies in place of a file with a narrower one.
    pub(crate) source_mode: bool,
    /// Whether an existing file with the same content keeps its time.
    pub(crate) only_compares: bool,
}

/// Identifies one version of a source at one receiver, across transfers.
///
/// The sender derives the key from a secret and sends it only to this receiver. Without the key, a
/// node cannot continue from the partial file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResumeKey(pub(crate) [u8; Self::LEN]);

impl ResumeKey {
    pub(crate) const LEN: usize = 16;
}

impl fmt::Debug for ResumeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResumeKey(_)")
    }
}

/// Answer of a receiver that accepts an offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Acceptance {
    /// Whether other nodes can fetch the content from this receiver.
    pub(crate) shares: bool,
    /// Whether blocks can be compressed.
    pub(crate) decompresses: bool,
    /// Whether `have` is the whole content, in an existing file.
    pub(crate) exists: bool,
    /// Length of an older version, if blocks can be differences from it.
    pub(crate) older_len: Option<u64>,
    /// [`sample`](super::sample::sample) of that version, if the chunk is relayed.
    pub(crate) older_sample: Option<Digest>,
    pub(crate) have: ResumePoint,
}

/// Content that the receiver already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResumePoint {
    /// Number of bytes, from the beginning of the content.
    pub(crate) bytes: u64,
    /// Digest of these bytes.
    pub(crate) prefix: Digest,
}

impl ResumePoint {
    /// Returns the value of a receiver without content.
    pub(crate) fn nothing() -> Self {
        Self { bytes: 0, prefix: Digest::of(b"") }
    }
}

/// Encodes an offer. The caller has checked the lengths of purpose, name and meta.
pub(crate) fn offer(offer: &OfferBody) -> Vec<u8> {
    message(Tag::Offer, |out| {
        let OfferBody { id, block_size, size, purpose, name, meta, relay, resume, stored, .. } =
            offer;
        out.push(flags(&[
            (size.is_some(), FLAG_SIZE),
            (name.is_some(), FLAG_NAME),
            (relay.is_some(), FLAG_RELAY),
            (resume.is_some(), FLAG_RESUME),
            (offer.compressed, FLAG_COMPRESSED),
            (stored.is_some(), FLAG_HOLES),
            (true, offer.ack.map_or(0, AckLevel::to_u8) << ACK_SHIFT),
        ]));
        let purpose = purpose.as_bytes();
        let name = name.as_deref().unwrap_or_default().as_bytes();
        put(out, &[&id.0, block_size, &size.unwrap_or(0)]);
        put(
            out,
            &[
                &(purpose.len() as u8),
                &(name.len() as u16),
                &(meta.len() as u32),
                &purpose,
                &name,
                &&meta[..],
            ],
        );
        put(out, &[&relay.map(|key| key.0), &resume.map(|key| key.0), stored]);

        let OfferExtension {
            attributes,
            sample,
            differences,
            no_replace,
            source_mode,
            only_compares,
        } = offer.extension;
        let flags = flags(&[
            (attributes.is_some(), FLAG_ATTRIBUTES),
            (sample.is_some(), FLAG_SAMPLE),
            (differences, FLAG_DIFFERENCES),
            (no_replace, FLAG_NO_REPLACE),
            (source_mode, FLAG_SOURCE_MODE),
            (only_compares, FLAG_COMPARES),
            (offer.inode.is_some(), FLAG_INODE),
        ]);
        let (mode, modified) = attributes.unzip();
        put(out, &[&flags, &mode, &modified, &sample, &offer.inode]);
    })
}

pub(crate) fn accept(acceptance: &Acceptance) -> Vec<u8> {
    let Acceptance { shares, decompresses, exists, older_len, older_sample, have } = *acceptance;
    let flags = flags(&[
        (shares, FLAG_SHARES),
        (decompresses, FLAG_DECOMPRESSES),
        (exists, FLAG_EXISTS),
        (older_len.is_some(), FLAG_SIGNS),
        (older_sample.is_some(), FLAG_OLDER_SAMPLE),
    ]);
    let prefix = (have.bytes > 0).then_some(have.prefix);
    encode(Tag::Accept, &[&flags, &have.bytes, &prefix, &older_len, &older_sample])
}

pub(crate) fn decode_offer(body: &[u8]) -> Result<OfferBody, Malformed> {
    let mut r = BodyReader(body);
    let flags = r.u8()?;
    let id = TransferId(r.u128()?);
    let block_size = r.u32()?;
    if !(MIN_BLOCK..=MAX_BLOCK).contains(&block_size) || !block_size.is_power_of_two() {
        return Err(Malformed("the block size is out of range or not a power of two"));
    }
    let size = r.u64()?;
    let purpose_len = r.u8()? as usize;
    let name_len = r.u16()? as usize;
    let meta_len = r.u32()? as usize;
    if purpose_len > MAX_PURPOSE || name_len > MAX_NAME_FIELD || meta_len > MAX_META {
        return Err(Malformed("a field is too long in the request that opens a transfer"));
    }
    let purpose = r.text(purpose_len)?;
    let name = r.text(name_len)?;
    let meta = Bytes::copy_from_slice(r.take(meta_len)?);
    let relay = (flags & FLAG_RELAY != 0).then(|| r.u128().map(RelayKey)).transpose()?;
    let resume = (flags & FLAG_RESUME != 0).then(|| r.array().map(ResumeKey)).transpose()?;
    let stored = (flags & FLAG_HOLES != 0).then(|| r.u64()).transpose()?;
    if stored.is_some_and(|stored| flags & FLAG_SIZE == 0 || stored > size) {
        return Err(Malformed("a sparse file has no size, or more content than its size"));
    }
    let (extension, inode) = decode_extension(&mut r)?;
    r.end()?;
    Ok(OfferBody {
        id,
        block_size,
        size: (flags & FLAG_SIZE != 0).then_some(size),
        purpose,
        name: (flags & FLAG_NAME != 0).then_some(name),
        meta,
        relay,
        resume,
        ack: AckLevel::from_u8((flags & FLAG_ACK) >> ACK_SHIFT),
        compressed: flags & FLAG_COMPRESSED != 0,
        stored,
        extension,
        inode,
    })
}

fn decode_extension(r: &mut BodyReader<'_>) -> Result<(OfferExtension, Option<Inode>), Malformed> {
    let known = FLAG_ATTRIBUTES
        | FLAG_SAMPLE
        | FLAG_RETIRED
        | FLAG_INODE
        | FLAG_DIFFERENCES
        | FLAG_NO_REPLACE
        | FLAG_SOURCE_MODE
        | FLAG_COMPARES;
    let flags = r.flags(known, "the request that opens a transfer has unknown extension flags")?;
    if flags & FLAG_RETIRED != 0 {
        return Err(Malformed(&OLDER_SENDER));
    }
    let differences = flags & FLAG_DIFFERENCES != 0;
    let no_replace = flags & FLAG_NO_REPLACE != 0;
    let source_mode = flags & FLAG_SOURCE_MODE != 0;
    let only_compares = flags & FLAG_COMPARES != 0;
    let mut extension = OfferExtension {
        differences,
        no_replace,
        source_mode,
        only_compares,
        ..OfferExtension::default()
    };
    if flags & FLAG_ATTRIBUTES != 0 {
        extension.attributes = Some((r.mode()?, r.time()?));
    }
    if flags & FLAG_SAMPLE != 0 {
        extension.sample = Some(Digest(r.array()?));
    }
    Ok((extension, (flags & FLAG_INODE != 0).then(|| r.inode()).transpose()?))
}

pub(crate) fn decode_accept(body: &[u8]) -> Result<Acceptance, Malformed> {
    let mut r = BodyReader(body);
    let known = FLAG_SHARES | FLAG_DECOMPRESSES | FLAG_EXISTS | FLAG_SIGNS | FLAG_OLDER_SAMPLE;
    let flags = r.flags(known, "reserved flags are set in the message that accepts a transfer")?;
    let have = match r.u64()? {
        0 => ResumePoint::nothing(),
        bytes => ResumePoint { bytes, prefix: Digest(r.array()?) },
    };
    let older_len = (flags & FLAG_SIGNS != 0).then(|| r.u64()).transpose()?;
    if older_len.is_some_and(|len| !(1..=MAX_OLDER_LEN).contains(&len)) {
        return Err(Malformed("the length of the receiver's existing file is out of range"));
    }
    let older_sample =
        (flags & FLAG_OLDER_SAMPLE != 0).then(|| r.array().map(Digest)).transpose()?;
    if older_sample.is_some() && older_len.is_none() {
        return Err(Malformed(
            "the receiver sent a checksum of its existing file, but reported no such file",
        ));
    }
    r.end()?;
    let exists = flags & FLAG_EXISTS != 0;
    if !exists && !have.bytes.is_multiple_of(CHECKPOINT) {
        return Err(Malformed("the resume offset is not a multiple of 4 MiB"));
    }
    let shares = flags & FLAG_SHARES != 0;
    let decompresses = flags & FLAG_DECOMPRESSES != 0;
    Ok(Acceptance { shares, decompresses, exists, older_len, older_sample, have })
}
