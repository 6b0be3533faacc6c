//! The deserializer of the format. It recurses only through visitors, so a wrapper can limit its
//! depth.

use serde::de::value::BorrowedStrDeserializer;
use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, Unexpected,
    VariantAccess, Visitor,
};

use super::token::{self, Error, Token, TokenReader};

type Name = &'static str;

#[derive(Debug)]
pub(crate) struct Decoder<'de> {
    reader: TokenReader<'de>,
    /// Whether an unknown field of a struct is an error.
    strict: bool,
    /// Whether a type has accepted any value or any field, as serde does to fill its buffer.
    pub(crate) buffered: bool,
}

impl<'de> Decoder<'de> {
    pub(crate) fn new(bytes: &'de [u8], strict: bool) -> Self {
        Self { reader: TokenReader::new(bytes), strict, buffered: false }
    }

    /// Returns the number of unread bytes.
    pub(crate) fn left(&self) -> usize {
        self.reader.left()
    }

    /// Visits the value that starts with `token`.
    fn visit<V: Visitor<'de>>(
        &mut self,
        token: Token<'de>,
        expected: ExpectedValue,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let kind = match token {
            Token::Some => return visitor.visit_some(self),
            Token::List => ContainerKind::List,
            Token::Map => ContainerKind::Map,
            Token::Struct => ContainerKind::Struct,
            // serde's buffer expects a variant as a map with one entry.
            Token::Variant(name) => ContainerKind::Variant(Some(name)),
            scalar => return visit_scalar(scalar, visitor),
        };
        let (expected, exact) = match expected {
            ExpectedValue::Struct(expected) if self.strict => {
                (Some(expected), kind == ContainerKind::List)
            }
            // Nothing shows which field is missing, so the later ones could move.
            ExpectedValue::Tuple => (None, true),
            _ => (None, false),
        };
        let mut parts =
            ContainerAccess { decoder: self, kind, expected, ended: false, may_end: !exact };
        let value = if kind == ContainerKind::List {
            visitor.visit_seq(&mut parts)
        } else {
            visitor.visit_map(&mut parts)
        }?;
        if parts.is_at_end() {
            Ok(value)
        } else {
            Err(Error::new("the encoded value has more fields or elements than the type expects"))
        }
    }

    fn next<V: Visitor<'de>>(
        &mut self,
        expected: ExpectedValue,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let token = self.reader.token()?;
        self.visit(token, expected, visitor)
    }

    /// Fails if the next value belongs to a field that `expected` does not have, and contains data.
    fn check_field(&mut self, expected: ExpectedStruct, field: &str) -> Result<(), Error> {
        if expected.fields.contains(&field) {
            return Ok(());
        }
        let at = self.reader.at;
        let value = self.reader.token()?;
        self.reader.at = at;
        // `#[serde(tag)]` on a struct adds a field with the name of the struct.
        if matches!(value, Token::None | Token::Unit) || value == Token::Text(expected.name) {
            return Ok(());
        }
        let name = expected.name;
        let field = &field[..field.floor_char_boundary(80)];
        Err(Error::new(format_args!(
            "{name} has no field {field:?}: use the same version of the type on both nodes"
        )))
    }
}

fn visit_scalar<'de, V: Visitor<'de>>(token: Token<'de>, visitor: V) -> Result<V::Value, Error> {
    match token {
        Token::Unsigned(number) => match u64::try_from(number) {
            Ok(number) => visitor.visit_u64(number),
            Err(_) => visitor.visit_u128(number),
        },
        Token::Negative(number) => match i64::try_from(number) {
            Ok(number) => visitor.visit_i64(number),
            Err(_) => visitor.visit_i128(number),
        },
        Token::F32(number) => visitor.visit_f32(number),
        Token::F64(number) => visitor.visit_f64(number),
        Token::Bool(value) => visitor.visit_bool(value),
        Token::Unit => visitor.visit_unit(),
        Token::None => visitor.visit_none(),
        Token::Char(value) => visitor.visit_char(value),
        Token::Text(text) => visitor.visit_borrowed_str(text),
        Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
        Token::Some | Token::List | Token::Map | Token::Struct | Token::Variant(_) => {
            Err(mismatch(token, &visitor))
        }
    }
}

fn mismatch(token: Token<'_>, expected: &dyn de::Expected) -> Error {
    let found = match token {
        Token::Unsigned(number) => u64::try_from(number).map_or(LARGE, Unexpected::Unsigned),
        Token::Negative(number) => i64::try_from(number).map_or(LARGE, Unexpected::Signed),
        Token::F32(number) => Unexpected::Float(number.into()),
        Token::F64(number) => Unexpected::Float(number),
        Token::Bool(value) => Unexpected::Bool(value),
        Token::Unit => Unexpected::Unit,
        Token::None | Token::Some => Unexpected::Option,
        Token::Char(value) => Unexpected::Char(value),
        Token::Text(_) => Unexpected::Other("string"),
        Token::Bytes(bytes) => Unexpected::Bytes(bytes),
        Token::List => Unexpected::Seq,
        Token::Map | Token::Struct => Unexpected::Map,
        Token::Variant(_) => Unexpected::Enum,
    };
    de::Error::invalid_type(found, expected)
}

const LARGE: Unexpected<'_> = Unexpected::Other("integer of 128 bits");

macro_rules! integers {
    ($($method:ident => $visit:ident),*) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let token = self.reader.token()?;
            let number = match token {
                Token::Unsigned(number) => number.try_into().ok(),
                Token::Negative(number) => number.try_into().ok(),
                _ => None,
            };
            match number {
                Some(number) => visitor.$visit(number),
                None => Err(mismatch(token, &visitor)),
            }
        })*
    };
}

/// The visitors of serde would round, so these methods accept only exact conversions.
macro_rules! floats {
    ($($method:ident => $visit:ident($type:ty, $own:ident, $other:ident: $other_type:ty)),*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            const EXACT: u128 = 1 << <$type>::MANTISSA_DIGITS;
            match self.reader.token()? {
                Token::$own(number) => visitor.$visit(number),
                Token::$other(number) if number.is_nan() || number as $type as $other_type == number => {
                    visitor.$visit(number as $type)
                }
                Token::Unsigned(number) if number <= EXACT => visitor.$visit(number as $type),
                Token::Negative(number) if number.unsigned_abs() <= EXACT => visitor.$visit(number as $type),
                token => Err(mismatch(token, &visitor)),
            }
        })*
    };
}

macro_rules! scalars {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visit_scalar(self.reader.token()?, visitor)
        })*
    };
}

macro_rules! containers {
    ($($method:ident($($type:ty),*) => $expected:ident),*) => {
        $(fn $method<V: Visitor<'de>>(self, $(_: $type,)* visitor: V) -> Result<V::Value, Error> {
            self.next(ExpectedValue::$expected, visitor)
        })*
    };
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    integers! {
        deserialize_i8 => visit_i8, deserialize_i16 => visit_i16, deserialize_i32 => visit_i32,
        deserialize_i64 => visit_i64, deserialize_i128 => visit_i128,
        deserialize_u8 => visit_u8, deserialize_u16 => visit_u16, deserialize_u32 => visit_u32,
        deserialize_u64 => visit_u64, deserialize_u128 => visit_u128
    }

    floats! { deserialize_f32 => visit_f32(f32, F32, F64: f64), deserialize_f64 => visit_f64(f64, F64, F32: f32) }

    scalars! { deserialize_bool deserialize_char deserialize_str deserialize_string deserialize_unit }

    containers! {
        deserialize_bytes() => Any, deserialize_byte_buf() => Any, deserialize_seq() => Any, deserialize_map() => Any,
        deserialize_ignored_any() => Any, deserialize_unit_struct(Name) => Any,
        deserialize_tuple(usize) => Tuple, deserialize_tuple_struct(Name, usize) => Tuple
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.buffered = true;
        self.next(ExpectedValue::Any, visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.buffered = true;
        visit_scalar(self.reader.token()?, visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.reader.skip(token::NONE) || self.reader.skip(token::UNIT) {
            return visitor.visit_none();
        }
        // The tag is missing if an earlier version of the type had no option here.
        self.reader.skip(token::SOME);
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        // `RawValue` asks for a newtype, but serializes as a struct.
        if name.starts_with("$serde_json::") {
            return self.deserialize_any(visitor);
        }
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.next(ExpectedValue::Struct(ExpectedStruct { name, fields }), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        _: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.reader.token()? {
            Token::Text(name) => visitor.visit_enum(BorrowedStrDeserializer::new(name)),
            Token::Variant(name) => visitor.visit_enum(VariantDecoder { decoder: self, name }),
            // A variant that has passed through a type such as `serde_json::Value`.
            Token::Map => {
                let Token::Text(name) = self.reader.token()? else {
                    return Err(mismatch(Token::Map, &visitor));
                };
                let value = visitor.visit_enum(VariantDecoder { decoder: self, name })?;
                if self.reader.skip(token::END) {
                    Ok(value)
                } else {
                    Err(mismatch(Token::Map, &"one variant"))
                }
            }
            token => Err(mismatch(token, &visitor)),
        }
    }

    fn is_human_readable(&self) -> bool {
        true
    }
}

/// The value that a type has asked for.
#[derive(Debug, Clone, Copy)]
enum ExpectedValue {
    Any,
    Tuple,
    Struct(ExpectedStruct),
}

#[derive(Debug, Clone, Copy)]
struct ExpectedStruct {
    name: Name,
    fields: &'static [Name],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ContainerKind<'de> {
    List,
    Map,
    Struct,
    /// Contains the name until it was visited.
    Variant(Option<&'de str>),
}

/// The elements or entries of a value.
struct ContainerAccess<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    kind: ContainerKind<'de>,
    /// The struct that must have every field.
    expected: Option<ExpectedStruct>,
    ended: bool,
    /// False for a tuple. It does not show which of its fields is missing.
    may_end: bool,
}

impl ContainerAccess<'_, '_> {
    #[inline]
    fn is_at_end(&mut self) -> bool {
        self.ended = self.ended
            || match self.kind {
                ContainerKind::List | ContainerKind::Map => self.decoder.reader.skip(token::END),
                ContainerKind::Struct => self.decoder.reader.skip(token::NO_NAME),
                ContainerKind::Variant(name) => name.is_none(),
            };
        self.ended
    }
}

impl<'de> SeqAccess<'de> for ContainerAccess<'_, 'de> {
    type Error = Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        match self.is_at_end() {
            false => seed.deserialize(&mut *self.decoder).map(Some),
            true if self.may_end => Ok(None),
            true => Err(Error::new(
                "a field of a tuple is missing: if a field can be missing, use a struct with \
                 named fields",
            )),
        }
    }
}

impl<'de> MapAccess<'de> for ContainerAccess<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.is_at_end() {
            return Ok(None);
        }
        let name = match self.kind {
            ContainerKind::Struct => self.decoder.reader.name()?,
            ContainerKind::Variant(Some(name)) => {
                self.kind = ContainerKind::Variant(None);
                name
            }
            _ if self.expected.is_none() => return seed.deserialize(&mut *self.decoder).map(Some),
            _ => match self.decoder.reader.token()? {
                Token::Text(name) => name,
                token => return Err(mismatch(token, &"the name of a field")),
            },
        };
        if let Some(expected) = self.expected {
            self.decoder.check_field(expected, name)?;
        }
        seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.decoder)
    }
}

/// A variant with content.
struct VariantDecoder<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    name: &'de str,
}

impl<'de> EnumAccess<'de> for VariantDecoder<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(BorrowedStrDeserializer::<Error>::new(self.name))?, self))
    }
}

impl<'de> VariantAccess<'de> for VariantDecoder<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        match self.decoder.reader.token()? {
            Token::Unit => Ok(()),
            token => Err(mismatch(token, &"a variant without content")),
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.decoder)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.decoder.next(ExpectedValue::Tuple, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.decoder.deserialize_struct("the variant", fields, visitor)
    }
}
