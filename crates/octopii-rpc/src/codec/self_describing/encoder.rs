//! The serializer of the format.

use std::collections::BTreeMap;

use serde::ser::{self, Serialize, Serializer};

use super::token::{self, Error};

type Name = &'static str;

#[derive(Debug, Default)]
pub(crate) struct Encoder<N = Name> {
    out: Vec<u8>,
    /// Numbers of the names so far.
    names: BTreeMap<N, usize>,
}

impl<'a> Encoder<&'a str> {
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.out
    }

    #[inline]
    pub(super) fn tag(&mut self, tag: u8) -> &mut Self {
        self.out.push(tag);
        self
    }

    /// Writes an unsigned LEB128 number.
    fn number(&mut self, mut number: u128) {
        while number >= 0x80 {
            self.out.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.out.push(number as u8);
    }

    /// Writes bytes that are encoded already, and contain no name.
    pub(super) fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    fn slice(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u128);
        self.out.extend_from_slice(bytes);
    }

    pub(super) fn name(&mut self, name: &'a str) -> Result<&mut Self, Error> {
        if let Some(&number) = self.names.get(name) {
            self.number(number as u128);
        } else if self.names.len() == token::MAX_NAMES || name.len() > token::MAX_NAME {
            return Err(token::too_many_names());
        } else {
            self.names.insert(name, token::FIRST_NAME + self.names.len());
            self.tag(token::NEW_NAME).slice(name.as_bytes());
        }
        Ok(self)
    }

    #[inline]
    fn end_with(&mut self, tag: u8) -> Result<(), Error> {
        self.out.push(tag);
        Ok(())
    }
}

macro_rules! widen {
    ($wide:ident: $($method:ident($type:ty))*) => {
        $(#[inline]
        fn $method(self, number: $type) -> Result<(), Error> {
            self.$wide(number.into())
        })*
    };
}

impl Serializer for &mut Encoder {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    widen! { serialize_u128: serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) }
    widen! { serialize_i128: serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) }

    #[inline]
    fn serialize_u128(self, number: u128) -> Result<(), Error> {
        match number.checked_sub(token::SMALL.into()) {
            None => self.out.push(number as u8),
            Some(rest) => self.tag(token::UNSIGNED).number(rest),
        }
        Ok(())
    }

    #[inline]
    fn serialize_i128(self, number: i128) -> Result<(), Error> {
        if number >= 0 {
            return self.serialize_u128(number as u128);
        }
        self.tag(token::NEGATIVE).number(!number as u128);
        Ok(())
    }

    fn serialize_f32(self, number: f32) -> Result<(), Error> {
        self.tag(token::F32).out.extend(number.to_le_bytes());
        Ok(())
    }

    fn serialize_f64(self, number: f64) -> Result<(), Error> {
        self.tag(token::F64).out.extend(number.to_le_bytes());
        Ok(())
    }

    fn serialize_bool(self, value: bool) -> Result<(), Error> {
        self.end_with(if value { token::TRUE } else { token::FALSE })
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.tag(token::CHAR).number(value.into());
        Ok(())
    }

    fn serialize_str(self, text: &str) -> Result<(), Error> {
        self.tag(token::TEXT).slice(text.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<(), Error> {
        self.tag(token::BYTES).slice(bytes);
        Ok(())
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.end_with(token::NONE)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self.tag(token::SOME))
    }

    fn serialize_unit(self) -> Result<(), Error> {
        self.end_with(token::UNIT)
    }

    fn serialize_unit_struct(self, _: Name) -> Result<(), Error> {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> Result<(), Error> {
        self.tag(token::UNIT_VARIANT).name(variant).map(drop)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.tag(token::VARIANT).name(variant)?)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self.tag(token::LIST))
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self.tag(token::LIST))
    }

    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Self, Error> {
        Ok(self.tag(token::LIST))
    }

    fn serialize_tuple_variant(self, _: Name, _: u32, variant: Name, _: usize) -> Result<Self, Error> {
        Ok(self.tag(token::VARIANT).name(variant)?.tag(token::LIST))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self.tag(token::MAP))
    }

    fn serialize_struct(self, _: Name, _: usize) -> Result<Self, Error> {
        Ok(self.tag(token::STRUCT))
    }

    fn serialize_struct_variant(self, _: Name, _: u32, variant: Name, _: usize) -> Result<Self, Error> {
        Ok(self.tag(token::VARIANT).name(variant)?.tag(token::STRUCT))
    }

    /// serde's buffer for tagged, untagged and flattened parts is always human-readable. An `IpAddr` in it
    /// expects a string.
    fn is_human_readable(&self) -> bool {
        true
    }
}

macro_rules! parts {
    ($($kind:ident: $($method:ident $(($key:ident))?)* => $end:ident,)*) => {
        $(impl ser::$kind for &mut Encoder {
            type Ok = ();
            type Error = Error;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $($key: Name,)? value: &T) -> Result<(), Error> {
                $(self.name($key)?;)?
                value.serialize(&mut **self)
            })*

            #[inline]
            fn end(self) -> Result<(), Error> {
                self.end_with(token::$end)
            }
        })*
    };
}

parts! {
    SerializeSeq: serialize_element => END,
    SerializeTuple: serialize_element => END,
    SerializeTupleStruct: serialize_field => END,
    SerializeTupleVariant: serialize_field => END,
    SerializeMap: serialize_key serialize_value => END,
    SerializeStruct: serialize_field(key) => NO_NAME,
    SerializeStructVariant: serialize_field(key) => NO_NAME,
}
