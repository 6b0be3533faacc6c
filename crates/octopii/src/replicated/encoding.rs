//! Encodes the values of a replicated type, and checks that they are read back without a loss.

use octopii_rpc::internal::ListOrder;
use octopii_rpc::{Bincode, CodecError, SelfDescribing};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::EncodingError;
use super::schema::TypeDescription;

/// Size of an encoding above which a fingerprint checks it first. Encoding the value again is
/// faster, but the search for a difference then takes several times its memory.
const LARGE: usize = 1 << 20;

/// Encodes a value with the names of its parts, and without the fields that `older` lacks.
pub(super) fn encode<V: Serialize>(
    value: &V,
    older: Option<&TypeDescription>,
) -> Result<NarrowedValue, CodecError> {
    let bytes = SelfDescribing::encode_deep(value)?;
    let Some(older) = older else { return Ok(NarrowedValue { bytes, new_variant: None }) };
    let (bytes, new_variant) = SelfDescribing::narrow(&bytes, &older.types, older.root)?;
    Ok(NarrowedValue { bytes, new_variant })
}

/// A value in the terms of an older type.
pub(super) struct NarrowedValue {
    pub(super) bytes: Vec<u8>,
    /// A variant in the value that the older type lacks.
    new_variant: Option<String>,
}

impl NarrowedValue {
    /// Returns the bytes if the older type can read them.
    pub(super) fn readable(self) -> Result<Vec<u8>, EncodingError> {
        match self.new_variant {
            Some(name) => Err(EncodingError::NewVariant { name }),
            None => Ok(self.bytes),
        }
    }
}

/// Decodes stored bytes. With `is_checked`, fails if the type drops or changes a part of them.
pub(super) fn decode<V: Serialize + DeserializeOwned>(
    bytes: &[u8],
    is_checked: bool,
) -> Result<V, EncodingError> {
    let value = SelfDescribing::decode_verified(bytes)?;
    if is_checked && let Some(place) = find_loss(bytes, &value)? {
        return Err(EncodingError::LostInDecoding { place });
    }
    Ok(value)
}

/// Returns the first part of `bytes` that `value` does not contain.
fn find_loss<V: Serialize>(bytes: &[u8], value: &V) -> Result<Option<String>, EncodingError> {
    if bytes.len() > LARGE
        && let Ok(encoded) = SelfDescribing::fingerprint_of_encoded(bytes, ListOrder::Ignored)
        && SelfDescribing::fingerprint(value, ListOrder::Ignored) == Ok(encoded)
    {
        return Ok(None);
    }
    let again = SelfDescribing::encode_deep(value)?;
    Ok(SelfDescribing::find_loss(bytes, &again)?)
}

/// Encodes a value as bincode, for members and clients without agreed types. Fails unless it is
/// read back whole.
pub(super) fn encode_bincode<V: Serialize + DeserializeOwned>(
    value: &V,
) -> Result<Vec<u8>, EncodingError> {
    let bytes = Bincode::encode_deep(value)?;
    let original = SelfDescribing::encode_deep(value)?;
    let decoded = Bincode::decode_verified::<V>(&bytes)?;
    match find_loss(&original, &decoded)? {
        Some(place) => Err(EncodingError::LostInBincode { place }),
        None => Ok(bytes),
    }
}
