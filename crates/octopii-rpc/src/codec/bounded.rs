//! A wrapper for deserializers. It limits the depth and the memory of the decoded value.
//!
//! It sees no allocations, so it counts the sizes of the types that a collection or a `Box`
//! requests.

use std::any::type_name;
use std::fmt;

use serde::de::value::SeqDeserializer;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::limits::NestingLevel;

/// Number of entries in a node of a `BTreeMap`. Its first entry allocates a whole node.
const MAP_NODE: usize = 11;

/// Least memory that an element of a collection counts for, in bytes.
const MIN_ELEMENT: usize = 4;

/// A seed, or the access to an enum, at a depth.
pub(super) struct DepthBounded<'a, T> {
    pub(super) inner: T,
    pub(super) level: NestingLevel<'a>,
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for DepthBounded<'_, S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(BoundedDeserializer {
            inner,
            level: self.level,
            counted: size_of::<S::Value>(),
        })
    }
}

/// The deserializer of one value.
struct BoundedDeserializer<'a, D> {
    inner: D,
    level: NestingLevel<'a>,
    /// Size of the place for the value. A larger value is behind a pointer, so it is not counted
    /// yet.
    counted: usize,
}

impl<'a, D> BoundedDeserializer<'a, D> {
    #[inline]
    fn visit<'de, V: Visitor<'de>, E: Error, const HEAP: bool>(
        &self,
        inner: V,
    ) -> Result<BoundedVisitor<'a, V, HEAP>, E> {
        if size_of::<V::Value>() > self.counted {
            self.level.charge(size_of::<V::Value>()).map_err(E::custom)?;
        }
        Ok(BoundedVisitor { inner, level: self.level })
    }
}

macro_rules! scalars {
    ($($method:ident)*) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method(visitor)
        })*
    };
}

macro_rules! containers {
    ($heap:literal: $($method:ident($($name:ident: $type:ty),*))*) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            let visitor = self.visit::<V, D::Error, $heap>(visitor)?;
            self.inner.$method($($name,)* visitor)
        })*
    };
}

type Name = &'static str;

impl<'de, D: Deserializer<'de>> Deserializer<'de> for BoundedDeserializer<'_, D> {
    type Error = D::Error;

    scalars! {
        deserialize_bool deserialize_char deserialize_f32 deserialize_f64 deserialize_identifier
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
    }

    containers! { true:
        deserialize_any() deserialize_map() deserialize_str() deserialize_bytes()
    }

    containers! { false:
        deserialize_ignored_any() deserialize_option() deserialize_unit() deserialize_unit_struct(name: Name)
        deserialize_newtype_struct(name: Name) deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: Name, len: usize) deserialize_struct(name: Name, fields: &'static [Name])
        deserialize_enum(name: Name, variants: &'static [Name])
    }

    /// bincode encodes a `Vec<u8>` like a string of bytes, so it can read one in a single step. The
    /// other formats are human-readable.
    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let visitor = self.visit::<V, D::Error, true>(visitor)?;
        if is_visitor_of_byte_list::<V>() && !self.inner.is_human_readable() {
            return self.inner.deserialize_bytes(ByteListVisitor(visitor));
        }
        self.inner.deserialize_seq(visitor)
    }

    /// Borrows the string first. bincode would allocate the announced length before it reads.
    #[inline]
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.deserialize_str(CopyingVisitor(visitor))
    }

    #[inline]
    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.deserialize_bytes(CopyingVisitor(visitor))
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// Returns whether `V` is serde's own visitor for a `Vec<u8>`. Another visitor could build one from
/// other elements. If serde renames the type, a test fails, and users only lose speed.
#[inline]
fn is_visitor_of_byte_list<V>() -> bool {
    let name = type_name::<V>();
    name.starts_with("serde_core::de::impls::") && name.ends_with("::VecVisitor<u8>")
}

/// Fills the `Vec<u8>` of serde's visitor from a string of bytes, within the limits for a list.
struct ByteListVisitor<'a, V>(BoundedVisitor<'a, V, true>);

impl<'de, V: Visitor<'de>> Visitor<'de> for ByteListVisitor<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<V::Value, E> {
        let BoundedVisitor { inner, level } = self.0;
        let level = level.deeper().map_err(E::custom)?;
        level.charge(bytes.len().saturating_mul(MIN_ELEMENT)).map_err(E::custom)?;

        let mut value = inner.visit_seq(SeqDeserializer::new(std::iter::empty::<u8>()))?;
        let list = castaway::cast!(&mut value, &mut Vec<u8>);
        *list.map_err(|_| E::custom("a list of bytes has an unexpected type"))? = bytes.to_vec();
        Ok(value)
    }
}

/// Passes copies of strings and bytes to a visitor that has asked for them.
struct CopyingVisitor<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for CopyingVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    #[inline]
    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        self.0.visit_string(text.to_owned())
    }

    #[inline]
    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<V::Value, E> {
        self.0.visit_byte_buf(bytes.to_vec())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(seq)
    }
}

/// A visitor. `HEAP` is true if the elements of the value lie outside of it, as those of a `Vec`
/// do.
struct BoundedVisitor<'a, V, const HEAP: bool> {
    inner: V,
    level: NestingLevel<'a>,
}

macro_rules! visit_scalars {
    ($($method:ident($($name:ident: $type:ty)?))*) => {
        $(#[inline]
        fn $method<E: Error>(self, $($name: $type)?) -> Result<V::Value, E> {
            self.inner.$method($($name)?)
        })*
    };
}

macro_rules! visit_slices {
    ($($method:ident($type:ty))*) => {
        $(#[inline]
        fn $method<E: Error>(self, slice: $type) -> Result<V::Value, E> {
            self.level.charge(slice.len()).map_err(E::custom)?;
            self.inner.$method(slice)
        })*
    };
}

macro_rules! visit_wrappers {
    ($($method:ident)*) => {
        $(#[inline]
        fn $method<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
            let level = self.level.deeper().map_err(D::Error::custom)?;
            self.inner.$method(BoundedDeserializer { inner, level, counted: size_of::<V::Value>() })
        })*
    };
}

impl<'de, V: Visitor<'de>, const HEAP: bool> Visitor<'de> for BoundedVisitor<'_, V, HEAP> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    visit_scalars! {
        visit_bool(v: bool) visit_char(v: char) visit_f32(v: f32) visit_f64(v: f64) visit_none() visit_unit()
        visit_i8(v: i8) visit_i16(v: i16) visit_i32(v: i32) visit_i64(v: i64) visit_i128(v: i128)
        visit_u8(v: u8) visit_u16(v: u16) visit_u32(v: u32) visit_u64(v: u64) visit_u128(v: u128)
    }

    visit_slices! {
        visit_str(&str) visit_borrowed_str(&'de str) visit_string(String)
        visit_bytes(&[u8]) visit_borrowed_bytes(&'de [u8]) visit_byte_buf(Vec<u8>)
    }

    visit_wrappers! { visit_some visit_newtype_struct }

    #[inline]
    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        let level = self.level.deeper().map_err(A::Error::custom)?;
        self.inner.visit_seq(BoundedAccess::<A, HEAP> { inner, level, entries: 0 })
    }

    #[inline]
    fn visit_map<A: MapAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        let level = self.level.deeper().map_err(A::Error::custom)?;
        self.inner.visit_map(BoundedAccess::<A, HEAP> { inner, level, entries: 0 })
    }

    #[inline]
    fn visit_enum<A: EnumAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(DepthBounded { inner, level: self.level })
    }
}

/// The elements of a list or tuple, or the entries of a map or struct.
struct BoundedAccess<'a, A, const HEAP: bool> {
    inner: A,
    level: NestingLevel<'a>,
    /// Number of keys so far.
    entries: usize,
}

impl<A, const HEAP: bool> BoundedAccess<'_, A, HEAP> {
    /// Counts `count` elements of a collection. An element can take neither input nor memory, so a
    /// minimum limits the time.
    #[inline]
    fn charge<T, E: Error>(&self, count: usize) -> Result<(), E> {
        let size = const {
            match size_of::<T>() {
                0 => 16,
                1..MIN_ELEMENT => MIN_ELEMENT,
                size => size,
            }
        };
        if HEAP { self.level.charge(count * size).map_err(E::custom) } else { Ok(()) }
    }

    /// Returns the number of entries that a map allocates for its latest one.
    #[inline]
    fn allocated(&self) -> usize {
        match self.entries {
            1 => MAP_NODE,
            entries => usize::from(entries > MAP_NODE),
        }
    }

    #[inline]
    fn hint(&self, announced: Option<usize>) -> Option<usize> {
        if HEAP { announced.map(|len| len.min(self.level.max_reserved())) } else { announced }
    }
}

impl<'de, A: SeqAccess<'de>, const HEAP: bool> SeqAccess<'de> for BoundedAccess<'_, A, HEAP> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        inner: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let element = self.inner.next_element_seed(DepthBounded { inner, level: self.level });
        if let Ok(Some(_)) = element {
            self.charge::<S::Value, A::Error>(1)?;
        }
        element
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        self.hint(self.inner.size_hint())
    }
}

impl<'de, A: MapAccess<'de>, const HEAP: bool> MapAccess<'de> for BoundedAccess<'_, A, HEAP> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        inner: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let key = self.inner.next_key_seed(DepthBounded { inner, level: self.level });
        if let Ok(Some(_)) = key {
            self.entries += 1;
            self.charge::<S::Value, A::Error>(self.allocated())?;
        }
        key
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, inner: S) -> Result<S::Value, A::Error> {
        self.charge::<S::Value, A::Error>(self.allocated())?;
        self.inner.next_value_seed(DepthBounded { inner, level: self.level })
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        self.hint(self.inner.size_hint())
    }
}

impl<'de, 'a, A: EnumAccess<'de>> EnumAccess<'de> for DepthBounded<'a, A> {
    type Error = A::Error;
    type Variant = DepthBounded<'a, A::Variant>;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let (variant, inner) = self.inner.variant_seed(seed)?;
        Ok((variant, DepthBounded { inner, level: self.level }))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for DepthBounded<'_, A> {
    type Error = A::Error;

    #[inline]
    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, inner: S) -> Result<S::Value, A::Error> {
        let level = self.level.deeper().map_err(A::Error::custom)?;
        self.inner.newtype_variant_seed(DepthBounded { inner, level })
    }

    #[inline]
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, inner: V) -> Result<V::Value, A::Error> {
        let level = self.level.deeper().map_err(A::Error::custom)?;
        self.inner.tuple_variant(len, BoundedVisitor::<V, false> { inner, level })
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        inner: V,
    ) -> Result<V::Value, A::Error> {
        let level = self.level.deeper().map_err(A::Error::custom)?;
        self.inner.struct_variant(fields, BoundedVisitor::<V, false> { inner, level })
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde::de::value::BytesDeserializer;

    use super::super::limits::ValueLimits;
    use super::*;

    /// Has bytes, but cannot pass them one by one.
    struct OnlyBytes;

    impl<'de> Deserializer<'de> for OnlyBytes {
        type Error = serde::de::value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
            BytesDeserializer::new(b"abc").deserialize_any(visitor)
        }

        fn is_human_readable(&self) -> bool {
            false
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
            unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
        }
    }

    fn decode<'de, T: Deserialize<'de>>() -> Option<T> {
        let decode = |level: NestingLevel<'_>| {
            DepthBounded { inner: std::marker::PhantomData::<T>, level }.deserialize(OnlyBytes)
        };
        ValueLimits::UNTRUSTED.run(decode).unwrap().ok()
    }

    #[test]
    fn only_lists_of_bytes_are_read_in_one_step() {
        assert_eq!(decode::<Vec<u8>>().unwrap(), b"abc");
        assert_eq!(*decode::<Box<[u8]>>().unwrap(), *b"abc");
        assert_eq!(decode::<Vec<u16>>(), None);
        assert_eq!(decode::<Vec<Vec<u8>>>(), None);
    }
}
