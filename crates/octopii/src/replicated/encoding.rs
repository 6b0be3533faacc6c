//! Encodes the values of a replicated type, and checks that they are read back without a loss.

use octopii_rpc::internal::ListOrder;
use octopii_rpc::{Bincode, CodecError, SelfDescribing};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::schema::Described;

/// Size of an encoding above which a fingerprint checks it first. Encoding the value again is
/// faster, but the search for a difference then takes several times its memory.
const LARGE: usize = 1 << 20;

/// Encodes a value with the names of its parts, and without the fields that `older` lacks.
pub(super) fn encode<V: Serialize>(
    value: &V,
    older: Option<&Described>,
) -> Result<Narrowed, CodecError> {
    let bytes = SelfDescribing::encode_deep(value)?;
    let Some(older) = older else { return Ok(Narrowed { bytes, new_variant: None }) };
    let (bytes, new_variant) = SelfDescribing::narrow(&bytes, &older.types, older.root)?;
    Ok(Narrowed { bytes, new_variant })
}

/// A value in the terms of an older type.
pub(super) struct Narrowed {
    pub(super) bytes: Vec<u8>,
    /// A variant in the value that the older type lacks.
    new_variant: Option<String>,
}

impl Narrowed {
    /// Returns the bytes if the older type can read them.
    pub(super) fn readable(self) -> Result<Vec<u8>, String> {
        match self.new_variant {
            Some(name) => Err(format!("the cluster does not use the variant `{name}` yet")),
            None => Ok(self.bytes),
        }
    }
}

/// Decodes stored bytes. With `is_checked`, fails if the type drops or changes a part of them.
pub(super) fn decode<V: Serialize + DeserializeOwned>(
    bytes: &[u8],
    is_checked: bool,
) -> Result<V, String> {
    let value = SelfDescribing::decode_verified(bytes).map_err(|e| e.to_string())?;
    if is_checked && let Some(place) = find_loss(bytes, &value)? {
        return Err(format!("decoding into this program's type loses or changes `{place}`"));
    }
    Ok(value)
}

/// Returns the first part of `bytes` that `value` does not contain.
fn find_loss<V: Serialize>(bytes: &[u8], value: &V) -> Result<Option<String>, String> {
    if bytes.len() > LARGE
        && let Ok(encoded) = SelfDescribing::fingerprint_of_encoded(bytes, ListOrder::Ignored)
        && SelfDescribing::fingerprint(value, ListOrder::Ignored) == Ok(encoded)
    {
        return Ok(None);
    }
    SelfDescribing::encode_deep(value)
        .and_then(|again| SelfDescribing::find_loss(bytes, &again))
        .map_err(|e| e.to_string())
}

/// Encodes a value as bincode, for members and clients without agreed types. Fails unless it is
/// read back whole.
pub(super) fn encode_bincode<V: Serialize + DeserializeOwned>(
    value: &V,
) -> Result<Vec<u8>, String> {
    let round_trip = || {
        let bytes = Bincode::encode_deep(value)?;
        Ok((SelfDescribing::encode_deep(value)?, Bincode::decode_verified::<V>(&bytes)?, bytes))
    };
    let (original, decoded, bytes) = round_trip().map_err(|e: CodecError| e.to_string())?;
    match find_loss(&original, &decoded)? {
        Some(place) => Err(format!("a round trip through bincode loses or changes `{place}`")),
        None => Ok(bytes),
    }
}
