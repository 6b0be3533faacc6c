//! The only serializer. It limits the depth of a value, and passes its parts to a format or to a
//! check.
//!
//! The compiler generates the `Serialize` of a type again for each serializer. This one is not
//! generic, and serves all formats, so a program contains that code once.

use std::any::type_name;
use std::fmt::Display;

use bincode::Encode;
use bincode::config::standard;
use bincode::error::EncodeError;
use serde::ser::{self, Serialize, Serializer};

use super::fingerprint::Fingerprinter;
use super::json::JsonEncoder;
use super::limits::{NestingLevel, ValueRefusal};
use super::part::{Name, ValuePart};
use super::self_describing::{Encoder, Error, token};
use super::type_info::TypeInfo;

type WriteResult = Result<(), Error>;

/// A value of any type that implements `Serialize`.
pub(crate) trait Writable {
    fn write(&self, sink: ValueSink<'_>, level: NestingLevel<'_>) -> WriteResult;
}

impl<T: Serialize + ?Sized> Writable for T {
    fn write(&self, sink: ValueSink<'_>, level: NestingLevel<'_>) -> WriteResult {
        self.serialize(&mut ValueSerializer { sink, level })
    }
}

/// Receiver of the parts of a value.
pub(crate) enum ValueSink<'a> {
    /// Refuses values that bincode would change.
    Bincode(&'a mut Vec<u8>),
    /// Takes one element of a list of bytes, and nothing else.
    Byte(&'a mut u8),
    Named(&'a mut Encoder<Name>),
    Json(&'a mut JsonEncoder),
    /// Gets the same parts as `Named`.
    Fingerprint(&'a mut Fingerprinter),
    /// Gets the parts that bincode would write. Of a list of numbers, it gets only the first.
    /// Returns false to stop.
    Check(&'a mut dyn FnMut(&ValuePart) -> bool),
}

struct ValueSerializer<'a, 'b> {
    sink: ValueSink<'a>,
    /// Depth of the current value.
    level: NestingLevel<'b>,
}

impl<'a, 'b> ValueSerializer<'a, 'b> {
    /// Writes one part. `value` is what bincode writes for it, and `named` writes it with names.
    #[inline(always)]
    fn put(
        &mut self,
        value: impl Encode + Serialize,
        named: impl FnOnce(&mut Encoder<Name>) -> WriteResult,
        part: ValuePart,
    ) -> WriteResult {
        match &mut self.sink {
            ValueSink::Bincode(out) => {
                bincode::encode_into_writer(value, VecWriter(out), standard()).map_err(Error::new)
            }
            ValueSink::Byte(_) => Err(Error::new("the value is no byte")),
            ValueSink::Named(encoder) => named(encoder),
            ValueSink::Fingerprint(fingerprinter) => fingerprinter.add_part(part, named),
            ValueSink::Json(json) if matches!(part, ValuePart::Plain(_)) => {
                json.scalar(value).map_err(Error::new)
            }
            ValueSink::Json(json) => json.put(part).map_err(Error::new),
            ValueSink::Check(check) => {
                check(&part).then_some(()).ok_or_else(|| Error::new("the check has ended"))
            }
        }
    }

    #[inline(never)]
    fn byte(&mut self, byte: u8) -> WriteResult {
        if let ValueSink::Fingerprint(fingerprinter) = &mut self.sink {
            fingerprinter.add(token::Token::Unsigned(byte.into()));
            return Ok(());
        }
        self.put(byte, |named| named.unsigned(byte.into()), ValuePart::Plain(&TypeInfo::U8))
    }

    #[inline]
    fn descend(&mut self) -> WriteResult {
        self.level = self.level.deeper().map_err(Error::new)?;
        Ok(())
    }

    fn name(&mut self, name: Name) -> WriteResult {
        self.put((), |named| named.name(name), ValuePart::Field(name))
    }

    /// Writes the start or end of a container. bincode has neither.
    fn mark(&mut self, tag: u8, part: ValuePart) -> WriteResult {
        self.put((), |named| named.tag(tag), part)
    }

    #[inline]
    fn is_bincode(&self) -> bool {
        matches!(self.sink, ValueSink::Bincode(_))
    }

    fn some(&mut self) -> WriteResult {
        self.descend()?;
        self.put(1u8, |named| named.tag(token::SOME), ValuePart::Some)
    }

    /// Begins a variant with content.
    fn variant(&mut self, number: u32, name: Name) -> WriteResult {
        self.descend()?;
        self.put(
            number,
            |named| named.variant(token::VARIANT, name),
            ValuePart::Variant(number, name),
        )
    }

    /// Begins a tuple or struct.
    #[inline]
    fn open(&mut self, tag: u8, part: ValuePart) -> Result<CompoundSerializer<'_, 'a, 'b>, Error> {
        self.descend()?;
        if !self.is_bincode() {
            self.mark(tag, part)?;
        }
        Ok(CompoundSerializer { level: self.level, writer: self, count: 0, announced: None })
    }

    /// Begins a list or map. Each of its `len` elements has `width` values.
    #[inline]
    fn collection(
        &mut self,
        tag: u8,
        part: ValuePart,
        len: Option<usize>,
        width: usize,
    ) -> Result<CompoundSerializer<'_, 'a, 'b>, Error> {
        let mut parts = self.open(tag, part)?;
        if parts.writer.is_bincode() {
            let len = len.ok_or_else(|| parts.refuse(ValueRefusal::NoLength))?;
            parts.writer.put(len, |_| Ok(()), part)?;
            parts.announced = Some(len.saturating_mul(width));
        }
        Ok(parts)
    }

    /// Returns how many elements of a list the sink needs. All values of a number's type fit if one
    /// does.
    #[inline]
    fn needed(&self, element: &str) -> usize {
        let is_uniform = matches!(
            element.strip_prefix('&').unwrap_or(element),
            "u8" | "u16"
                | "u32"
                | "u64"
                | "usize"
                | "i8"
                | "i16"
                | "i32"
                | "i64"
                | "f32"
                | "f64"
                | "bool"
        );
        if is_uniform && matches!(self.sink, ValueSink::Check(_)) { 1 } else { usize::MAX }
    }
}

struct VecWriter<'a>(&'a mut Vec<u8>);

impl bincode::enc::write::Writer for VecWriter<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

static TEXT: TypeInfo = TypeInfo::Text(String::new());

macro_rules! plain {
    ($($method:ident($type:ty) => $named:ident $info:expr),*) => {
        $(fn $method(self, value: $type) -> WriteResult {
            self.put(value, |named| named.$named(value.into()), ValuePart::Plain(&$info))
        })*
    };
}

impl<'w, 'a, 'b> Serializer for &'w mut ValueSerializer<'a, 'b> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = CompoundSerializer<'w, 'a, 'b>;
    type SerializeTuple = Self::SerializeSeq;
    type SerializeTupleStruct = Self::SerializeSeq;
    type SerializeTupleVariant = Self::SerializeSeq;
    type SerializeMap = Self::SerializeSeq;
    type SerializeStruct = Self::SerializeSeq;
    type SerializeStructVariant = Self::SerializeSeq;

    plain! {
        serialize_u16(u16) => unsigned TypeInfo::U16, serialize_u32(u32) => unsigned TypeInfo::U32,
        serialize_u64(u64) => unsigned TypeInfo::U64, serialize_u128(u128) => unsigned TypeInfo::U128,
        serialize_i8(i8) => signed TypeInfo::I8, serialize_i16(i16) => signed TypeInfo::I16,
        serialize_i32(i32) => signed TypeInfo::I32, serialize_i64(i64) => signed TypeInfo::I64,
        serialize_i128(i128) => signed TypeInfo::I128, serialize_bool(bool) => bool TypeInfo::Bool,
        serialize_f32(f32) => f32 TypeInfo::F32, serialize_f64(f64) => f64 TypeInfo::F64,
        serialize_char(char) => char TypeInfo::Char, serialize_str(&str) => text TEXT,
        serialize_bytes(&[u8]) => bytes TypeInfo::Bytes
    }

    /// A list of bytes passes each of them, so the usual case needs no call.
    #[inline]
    fn serialize_u8(self, byte: u8) -> WriteResult {
        match &mut self.sink {
            ValueSink::Bincode(out) => out.push(byte),
            ValueSink::Byte(value) => **value = byte,
            ValueSink::Named(encoder) if byte < token::SMALL => encoder.out.push(byte),
            _ => return self.byte(byte),
        }
        Ok(())
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> WriteResult {
        let text =
            if let ValueSink::Check(_) = self.sink { String::new() } else { value.to_string() };
        self.serialize_str(&text)
    }

    fn serialize_none(self) -> WriteResult {
        self.put(0u8, |named| named.tag(token::NONE), ValuePart::None)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> WriteResult {
        self.some()?;
        value.serialize(self)
    }

    fn serialize_unit(self) -> WriteResult {
        self.serialize_unit_struct("")
    }

    fn serialize_unit_struct(self, name: Name) -> WriteResult {
        self.put((), |named| named.tag(token::UNIT), ValuePart::Unit(name))
    }

    fn serialize_unit_variant(self, _: Name, number: u32, name: Name) -> WriteResult {
        self.put(
            number,
            |named| named.variant(token::UNIT_VARIANT, name),
            ValuePart::UnitVariant(number, name),
        )
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> WriteResult {
        self.descend()?;
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        number: u32,
        name: Name,
        value: &T,
    ) -> WriteResult {
        self.variant(number, name)?;
        value.serialize(self)
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Self::SerializeSeq, Error> {
        self.collection(token::LIST, ValuePart::List, len, 1)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> WriteResult {
        let elements = elements.into_iter();
        let needed = self.needed(type_name::<I::Item>());
        let (least, most) = elements.size_hint();
        let mut parts = self.serialize_seq(most.filter(|most| *most == least))?;
        if type_name::<I::Item>() == "&u8"
            && let ValueSink::Bincode(out) = &mut parts.writer.sink
        {
            let start = out.len();
            let level = parts.level;
            // Without an early exit, the compiler reduces this loop to one copy.
            out.extend(elements.map(|byte| to_byte(&byte, level)));
            parts.count = out.len() - start;
        } else {
            for element in elements.take(needed) {
                parts.value(&element)?;
            }
        }
        parts.close(token::END)
    }

    fn serialize_tuple(self, len: usize) -> Result<Self::SerializeSeq, Error> {
        self.serialize_tuple_struct("", len)
    }

    fn serialize_tuple_struct(self, name: Name, len: usize) -> Result<Self::SerializeSeq, Error> {
        self.open(token::LIST, ValuePart::Tuple(name, len))
    }

    fn serialize_tuple_variant(
        self,
        _: Name,
        number: u32,
        name: Name,
        len: usize,
    ) -> Result<Self::SerializeSeq, Error> {
        self.variant(number, name)?;
        self.serialize_tuple(len)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeSeq, Error> {
        self.collection(token::MAP, ValuePart::Map, len, 2)
    }

    fn serialize_struct(self, name: Name, len: usize) -> Result<Self::SerializeSeq, Error> {
        self.open(token::STRUCT, ValuePart::Struct(name, len))
    }

    fn serialize_struct_variant(
        self,
        _: Name,
        number: u32,
        name: Name,
        len: usize,
    ) -> Result<Self::SerializeSeq, Error> {
        self.variant(number, name)?;
        self.serialize_struct("", len)
    }

    /// serde's buffer for tagged, untagged and flattened parts is always human-readable. An
    /// `IpAddr` in it expects a string.
    #[inline]
    fn is_human_readable(&self) -> bool {
        matches!(self.sink, ValueSink::Named(_) | ValueSink::Json(_) | ValueSink::Fingerprint(_))
    }
}

/// Returns the value of a `&u8`, which generic code can reach only by serializing it.
#[inline]
fn to_byte(byte: &impl Serialize, level: NestingLevel<'_>) -> u8 {
    let mut value = 0;
    let written = byte.serialize(&mut ValueSerializer { sink: ValueSink::Byte(&mut value), level });
    written.expect("a byte fits into this sink");
    value
}

/// The values inside a list, map, tuple or struct.
struct CompoundSerializer<'w, 'a, 'b> {
    writer: &'w mut ValueSerializer<'a, 'b>,
    level: NestingLevel<'b>,
    count: usize,
    /// The number of values, if bincode has written it.
    announced: Option<usize>,
}

impl CompoundSerializer<'_, '_, '_> {
    #[inline]
    fn value<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
        self.count += 1;
        self.writer.level = self.level;
        value.serialize(&mut *self.writer)
    }

    /// bincode has no names, so it needs no call.
    #[inline]
    fn field(&mut self, name: Name) -> WriteResult {
        if self.writer.is_bincode() { Ok(()) } else { self.writer.name(name) }
    }

    fn omit(&mut self, name: Name) -> WriteResult {
        if self.writer.is_bincode() {
            Err(self.refuse(ValueRefusal::Omitted(name)))
        } else {
            Ok(())
        }
    }

    #[inline]
    fn close(self, tag: u8) -> WriteResult {
        if self.announced.is_some_and(|announced| announced != self.count) {
            return Err(self.refuse(ValueRefusal::WrongLength));
        }
        if self.writer.is_bincode() { Ok(()) } else { self.writer.mark(tag, ValuePart::End) }
    }

    fn refuse(&self, refusal: ValueRefusal) -> Error {
        Error::new(self.level.refuse(refusal))
    }
}

macro_rules! parts {
    ($($kind:ident: $($method:ident)* $(($key:ident))? => $end:ident,)*) => {
        $(impl ser::$kind for CompoundSerializer<'_, '_, '_> {
            type Ok = ();
            type Error = Error;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> WriteResult {
                self.value(value)
            })*

            $(fn serialize_field<T: Serialize + ?Sized>(&mut self, $key: Name, value: &T) -> WriteResult {
                self.field($key)?;
                self.value(value)
            }

            fn skip_field(&mut self, $key: Name) -> WriteResult {
                self.omit($key)
            })?

            #[inline]
            fn end(self) -> WriteResult {
                self.close(token::$end)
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
    SerializeStruct: (key) => NO_NAME,
    SerializeStructVariant: (key) => NO_NAME,
}
