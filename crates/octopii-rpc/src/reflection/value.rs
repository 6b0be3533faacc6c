//! Compares a value with a type of the peer, part by part.

use super::TypeInfo;
use super::compare::{TypeMismatch, number_of, same};
use crate::codec::position::{At, Kind, Parts, Types};
use crate::codec::{Limits, Name, Part, Sink, Writable};

type Checked<T> = Result<T, Box<TypeMismatch>>;

/// Result of a comparison that has found no difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fit {
    /// The type decodes the same value from bincode.
    Exact,
    /// The value reaches a part of the type without a description.
    Unproven,
}

/// Compares a value with the type `root`. Errors call the value `name`.
pub(super) fn fit(
    types: Types<'_>,
    root: u32,
    value: &dyn Writable,
    name: Name,
) -> Result<Fit, TypeMismatch> {
    let compared = Limits::UNTRUSTED.run(|level| {
        let mut check = Check {
            types,
            at: At::Type(root),
            name,
            has_moved: true,
            container: None,
            outer: Vec::new(),
            fit: Fit::Exact,
            has_other_fields: false,
        };
        let mut found = None;
        let mut next = |part: &Part| {
            found.is_none()
                && (check.is_usual(part) || check.part(part).map_err(|e| found = Some(e)).is_ok())
        };
        let written = value.write(Sink::Check(&mut next), level);
        // The value can be too deep, or fail to serialize. Encoding it reports the cause.
        found.map_or(Ok(written.map_or(Fit::Unproven, |()| check.fit)), |e| Err(*e))
    });
    compared.unwrap_or(Ok(Fit::Unproven))
}

/// State of the check of one value.
struct Check<'a> {
    types: Types<'a>,
    /// Position in the peer's type, and its name in errors.
    at: At<'a>,
    name: Name,
    /// Whether `at` is already the position of the next part.
    has_moved: bool,
    /// The list, map, tuple or struct around the position. A flat value thus needs no allocation.
    container: Option<Container<'a>>,
    outer: Vec<Container<'a>>,
    fit: Fit,
    /// Whether a struct had another number of fields than the peer's. One of the two then counts as
    /// a wrapper of the other.
    has_other_fields: bool,
}

struct Container<'a> {
    inner: Inner<'a>,
    name: Name,
    /// Number of its values so far.
    count: usize,
}

/// Positions of the values in a container.
#[derive(Clone, Copy)]
enum Inner<'a> {
    Each(At<'a>),
    /// Keys and values alternate.
    Entries(Parts<'a>),
    Parts(Parts<'a>),
    /// The only field of a struct, where the peer's struct has another number of fields.
    OnlyField(At<'a>, Parts<'a>),
}

impl<'a> Check<'a> {
    /// Accepts a field or primitive that the peer has in the same place. Most parts are, and every
    /// call checks them.
    #[inline(always)]
    fn is_usual(&mut self, part: &Part) -> bool {
        match (part, &mut self.container, &self.at) {
            (
                Part::Field(name),
                Some(Container { inner: Inner::Parts(Parts::Fields(fields)), count, .. }),
                _,
            ) => {
                let Some(field) = fields.get(*count).filter(|field| field.name == *name) else {
                    return false;
                };
                *count += 1;
                self.at = At::Type(field.type_index);
                self.name = name;
                self.has_moved = true;
                true
            }
            (Part::Plain(given), _, At::Type(number)) if self.has_moved => {
                self.has_moved =
                    !self.types.0.get(*number as usize).is_some_and(|found| same(given, found));
                !self.has_moved
            }
            _ => false,
        }
    }

    #[inline(never)]
    fn part(&mut self, &part: &Part) -> Checked<()> {
        if !self.has_moved && !matches!(part, Part::Field(_) | Part::End) {
            self.advance(None)?;
        }
        self.has_moved = matches!(part, Part::Some | Part::Variant(..) | Part::Field(_));
        match part {
            Part::Plain(given) => self.plain(given)?,
            Part::Unit(name) => _ = self.parts(0, name, false)?,
            Part::None | Part::Some => match self.kind(self.at) {
                Kind::Unknown => {}
                Kind::Optional(inner) => self.at = inner,
                _ => return self.mismatch("an option", false),
            },
            Part::UnitVariant(number, name) => {
                self.at = self.variant(number as usize, name)?;
                self.parts(0, "", false)?;
            }
            Part::Variant(number, name) => self.at = self.variant(number as usize, name)?,
            Part::Field(name) => self.advance(Some(name))?,
            Part::List => self.enter(|check| Ok(Inner::Each(check.element("a list", false)?)))?,
            Part::Map => self.enter(Self::entries)?,
            Part::Tuple(name, len) => self.enter(|check| check.parts(len, name, false))?,
            Part::Struct(name, len) => self.enter(|check| check.fields(len, name))?,
            Part::End => self.container = self.outer.pop(),
        }
        Ok(())
    }

    fn enter(&mut self, inner: impl FnOnce(&mut Self) -> Checked<Inner<'a>>) -> Checked<()> {
        let container = Container { inner: inner(self)?, name: self.name, count: 0 };
        self.outer.extend(self.container.replace(container));
        Ok(())
    }

    /// Moves to the next value of the innermost container.
    #[inline(always)]
    fn advance(&mut self, field: Option<Name>) -> Checked<()> {
        let Some(container) = &mut self.container else {
            return self.mismatch("a broken value", false);
        };
        let Container { inner, name, count } = *container;
        container.count += 1;
        self.name = name;
        self.at = match (inner, field) {
            (Inner::Entries(entry), _) => entry.get(count % 2),
            (Inner::Parts(parts), Some(field)) => match parts.check_name(count, field) {
                Ok(()) => parts.get(count),
                Err(mismatch) => return self.refuse(mismatch, parts.position(field).is_none()),
            },
            (Inner::Parts(parts), None) => parts.get(count),
            (Inner::OnlyField(at, fields), Some(field)) if fields.position(field).is_some() => {
                self.at = at;
                return self.mismatch("a struct with 1 field", true);
            }
            // Such a struct is a wrapper of the peer's.
            (Inner::OnlyField(at, _) | Inner::Each(at), _) => at,
        };
        self.name = field.unwrap_or(name);
        Ok(())
    }

    #[inline(always)]
    fn kind(&mut self, at: At<'a>) -> Kind<'a> {
        let kind = self.types.encoding(at);
        if matches!(kind, Kind::Unknown) {
            self.fit = Fit::Unproven;
        }
        kind
    }

    #[inline(always)]
    fn plain(&mut self, given: &TypeInfo) -> Checked<()> {
        let fits = match self.kind(self.at) {
            Kind::Unknown => true,
            Kind::Plain(expected) => same(given, expected),
            Kind::Sequence(at) if matches!(given, TypeInfo::Text(_) | TypeInfo::Bytes) => {
                self.kind(at).is_byte()
            }
            _ => false,
        };
        if fits { Ok(()) } else { self.mismatch(given.plain_name(), false) }
    }

    /// Returns the position of the elements of a list.
    fn element(&mut self, given: &str, is_map: bool) -> Checked<At<'a>> {
        match self.kind(self.at) {
            Kind::Unknown => Ok(At::Unknown),
            Kind::Sequence(element) if !(is_map && matches!(element, At::Byte(_))) => Ok(element),
            _ => self.mismatch(given, is_map),
        }
    }

    fn entries(&mut self) -> Checked<Inner<'a>> {
        let entry = self.element("a map", true)?;
        match self.kind(entry) {
            Kind::Unknown => Ok(Inner::Each(At::Unknown)),
            Kind::Parts(pair) if pair.len() == 2 => Ok(Inner::Entries(pair)),
            _ => self.mismatch("a map", false),
        }
    }

    /// Returns the positions in a struct.
    fn fields(&mut self, len: usize, name: Name) -> Checked<Inner<'a>> {
        let Some(fields) = self.types.fields(self.at) else { return self.parts(len, name, true) };
        if fields.len() == len {
            return Ok(Inner::Parts(fields));
        }
        self.has_other_fields = true;
        if len == 1 { Ok(Inner::OnlyField(self.at, fields)) } else { self.parts(len, name, true) }
    }

    /// Returns the positions in a tuple. `is_struct` is true if its parts have names.
    fn parts(&mut self, len: usize, given: &str, is_struct: bool) -> Checked<Inner<'a>> {
        if len == 1 {
            return Ok(Inner::Each(self.at));
        }
        match self.kind(self.at) {
            Kind::Unknown => Ok(Inner::Each(At::Unknown)),
            Kind::Parts(parts) if parts.len() == len => Ok(Inner::Parts(parts)),
            _ if len == 0 && given.is_empty() => self.mismatch("nothing", is_struct),
            _ if given.is_empty() => self.mismatch(&format!("{len} values"), is_struct),
            _ => self.mismatch(&format!("{given} with {len} fields"), is_struct),
        }
    }

    /// Returns the position of a variant's content.
    fn variant(&mut self, number: usize, name: Name) -> Checked<At<'a>> {
        let (variants, open) = match self.kind(self.at) {
            Kind::Unknown => return Ok(At::Unknown),
            Kind::Enum(variants, open) => (variants, open),
            _ => return self.mismatch("an enum", false),
        };
        let variant = variants.get(number);
        let given = || format!("variant {number}, {name},");
        if variants.first().is_some_and(|first| first.name.is_empty()) {
            // The enum has aliases or accepts other names, so the numbers of its names are unknown.
            self.fit = Fit::Unproven;
        } else if variant.is_none_or(|variant| variant.name != name) {
            match number_of(variants, name) {
                Some(found) if found == number => {}
                // A new or skipped variant changes the numbers after it.
                found => return self.mismatch(&given(), found.is_some()),
            }
        }
        match variant {
            Some(variant) => Ok(At::content(variant)),
            None if open => Ok(At::Unknown),
            None => self.mismatch(&given(), false),
        }
    }

    #[cold]
    fn mismatch<T>(&self, given: &str, names_help: bool) -> Checked<T> {
        self.refuse(TypeMismatch::new(self.name, given, self.types.name(self.at)), names_help)
    }

    #[cold]
    fn refuse<T>(&self, mismatch: TypeMismatch, names_help: bool) -> Checked<T> {
        // After an unproven part or a supposed wrapper, the comparison can be at the wrong
        // position.
        let names_help = names_help || self.fit == Fit::Unproven || self.has_other_fields;
        Err(Box::new(TypeMismatch { names_help, ..mismatch }))
    }
}
