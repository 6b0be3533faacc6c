//! Compares two versions of a type by the names of their parts, as the self-describing format
//! carries them.
//!
//! One of the two versions can have more fields or variants, at any place. If each has a name that
//! the other lacks, that may be a renamed field, whose value the reader would replace with a
//! default. Such versions do not fit.

use std::collections::BTreeSet;

use super::compare::{MAX_PAIRS, TypeMismatch, same};
use crate::codec::position::{At, Kind, MAX_DEPTH, Parts, Types};
use crate::codec::type_info::{FieldInfo, VariantInfo};

type Checked = Result<(), TypeMismatch>;

/// A comparison. In its errors, "here" is the reader.
pub(super) struct Growth<'a> {
    reader: Types<'a>,
    writer: Types<'a>,
    /// Whether the reader may skip a field that always has a value.
    may_skip: bool,
    /// Whether the writer has a field that the reader lacks.
    has_new_fields: bool,
    /// Whether only the reader has the names of some part, so that a renamed field there would pass
    /// for a new one.
    has_unchecked_names: bool,
    seen: BTreeSet<(u32, u32)>,
}

impl<'a> Growth<'a> {
    pub(super) fn new(reader: Types<'a>, writer: Types<'a>, may_skip: bool) -> Self {
        Self {
            reader,
            writer,
            may_skip,
            has_new_fields: false,
            has_unchecked_names: false,
            seen: BTreeSet::new(),
        }
    }

    /// Returns whether the writer should leave out the fields that the reader lacks.
    pub(super) fn narrows(&self) -> bool {
        self.has_new_fields && !(self.may_skip && self.has_unchecked_names)
    }

    pub(super) fn compare(
        &mut self,
        read: At<'a>,
        written: At<'a>,
        place: &str,
        depth: usize,
    ) -> Checked {
        if let (At::Type(read), At::Type(written)) = (read, written)
            && !self.seen.insert((read, written))
        {
            return Ok(());
        }
        if depth > MAX_DEPTH || self.seen.len() > MAX_PAIRS {
            return Ok(());
        }
        let depth = depth + 1;
        let is_byte = |at| matches!(at, At::Byte(_));
        match (self.reader.kind(read), self.writer.kind(written)) {
            (Kind::Unknown, _) | (Kind::Plain(_), Kind::Unknown) => Ok(()),
            (_, Kind::Unknown) => {
                self.has_unchecked_names = true;
                Ok(())
            }
            (Kind::Plain(read), Kind::Plain(written)) if same(read, written) => Ok(()),
            (Kind::Optional(read), Kind::Optional(written))
            | (Kind::Sequence(read), Kind::Sequence(written))
                if is_byte(read) == is_byte(written) =>
            {
                self.compare(read, written, place, depth)
            }
            (Kind::Enum(read, _), Kind::Enum(written, _)) => {
                self.variants(read, written, place, depth)
            }
            (Kind::Parts(Parts::Fields(read)), Kind::Parts(Parts::Fields(written))) => {
                self.fields(read, written, place, depth)
            }
            (Kind::Parts(read @ Parts::Elements(_)), Kind::Parts(written @ Parts::Elements(_)))
            | (Kind::Parts(read @ Parts::Entry(..)), Kind::Parts(written @ Parts::Entry(..)))
                if read.len() == written.len() =>
            {
                (0..read.len()).try_for_each(|part| {
                    self.compare(read.get(part), written.get(part), place, depth)
                })
            }
            _ => Err(TypeMismatch::new(place, self.reader.name(read), self.writer.name(written))),
        }
    }

    fn fields(
        &mut self,
        read: &'a [FieldInfo],
        written: &'a [FieldInfo],
        place: &str,
        depth: usize,
    ) -> Checked {
        let reads =
            |field: &FieldInfo, other: &FieldInfo| field.names().any(|name| *name == other.name);
        let mut unread = Vec::new();
        for other in written {
            match read.iter().find(|field| reads(field, other)) {
                Some(field) => {
                    self.compare(
                        At::Type(field.type_index),
                        At::Type(other.type_index),
                        &field.name,
                        depth,
                    )?;
                }
                None => unread.push(other),
            }
        }
        let unwritten = Vec::from_iter(
            read.iter().filter(|field| !written.iter().any(|other| reads(field, other))),
        );
        if let (Some(field), Some(other)) = (unwritten.first(), unread.first()) {
            return Err(TypeMismatch::of_rename(
                format!("a field of {place}"),
                &field.name,
                &other.name,
            ));
        }
        if let Some(field) = unwritten.iter().find(|field| field.required == Some(true)) {
            return Err(TypeMismatch::of_field(&field.name, place, "without a default", "missing"));
        }
        if !self.may_skip
            && let Some(field) = unread.iter().find(|field| field.required == Some(true))
        {
            return Err(TypeMismatch::of_field(&field.name, place, "missing", "without a default"));
        }
        self.has_new_fields |= !unread.is_empty();
        Ok(())
    }

    /// A variant that the reader lacks fails only the values that have it.
    fn variants(
        &mut self,
        read: &'a [VariantInfo],
        written: &'a [VariantInfo],
        place: &str,
        depth: usize,
    ) -> Checked {
        // Reflection has no names for the variants of an enum with aliases.
        if read.iter().chain(written).any(|variant| variant.name.is_empty()) {
            self.has_unchecked_names |= read.iter().any(|variant| !variant.name.is_empty());
            return Ok(());
        }
        let mut unread = None;
        for other in written {
            match read.iter().find(|variant| variant.name == other.name) {
                Some(variant) => {
                    self.compare(At::content(variant), At::content(other), &variant.name, depth)?;
                }
                None => unread = Some(other),
            }
        }
        let unwritten =
            read.iter().find(|variant| written.iter().all(|other| other.name != variant.name));
        match unwritten.zip(unread) {
            Some((variant, other)) => Err(TypeMismatch::of_rename(
                format!("a variant of {place}"),
                &variant.name,
                &other.name,
            )),
            None => Ok(()),
        }
    }
}
