//! Positions in a described type. Everything that follows a description finds its way here.

use super::type_info::{FieldInfo, TypeInfo, VariantContent, VariantInfo};

/// Maximum nesting of types. Descriptions from a peer can contain cycles.
pub(crate) const MAX_DEPTH: usize = 64;

/// Position in a type.
#[derive(Debug, Clone, Copy)]
pub(crate) enum At<'a> {
    Type(u32),
    /// One byte of this string or of these bytes.
    Byte(&'a TypeInfo),
    Parts(Parts<'a>),
    Unknown,
}

impl<'a> At<'a> {
    /// Returns the position of a variant's content.
    pub(crate) fn content(variant: &'a VariantInfo) -> Self {
        match &variant.content {
            VariantContent::Unit => Self::Parts(Parts::Elements(&[])),
            VariantContent::Newtype(inner) => Self::Type(*inner),
            VariantContent::Tuple(elements) => Self::Parts(Parts::Elements(elements)),
            VariantContent::Struct(fields) => Self::Parts(Parts::Fields(fields)),
            VariantContent::Opaque => Self::Unknown,
        }
    }
}

/// Elements of a tuple, or fields of a struct.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Parts<'a> {
    Elements(&'a [u32]),
    Fields(&'a [FieldInfo]),
    /// Key and value of a map.
    Entry(u32, u32),
}

impl<'a> Parts<'a> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Elements(elements) => elements.len(),
            Self::Fields(fields) => fields.len(),
            Self::Entry(..) => 2,
        }
    }

    #[inline]
    pub(crate) fn get(self, part: usize) -> At<'a> {
        let number = match self {
            Self::Elements(elements) => elements.get(part).copied(),
            Self::Fields(fields) => fields.get(part).map(|field| field.type_index),
            Self::Entry(key, value) => [key, value].get(part).copied(),
        };
        number.map_or(At::Unknown, At::Type)
    }
}

/// Structure of a type, without its newtypes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind<'a> {
    Unknown,
    /// A primitive.
    Plain(&'a TypeInfo),
    Optional(At<'a>),
    /// A list. A string is a list of bytes, and a map is a list of entries.
    Sequence(At<'a>),
    /// The variants, and whether the enum accepts others.
    Enum(&'a [VariantInfo], bool),
    Parts(Parts<'a>),
}

/// The types of a description.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Types<'a>(pub(crate) &'a [TypeInfo]);

impl<'a> Types<'a> {
    /// Returns the structure at a position, as a format with names has it.
    pub(crate) fn kind(self, at: At<'a>) -> Kind<'a> {
        self.resolve(at, |_| false)
    }

    /// Returns the structure in bincode. There, a type with one part has the bytes of that part.
    #[inline]
    pub(crate) fn encoding(self, at: At<'a>) -> Kind<'a> {
        self.resolve(at, |parts| parts.len() == 1)
    }

    /// Returns the fields of the outermost struct at a position, also if it has only one.
    pub(crate) fn fields(self, at: At<'a>) -> Option<Parts<'a>> {
        match self.resolve(at, |parts| matches!(parts, Parts::Elements([_]))) {
            Kind::Parts(fields @ Parts::Fields(_)) => Some(fields),
            _ => None,
        }
    }

    #[inline]
    fn resolve(self, mut at: At<'a>, is_wrapper: impl Fn(Parts<'a>) -> bool) -> Kind<'a> {
        for _ in 0..MAX_DEPTH {
            at = match at {
                At::Unknown => break,
                At::Byte(_) => return Kind::Plain(&TypeInfo::U8),
                At::Parts(parts) if is_wrapper(parts) => parts.get(0),
                At::Parts(parts) => return Kind::Parts(parts),
                At::Type(number) => match self.0.get(number as usize) {
                    None | Some(TypeInfo::Opaque(_)) => break,
                    Some(TypeInfo::Unit) => At::Parts(Parts::Elements(&[])),
                    Some(TypeInfo::Newtype { inner, .. }) => At::Type(*inner),
                    Some(TypeInfo::Tuple(elements)) => At::Parts(Parts::Elements(elements)),
                    Some(TypeInfo::Struct { fields, .. }) => At::Parts(Parts::Fields(fields)),
                    Some(TypeInfo::Optional(inner)) => return Kind::Optional(At::Type(*inner)),
                    Some(TypeInfo::Sequence(inner)) => return Kind::Sequence(At::Type(*inner)),
                    Some(text @ (TypeInfo::Text(_) | TypeInfo::Bytes)) => {
                        return Kind::Sequence(At::Byte(text));
                    }
                    Some(&TypeInfo::Map { key, value }) => {
                        return Kind::Sequence(At::Parts(Parts::Entry(key, value)));
                    }
                    Some(TypeInfo::Enum { variants, open, .. }) => {
                        return Kind::Enum(variants, *open);
                    }
                    Some(plain) => return Kind::Plain(plain),
                },
            };
        }
        Kind::Unknown
    }
}
