//! A wrapper for serializers. It limits the depth, and refuses values that bincode would change.

use std::fmt::Display;

use serde::ser::{self, Error, Serialize, Serializer};

use super::limits::{Level, Refusal};

/// A value, a serializer or a part of one, at a depth.
///
/// `POSITIONAL` is true for a format without names and end marks.
pub(crate) struct Checked<'a, T, const POSITIONAL: bool> {
    inner: T,
    level: Level<'a>,
    /// Announced length of a list or map, minus its elements so far.
    left: usize,
}

impl<'a, T, const P: bool> Checked<'a, T, P> {
    #[inline]
    pub(crate) fn new(inner: T, level: Level<'a>) -> Self {
        Self { inner, level, left: 0 }
    }

    #[inline]
    fn check_length<E: Error>(&self) -> Result<(), E> {
        if P && self.left != 0 { Err(E::custom(self.level.refuse(Refusal::WrongLength))) } else { Ok(()) }
    }
}

impl<T: Serialize + ?Sized, const P: bool> Serialize for Checked<'_, &T, P> {
    #[inline]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(Checked::<S, P>::new(serializer, self.level))
    }
}

impl<'a, S: Serializer, const P: bool> Checked<'a, S, P> {
    #[inline]
    fn deeper(&self) -> Result<Level<'a>, S::Error> {
        self.level.deeper().map_err(Error::custom)
    }

    /// Returns the level of the fields of a variant. The variant is one level, and its tuple or struct another.
    #[inline]
    fn in_variant(&self) -> Result<Level<'a>, S::Error> {
        self.deeper()?.deeper().map_err(Error::custom)
    }

    #[inline]
    fn announced(&self, len: Option<usize>) -> Result<usize, S::Error> {
        match len {
            None if P => Err(Error::custom(self.level.refuse(Refusal::NoLength))),
            len => Ok(len.unwrap_or(0)),
        }
    }
}

macro_rules! forward {
    ($($method:ident($($name:ident: $type:ty),*)),*) => {
        $(#[inline]
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.inner.$method($($name),*)
        })*
    };
}

macro_rules! wrap_value {
    ($($method:ident($($name:ident: $type:ty),*)),*) => {
        $(#[inline]
        fn $method<T: Serialize + ?Sized>(self, $($name: $type,)* value: &T) -> Result<S::Ok, S::Error> {
            let level = self.deeper()?;
            self.inner.$method($($name,)* &Checked::<_, P>::new(value, level))
        })*
    };
}

macro_rules! wrap_parts {
    ($($method:ident($($name:ident: $type:ty),*) -> $parts:ident, $level:ident;)*) => {
        $(type $parts = Checked<'a, S::$parts, P>;

        #[inline]
        fn $method(self, $($name: $type),*) -> Result<Self::$parts, S::Error> {
            let level = self.$level()?;
            Ok(Checked::new(self.inner.$method($($name),*)?, level))
        })*
    };
}

type Name = &'static str;

impl<'a, S: Serializer, const P: bool> Serializer for Checked<'a, S, P> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = Checked<'a, S::SerializeSeq, P>;
    type SerializeMap = Checked<'a, S::SerializeMap, P>;

    forward! {
        serialize_bool(v: bool), serialize_char(v: char), serialize_str(v: &str), serialize_bytes(v: &[u8]),
        serialize_i8(v: i8), serialize_i16(v: i16), serialize_i32(v: i32), serialize_i64(v: i64),
        serialize_u8(v: u8), serialize_u16(v: u16), serialize_u32(v: u32), serialize_u64(v: u64),
        serialize_i128(v: i128), serialize_u128(v: u128), serialize_f32(v: f32), serialize_f64(v: f64),
        serialize_none(), serialize_unit(), serialize_unit_struct(name: Name),
        serialize_unit_variant(name: Name, index: u32, variant: Name)
    }

    wrap_value! {
        serialize_some(), serialize_newtype_struct(name: Name),
        serialize_newtype_variant(name: Name, index: u32, variant: Name)
    }

    wrap_parts! {
        serialize_tuple(len: usize) -> SerializeTuple, deeper;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct, deeper;
        serialize_struct(name: Name, len: usize) -> SerializeStruct, deeper;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeTupleVariant, in_variant;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeStructVariant, in_variant;
    }

    #[inline]
    fn serialize_seq(self, len: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        let (level, left) = (self.deeper()?, self.announced(len)?);
        Ok(Checked { inner: self.inner.serialize_seq(len)?, level, left })
    }

    #[inline]
    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        let (level, left) = (self.deeper()?, self.announced(len)?);
        Ok(Checked { inner: self.inner.serialize_map(len)?, level, left })
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.collect_str(value)
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

impl<S: ser::SerializeSeq, const P: bool> ser::SerializeSeq for Checked<'_, S, P> {
    type Ok = S::Ok;
    type Error = S::Error;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.left = self.left.wrapping_sub(1);
        self.inner.serialize_element(&Checked::<_, P>::new(value, self.level))
    }

    #[inline]
    fn end(self) -> Result<S::Ok, S::Error> {
        self.check_length()?;
        self.inner.end()
    }
}

impl<S: ser::SerializeMap, const P: bool> ser::SerializeMap for Checked<'_, S, P> {
    type Ok = S::Ok;
    type Error = S::Error;

    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        self.left = self.left.wrapping_sub(1);
        self.inner.serialize_key(&Checked::<_, P>::new(key, self.level))
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.inner.serialize_value(&Checked::<_, P>::new(value, self.level))
    }

    #[inline]
    fn end(self) -> Result<S::Ok, S::Error> {
        self.check_length()?;
        self.inner.end()
    }
}

macro_rules! parts {
    ($($kind:ident: $method:ident $(($key:ident))?),*) => {
        $(impl<S: ser::$kind, const P: bool> ser::$kind for Checked<'_, S, P> {
            type Ok = S::Ok;
            type Error = S::Error;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $($key: Name,)? value: &T) -> Result<(), S::Error> {
                self.inner.$method($($key,)? &Checked::<_, P>::new(value, self.level))
            }

            $(fn skip_field(&mut self, $key: Name) -> Result<(), S::Error> {
                if P {
                    return Err(Error::custom(self.level.refuse(Refusal::Omitted($key))));
                }
                self.inner.skip_field($key)
            })?

            #[inline]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        })*
    };
}

parts! {
    SerializeTuple: serialize_element,
    SerializeTupleStruct: serialize_field,
    SerializeTupleVariant: serialize_field,
    SerializeStruct: serialize_field(key),
    SerializeStructVariant: serialize_field(key)
}
