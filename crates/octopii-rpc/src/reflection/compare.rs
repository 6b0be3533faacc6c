//! Compares types by their bincode encoding.
//!
//! Type names and newtypes do not change the encoding. Integers of more than one byte have a variable length,
//! so a `u32` decodes as the same number of type `u64`. Types without a full description fit every type.

use std::collections::BTreeSet;

use super::render::shown;
use super::{FieldInfo, MethodInfo, TypeInfo, VariantContent, VariantInfo};

/// Maximum number of type pairs compared per method.
const MAX_PAIRS: usize = 1 << 14;
/// Maximum nesting of types. Descriptions from a peer can contain cycles.
const MAX_DEPTH: usize = 64;
/// Maximum length of a name in an error, in characters.
const MAX_NAME: usize = 80;

/// A difference between the caller's types and the method's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TypeMismatch {
    /// Request, response, or a field in one of them.
    pub(super) place: String,
    /// Type of the caller.
    pub(super) given: String,
    /// Type of the peer.
    pub(super) expected: String,
    /// Whether the value can still arrive in a format with names.
    pub(crate) names_help: bool,
}

impl TypeMismatch {
    pub(super) fn new(
        place: impl Into<String>,
        given: impl Into<String>,
        expected: impl Into<String>,
    ) -> Self {
        Self { place: place.into(), given: given.into(), expected: expected.into(), names_help: false }
    }

    pub(crate) fn place(&self) -> &str {
        &self.place
    }

    /// Returns the error message for the caller.
    pub(crate) fn message(&self, method: &MethodInfo) -> String {
        let Self { place, given, expected, .. } = self;
        format!(
            "{:?} was not called, because its types differ: {place} is {given} here and {expected} at the peer. Signature there: {}",
            shown(&method.name, MAX_NAME),
            shown(&method.signature, 4 * MAX_NAME)
        )
    }
}

/// Position in a type.
#[derive(Debug, Clone, Copy)]
pub(super) enum At<'a> {
    Type(u32),
    /// One byte of a string or of bytes.
    Byte,
    Parts(Parts<'a>),
    Unknown,
}

/// Elements of a tuple, or fields of a struct.
#[derive(Debug, Clone, Copy)]
pub(super) enum Parts<'a> {
    Elements(&'a [u32]),
    Fields(&'a [FieldInfo]),
    /// Key and value of a map, which has the encoding of a list of pairs.
    Entry(u32, u32),
}

impl<'a> Parts<'a> {
    pub(super) fn len(self) -> usize {
        match self {
            Self::Elements(elements) => elements.len(),
            Self::Fields(fields) => fields.len(),
            Self::Entry(..) => 2,
        }
    }

    #[inline]
    pub(super) fn get(self, part: usize) -> At<'a> {
        let number = match self {
            Self::Elements(elements) => elements.get(part).copied(),
            Self::Fields(fields) => fields.get(part).map(|field| field.type_index),
            Self::Entry(key, value) => [key, value].get(part).copied(),
        };
        number.map_or(At::Unknown, At::Type)
    }

    /// Returns the position of the field with this name.
    pub(super) fn position(self, name: &str) -> Option<usize> {
        let Self::Fields(fields) = self else { return None };
        let exact = fields.iter().position(|field| field.name == name);
        exact.or_else(|| fields.iter().position(|field| has_name(field, name)))
    }

    /// Fails if the field at `part` has another name. The parts of a tuple accept every name.
    pub(super) fn check_name(self, part: usize, name: &str) -> Result<(), TypeMismatch> {
        let Self::Fields(fields) = self else { return Ok(()) };
        let Some(field) = fields.get(part) else { return Ok(()) };
        if field.name == name {
            return Ok(());
        }
        match self.position(name) {
            Some(position) if position == part => Ok(()),
            Some(_) => {
                Err(TypeMismatch::new(format!("the field {name}"), "at one position", "at another one"))
            }
            None => {
                let expected =
                    format!("{} (a renamed field needs `#[serde(alias)]`)", shown(&field.name, MAX_NAME));
                Err(TypeMismatch::new(format!("field {part}"), name, expected))
            }
        }
    }
}

fn has_name(field: &FieldInfo, name: &str) -> bool {
    same_name(&field.name, name) || field.aliases.iter().any(|alias| same_name(alias, name))
}

/// Compares two names without their style, which `rename_all` can set for one direction only.
fn same_name(one: &str, other: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| !b"_-".contains(byte)).map(|byte| byte.to_ascii_lowercase())
    }
    one == other || letters(one).eq(letters(other))
}

/// Encoding of a type.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind<'a> {
    Unknown,
    /// A primitive, a string or bytes.
    Plain(&'a TypeInfo),
    Optional(At<'a>),
    Sequence(At<'a>),
    Map(u32, u32),
    Enum(&'a [VariantInfo], bool),
    /// No part or several parts. A type with one part has the encoding of that part.
    Parts(Parts<'a>),
}

/// Types of one method.
#[derive(Debug, Clone, Copy)]
pub(super) struct MethodTypes<'a>(pub(super) &'a [TypeInfo]);

impl<'a> MethodTypes<'a> {
    #[inline]
    pub(super) fn kind(self, mut at: At<'a>) -> Kind<'a> {
        for _ in 0..MAX_DEPTH {
            at = match at {
                At::Unknown => return Kind::Unknown,
                At::Byte => return Kind::Plain(&TypeInfo::U8),
                At::Parts(parts) if parts.len() == 1 => parts.get(0),
                At::Parts(parts) => return Kind::Parts(parts),
                At::Type(number) => match self.0.get(number as usize) {
                    None | Some(TypeInfo::Opaque(_)) => return Kind::Unknown,
                    Some(TypeInfo::Unit) => At::Parts(Parts::Elements(&[])),
                    Some(TypeInfo::Newtype { inner, .. }) => At::Type(*inner),
                    Some(TypeInfo::Tuple(elements)) => At::Parts(Parts::Elements(elements)),
                    Some(TypeInfo::Struct { fields, .. }) => At::Parts(Parts::Fields(fields)),
                    Some(TypeInfo::Optional(inner)) => return Kind::Optional(At::Type(*inner)),
                    Some(TypeInfo::Sequence(inner)) => return Kind::Sequence(At::Type(*inner)),
                    Some(TypeInfo::Map { key, value }) => return Kind::Map(*key, *value),
                    Some(TypeInfo::Enum { variants, open, .. }) => return Kind::Enum(variants, *open),
                    Some(plain) => return Kind::Plain(plain),
                },
            };
        }
        Kind::Unknown
    }

    /// Returns the fields of the outermost struct at a position, also if it has only one.
    pub(super) fn fields(self, mut at: At<'a>) -> Option<Parts<'a>> {
        for _ in 0..MAX_DEPTH {
            at = match at {
                At::Parts(parts @ Parts::Fields(_)) => return Some(parts),
                At::Type(number) => match self.0.get(number as usize)? {
                    TypeInfo::Newtype { inner, .. } => At::Type(*inner),
                    TypeInfo::Tuple(elements) if elements.len() == 1 => At::Type(elements[0]),
                    TypeInfo::Struct { fields, .. } => return Some(Parts::Fields(fields)),
                    _ => return None,
                },
                _ => return None,
            };
        }
        None
    }

    /// Returns whether a list of these elements has the same encoding as bytes.
    pub(super) fn is_byte(self, element: At<'a>) -> bool {
        matches!(self.kind(element), Kind::Plain(TypeInfo::U8) | Kind::Unknown)
    }

    /// Returns the name of a type for error messages.
    pub(super) fn name(self, at: At<'a>) -> String {
        if let At::Type(number) = at
            && let Some(
                TypeInfo::Struct { name, .. } | TypeInfo::Enum { name, .. } | TypeInfo::Newtype { name, .. },
            ) = self.0.get(number as usize)
        {
            return shown(name, MAX_NAME);
        }
        match self.kind(at) {
            Kind::Unknown => "unknown".to_owned(),
            Kind::Plain(plain) => plain.plain_name().to_owned(),
            Kind::Optional(_) => "an option".to_owned(),
            Kind::Sequence(_) => "a list".to_owned(),
            Kind::Map(..) => "a map".to_owned(),
            Kind::Enum(..) => "an enum".to_owned(),
            Kind::Parts(parts) if parts.len() == 0 => "nothing".to_owned(),
            Kind::Parts(parts) => format!("{} values", parts.len()),
        }
    }
}

/// Returns the position of a variant's content.
pub(super) fn content(variant: &VariantInfo) -> At<'_> {
    match &variant.content {
        VariantContent::Unit => At::Parts(Parts::Elements(&[])),
        VariantContent::Newtype(inner) => At::Type(*inner),
        VariantContent::Tuple(elements) => At::Parts(Parts::Elements(elements)),
        VariantContent::Struct(fields) => At::Parts(Parts::Fields(fields)),
        VariantContent::Opaque => At::Unknown,
    }
}

/// Returns the number of the variant with this name.
pub(super) fn number_of(variants: &[VariantInfo], name: &str) -> Option<usize> {
    let exact = variants.iter().position(|variant| variant.name == name);
    exact.or_else(|| variants.iter().position(|variant| same_name(&variant.name, name)))
}

/// Returns whether two [plain](Kind::Plain) types decode each other's bytes as the same value.
#[inline]
pub(super) fn same(given: &TypeInfo, expected: &TypeInfo) -> bool {
    use TypeInfo::{Bytes, I16, I32, I64, I128, Text, U16, U32, U64, U128};
    match given {
        U16 | U32 | U64 | U128 => matches!(expected, U16 | U32 | U64 | U128),
        I16 | I32 | I64 | I128 => matches!(expected, I16 | I32 | I64 | I128),
        Text(_) | Bytes => matches!(expected, Text(_) | Bytes),
        other => other == expected,
    }
}

/// Compares the caller's response type with the method's.
pub(super) struct Comparison<'a> {
    pub(super) given: MethodTypes<'a>,
    pub(super) expected: MethodTypes<'a>,
    pub(super) seen: BTreeSet<(u32, u32)>,
}

impl<'a> Comparison<'a> {
    pub(super) fn compare(
        &mut self,
        given: At<'a>,
        expected: At<'a>,
        place: &str,
        depth: usize,
    ) -> Result<(), TypeMismatch> {
        if let (At::Type(given), At::Type(expected)) = (given, expected)
            && !self.seen.insert((given, expected))
        {
            return Ok(());
        }
        if depth > MAX_DEPTH || self.seen.len() > MAX_PAIRS {
            return Ok(());
        }
        let depth = depth + 1;
        if let (Some(given), Some(expected)) = (self.given.fields(given), self.expected.fields(expected))
            && given.len() == expected.len()
        {
            return self.parts(given, expected, place, depth);
        }
        let fits = match (self.given.kind(given), self.expected.kind(expected)) {
            (Kind::Unknown, _) | (_, Kind::Unknown) => true,
            (Kind::Map(key, value), Kind::Sequence(element)) => {
                return self.compare(At::Parts(Parts::Entry(key, value)), element, place, depth);
            }
            (Kind::Sequence(element), Kind::Map(key, value)) => {
                return self.compare(element, At::Parts(Parts::Entry(key, value)), place, depth);
            }
            (Kind::Plain(given), Kind::Plain(expected)) => same(given, expected),
            (Kind::Plain(TypeInfo::Text(_) | TypeInfo::Bytes), Kind::Sequence(element)) => {
                self.expected.is_byte(element)
            }
            (Kind::Sequence(element), Kind::Plain(TypeInfo::Text(_) | TypeInfo::Bytes)) => {
                self.given.is_byte(element)
            }
            (Kind::Optional(given), Kind::Optional(expected))
            | (Kind::Sequence(given), Kind::Sequence(expected)) => {
                return self.compare(given, expected, place, depth);
            }
            (Kind::Map(key, value), Kind::Map(expected_key, expected_value)) => {
                return self.parts(
                    Parts::Entry(key, value),
                    Parts::Entry(expected_key, expected_value),
                    place,
                    depth,
                );
            }
            (Kind::Parts(given), Kind::Parts(expected)) if given.len() == expected.len() => {
                return self.parts(given, expected, place, depth);
            }
            (Kind::Enum(given, _), Kind::Enum(expected, _)) => {
                for (number, (variant, other)) in given.iter().zip(expected).enumerate() {
                    let are_named = !variant.name.is_empty() && !other.name.is_empty();
                    if are_named && number_of(expected, &variant.name) != Some(number) {
                        let (given, expected) =
                            (shown(&variant.name, MAX_NAME), shown(&other.name, MAX_NAME));
                        return Err(TypeMismatch::new(
                            format!("variant {number} of {place}"),
                            given,
                            expected,
                        ));
                    }
                    self.compare(content(variant), content(other), &variant.name, depth)?;
                }
                true
            }
            _ => false,
        };
        if fits {
            return Ok(());
        }
        let (given, expected) = (self.given.name(given), self.expected.name(expected));
        Err(TypeMismatch::new(place, given, expected))
    }

    fn parts(
        &mut self,
        given: Parts<'a>,
        expected: Parts<'a>,
        place: &str,
        depth: usize,
    ) -> Result<(), TypeMismatch> {
        for part in 0..given.len() {
            let mut place = place;
            if let Parts::Fields(fields) = given {
                place = &fields[part].name;
                // The caller reads the peer's name, which can be one of its aliases.
                if !matches!(expected, Parts::Fields(others) if given.position(&others[part].name) == Some(part))
                {
                    expected.check_name(part, place)?;
                }
            }
            self.compare(given.get(part), expected.get(part), place, depth)?;
        }
        Ok(())
    }
}
