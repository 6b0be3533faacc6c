//! A deserializer that contains no data, and records the parts that a type requests.
//!
//! A type reveals its structure only by requesting its parts, one after the other. It requests the
//! next part only if it accepts the value of the previous one. Each [`ProbeRun`] therefore follows
//! one path, from a type to a single position inside it. It supplies arbitrary values for the parts
//! beside the path, records the request at the position, and then fails.

use std::any::type_name;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::de::value::{StrDeserializer, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Expected, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::TypeInfo;
use super::run::{ProbeError, ProbeGoal, ProbeObservation, ProbeRun, ProbeStep, expected};

type Name = &'static str;
type ProbeResult<T> = Result<T, ProbeError>;

/// Maximum depth of an arbitrary value.
const MAX_DEPTH: usize = 16;

/// Executes a run through `T`.
pub(crate) fn explore<T: DeserializeOwned>(run: &ProbeRun<'_>) {
    TypeProbe { run, place: ProbePosition::Path(run.path) }
        .start(&|probe| T::deserialize(probe).is_ok());
}

#[derive(Clone, Copy)]
struct TypeProbe<'a> {
    run: &'a ProbeRun<'a>,
    place: ProbePosition<'a>,
}

#[derive(Clone, Copy)]
enum ProbePosition<'a> {
    /// On the path, with these steps left.
    Path(&'a [ProbeStep]),
    /// In an arbitrary value, at this depth.
    Beside(usize),
}

impl<'a> TypeProbe<'a> {
    fn start(self, deserialize: &dyn Fn(Self) -> bool) {
        // Only the observation matters. Most runs end with an error.
        if catch_unwind(AssertUnwindSafe(|| deserialize(self))).is_err() {
            // Ignores the observation if the type panics instead of returning an error.
            self.run.seen.replace(None);
        }
    }

    fn at(self, place: ProbePosition<'a>) -> Self {
        Self { place, ..self }
    }

    /// Records an observation at the end of the path, and ends the run. Before the end, the type
    /// behaves differently than in the earlier runs, so this records nothing.
    fn end<T>(self, seen: ProbeObservation) -> ProbeResult<T> {
        if let (ProbePosition::Path([]), ProbeGoal::Look) = (self.place, self.run.goal) {
            self.run.seen.replace(Some(seen));
        }
        Err(ProbeError::Other)
    }

    /// Handles the request for a value without parts. Succeeds if the caller must supply one.
    fn scalar(self, seen: ProbeObservation) -> ProbeResult<()> {
        if let ProbePosition::Beside(_) = self.place { self.run.step() } else { self.end(seen) }
    }

    fn opaque(self, visitor: &dyn Expected) -> ProbeResult<()> {
        self.scalar(ProbeObservation::Plain(TypeInfo::Opaque(expected(visitor))))
    }

    /// Returns the deserializer for the content of an option, a newtype or a list.
    fn inside(self, seen: ProbeObservation) -> ProbeResult<Self> {
        match self.place {
            ProbePosition::Path([ProbeStep::Inside, rest @ ..]) => {
                Ok(self.at(ProbePosition::Path(rest)))
            }
            ProbePosition::Path(_) => self.end(seen),
            ProbePosition::Beside(depth) => self.deeper(depth),
        }
    }

    fn deeper(self, depth: usize) -> ProbeResult<Self> {
        self.run.step()?;
        if depth == MAX_DEPTH {
            Err(ProbeError::Other)
        } else {
            Ok(self.at(ProbePosition::Beside(depth + 1)))
        }
    }

    /// Returns the elements of a tuple.
    fn elements(self, seen: ProbeObservation, len: usize) -> ProbeResult<ProbeElements<'a>> {
        match self.place {
            ProbePosition::Path(&[ProbeStep::Element(before), ref rest @ ..]) => {
                Ok(ProbeElements {
                    before,
                    beside: self.at(ProbePosition::Beside(0)),
                    last: Some(self.at(ProbePosition::Path(rest))),
                })
            }
            ProbePosition::Path(_) => self.end(seen),
            ProbePosition::Beside(depth) => {
                Ok(ProbeElements { before: len, beside: self.deeper(depth)?, last: None })
            }
        }
    }

    /// Supplies fields to a struct: those of the goal, the one on the path, or all.
    fn fields<'de, V: Visitor<'de>>(
        self,
        seen: ProbeObservation,
        len: usize,
        visitor: V,
    ) -> ProbeResult<V::Value> {
        let (names, place) = match (self.place, self.run.goal) {
            // By position, because several names can refer to the same field.
            (ProbePosition::Beside(_), _) => return visitor.visit_seq(self.elements(seen, len)?),
            (ProbePosition::Path([]), ProbeGoal::Give(names)) => (names, ProbePosition::Beside(0)),
            (ProbePosition::Path([ProbeStep::Field(name), rest @ ..]), _) => {
                (std::slice::from_ref(name), ProbePosition::Path(rest))
            }
            _ => return self.end(seen),
        };
        let outcome = visitor.visit_map(ProbeFields { names: names.iter(), value: self.at(place) });
        let ProbePosition::Path([]) = self.place else { return outcome };
        self.run.seen.replace(Some(ProbeObservation::Given(outcome.map(drop))));
        Err(ProbeError::Other)
    }

    fn entries(self, visitor: &dyn Expected) -> ProbeResult<ProbeEntries<'a>> {
        let (key, value) = match self.place {
            ProbePosition::Path([ProbeStep::Key, rest @ ..]) => {
                (Some(ProbePosition::Path(rest)), ProbePosition::Path(rest))
            }
            ProbePosition::Path([ProbeStep::Value, rest @ ..]) => {
                (Some(ProbePosition::Beside(0)), ProbePosition::Path(rest))
            }
            _ => {
                (None, self.scalar(ProbeObservation::Map(expected(visitor))).map(|()| self.place)?)
            }
        };
        Ok(ProbeEntries { key, value: self.at(value) })
    }

    fn variant(
        self,
        seen: ProbeObservation,
        names: &'static [Name],
    ) -> ProbeResult<ProbeVariant<'a>> {
        match self.place {
            ProbePosition::Path(&[ProbeStep::Variant(name, number), ref rest @ ..]) => {
                Ok(ProbeVariant { name, number, content: self.at(ProbePosition::Path(rest)) })
            }
            ProbePosition::Path(_) => self.end(seen),
            ProbePosition::Beside(depth) => {
                let number =
                    if names.len() > 1 { self.run.attempt().min(names.len() - 1) } else { 0 };
                let name = names.get(number).ok_or(ProbeError::Other)?;
                Ok(ProbeVariant { name, number: number as u32, content: self.deeper(depth)? })
            }
        }
    }

    /// Returns a string that the type may accept. The formats of the standard library, and that of
    /// a digest, are known. For other types, each attempt supplies another string.
    fn text(self, visitor: &dyn Expected) -> Name {
        const ZERO_DIGEST: Name =
            "0000000000000000000000000000000000000000000000000000000000000000";
        match expected(visitor).as_str() {
            "a string" | "a borrowed string" | "path string" => "",
            "socket address" | "IPv4 socket address" => "0.0.0.0:0",
            "IPv6 socket address" => "[::]:0",
            "IP address" | "IPv4 address" => "0.0.0.0",
            "IPv6 address" => "::",
            "64 hexadecimal digits" => ZERO_DIGEST,
            _ => ["", "127.0.0.1:1", "1", "a"][self.run.attempt() % 4],
        }
    }

    fn string(self, visitor: &dyn Expected) -> ProbeResult<Name> {
        let content = Some(expected(visitor))
            .filter(|text| text != "a string" && text != "a borrowed string");
        self.scalar(ProbeObservation::Plain(TypeInfo::Text(content.unwrap_or_default())))
            .map(|()| self.text(visitor))
    }

    /// Ids and hashes require a certain length.
    fn bytes(self) -> &'static [u8] {
        &[1; 32][..[0, 16, 32, 20][self.run.attempt() % 4]]
    }
}

macro_rules! plain {
    ($probe:ident; $($method:ident($($name:ty)?) => $info:ident $visit:ident($($value:expr)?)),*) => {
        $(fn $method<V: Visitor<'de>>($probe, $(_: $name,)? visitor: V) -> ProbeResult<V::Value> {
            $probe.scalar(ProbeObservation::Plain(TypeInfo::$info))?;
            visitor.$visit($($value)?)
        })*
    };
}

impl<'de> Deserializer<'de> for TypeProbe<'_> {
    type Error = ProbeError;

    // One instead of zero, because some types exclude zero.
    plain! { self;
        deserialize_i8() => I8 visit_i8(1), deserialize_i16() => I16 visit_i16(1), deserialize_i32() => I32 visit_i32(1),
        deserialize_i64() => I64 visit_i64(1), deserialize_i128() => I128 visit_i128(1),
        deserialize_u8() => U8 visit_u8(1), deserialize_u16() => U16 visit_u16(1), deserialize_u32() => U32 visit_u32(1),
        deserialize_u64() => U64 visit_u64(1), deserialize_u128() => U128 visit_u128(1),
        deserialize_f32() => F32 visit_f32(1.0), deserialize_f64() => F64 visit_f64(1.0),
        deserialize_bool() => Bool visit_bool(false), deserialize_char() => Char visit_char('a'),
        deserialize_bytes() => Bytes visit_bytes(self.bytes()), deserialize_byte_buf() => Bytes visit_bytes(self.bytes()),
        deserialize_unit() => Unit visit_unit(), deserialize_unit_struct(Name) => Unit visit_unit()
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> ProbeResult<V::Value> {
        self.opaque(&visitor)?;
        match self.run.attempt() {
            0 => visitor.visit_unit(),
            1 => visitor.visit_u64(1),
            _ => {
                let text = self.text(&visitor);
                visitor.visit_str(text)
            }
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> ProbeResult<V::Value> {
        self.opaque(&visitor)?;
        visitor.visit_unit()
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> ProbeResult<V::Value> {
        let text = self.string(&visitor)?;
        visitor.visit_str(text)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> ProbeResult<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> ProbeResult<V::Value> {
        self.scalar(ProbeObservation::Identifier)?;
        visitor.visit_str("")
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> ProbeResult<V::Value> {
        if let ProbePosition::Beside(_) = self.place {
            self.run.step()?;
            return visitor.visit_none();
        }
        visitor.visit_some(self.inside(ProbeObservation::Optional)?)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: Name,
        visitor: V,
    ) -> ProbeResult<V::Value> {
        visitor.visit_newtype_struct(
            self.inside(ProbeObservation::Newtype { name, key: type_name::<V>() })?,
        )
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> ProbeResult<V::Value> {
        // An arbitrary list is empty.
        let last = Some(self.inside(ProbeObservation::Sequence)?)
            .filter(|last| matches!(last.place, ProbePosition::Path(_)));
        visitor.visit_seq(ProbeElements { before: 0, beside: self, last })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> ProbeResult<V::Value> {
        visitor.visit_seq(self.elements(ProbeObservation::Tuple(len), len)?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: Name,
        len: usize,
        visitor: V,
    ) -> ProbeResult<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> ProbeResult<V::Value> {
        let entries = self.entries(&visitor)?;
        visitor.visit_map(entries)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> ProbeResult<V::Value> {
        self.fields(
            ProbeObservation::Struct { name, key: type_name::<V>(), fields },
            fields.len(),
            visitor,
        )
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> ProbeResult<V::Value> {
        visitor.visit_enum(
            self.variant(
                ProbeObservation::Enum { name, key: type_name::<V>(), variants },
                variants,
            )?,
        )
    }

    fn is_human_readable(&self) -> bool {
        self.run.readable
    }
}

/// Fields that are supplied to a struct.
struct ProbeFields<'a> {
    names: std::slice::Iter<'a, Name>,
    value: TypeProbe<'a>,
}

impl<'de> MapAccess<'de> for ProbeFields<'_> {
    type Error = ProbeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> ProbeResult<Option<K::Value>> {
        let Some(name) = self.names.next() else { return Ok(None) };
        seed.deserialize(StrDeserializer::new(name)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> ProbeResult<S::Value> {
        // A field can be missing in a value inside this struct. That does not mean that it is
        // missing in this struct.
        seed.deserialize(self.value).map_err(|_| ProbeError::Other)
    }
}

/// Supplies `before` arbitrary elements, and then the one on the path.
struct ProbeElements<'a> {
    before: usize,
    beside: TypeProbe<'a>,
    last: Option<TypeProbe<'a>>,
}

impl<'de> SeqAccess<'de> for ProbeElements<'_> {
    type Error = ProbeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> ProbeResult<Option<S::Value>> {
        let Some(next) = (if self.before > 0 { Some(self.beside) } else { self.last.take() })
        else {
            return Ok(None);
        };
        self.before = self.before.saturating_sub(1);
        seed.deserialize(next).map(Some)
    }
}

/// The entries of a map. Either their key or their value is on the path, or the map is empty.
struct ProbeEntries<'a> {
    key: Option<ProbePosition<'a>>,
    value: TypeProbe<'a>,
}

impl<'de> MapAccess<'de> for ProbeEntries<'_> {
    type Error = ProbeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> ProbeResult<Option<K::Value>> {
        let Some(key) = self.key else { return Ok(None) };
        self.value.run.step()?;
        seed.deserialize(self.value.at(key)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> ProbeResult<S::Value> {
        seed.deserialize(self.value)
    }
}

/// A variant, with its name for JSON and its number for bincode.
struct ProbeVariant<'a> {
    name: Name,
    number: u32,
    content: TypeProbe<'a>,
}

impl<'de, 'a> EnumAccess<'de> for ProbeVariant<'a> {
    type Error = ProbeError;
    type Variant = TypeProbe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> ProbeResult<(S::Value, TypeProbe<'a>)> {
        let variant = match self.content.run.readable {
            true => seed.deserialize(StrDeserializer::<ProbeError>::new(self.name)),
            false => seed.deserialize(U32Deserializer::new(self.number)),
        };
        Ok((variant?, self.content))
    }
}

impl<'de> VariantAccess<'de> for TypeProbe<'_> {
    type Error = ProbeError;

    fn unit_variant(self) -> ProbeResult<()> {
        if let ProbePosition::Beside(_) = self.place {
            Ok(())
        } else {
            self.end(ProbeObservation::UnitVariant)
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> ProbeResult<S::Value> {
        let is_beside = matches!(self.place, ProbePosition::Beside(_));
        seed.deserialize(if is_beside {
            self
        } else {
            self.inside(ProbeObservation::NewtypeVariant)?
        })
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> ProbeResult<V::Value> {
        visitor.visit_seq(self.elements(ProbeObservation::TupleVariant(len), len)?)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> ProbeResult<V::Value> {
        self.fields(ProbeObservation::StructVariant(fields), fields.len(), visitor)
    }
}
