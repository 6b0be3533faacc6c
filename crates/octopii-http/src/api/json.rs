//! Bytes and 64-bit numbers in a form that survives JSON in a browser.

use std::fmt;

use data_encoding::BASE64;
use octopii::kv::KvEntry;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;
use utoipa::openapi::schema::{AdditionalProperties, ObjectBuilder, Type};
use utoipa::openapi::{RefOr, Schema};

use crate::error::ApiError;

/// Parses a body. serde_json limits its depth.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|e| invalid_json(&e))
}

pub(super) fn invalid_json(error: &serde_json::Error) -> ApiError {
    // The error can quote a long string.
    let reason = error.to_string();
    ApiError::invalid(format!(
        "the body is not the expected JSON: {}",
        &reason[..reason.floor_char_boundary(300)]
    ))
}

/// A key or a value: a string if it is UTF-8, and otherwise `{"base64": …}`.
pub(super) struct Data(pub(super) Vec<u8>);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Binary {
    base64: String,
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => Binary { base64: BASE64.encode(&self.0) }.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DataVisitor)
    }
}

struct DataVisitor;

impl<'de> Visitor<'de> for DataVisitor {
    type Value = Data;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"a string or {"base64": "…"}"#)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Data, E> {
        Ok(Data(text.into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Data, A::Error> {
        let Binary { base64 } = Binary::deserialize(MapAccessDeserializer::new(map))?;
        BASE64
            .decode(base64.as_bytes())
            .map(Data)
            .map_err(|e| de::Error::custom(format_args!("base64: {e}")))
    }
}

impl utoipa::PartialSchema for Data {
    fn schema() -> RefOr<Schema> {
        let text = || ObjectBuilder::new().schema_type(Type::String);
        let base64 = text().pattern(Some(
            "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$",
        ));
        let binary = ObjectBuilder::new().property("base64", base64).required("base64");
        let binary =
            binary.additional_properties(Some(AdditionalProperties::<Schema>::FreeForm(false)));
        let either = utoipa::openapi::OneOfBuilder::new().item(text()).item(binary);
        Schema::OneOf(
            either.description(Some("A sequence of bytes. Valid UTF-8 is written as a string. Other bytes are written as an object with a `base64` field.")).build(),
        )
        .into()
    }
}

impl ToSchema for Data {}

/// A revision or the id of a lease, as a string of digits.
#[derive(Clone, Copy)]
pub(super) struct Id(pub(super) u64);

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = parse_number(String::deserialize(deserializer)?.as_bytes());
        number
            .map(Self)
            .ok_or_else(|| de::Error::custom(r#"expected a string of digits, such as "42""#))
    }
}

impl utoipa::PartialSchema for Id {
    fn schema() -> RefOr<Schema> {
        let digits = ObjectBuilder::new().schema_type(Type::String).pattern(Some("^[0-9]{1,20}$"));
        digits
            .description(Some("An unsigned 64-bit number, written as a string of decimal digits."))
            .into()
    }
}

impl ToSchema for Id {}

/// Accepts only decimal digits.
pub(super) fn parse_number(digits: &[u8]) -> Option<u64> {
    str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?.parse().ok()
}

#[derive(Serialize, ToSchema)]
pub(super) struct Entry {
    key: Data,
    value: Data,
    /// Revision at which the key was created.
    created: Id,
    /// Revision at which the key was last changed.
    modified: Id,
    lease: Option<Id>,
}

impl From<KvEntry> for Entry {
    fn from(KvEntry { key, value, created, modified, lease }: KvEntry) -> Self {
        Self {
            key: Data(key),
            value: Data(value),
            created: Id(created),
            modified: Id(modified),
            lease: lease.map(Id),
        }
    }
}
