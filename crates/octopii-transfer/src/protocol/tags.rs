//! Types of messages, and the lengths of their fields.

use super::framing::{MAX_MESSAGE, messages};
use super::inode::MAX_INODE;

/// First byte of a stream with a query or a fetch.
pub(crate) const VERSION: u8 = 1;
/// First byte of a stream with an offer.
pub(crate) const OFFER_VERSION: u8 = 2;

/// Maximum block size in bytes. This version offers it for direct transfers.
pub(crate) const MAX_BLOCK: u32 = 1 << 20;
/// Minimum block size in bytes.
pub(crate) const MIN_BLOCK: u32 = 4 << 10;
/// Distance between two offsets from which a transfer can resume, in bytes. Every
/// allowed block size divides it.
pub(crate) const CHECKPOINT: u64 = 4 << 20;

/// Size of a page in bytes. File systems have no smaller holes. It divides every allowed block
/// size.
pub(crate) const PAGE: usize = 4096;
/// Maximum length of a map of pages in bytes.
pub(crate) const MAX_MAP: usize = MAX_BLOCK as usize / PAGE / 8;

pub(crate) const MAX_PURPOSE: usize = 64;
pub(crate) const MAX_NAME_FIELD: usize = 1024;
pub(crate) const MAX_META: usize = 64 << 10;
const OFFER_FIXED: usize = 1 + 16 + 4 + 8 + 1 + 2 + 4;
/// Relay key, resume key, the field `stored` and the extension.
const OFFER_OPTIONAL: usize = 16 + 16 + 8 + 1 + 2 + 12 + 32 + MAX_INODE;
/// Maximum length of the name in an acknowledgement.
const MAX_FILE_NAME: usize = 255;

/// Length of the offset before the content, in bytes.
pub(crate) const DATA_PREFIX: usize = 8;
/// Length of the field for the block length, in bytes.
pub(crate) const LENGTH: usize = 4;
/// Length of the prefix digest after the content, in bytes.
pub(crate) const DATA_SUFFIX: usize = 32;

/// Maximum number of ranges in a request for signatures.
pub(crate) const MAX_RANGES: usize = 4096;
/// Maximum number of shortest pieces that fit into these ranges.
pub(crate) const MAX_SIGNED_PIECES: usize = 1 << 18;

/// A file of this length or less is sent without differences.
pub(crate) const WORTHWHILE: u64 = 1 << 20;

/// Maximum length of a whole block with its offset.
const BLOCK: usize = DATA_PREFIX + MAX_BLOCK as usize;
/// Maximum length of a block that omits something, with its offset and its length.
const SHORTENED: usize = DATA_PREFIX + LENGTH + MAX_BLOCK as usize - 1;

messages! {
    /// Types of messages.
    Tag {
        Offer = 1: OFFER_FIXED..=OFFER_FIXED + MAX_PURPOSE + MAX_NAME_FIELD + MAX_META + OFFER_OPTIONAL,
        Accept = 2: 9..=81,
        Refuse = 3: 4..=4 + MAX_MESSAGE,
        Data = 4: DATA_PREFIX + 1 + DATA_SUFFIX..=BLOCK + DATA_SUFFIX,
        Done = 5: 40..=40,
        Progress = 6: 8..=8,
        Ack = 7: 41..=41 + MAX_FILE_NAME,
        Fail = 8: 4..=4 + MAX_MESSAGE,
        Query = 9: 16..=16,
        Status = 10: 1..=1 + 4 + MAX_MESSAGE,
        Vouch = 11: 44..=44,
        Supplier = 12: 1..=28,
        Need = 13: 10..=10,
        Fetch = 14: 24..=25,
        Content = 15: DATA_PREFIX + 1..=BLOCK,
        Again = 16: 12..=12,
        Repair = 17: DATA_PREFIX + 1..=BLOCK,
        Compressed = 18: DATA_PREFIX + LENGTH + 1 + DATA_SUFFIX..=SHORTENED + DATA_SUFFIX,
        Sparse = 19: DATA_PREFIX + LENGTH + DATA_SUFFIX + 1..=SHORTENED + MAX_MAP + DATA_SUFFIX,
        SparseContent = 20: DATA_PREFIX + LENGTH + 1..=SHORTENED + MAX_MAP,
        Warning = 23: 1..=MAX_MESSAGE,
        Sign = 24: 12..=10 + MAX_RANGES * 20,
        Signatures = 25: 0..=MAX_SIGNED_PIECES * 12,
        Difference = 26: DATA_PREFIX + 2 + DATA_SUFFIX..=BLOCK + DATA_SUFFIX,
        Pages = 27: 20..=12 + MAX_BLOCK as usize / PAGE * 8,
        Patch = 28: DATA_PREFIX + 2..=BLOCK,
    }
}
