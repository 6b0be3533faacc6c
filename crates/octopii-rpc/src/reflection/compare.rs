//! Compares types by their bincode encoding.
//!
//! Type names and newtypes do not change the encoding. Integers of more than one byte have a
//! variable length, so a `u32` decodes as the same number of type `u64`. Types without a full
//! description fit every type.

use std::collections::BTreeSet;
use std::mem::discriminant;

use super::render::shown;
use super::{MethodInfo, TypeInfo, VariantInfo};
use crate::codec::position::{FieldPositions, MAX_DEPTH, TypeKind, TypePosition, TypeTable};

/// Maximum number of type pairs compared per method.
pub(super) const MAX_PAIRS: usize = 1 << 14;
/// Maximum length of a name in an error, in characters.
const MAX_NAME: usize = 80;

/// A difference between the caller's types and the method's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TypeMismatch {
    /// Request, response, or a field in one of them.
    pub(crate) place: String,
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
        Self {
            place: place.into(),
            given: given.into(),
            expected: expected.into(),
            names_help: false,
        }
    }

    pub(super) fn of_field(name: &str, place: &str, given: &str, expected: &str) -> Self {
        Self::new(format!("the field {} of {place}", shown(name, MAX_NAME)), given, expected)
    }

    pub(super) fn of_rename(place: String, given: &str, expected: &str) -> Self {
        let expected =
            format!("{} (a new name needs `#[serde(alias)]`)", shown(expected, MAX_NAME));
        Self::new(place, shown(given, MAX_NAME), expected)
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

impl FieldPositions<'_> {
    /// Returns the position of the field with this name.
    pub(super) fn position(self, name: &str) -> Option<usize> {
        let Self::Fields(fields) = self else { return None };
        let exact = fields.iter().position(|field| field.name == name);
        exact.or_else(|| {
            fields.iter().position(|field| field.names().any(|known| same_name(known, name)))
        })
    }

    /// Returns the name of the first field that `other` lacks.
    fn first_missing_in(&self, other: Self) -> Option<&str> {
        let Self::Fields(fields) = self else { return None };
        fields.iter().map(|field| field.name.as_str()).find(|name| other.position(name).is_none())
    }

    /// Fails if the field at `part` has another name. The parts of a tuple accept every name.
    #[inline]
    pub(super) fn check_name(self, part: usize, name: &str) -> Result<(), TypeMismatch> {
        let Self::Fields(fields) = self else { return Ok(()) };
        let Some(field) = fields.get(part) else { return Ok(()) };
        if field.name == name {
            return Ok(());
        }
        match self.position(name) {
            Some(position) if position == part => Ok(()),
            Some(_) => Err(TypeMismatch::new(
                format!("the field {name}"),
                "at one position",
                "at another one",
            )),
            None => {
                let expected = format!(
                    "{} (a renamed field needs `#[serde(alias)]`)",
                    shown(&field.name, MAX_NAME)
                );
                Err(TypeMismatch::new(format!("field {part}"), name, expected))
            }
        }
    }
}

/// Compares two names without their style, which `rename_all` can set for one direction only.
fn same_name(one: &str, other: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| !b"_-".contains(byte)).map(|byte| byte.to_ascii_lowercase())
    }
    one == other || letters(one).eq(letters(other))
}

impl TypeKind<'_> {
    /// Returns whether a list of such elements has the same encoding as bytes.
    pub(super) fn is_byte(self) -> bool {
        matches!(self, TypeKind::Plain(TypeInfo::U8) | TypeKind::Unknown)
    }
}

impl<'a> TypeTable<'a> {
    /// Returns the name of a type for error messages.
    pub(super) fn name(self, at: TypePosition<'a>) -> String {
        if let TypePosition::Type(number) = at
            && let Some(
                TypeInfo::Struct { name, .. }
                | TypeInfo::Enum { name, .. }
                | TypeInfo::Newtype { name, .. },
            ) = self.0.get(number as usize)
        {
            return shown(name, MAX_NAME);
        }
        match self.encoding(at) {
            TypeKind::Unknown => "unknown".to_owned(),
            TypeKind::Plain(plain) | TypeKind::Sequence(TypePosition::Byte(plain)) => {
                plain.plain_name().to_owned()
            }
            TypeKind::Optional(_) => "an option".to_owned(),
            TypeKind::Sequence(TypePosition::Parts(_)) => "a map".to_owned(),
            TypeKind::Sequence(_) => "a list".to_owned(),
            TypeKind::Enum(..) => "an enum".to_owned(),
            TypeKind::Parts(parts) if parts.len() == 0 => "nothing".to_owned(),
            TypeKind::Parts(parts) => format!("{} values", parts.len()),
        }
    }
}

/// Returns the number of the variant with this name.
pub(super) fn number_of(variants: &[VariantInfo], name: &str) -> Option<usize> {
    let exact = variants.iter().position(|variant| variant.name == name);
    exact.or_else(|| variants.iter().position(|variant| same_name(&variant.name, name)))
}

/// Returns whether two [plain](TypeKind::Plain) types decode each other's bytes as the same value.
#[inline]
pub(super) fn same(given: &TypeInfo, expected: &TypeInfo) -> bool {
    use TypeInfo::{I16, I32, I64, I128, U16, U32, U64, U128};
    match given {
        U16 | U32 | U64 | U128 => matches!(expected, U16 | U32 | U64 | U128),
        I16 | I32 | I64 | I128 => matches!(expected, I16 | I32 | I64 | I128),
        other => discriminant(other) == discriminant(expected),
    }
}

/// Compares the caller's response type with the method's.
pub(super) fn compare(
    given: TypeTable<'_>,
    root: u32,
    method: &MethodInfo,
) -> Result<(), TypeMismatch> {
    let expected = method.response.map_or(TypePosition::Unknown, TypePosition::Type);
    let mut comparison =
        LayoutComparison { given, expected: TypeTable(&method.types), seen: BTreeSet::new() };
    comparison.compare(TypePosition::Type(root), expected, "the response", 0)
}

struct LayoutComparison<'a> {
    given: TypeTable<'a>,
    expected: TypeTable<'a>,
    seen: BTreeSet<(u32, u32)>,
}

impl<'a> LayoutComparison<'a> {
    fn compare(
        &mut self,
        given: TypePosition<'a>,
        expected: TypePosition<'a>,
        place: &str,
        depth: usize,
    ) -> Result<(), TypeMismatch> {
        if let (TypePosition::Type(given), TypePosition::Type(expected)) = (given, expected)
            && !self.seen.insert((given, expected))
        {
            return Ok(());
        }
        if depth > MAX_DEPTH || self.seen.len() > MAX_PAIRS {
            return Ok(());
        }
        let depth = depth + 1;
        if let (Some(given), Some(expected)) =
            (self.given.fields(given), self.expected.fields(expected))
            && given.len() == expected.len()
        {
            return self.parts(given, expected, place, depth);
        }
        let fits = match (self.given.encoding(given), self.expected.encoding(expected)) {
            (TypeKind::Unknown, _) | (_, TypeKind::Unknown) => true,
            (TypeKind::Plain(given), TypeKind::Plain(expected)) => same(given, expected),
            (TypeKind::Sequence(TypePosition::Byte(_)), TypeKind::Sequence(element)) => {
                self.expected.encoding(element).is_byte()
            }
            (TypeKind::Sequence(element), TypeKind::Sequence(TypePosition::Byte(_))) => {
                self.given.encoding(element).is_byte()
            }
            (TypeKind::Optional(given), TypeKind::Optional(expected))
            | (TypeKind::Sequence(given), TypeKind::Sequence(expected)) => {
                return self.compare(given, expected, place, depth);
            }
            (TypeKind::Parts(given), TypeKind::Parts(expected))
                if given.len() == expected.len() =>
            {
                return self.parts(given, expected, place, depth);
            }
            (TypeKind::Enum(given, _), TypeKind::Enum(expected, _)) => {
                for (number, (variant, other)) in given.iter().zip(expected).enumerate() {
                    let are_named = !variant.name.is_empty() && !other.name.is_empty();
                    if are_named && number_of(expected, &variant.name) != Some(number) {
                        let place = format!("variant {number} of {place}");
                        return Err(TypeMismatch::new(
                            place,
                            shown(&variant.name, MAX_NAME),
                            shown(&other.name, MAX_NAME),
                        ));
                    }
                    self.compare(
                        TypePosition::content(variant),
                        TypePosition::content(other),
                        &variant.name,
                        depth,
                    )?;
                }
                true
            }
            _ => false,
        };
        if fits {
            return Ok(());
        }
        if let (Some(given), Some(expected)) =
            (self.given.fields(given), self.expected.fields(expected))
        {
            if let Some(name) = given.first_missing_in(expected) {
                return Err(TypeMismatch::of_field(name, place, "present", "missing"));
            }
            if let Some(name) = expected.first_missing_in(given) {
                return Err(TypeMismatch::of_field(name, place, "missing", "present"));
            }
        }
        let given = self.given.name(given);
        let expected = self.expected.name(expected);
        Err(TypeMismatch::new(place, given, expected))
    }

    fn parts(
        &mut self,
        given: FieldPositions<'a>,
        expected: FieldPositions<'a>,
        place: &str,
        depth: usize,
    ) -> Result<(), TypeMismatch> {
        for part in 0..given.len() {
            let mut place = place;
            if let FieldPositions::Fields(fields) = given {
                place = &fields[part].name;
                // The caller reads the peer's name, which can be one of its aliases.
                if !matches!(expected, FieldPositions::Fields(others) if given.position(&others[part].name) == Some(part))
                {
                    expected.check_name(part, place)?;
                }
            }
            self.compare(given.get(part), expected.get(part), place, depth)?;
        }
        Ok(())
    }
}
