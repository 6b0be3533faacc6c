//! Compares a value with a type of the peer, part by part.

use super::TypeInfo;
use super::compare::{TypeMismatch, number_of, same};
use crate::codec::position::{FieldPositions, TypeKind, TypePosition, TypeTable};
use crate::codec::{Name, ValueLimits, ValuePart, ValueSink, Writable};

type CheckResult<T> = Result<T, Box<TypeMismatch>>;

/// Result of a comparison that has found no difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TypeFit {
    /// The type decodes the same value from bincode.
    Exact,
    /// The value reaches a part of the type without a description.
    Unproven,
}

/// Compares a value with the type `root`. Errors call the value `name`.
pub(super) fn fit(
    types: TypeTable<'_>,
    root: u32,
    value: &dyn Writable,
    name: Name,
) -> Result<TypeFit, TypeMismatch> {
    let compared = ValueLimits::UNTRUSTED.run(|level| {
        let mut check = ValueCheck {
            types,
            at: TypePosition::Type(root),
            name,
            has_moved: true,
            container: None,
            outer: Vec::new(),
            fit: TypeFit::Exact,
            has_other_fields: false,
        };
        let mut found = None;
        let mut next = |part: &ValuePart| {
            found.is_none()
                && (check.is_usual(part) || check.part(part).map_err(|e| found = Some(e)).is_ok())
        };
        let written = value.write(ValueSink::Check(&mut next), level);
        // The value can be too deep, or fail to serialize. Encoding it reports the cause.
        found.map_or(Ok(written.map_or(TypeFit::Unproven, |()| check.fit)), |e| Err(*e))
    });
    compared.unwrap_or(Ok(TypeFit::Unproven))
}

/// State of the check of one value.
struct ValueCheck<'a> {
    types: TypeTable<'a>,
    /// Position in the peer's type, and its name in errors.
    at: TypePosition<'a>,
    name: Name,
    /// Whether `at` is already the position of the next part.
    has_moved: bool,
    /// The list, map, tuple or struct around the position. A flat value thus needs no allocation.
    container: Option<CheckedContainer<'a>>,
    outer: Vec<CheckedContainer<'a>>,
    fit: TypeFit,
    /// Whether a struct had another number of fields than the peer's. One of the two then counts as
    /// a wrapper of the other.
    has_other_fields: bool,
}

struct CheckedContainer<'a> {
    inner: ChildPositions<'a>,
    name: Name,
    /// Number of its values so far.
    count: usize,
}

/// Positions of the values in a container.
#[derive(Clone, Copy)]
enum ChildPositions<'a> {
    Each(TypePosition<'a>),
    /// Keys and values alternate.
    Entries(FieldPositions<'a>),
    Parts(FieldPositions<'a>),
    /// The only field of a struct, where the peer's struct has another number of fields.
    OnlyField(TypePosition<'a>, FieldPositions<'a>),
}

impl<'a> ValueCheck<'a> {
    /// Accepts a field or primitive that the peer has in the same place. Most parts are, and every
    /// call checks them.
    #[inline(always)]
    fn is_usual(&mut self, part: &ValuePart) -> bool {
        match (part, &mut self.container, &self.at) {
            (
                ValuePart::Field(name),
                Some(CheckedContainer {
                    inner: ChildPositions::Parts(FieldPositions::Fields(fields)),
                    count,
                    ..
                }),
                _,
            ) => {
                let Some(field) = fields.get(*count).filter(|field| field.name == *name) else {
                    return false;
                };
                *count += 1;
                self.at = TypePosition::Type(field.type_index);
                self.name = name;
                self.has_moved = true;
                true
            }
            (ValuePart::Plain(given), _, TypePosition::Type(number)) if self.has_moved => {
                self.has_moved =
                    !self.types.0.get(*number as usize).is_some_and(|found| same(given, found));
                !self.has_moved
            }
            _ => false,
        }
    }

    #[inline(never)]
    fn part(&mut self, &part: &ValuePart) -> CheckResult<()> {
        if !self.has_moved && !matches!(part, ValuePart::Field(_) | ValuePart::End) {
            self.advance(None)?;
        }
        self.has_moved =
            matches!(part, ValuePart::Some | ValuePart::Variant(..) | ValuePart::Field(_));
        match part {
            ValuePart::Plain(given) => self.plain(given)?,
            ValuePart::Unit(name) => _ = self.parts(0, name, false)?,
            ValuePart::None | ValuePart::Some => match self.kind(self.at) {
                TypeKind::Unknown => {}
                TypeKind::Optional(inner) => self.at = inner,
                _ => return self.mismatch("an option", false),
            },
            ValuePart::UnitVariant(number, name) => {
                self.at = self.variant(number as usize, name)?;
                self.parts(0, "", false)?;
            }
            ValuePart::Variant(number, name) => self.at = self.variant(number as usize, name)?,
            ValuePart::Field(name) => self.advance(Some(name))?,
            ValuePart::List => {
                self.enter(|check| Ok(ChildPositions::Each(check.element("a list", false)?)))?;
            }
            ValuePart::Map => self.enter(Self::entries)?,
            ValuePart::Tuple(name, len) => self.enter(|check| check.parts(len, name, false))?,
            ValuePart::Struct(name, len) => self.enter(|check| check.fields(len, name))?,
            ValuePart::End => self.container = self.outer.pop(),
        }
        Ok(())
    }

    fn enter(
        &mut self,
        inner: impl FnOnce(&mut Self) -> CheckResult<ChildPositions<'a>>,
    ) -> CheckResult<()> {
        let container = CheckedContainer { inner: inner(self)?, name: self.name, count: 0 };
        self.outer.extend(self.container.replace(container));
        Ok(())
    }

    /// Moves to the next value of the innermost container.
    #[inline(always)]
    fn advance(&mut self, field: Option<Name>) -> CheckResult<()> {
        let Some(container) = &mut self.container else {
            return self.mismatch("a broken value", false);
        };
        let CheckedContainer { inner, name, count } = *container;
        container.count += 1;
        self.name = name;
        self.at = match (inner, field) {
            (ChildPositions::Entries(entry), _) => entry.get(count % 2),
            (ChildPositions::Parts(parts), Some(field)) => match parts.check_name(count, field) {
                Ok(()) => parts.get(count),
                Err(mismatch) => return self.refuse(mismatch, parts.position(field).is_none()),
            },
            (ChildPositions::Parts(parts), None) => parts.get(count),
            (ChildPositions::OnlyField(at, fields), Some(field))
                if fields.position(field).is_some() =>
            {
                self.at = at;
                return self.mismatch("a struct with 1 field", true);
            }
            // Such a struct is a wrapper of the peer's.
            (ChildPositions::OnlyField(at, _) | ChildPositions::Each(at), _) => at,
        };
        self.name = field.unwrap_or(name);
        Ok(())
    }

    #[inline(always)]
    fn kind(&mut self, at: TypePosition<'a>) -> TypeKind<'a> {
        let kind = self.types.encoding(at);
        if matches!(kind, TypeKind::Unknown) {
            self.fit = TypeFit::Unproven;
        }
        kind
    }

    #[inline(always)]
    fn plain(&mut self, given: &TypeInfo) -> CheckResult<()> {
        let fits = match self.kind(self.at) {
            TypeKind::Unknown => true,
            TypeKind::Plain(expected) => same(given, expected),
            TypeKind::Sequence(at) if matches!(given, TypeInfo::Text(_) | TypeInfo::Bytes) => {
                self.kind(at).is_byte()
            }
            _ => false,
        };
        if fits { Ok(()) } else { self.mismatch(given.plain_name(), false) }
    }

    /// Returns the position of the elements of a list.
    fn element(&mut self, given: &str, is_map: bool) -> CheckResult<TypePosition<'a>> {
        match self.kind(self.at) {
            TypeKind::Unknown => Ok(TypePosition::Unknown),
            TypeKind::Sequence(element)
                if !(is_map && matches!(element, TypePosition::Byte(_))) =>
            {
                Ok(element)
            }
            _ => self.mismatch(given, is_map),
        }
    }

    fn entries(&mut self) -> CheckResult<ChildPositions<'a>> {
        let entry = self.element("a map", true)?;
        match self.kind(entry) {
            TypeKind::Unknown => Ok(ChildPositions::Each(TypePosition::Unknown)),
            TypeKind::Parts(pair) if pair.len() == 2 => Ok(ChildPositions::Entries(pair)),
            _ => self.mismatch("a map", false),
        }
    }

    /// Returns the positions in a struct.
    fn fields(&mut self, len: usize, name: Name) -> CheckResult<ChildPositions<'a>> {
        let Some(fields) = self.types.fields(self.at) else { return self.parts(len, name, true) };
        if fields.len() == len {
            return Ok(ChildPositions::Parts(fields));
        }
        self.has_other_fields = true;
        if len == 1 {
            Ok(ChildPositions::OnlyField(self.at, fields))
        } else {
            self.parts(len, name, true)
        }
    }

    /// Returns the positions in a tuple. `is_struct` is true if its parts have names.
    fn parts(
        &mut self,
        len: usize,
        given: &str,
        is_struct: bool,
    ) -> CheckResult<ChildPositions<'a>> {
        if len == 1 {
            return Ok(ChildPositions::Each(self.at));
        }
        match self.kind(self.at) {
            TypeKind::Unknown => Ok(ChildPositions::Each(TypePosition::Unknown)),
            TypeKind::Parts(parts) if parts.len() == len => Ok(ChildPositions::Parts(parts)),
            _ if len == 0 && given.is_empty() => self.mismatch("nothing", is_struct),
            _ if given.is_empty() => self.mismatch(&format!("{len} values"), is_struct),
            _ => self.mismatch(&format!("{given} with {len} fields"), is_struct),
        }
    }

    /// Returns the position of a variant's content.
    fn variant(&mut self, number: usize, name: Name) -> CheckResult<TypePosition<'a>> {
        let (variants, open) = match self.kind(self.at) {
            TypeKind::Unknown => return Ok(TypePosition::Unknown),
            TypeKind::Enum(variants, open) => (variants, open),
            _ => return self.mismatch("an enum", false),
        };
        let variant = variants.get(number);
        let given = || format!("variant {number}, {name},");
        if variants.first().is_some_and(|first| first.name.is_empty()) {
            // The enum has aliases or accepts other names, so the numbers of its names are unknown.
            self.fit = TypeFit::Unproven;
        } else if variant.is_none_or(|variant| variant.name != name) {
            match number_of(variants, name) {
                Some(found) if found == number => {}
                // A new or skipped variant changes the numbers after it.
                found => return self.mismatch(&given(), found.is_some()),
            }
        }
        match variant {
            Some(variant) => Ok(TypePosition::content(variant)),
            None if open => Ok(TypePosition::Unknown),
            None => self.mismatch(&given(), false),
        }
    }

    #[cold]
    fn mismatch<T>(&self, given: &str, names_help: bool) -> CheckResult<T> {
        self.refuse(TypeMismatch::new(self.name, given, self.types.name(self.at)), names_help)
    }

    #[cold]
    fn refuse<T>(&self, mismatch: TypeMismatch, names_help: bool) -> CheckResult<T> {
        // After an unproven part or a supposed wrapper, the comparison can be at the wrong
        // position.
        let names_help = names_help || self.fit == TypeFit::Unproven || self.has_other_fields;
        Err(Box::new(TypeMismatch { names_help, ..mismatch }))
    }
}
