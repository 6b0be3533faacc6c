//! Encodings of typed values. Only this module uses bincode and serde_json.
//!
//! bincode 2.0.1 is final and its format is frozen, as wire formats and files require.

pub(crate) mod arguments;
mod bounded;
pub(crate) mod fingerprint;
mod json;
mod limits;
mod part;
pub(crate) mod position;
mod recorded;
mod self_describing;
pub(crate) mod type_info;
mod writer;

use std::fmt::Display;
use std::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::{DeserializeOwned, DeserializeSeed};

use self::bounded::DepthBounded;
use self::fingerprint::{Fingerprinter, ListOrder};
use self::json::JsonEncoder;
pub(crate) use self::limits::ValueLimits;
use self::limits::ValueRefusal;
pub(crate) use self::part::{Name, ValuePart};
pub(crate) use self::recorded::RecordedValue;
use self::self_describing::{Decoder, Encoder, LossRule};
pub(crate) use self::writer::{ValueSink, Writable};
use crate::codec::type_info::TypeInfo;

/// An encoding of typed values.
///
/// The codecs of this crate have two limits:
///
/// - A value has at most 1,024 levels. Each struct, tuple, list, map, newtype, `Some` and variant
///   with content is one level. The result is the same on every machine and thread.
/// - A decoded value has at most 256 MiB. The decoder adds the lengths of strings to the sizes of
///   the types in collections and boxes. These sizes can differ between builds. For tagged,
///   untagged and flattened parts, it counts serde's buffer.
pub trait Codec {
    /// Encodes a value. Fails if it is nested too deeply.
    fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError>;

    /// Decodes one value from all of `bytes`, which can be untrusted. Fails if the value is nested
    /// too deeply or needs too much memory.
    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError>;
}

/// bincode 2 in its standard configuration: little-endian, with integers of variable length.
///
/// It writes no names, so both sides need the same fields and variants at the same positions.
/// Encoding fails for `flatten`, and for a named field that `skip_serializing_if` omits. Decoding
/// fails for tagged and untagged enums. serde does not report other omissions to a codec: for
/// `skip_serializing`, `skip_deserializing`, skipped variants and omitted fields of tuples, use
/// [`SelfDescribing`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Bincode;

/// A binary format with the names of fields and variants. Its bytes are frozen.
///
/// It carries every value of serde's data model, and supports `skip_serializing_if`, `flatten`,
/// tagged and untagged enums, and `serde_json::Value`. Types use their human-readable form, as in
/// JSON.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct SelfDescribing;

/// JSON, as `octopii call` uses it.
///
/// JSON writes NaN, infinity, `Some(None)` and `Some(())` as `null`. It decodes at most 127 nested
/// arrays and objects.
#[derive(Debug, Clone, Copy, Default)]
pub struct Json;

/// Encoding of the bodies of a call.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// Encoding of the method. Typed calls use [`Bincode`], and [`SelfDescribing`] for each value
    /// that bincode cannot carry. Handlers of raw bytes choose their own.
    ///
    /// With a peer that does not describe its methods, typed calls use only bincode. A request that
    /// bincode cannot carry then fails before it is sent, and such a response with `Internal`.
    #[default]
    Native,
    /// [`Json`], which every typed handler supports.
    Json,
}

impl Encoding {
    pub(crate) fn to_byte(self) -> u8 {
        match self {
            Self::Native => 0,
            Self::Json => 1,
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Native, Self::Json].into_iter().find(|e| e.to_byte() == byte)
    }

    pub(crate) fn encode(self, value: &dyn Writable) -> Result<Bytes, CodecError> {
        Ok(match self {
            Self::Native => Bincode::encode_within(value, ValueLimits::UNTRUSTED)?.into(),
            Self::Json => Json::encode_any(value)?.into(),
        })
    }

    pub(crate) fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, CodecError> {
        match self {
            Self::Native => Bincode::decode(bytes),
            Self::Json => Json::decode(bytes),
        }
    }
}

/// Error of encoding or decoding a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The value cannot be encoded.
    #[error("cannot encode: {0}")]
    Encode(String),
    /// The bytes do not contain a value of the expected type.
    #[error("cannot decode: {0}")]
    Decode(String),
    /// Bytes remain after the value.
    #[error("cannot decode: {0} bytes left over")]
    Trailing(usize),
}

impl Codec for Bincode {
    fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
        Self::encode_within(value, ValueLimits::UNTRUSTED)
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
        Self::decode_within(bytes, ValueLimits::UNTRUSTED)
    }
}

impl Bincode {
    /// Encodes a value for [`decode_verified`](Self::decode_verified), with its limit of 16,384
    /// levels.
    pub fn encode_deep<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
        Self::encode_within(value, ValueLimits::STORED)
    }

    /// Decodes a value of up to 16,384 levels, without a limit on its memory. Only for intact
    /// bytes, such as those of a verified file. Otherwise, use [`Codec::decode`].
    pub fn decode_verified<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
        Self::decode_within(bytes, ValueLimits::STORED)
    }

    pub(crate) fn encode_within(
        value: &dyn Writable,
        limits: ValueLimits,
    ) -> Result<Vec<u8>, CodecError> {
        let encoded = limits.run(|level| {
            // Most values are small. Growing to this size would take four allocations.
            let mut out = Vec::with_capacity(128);
            value.write(ValueSink::Bincode(&mut out), level).map(|()| out)
        });
        encoded.map_err(cannot_encode)?.map_err(cannot_encode)
    }

    fn decode_within<T: DeserializeOwned>(
        bytes: &[u8],
        limits: ValueLimits,
    ) -> Result<T, CodecError> {
        let decoded = limits.run(|level| {
            let seed = DepthBounded { inner: PhantomData::<T>, level };
            bincode::serde::seed_decode_from_slice(seed, bytes, bincode::config::standard())
        });
        let (value, used) = decoded.map_err(refused)?.map_err(bincode_cannot_decode)?;
        whole(value, bytes.len() - used)
    }
}

impl Codec for SelfDescribing {
    fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
        Self::encode_within(value, ValueLimits::UNTRUSTED)
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
        Self::decode_within(bytes, ValueLimits::UNTRUSTED, false).map(|(value, _)| value)
    }
}

impl SelfDescribing {
    /// Encodes a value for [`decode_verified`](Self::decode_verified), with its limit of 16,384
    /// levels.
    pub fn encode_deep<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
        Self::encode_within(value, ValueLimits::STORED)
    }

    /// Decodes a value of up to 16,384 levels, without a limit on its memory. Only for intact
    /// bytes, such as those of a verified file. Otherwise, use [`Codec::decode`].
    pub fn decode_verified<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
        Self::decode_within(bytes, ValueLimits::STORED, false).map(|(value, _)| value)
    }

    /// Returns the path of the first part of `before` that is missing or different in `after`, such
    /// as `accounts.ann.note`. To find out whether a type keeps all of `before`, decode it and
    /// encode it again.
    ///
    /// These differences are no loss:
    ///
    /// - additional fields, entries and elements;
    /// - another order of entries or elements, because the format cannot distinguish a set from a
    ///   list;
    /// - a missing field that was `None`, and `Some(x)` for `x`.
    ///
    /// Takes time and memory in proportion to the lengths. Fails if the bytes differ and are
    /// malformed.
    pub fn find_loss(before: &[u8], after: &[u8]) -> Result<Option<String>, CodecError> {
        if before == after {
            return Ok(None);
        }
        let found = ValueLimits::STORED
            .run(|level| self_describing::find_loss(before, after, LossRule::AllData, level));
        found.map_err(cannot_decode)?.map_err(cannot_decode)
    }

    /// Returns a hash of a value that ignores the order of its maps.
    #[doc(hidden)]
    pub fn fingerprint<T: Serialize>(value: &T, order: ListOrder) -> Result<u64, CodecError> {
        let hashed = ValueLimits::STORED.run(|level| {
            let mut fingerprinter = Fingerprinter::new(order);
            value
                .write(ValueSink::Fingerprint(&mut fingerprinter), level)
                .map(|()| fingerprinter.finish())
        });
        hashed.map_err(cannot_encode)?.map_err(cannot_encode)
    }

    /// Returns the [`fingerprint`](Self::fingerprint) of the value that has this encoding.
    #[doc(hidden)]
    pub fn fingerprint_of_encoded(bytes: &[u8], order: ListOrder) -> Result<u64, CodecError> {
        let mut fingerprinter = Fingerprinter::new(order);
        fingerprinter.add_encoded(bytes).map_err(cannot_decode)?;
        Ok(fingerprinter.finish())
    }

    /// Returns whether elements of a list, or keys of a map, differ only in what `kept` lacks.
    pub(crate) fn has_new_twins(whole: &[u8], kept: &[u8]) -> Result<bool, CodecError> {
        let found =
            ValueLimits::STORED.run(|level| self_describing::has_new_twins(whole, kept, level));
        found.map_err(cannot_decode)?.map_err(cannot_decode)
    }

    /// Returns whether `part` is `whole` without some fields, and with catch-all variants for
    /// unknown ones.
    pub(crate) fn contains(whole: &[u8], part: &[u8]) -> bool {
        matches!(
            ValueLimits::STORED.run(|level| self_describing::find_loss(
                part,
                whole,
                LossRule::OnlySkipped,
                level
            )),
            Ok(Ok(None))
        )
    }

    /// Removes the fields that the type `root` of [`describe`](crate::internal::describe) lacks.
    /// Also returns the first variant that it lacks.
    #[doc(hidden)]
    pub fn narrow(
        bytes: &[u8],
        types: &[TypeInfo],
        root: u32,
    ) -> Result<(Vec<u8>, Option<String>), CodecError> {
        let narrowed =
            ValueLimits::STORED.run(|level| self_describing::narrow(bytes, types, root, level));
        narrowed.map_err(cannot_decode)?.map_err(cannot_decode)
    }

    pub(crate) fn encode_within(
        value: &dyn Writable,
        limits: ValueLimits,
    ) -> Result<Vec<u8>, CodecError> {
        let encoded = limits.run(|level| {
            let mut encoder = Encoder::default();
            value.write(ValueSink::Named(&mut encoder), level).map(|()| encoder.out)
        });
        encoded.map_err(cannot_encode)?.map_err(cannot_encode)
    }

    /// Decodes a value, and fails if its type has no place for a part of it.
    ///
    /// serde drops unknown fields from its own buffer without notice. Only `reencode` can find
    /// those.
    pub(crate) fn decode_whole<T: DeserializeOwned>(
        bytes: &[u8],
        reencode: Option<ReencodeFn>,
    ) -> Result<T, CodecError> {
        let (value, buffered) = Self::decode_within(bytes, ValueLimits::UNTRUSTED, true)?;
        if buffered
            && let Some(reencode) = reencode
            && let Some(path) = Self::find_loss(bytes, &reencode(bytes)?)?
        {
            return Err(cannot_decode(format_args!(
                "decoding into this type would lose `{path}`: use the same version of the type on \
                 both nodes"
            )));
        }
        Ok(value)
    }

    /// Returns a value, and whether serde has buffered a part of it.
    fn decode_within<T: DeserializeOwned>(
        bytes: &[u8],
        limits: ValueLimits,
        strict: bool,
    ) -> Result<(T, bool), CodecError> {
        let decoded = limits.run(|level| {
            let mut decoder = Decoder::new(bytes, strict);
            let value = DepthBounded { inner: PhantomData::<T>, level }.deserialize(&mut decoder);
            whole((value.map_err(cannot_decode)?, decoder.buffered), decoder.left())
        });
        decoded.map_err(refused)?
    }
}

/// An instance of [`reencode`].
pub(crate) type ReencodeFn = fn(&[u8]) -> Result<Vec<u8>, CodecError>;

/// Returns the part of a self-describing value that `T` keeps.
pub(crate) fn reencode<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
) -> Result<Vec<u8>, CodecError> {
    SelfDescribing::encode(&SelfDescribing::decode::<T>(bytes)?)
}

impl Codec for Json {
    fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
        Self::encode_any(value)
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
        let decoded = ValueLimits::UNTRUSTED.run(|level| {
            let mut decoder = serde_json::Deserializer::from_slice(bytes);
            let value =
                DepthBounded { inner: PhantomData::<T>, level }.deserialize(&mut decoder)?;
            decoder.end().map(|()| value)
        });
        decoded.map_err(refused)?.map_err(json_cannot_decode)
    }
}

impl Json {
    fn encode_any(value: &dyn Writable) -> Result<Vec<u8>, CodecError> {
        let encoded = ValueLimits::UNTRUSTED.run(|level| {
            let mut encoder = JsonEncoder::default();
            encoder.out.reserve(128);
            value.write(ValueSink::Json(&mut encoder), level).map(|()| encoder.out)
        });
        encoded.map_err(cannot_encode)?.map_err(cannot_encode)
    }
}

fn whole<T>(value: T, left: usize) -> Result<T, CodecError> {
    if left == 0 { Ok(value) } else { Err(CodecError::Trailing(left)) }
}

// Each decoded type refers to these functions. They are not generic, so that it does not copy them.

fn refused(refusal: ValueRefusal) -> CodecError {
    cannot_decode(refusal)
}

fn bincode_cannot_decode(error: bincode::error::DecodeError) -> CodecError {
    use bincode::error::DecodeError::Serde;
    use bincode::serde::DecodeError::{
        AnyNotSupported, IdentifierNotSupported, IgnoredAnyNotSupported,
    };

    match error {
        Serde(AnyNotSupported | IdentifierNotSupported | IgnoredAnyNotSupported) => cannot_decode(
            "bincode cannot represent `flatten`, tagged or untagged enums, or \
             `serde_json::Value`: use `SelfDescribing` or JSON",
        ),
        other => cannot_decode(other),
    }
}

fn json_cannot_decode(error: serde_json::Error) -> CodecError {
    cannot_decode(error)
}

fn cannot_encode(cause: impl Display) -> CodecError {
    CodecError::Encode(cause.to_string())
}

fn cannot_decode(cause: impl Display) -> CodecError {
    CodecError::Decode(cause.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Golden {
        Unit,
        Pair(u64, String),
        Fields { list: Vec<u16>, maybe: Option<bool> },
    }

    /// The format is frozen. Nodes of different releases exchange these bytes, and old files
    /// contain them.
    #[test]
    fn golden_vectors() {
        let vectors: [(Golden, &[u8]); 4] = [
            (Golden::Unit, &[0]),
            (Golden::Pair(7, "hé".into()), &[1, 7, 3, b'h', 0xc3, 0xa9]),
            (Golden::Pair(300, String::new()), &[1, 251, 44, 1, 0]),
            (
                Golden::Fields { list: vec![1, 65535], maybe: Some(true) },
                &[2, 2, 1, 251, 255, 255, 1, 1],
            ),
        ];
        for (value, bytes) in vectors {
            assert_eq!(Bincode::encode(&value).unwrap(), bytes, "{value:?}");
            assert_eq!(Bincode::decode::<Golden>(bytes).unwrap(), value);
        }
    }

    #[test]
    fn hostile_lengths_do_not_allocate() {
        // Vectors that announce 2^63 and 2^63 - 1 bytes.
        for len in
            [[253, 0, 0, 0, 0, 0, 0, 0, 0x80], [253, 255, 255, 255, 255, 255, 255, 255, 0x7f]]
        {
            assert!(Bincode::decode::<Vec<u8>>(&len).is_err());
        }
        assert_eq!(Bincode::decode::<u8>(&[1, 2]), Err(CodecError::Trailing(1)));
        assert!(Bincode::decode::<String>(&[2, 0xff, 0xff]).is_err());
    }
}
