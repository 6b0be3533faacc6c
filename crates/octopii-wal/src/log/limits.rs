//! Limits of names, indexes and metadata.

use std::ops::Range;

use crate::error::Error;
use crate::options::MAX_INDEX;

pub(crate) const NAME_LENGTHS: Range<usize> = 1..256;
const VALUE_LENGTHS: Range<usize> = 0..(64 << 10) + 1;

pub(crate) fn check_index(index: u64) -> Result<(), Error> {
    if index <= MAX_INDEX { Ok(()) } else { Err(Error::IndexTooLarge { index, limit: MAX_INDEX }) }
}

pub(crate) fn check_metadata(key: &str, value: &[u8]) -> Result<(), Error> {
    check_length("the metadata key", key.len(), NAME_LENGTHS)?;
    check_length("the metadata value", value.len(), VALUE_LENGTHS)
}

pub(crate) fn check_length(
    what: &'static str,
    len: usize,
    allowed: Range<usize>,
) -> Result<(), Error> {
    if allowed.contains(&len) { Ok(()) } else { Err(Error::InvalidLength { what, len, allowed }) }
}
