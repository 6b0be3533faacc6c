//! Compares a value with a type of the peer. Implemented as a serializer without output.

use std::any::type_name;
use std::cell::Cell;
use std::fmt::Display;

use serde::ser::{self, Serialize, Serializer};

use super::TypeInfo;
use super::compare::{At, Kind, MethodTypes, Parts, TypeMismatch, content, number_of, same};
use crate::codec::{Level, Limits};

/// Result of a comparison that has found no difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fit {
    /// The type decodes the same value from bincode.
    Exact,
    /// The value reaches a part of the type without a description.
    Unproven,
}

/// Compares a value with the type `expected`. Errors call the value `name`.
pub(super) fn fit<T: Serialize + ?Sized>(
    types: MethodTypes<'_>,
    expected: u32,
    value: &T,
    name: &'static str,
) -> Result<Fit, TypeMismatch> {
    let compared = Limits::UNTRUSTED.run(|level| {
        let check = ValueCheck { types, fit: Cell::new(Fit::Exact) };
        match value.serialize(Position { check: &check, at: At::Type(expected), name, level }) {
            Ok(()) => Ok(check.fit.get()),
            Err(CheckError::TypeMismatch(mismatch)) => Err(*mismatch),
            Err(CheckError::Enough) => Ok(Fit::Unproven),
        }
    });
    compared.unwrap_or(Ok(Fit::Unproven))
}

/// State of the check of one value.
#[derive(Debug)]
struct ValueCheck<'a> {
    types: MethodTypes<'a>,
    fit: Cell<Fit>,
}

/// Reason why the check ends early.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("another type")]
    TypeMismatch(Box<TypeMismatch>),
    /// The value is too deep, or cannot be serialized. Encoding it reports the cause.
    #[error("the check has ended")]
    Enough,
}

impl ser::Error for CheckError {
    fn custom<T: Display>(_: T) -> Self {
        Self::Enough
    }
}

/// Position of a value in the peer's type.
#[derive(Debug, Clone, Copy)]
struct Position<'a> {
    check: &'a ValueCheck<'a>,
    at: At<'a>,
    name: &'static str,
    level: Level<'a>,
}

impl<'a> Position<'a> {
    #[inline]
    fn kind(self) -> Kind<'a> {
        let kind = self.check.types.kind(self.at);
        if matches!(kind, Kind::Unknown) {
            self.check.fit.set(Fit::Unproven);
        }
        kind
    }

    /// Returns a position inside this one.
    #[inline]
    fn inner(self, at: At<'a>) -> Result<Self, CheckError> {
        Ok(Self { at, level: self.level.deeper().map_err(|_| CheckError::Enough)?, ..self })
    }

    #[cold]
    fn mismatch(self, given: impl Into<String>, names_help: bool) -> CheckError {
        self.refuse(TypeMismatch::new(self.name, given, self.check.types.name(self.at)), names_help)
    }

    #[cold]
    fn refuse(self, mismatch: TypeMismatch, names_help: bool) -> CheckError {
        // After an unproven part, the comparison can be at the wrong position.
        let names_help = names_help || self.check.fit.get() == Fit::Unproven;
        CheckError::TypeMismatch(Box::new(TypeMismatch { names_help, ..mismatch }))
    }

    #[inline]
    fn plain(self, given: &TypeInfo) -> Result<(), CheckError> {
        let fits = match self.kind() {
            Kind::Unknown => true,
            Kind::Plain(expected) => same(given, expected),
            Kind::Sequence(at) if matches!(given, TypeInfo::Text(_) | TypeInfo::Bytes) => {
                Self { at, ..self }.plain(&TypeInfo::U8).is_ok()
            }
            _ => false,
        };
        if fits { Ok(()) } else { Err(self.mismatch(given.plain_name(), false)) }
    }

    /// Returns the position of a tuple. `is_struct` is true if its parts have names.
    fn parts(self, len: usize, given: &str, is_struct: bool) -> Result<Inside<'a>, CheckError> {
        if len == 1 {
            return self.inside(Inner::Each(self.at));
        }
        match self.kind() {
            Kind::Unknown => self.inside(Inner::Each(At::Unknown)),
            Kind::Parts(parts) if parts.len() == len => self.inside(Inner::Parts(parts)),
            _ if len == 0 && given.is_empty() => Err(self.mismatch("nothing", is_struct)),
            _ if given.is_empty() => Err(self.mismatch(format!("{len} values"), is_struct)),
            _ => Err(self.mismatch(format!("{given} with {len} fields"), is_struct)),
        }
    }

    /// Returns the position of a struct.
    fn fields(self, len: usize, given: &str) -> Result<Inside<'a>, CheckError> {
        match self.check.types.fields(self.at) {
            Some(parts) if parts.len() == len => self.inside(Inner::Parts(parts)),
            Some(_) if len == 1 => self.inside(Inner::OnlyField),
            _ => self.parts(len, given, true),
        }
    }

    fn inside(self, inner: Inner<'a>) -> Result<Inside<'a>, CheckError> {
        Ok(Inside { position: self.inner(self.at)?, inner, next: 0 })
    }

    /// Returns the position of a variant's content.
    fn variant(self, number: u32, name: &'static str) -> Result<Self, CheckError> {
        let (variants, open) = match self.kind() {
            Kind::Unknown => return Ok(self),
            Kind::Enum(variants, open) => (variants, open),
            _ => return Err(self.mismatch("an enum", false)),
        };
        let index = number as usize;
        let variant = variants.get(index);
        let mismatch = |names_help| Err(self.mismatch(format!("variant {number}, {name},"), names_help));
        if variants.first().is_some_and(|first| first.name.is_empty()) {
            // The enum has aliases or accepts other names, so the numbers of its names are unknown.
            self.check.fit.set(Fit::Unproven);
        } else if variant.is_none_or(|variant| variant.name != name) {
            match number_of(variants, name) {
                Some(found) if found == index => {}
                // A skipped variant raises the numbers after it, but only for `Serialize`.
                found => return mismatch(found.is_some_and(|found| found < index)),
            }
        }
        match variant {
            Some(variant) => Ok(Self { at: content(variant), ..self }),
            None if open => Ok(Self { at: At::Unknown, ..self }),
            None => mismatch(false),
        }
    }
}

/// Returns whether all values of a type have the same encoding, so that one of them stands for a whole list.
fn is_uniform<T>() -> bool {
    matches!(
        type_name::<T>().trim_start_matches('&'),
        "u8" | "u16" | "u32" | "u64" | "usize" | "i8" | "i16" | "i32" | "i64" | "f32" | "f64" | "bool"
    )
}

/// Position of the values inside a list, map, tuple or struct.
#[derive(Debug)]
struct Inside<'a> {
    position: Position<'a>,
    inner: Inner<'a>,
    next: usize,
}

#[derive(Debug, Clone, Copy)]
enum Inner<'a> {
    Each(At<'a>),
    /// Keys and values alternate.
    Entries(At<'a>, At<'a>),
    Parts(Parts<'a>),
    /// The only field of a struct, where the peer's struct has another number of fields.
    OnlyField,
}

impl Inside<'_> {
    fn value<T: Serialize + ?Sized>(
        &mut self,
        name: Option<&'static str>,
        value: &T,
    ) -> Result<(), CheckError> {
        let number = self.next;
        self.next += 1;
        let at = match self.inner {
            Inner::Each(at) => at,
            Inner::Entries(key, _) if number.is_multiple_of(2) => key,
            Inner::Entries(_, value) => value,
            Inner::Parts(parts) => {
                if let Some(name) = name
                    && let Err(mismatch) = parts.check_name(number, name)
                {
                    return Err(self.position.refuse(mismatch, parts.position(name).is_none()));
                }
                parts.get(number)
            }
            Inner::OnlyField => {
                let Position { check, at, .. } = self.position;
                if name.and_then(|name| check.types.fields(at)?.position(name)).is_some() {
                    return Err(self.position.mismatch("a struct with 1 field", true));
                }
                // The struct is a wrapper of the peer's.
                at
            }
        };
        value.serialize(Position { at, name: name.unwrap_or(self.position.name), ..self.position })
    }
}

macro_rules! plain {
    ($($method:ident($type:ty) => $info:ident),*) => {
        $(fn $method(self, _: $type) -> Result<(), CheckError> {
            self.plain(&TypeInfo::$info)
        })*
    };
}

impl<'a> Serializer for Position<'a> {
    type Ok = ();
    type Error = CheckError;
    type SerializeSeq = Inside<'a>;
    type SerializeTuple = Inside<'a>;
    type SerializeTupleStruct = Inside<'a>;
    type SerializeTupleVariant = Inside<'a>;
    type SerializeMap = Inside<'a>;
    type SerializeStruct = Inside<'a>;
    type SerializeStructVariant = Inside<'a>;

    plain! {
        serialize_bool(bool) => Bool, serialize_char(char) => Char, serialize_bytes(&[u8]) => Bytes,
        serialize_i8(i8) => I8, serialize_i16(i16) => I16, serialize_i32(i32) => I32, serialize_i64(i64) => I64, serialize_i128(i128) => I128,
        serialize_u8(u8) => U8, serialize_u16(u16) => U16, serialize_u32(u32) => U32, serialize_u64(u64) => U64, serialize_u128(u128) => U128,
        serialize_f32(f32) => F32, serialize_f64(f64) => F64
    }

    fn serialize_str(self, _: &str) -> Result<(), CheckError> {
        self.plain(&TypeInfo::Text(String::new()))
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Result<(), CheckError> {
        self.serialize_str("")
    }

    fn serialize_none(self) -> Result<(), CheckError> {
        match self.kind() {
            Kind::Unknown | Kind::Optional(_) => Ok(()),
            _ => Err(self.mismatch("an option", false)),
        }
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), CheckError> {
        let at = match self.kind() {
            Kind::Unknown => At::Unknown,
            Kind::Optional(inner) => inner,
            _ => return Err(self.mismatch("an option", false)),
        };
        value.serialize(self.inner(at)?)
    }

    fn serialize_unit(self) -> Result<(), CheckError> {
        self.serialize_unit_struct("")
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<(), CheckError> {
        self.parts(0, name, false).map(drop)
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        number: u32,
        name: &'static str,
    ) -> Result<(), CheckError> {
        self.variant(number, name)?.serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), CheckError> {
        value.serialize(self.inner(self.at)?)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        number: u32,
        name: &'static str,
        value: &T,
    ) -> Result<(), CheckError> {
        value.serialize(self.inner(self.variant(number, name)?.at)?)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Inside<'a>, CheckError> {
        let element = match self.kind() {
            Kind::Unknown => At::Unknown,
            Kind::Map(key, value) => At::Parts(Parts::Entry(key, value)),
            Kind::Sequence(element) => element,
            Kind::Plain(TypeInfo::Text(_) | TypeInfo::Bytes) => At::Byte,
            _ => return Err(self.mismatch("a list", false)),
        };
        self.inside(Inner::Each(element))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result<(), CheckError> {
        let mut inside = self.serialize_seq(None)?;
        let checked = if is_uniform::<I::Item>() { 1 } else { usize::MAX };
        elements.into_iter().take(checked).try_for_each(|element| inside.value(None, &element))
    }

    fn serialize_tuple(self, len: usize) -> Result<Inside<'a>, CheckError> {
        self.parts(len, "", false)
    }

    fn serialize_tuple_struct(self, name: &'static str, len: usize) -> Result<Inside<'a>, CheckError> {
        self.parts(len, name, false)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        number: u32,
        name: &'static str,
        len: usize,
    ) -> Result<Inside<'a>, CheckError> {
        self.variant(number, name)?.parts(len, "", false)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Inside<'a>, CheckError> {
        let entry = match self.kind() {
            Kind::Sequence(at) => Self { at, ..self }.kind(),
            Kind::Map(key, value) => Kind::Parts(Parts::Entry(key, value)),
            Kind::Unknown => Kind::Unknown,
            _ => return Err(self.mismatch("a map", true)),
        };
        match entry {
            Kind::Unknown => self.inside(Inner::Each(At::Unknown)),
            Kind::Parts(pair) if pair.len() == 2 => self.inside(Inner::Entries(pair.get(0), pair.get(1))),
            _ => Err(self.mismatch("a map", false)),
        }
    }

    fn serialize_struct(self, name: &'static str, len: usize) -> Result<Inside<'a>, CheckError> {
        self.fields(len, name)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        number: u32,
        name: &'static str,
        len: usize,
    ) -> Result<Inside<'a>, CheckError> {
        self.variant(number, name)?.fields(len, "")
    }

    /// Like bincode.
    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! inside {
    ($($kind:ident: $method:ident $(($key:ident: $name:ty))?),*) => {
        $(impl ser::$kind for Inside<'_> {
            type Ok = ();
            type Error = CheckError;

            fn $method<T: Serialize + ?Sized>(&mut self, $($key: $name,)? value: &T) -> Result<(), CheckError> {
                self.value(inside!(@name $($key)?), value)
            }

            fn end(self) -> Result<(), CheckError> {
                Ok(())
            }
        })*
    };
    (@name) => { None };
    (@name $key:ident) => { Some($key) };
}

inside! {
    SerializeSeq: serialize_element,
    SerializeTuple: serialize_element,
    SerializeTupleStruct: serialize_field,
    SerializeTupleVariant: serialize_field,
    SerializeStruct: serialize_field (key: &'static str),
    SerializeStructVariant: serialize_field (key: &'static str)
}

impl ser::SerializeMap for Inside<'_> {
    type Ok = ();
    type Error = CheckError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), CheckError> {
        self.value(None, key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), CheckError> {
        self.value(None, value)
    }

    fn end(self) -> Result<(), CheckError> {
        Ok(())
    }
}
