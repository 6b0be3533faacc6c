//! Positions in a described type. Everything that follows a description finds its way here.

use super::type_info::{FieldInfo, TypeInfo, VariantContent, VariantInfo};

/// Maximum nesting of types. Descriptions from a peer can contain cycles.
pub(crate) const MAX_DEPTH: usize = 64;

/// Position in a type.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TypePosition<'a> {
    Type(u32),
    /// One byte of this string or of these bytes.
    Byte(&'a TypeInfo),
    Parts(FieldPositions<'a>),
    Unknown,
}

impl<'a> TypePosition<'a> {
    /// Returns the position of a variant's content.
    pub(crate) fn content(variant: &'a VariantInfo) -> Self {
        match &variant.content {
            VariantContent::Unit => Self::Parts(FieldPositions::Elements(&[])),
            VariantContent::Newtype(inner) => Self::Type(*inner),
            VariantContent::Tuple(elements) => Self::Parts(FieldPositions::Elements(elements)),
            VariantContent::Struct(fields) => Self::Parts(FieldPositions::Fields(fields)),
            VariantContent::Opaque => Self::Unknown,
        }
    }
}

/// Elements of a tuple, or fields of a struct.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FieldPositions<'a> {
    Elements(&'a [u32]),
    Fields(&'a [FieldInfo]),
    /// Key and value of a map.
    Entry(u32, u32),
}

impl<'a> FieldPositions<'a> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Elements(elements) => elements.len(),
            Self::Fields(fields) => fields.len(),
            Self::Entry(..) => 2,
        }
    }

    #[inline]
    pub(crate) fn get(self, part: usize) -> TypePosition<'a> {
        let number = match self {
            Self::Elements(elements) => elements.get(part).copied(),
            Self::Fields(fields) => fields.get(part).map(|field| field.type_index),
            Self::Entry(key, value) => [key, value].get(part).copied(),
        };
        number.map_or(TypePosition::Unknown, TypePosition::Type)
    }
}

/// Structure of a type, without its newtypes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TypeKind<'a> {
    Unknown,
    /// A primitive.
    Plain(&'a TypeInfo),
    Optional(TypePosition<'a>),
    /// A list. A string is a list of bytes, and a map is a list of entries.
    Sequence(TypePosition<'a>),
    /// The variants, and whether the enum accepts others.
    Enum(&'a [VariantInfo], bool),
    Parts(FieldPositions<'a>),
}

/// The types of a description.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TypeTable<'a>(pub(crate) &'a [TypeInfo]);

impl<'a> TypeTable<'a> {
    /// Returns the structure at a position, as a format with names has it.
    pub(crate) fn kind(self, at: TypePosition<'a>) -> TypeKind<'a> {
        self.resolve(at, |_| false)
    }

    /// Returns the structure in bincode. There, a type with one part has the bytes of that part.
    #[inline]
    pub(crate) fn encoding(self, at: TypePosition<'a>) -> TypeKind<'a> {
        self.resolve(at, |parts| parts.len() == 1)
    }

    /// Returns the fields of the outermost struct at a position, also if it has only one.
    pub(crate) fn fields(self, at: TypePosition<'a>) -> Option<FieldPositions<'a>> {
        match self.resolve(at, |parts| matches!(parts, FieldPositions::Elements([_]))) {
            TypeKind::Parts(fields @ FieldPositions::Fields(_)) => Some(fields),
            _ => None,
        }
    }

    #[inline]
    fn resolve(
        self,
        mut at: TypePosition<'a>,
        is_wrapper: impl Fn(FieldPositions<'a>) -> bool,
    ) -> TypeKind<'a> {
        for _ in 0..MAX_DEPTH {
            at = match at {
                TypePosition::Unknown => break,
                TypePosition::Byte(_) => return TypeKind::Plain(&TypeInfo::U8),
                TypePosition::Parts(parts) if is_wrapper(parts) => parts.get(0),
                TypePosition::Parts(parts) => return TypeKind::Parts(parts),
                TypePosition::Type(number) => match self.0.get(number as usize) {
                    None | Some(TypeInfo::Opaque(_)) => break,
                    Some(TypeInfo::Unit) => TypePosition::Parts(FieldPositions::Elements(&[])),
                    Some(TypeInfo::Newtype { inner, .. }) => TypePosition::Type(*inner),
                    Some(TypeInfo::Tuple(elements)) => {
                        TypePosition::Parts(FieldPositions::Elements(elements))
                    }
                    Some(TypeInfo::Struct { fields, .. }) => {
                        TypePosition::Parts(FieldPositions::Fields(fields))
                    }
                    Some(TypeInfo::Optional(inner)) => {
                        return TypeKind::Optional(TypePosition::Type(*inner));
                    }
                    Some(TypeInfo::Sequence(inner)) => {
                        return TypeKind::Sequence(TypePosition::Type(*inner));
                    }
                    Some(text @ (TypeInfo::Text(_) | TypeInfo::Bytes)) => {
                        return TypeKind::Sequence(TypePosition::Byte(text));
                    }
                    Some(&TypeInfo::Map { key, value }) => {
                        return TypeKind::Sequence(TypePosition::Parts(FieldPositions::Entry(
                            key, value,
                        )));
                    }
                    Some(TypeInfo::Enum { variants, open, .. }) => {
                        return TypeKind::Enum(variants, *open);
                    }
                    Some(plain) => return TypeKind::Plain(plain),
                },
            };
        }
        TypeKind::Unknown
    }
}
