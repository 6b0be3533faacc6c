//! A deserializer that supplies arbitrary valid values. The type then continues and requests the parts after
//! them.

use serde::de::{DeserializeSeed, Deserializer, EnumAccess, SeqAccess, VariantAccess, Visitor};

use super::run::{ProbeError, Run, expected};

/// Maximum depth of nested values.
const MAX_DEPTH: usize = 16;

#[derive(Debug, Clone, Copy)]
pub(super) struct Fill<'a> {
    run: &'a Run<'a>,
    depth: usize,
}

impl<'a> Fill<'a> {
    pub(super) fn new(run: &'a Run<'a>) -> Self {
        Self { run, depth: 0 }
    }

    /// Returns the deserializer for a nested value. Fails at the maximum depth.
    fn deeper(self) -> Result<Self, ProbeError> {
        self.run.step()?;
        if self.depth == MAX_DEPTH {
            Err(ProbeError::Other)
        } else {
            Ok(Self { depth: self.depth + 1, ..self })
        }
    }

    fn several<'de, V: Visitor<'de>>(self, visitor: V, len: usize) -> Result<V::Value, ProbeError> {
        visitor.visit_seq(Several { left: len, fill: self.deeper()? })
    }
}

/// Returns a string that the type may accept. The formats of the standard library are known. For other types,
/// each attempt supplies another string.
fn text(run: &Run<'_>, expected: &str) -> &'static str {
    match expected {
        "a string" | "a borrowed string" | "path string" => "",
        "socket address" | "IPv4 socket address" => "0.0.0.0:0",
        "IPv6 socket address" => "[::]:0",
        "IP address" | "IPv4 address" => "0.0.0.0",
        "IPv6 address" => "::",
        _ => ["", "127.0.0.1:1", "1", "a"][run.attempt() % 4],
    }
}

macro_rules! given {
    ($($method:ident => $visit:ident($value:expr)),*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
            self.run.step()?;
            visitor.$visit($value)
        })*
    };
}

impl<'de> Deserializer<'de> for Fill<'_> {
    type Error = ProbeError;

    // One instead of zero, because some types exclude zero.
    given! {
        deserialize_bool => visit_bool(false),
        deserialize_i8 => visit_i8(1), deserialize_i16 => visit_i16(1), deserialize_i32 => visit_i32(1),
        deserialize_i64 => visit_i64(1), deserialize_i128 => visit_i128(1),
        deserialize_u8 => visit_u8(1), deserialize_u16 => visit_u16(1), deserialize_u32 => visit_u32(1),
        deserialize_u64 => visit_u64(1), deserialize_u128 => visit_u128(1),
        deserialize_f32 => visit_f32(1.0), deserialize_f64 => visit_f64(1.0), deserialize_char => visit_char('a'),
        deserialize_identifier => visit_str("")
    }

    /// Ids and hashes require a certain length.
    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.run.step()?;
        visitor.visit_bytes(&[1; 32][..[0, 16, 32, 20][self.run.attempt() % 4]])
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.run.step()?;
        match self.run.attempt() {
            0 => visitor.visit_unit(),
            1 => visitor.visit_u64(1),
            _ => {
                let text = text(self.run, &expected(&visitor));
                visitor.visit_str(text)
            }
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.run.step()?;
        let text = text(self.run, &expected(&visitor));
        visitor.visit_str(text)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.run.step()?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.run.step()?;
        visitor.visit_none()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        visitor.visit_newtype_struct(self.deeper()?)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.several(visitor, 0)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, ProbeError> {
        self.several(visitor, len)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        self.several(visitor, len)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeError> {
        self.run.step()?;
        visitor.visit_map(serde::de::value::MapDeserializer::new(std::iter::empty::<((), ())>()))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        // By position, because several names can refer to the same field.
        self.several(visitor, fields.len())
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        let last = variants.len().saturating_sub(1);
        let number = if last == 0 { 0 } else { self.run.attempt().min(last) };
        let name = *variants.get(number).ok_or(ProbeError::Other)?;
        visitor.visit_enum(Chosen { run: self.run, variant: (name, number as u32), content: self.deeper()? })
    }

    fn is_human_readable(&self) -> bool {
        self.run.readable
    }
}

struct Several<'a> {
    left: usize,
    fill: Fill<'a>,
}

impl<'de> SeqAccess<'de> for Several<'_> {
    type Error = ProbeError;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, ProbeError> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(self.fill).map(Some)
    }
}

/// An enum with a given variant. `content` supplies the fields.
pub(super) struct Chosen<'a, A> {
    pub(super) run: &'a Run<'a>,
    pub(super) variant: (&'static str, u32),
    pub(super) content: A,
}

impl<'de, A: VariantAccess<'de, Error = ProbeError>> EnumAccess<'de> for Chosen<'_, A> {
    type Error = ProbeError;
    type Variant = A;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, A), ProbeError> {
        Ok((self.run.identify(seed, self.variant)?, self.content))
    }
}

impl<'de> VariantAccess<'de> for Fill<'_> {
    type Error = ProbeError;

    fn unit_variant(self) -> Result<(), ProbeError> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, ProbeError> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, ProbeError> {
        self.several(visitor, len)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        self.several(visitor, fields.len())
    }
}
