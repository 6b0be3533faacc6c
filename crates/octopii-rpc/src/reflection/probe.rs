//! A deserializer that contains no data, and records the parts that a type requests.
//!
//! A type reveals its structure only by requesting its parts, one after the other. It requests the next part
//! only if it accepts the value of the previous one. Each [`Run`] therefore follows one path, from a type to
//! a single position inside it. It supplies arbitrary values for the parts before the position, records the
//! request at the position, and then fails.

use std::any::type_name;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

use super::TypeInfo;
use super::fill::{Chosen, Fill};
use super::run::{Goal, Observation, ProbeError, Run, Step, expected};

/// Executes a run through `T`.
pub(crate) fn explore<T: DeserializeOwned>(run: &Run<'_>) {
    // Only the observation matters. Most runs end with an error.
    let ended = catch_unwind(AssertUnwindSafe(|| T::deserialize(Probe { run, at: 0 }).is_ok()));
    if ended.is_err() {
        // Ignores the observation if the type panics instead of returning an error.
        run.seen.replace(None);
    }
}

#[derive(Clone, Copy)]
struct Probe<'a> {
    run: &'a Run<'a>,
    at: usize,
}

impl<'a> Probe<'a> {
    /// Returns the next step of the path, or `None` at its end.
    fn step(self) -> Option<Step> {
        self.run.path.get(self.at).copied()
    }

    fn next(self) -> Self {
        Self { at: self.at + 1, ..self }
    }

    /// Records an observation at the end of the path, and ends the run. Before the end, the type behaves
    /// differently than in the earlier runs, so this records nothing.
    fn end<T>(self, seen: impl FnOnce() -> Observation) -> Result<T, ProbeError> {
        if self.step().is_none() && matches!(self.run.goal, Goal::Look) {
            self.run.seen.replace(Some(seen()));
        }
        Err(ProbeError::Done)
    }

    fn plain<T>(self, info: TypeInfo) -> Result<T, ProbeError> {
        self.end(|| Observation::Plain(info))
    }

    /// Supplies fields to a struct: those of the goal, or the one on the path.
    fn fields<'de, V: Visitor<'de>>(
        self,
        seen: Observation,
        give: impl FnOnce(Fields<'a>) -> Result<V::Value, ProbeError>,
    ) -> Result<V::Value, ProbeError> {
        match (self.step(), self.run.goal) {
            (None, Goal::Look) => self.end(|| seen),
            (None, Goal::Give(names)) => {
                let any = Given::Any(Fill::new(self.run));
                let outcome = give(Fields::new(names.to_vec(), any));
                self.run.seen.replace(Some(Observation::Given(outcome.map(drop))));
                Err(ProbeError::Done)
            }
            (Some(Step::Field(name)), _) => give(Fields::new(vec![name], Given::Probe(self.next()))),
            _ => Err(ProbeError::Other),
        }
    }

    fn elements<'de, V: Visitor<'de>>(self, visitor: V, len: usize) -> Result<V::Value, ProbeError> {
        match self.step() {
            None => self.end(|| Observation::Tuple(len)),
            Some(Step::Element(before)) => visitor.visit_seq(Elements { before, probe: Some(self.next()) }),
            _ => Err(ProbeError::Other),
        }
    }
}

macro_rules! plain {
    ($($method:ident => $info:ident),*) => {
        $(fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, ProbeError> {
            self.plain(TypeInfo::$info)
        })*
    };
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = ProbeError;

    plain! {
        deserialize_bool => Bool,
        deserialize_i8 => I8, deserialize_i16 => I16, deserialize_i32 => I32, deserialize_i64 => I64, deserialize_i128 => I128,
        deserialize_u8 => U8, deserialize_u16 => U16, deserialize_u32 => U32, deserialize_u64 => U64, deserialize_u128 => U128,
        deserialize_f32 => F32, deserialize_f64 => F64, deserialize_char => Char,
        deserialize_bytes => Bytes, deserialize_byte_buf => Bytes, deserialize_unit => Unit
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.plain(TypeInfo::Opaque(expected(&visitor)))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.plain(TypeInfo::Opaque(expected(&visitor)))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        let mut expected = expected(&visitor);
        if expected == "a string" || expected == "a borrowed string" {
            expected.clear();
        }
        self.plain(TypeInfo::Text(expected))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, _: V) -> Result<V::Value, ProbeError> {
        self.plain(TypeInfo::Unit)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, _: V) -> Result<V::Value, ProbeError> {
        self.end(|| Observation::Identifier)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        match self.step() {
            None => self.end(|| Observation::Optional),
            Some(Step::Inside) => visitor.visit_some(self.next()),
            Some(_) => Err(ProbeError::Other),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        match self.step() {
            None => self.end(|| Observation::Newtype { name, key: type_name::<V>() }),
            Some(Step::Inside) => visitor.visit_newtype_struct(self.next()),
            Some(_) => Err(ProbeError::Other),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        match self.step() {
            None => self.end(|| Observation::Sequence),
            Some(Step::Inside) => visitor.visit_seq(Elements { before: 0, probe: Some(self.next()) }),
            Some(_) => Err(ProbeError::Other),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, ProbeError> {
        self.elements(visitor, len)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        self.elements(visitor, len)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        match self.step() {
            None => self.end(|| Observation::Map(expected(&visitor))),
            Some(Step::Key) => visitor.visit_map(Entry { probe: self.next(), key: true }),
            Some(Step::Value) => visitor.visit_map(Entry { probe: self.next(), key: false }),
            Some(_) => Err(ProbeError::Other),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        let seen = Observation::Struct { name, key: type_name::<V>(), fields };
        self.fields::<V>(seen, |fields| visitor.visit_map(fields))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        match self.step() {
            None => self.end(|| Observation::Enum { name, key: type_name::<V>(), variants }),
            Some(Step::Variant(name, number)) => {
                visitor.visit_enum(Chosen { run: self.run, variant: (name, number), content: self.next() })
            }
            Some(_) => Err(ProbeError::Other),
        }
    }

    fn is_human_readable(&self) -> bool {
        self.run.readable
    }
}

/// Fields that are supplied to a struct.
struct Fields<'a> {
    names: std::vec::IntoIter<&'static str>,
    given: Given<'a>,
}

/// Values for these fields.
enum Given<'a> {
    Any(Fill<'a>),
    Probe(Probe<'a>),
}

impl<'a> Fields<'a> {
    fn new(names: Vec<&'static str>, given: Given<'a>) -> Self {
        Self { names: names.into_iter(), given }
    }
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = ProbeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, ProbeError> {
        let Some(name) = self.names.next() else { return Ok(None) };
        seed.deserialize(IntoDeserializer::<ProbeError>::into_deserializer(name)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, ProbeError> {
        match &self.given {
            // A field can be missing in a value inside this struct. That does not mean that it is missing in
            // this struct.
            Given::Any(fill) => seed.deserialize(*fill).map_err(|_| ProbeError::Other),
            Given::Probe(probe) => seed.deserialize(*probe),
        }
    }
}

/// Supplies `before` arbitrary elements, and then the one on the path.
struct Elements<'a> {
    before: usize,
    probe: Option<Probe<'a>>,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = ProbeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, ProbeError> {
        let Some(probe) = self.probe else { return Ok(None) };
        if self.before > 0 {
            self.before -= 1;
            return seed.deserialize(Fill::new(probe.run)).map(Some);
        }
        self.probe = None;
        seed.deserialize(probe).map(Some)
    }
}

/// A single map entry. Its key or its value is on the path.
struct Entry<'a> {
    probe: Probe<'a>,
    key: bool,
}

impl<'de> MapAccess<'de> for Entry<'_> {
    type Error = ProbeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, ProbeError> {
        self.probe.run.step()?;
        if self.key { seed.deserialize(self.probe) } else { seed.deserialize(Fill::new(self.probe.run)) }
            .map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, ProbeError> {
        seed.deserialize(self.probe)
    }
}

impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = ProbeError;

    fn unit_variant(self) -> Result<(), ProbeError> {
        self.end(|| Observation::UnitVariant)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, ProbeError> {
        match self.step() {
            None => self.end(|| Observation::NewtypeVariant),
            Some(Step::Inside) => seed.deserialize(self.next()),
            Some(_) => Err(ProbeError::Other),
        }
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, ProbeError> {
        match self.step() {
            None => self.end(|| Observation::TupleVariant(len)),
            Some(_) => self.elements(visitor, len),
        }
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        self.fields::<V>(Observation::StructVariant(fields), |fields| visitor.visit_map(fields))
    }
}
