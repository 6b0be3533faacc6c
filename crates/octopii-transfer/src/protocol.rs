//! Encoding of the transfer protocol. `formats/transfer.md` describes it.
//!
//! This module does not read from streams. No decoder allocates more memory than the length of its
//! input.
//!
//! A transfer stream begins with a version byte. Messages follow in both directions: a tag (1
//! byte), the length of the body (`u32`, little-endian), and the body. Each tag limits the length.
//! A reader checks it before it reads the body.

pub(crate) mod abort;
pub(crate) mod blocks;
pub(crate) mod framing;
pub(crate) mod inode;
pub(crate) mod name;
pub(crate) mod offer;
pub(crate) mod outcome;
pub(crate) mod queued;
pub(crate) mod relay;
pub(crate) mod sample;
pub(crate) mod sentences;
pub(crate) mod stream;
mod tags;
pub(crate) mod transfer_activity;

pub(crate) use self::blocks::{
    RepairSpan, again, compressed_start, content_start, data_start, decode_again, decode_pages,
    difference_start, pages, patch_start, repair_start, sparse_content_start, sparse_start,
};
pub(crate) use self::offer::{
    Acceptance, CORRECTED, OfferBody, OfferExtension, ResumeKey, ResumePoint, accept,
    decode_accept, decode_offer, offer,
};
pub use self::outcome::{AckLevel, Acknowledgement, TransferStatus};
pub(crate) use self::outcome::{
    ack, decode_ack, decode_done, decode_progress, decode_query, decode_refusal, decode_status,
    decode_warning, done, fail, progress, query, refuse, status, warning,
};
pub(crate) use self::tags::{
    CHECKPOINT, DATA_PREFIX, DATA_SUFFIX, LENGTH, MAX_BLOCK, MAX_MAP, MAX_META, MAX_NAME_FIELD,
    MAX_PURPOSE, OFFER_VERSION, Tag, VERSION, WORTHWHILE,
};

/// Maximum number of requests for damaged blocks in one transfer.
pub(crate) const MAX_REPAIRS: usize = 256;

/// Header of a message.
pub(crate) type ChunkHeader = framing::MessageHeader<Tag>;

#[cfg(test)]
mod tests;
