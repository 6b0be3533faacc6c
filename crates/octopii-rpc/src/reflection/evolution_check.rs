//! Compares two versions of a type by the names of their parts, as the self-describing format
//! carries them.
//!
//! One of the two versions can have more fields or variants, at any place. If each has a name that
//! the other lacks, that may be a renamed field, whose value the reader would replace with a
//! default. Such versions do not fit.

use std::collections::BTreeSet;

use super::compare::{MAX_PAIRS, TypeMismatch, same};
use crate::codec::position::{FieldPositions, MAX_DEPTH, TypeKind, TypePosition, TypeTable};
use crate::codec::type_info::{FieldInfo, VariantInfo};

type EvolutionResult = Result<(), TypeMismatch>;

/// A comparison. In its errors, "here" is the reader.
pub(super) struct EvolutionCheck<'a> {
    reader: TypeTable<'a>,
    writer: TypeTable<'a>,
    /// Whether the reader may skip a field that always has a value.
    may_skip: bool,
    /// Whether the writer has a field that the reader lacks.
    has_new_fields: bool,
    /// Whether only the reader has the names of some part, so that a renamed field there would pass
    /// for a new one.
    has_unchecked_names: bool,
    seen: BTreeSet<(u32, u32)>,
}

impl<'a> EvolutionCheck<'a> {
    pub(super) fn new(reader: TypeTable<'a>, writer: TypeTable<'a>, may_skip: bool) -> Self {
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
        read: TypePosition<'a>,
        written: TypePosition<'a>,
        place: &str,
        depth: usize,
    ) -> EvolutionResult {
        if let (TypePosition::Type(read), TypePosition::Type(written)) = (read, written)
            && !self.seen.insert((read, written))
        {
            return Ok(());
        }
        if depth > MAX_DEPTH || self.seen.len() > MAX_PAIRS {
            return Ok(());
        }
        let depth = depth + 1;
        let is_byte = |at| matches!(at, TypePosition::Byte(_));
        match (self.reader.kind(read), self.writer.kind(written)) {
            (TypeKind::Unknown, _) | (TypeKind::Plain(_), TypeKind::Unknown) => Ok(()),
            (_, TypeKind::Unknown) => {
                self.has_unchecked_names = true;
                Ok(())
            }
            (TypeKind::Plain(read), TypeKind::Plain(written)) if same(read, written) => Ok(()),
            (TypeKind::Optional(read), TypeKind::Optional(written))
            | (TypeKind::Sequence(read), TypeKind::Sequence(written))
                if is_byte(read) == is_byte(written) =>
            {
                self.compare(read, written, place, depth)
            }
            (TypeKind::Enum(read, _), TypeKind::Enum(written, _)) => {
                self.variants(read, written, place, depth)
            }
            (
                TypeKind::Parts(FieldPositions::Fields(read)),
                TypeKind::Parts(FieldPositions::Fields(written)),
            ) => self.fields(read, written, place, depth),
            (
                TypeKind::Parts(read @ FieldPositions::Elements(_)),
                TypeKind::Parts(written @ FieldPositions::Elements(_)),
            )
            | (
                TypeKind::Parts(read @ FieldPositions::Entry(..)),
                TypeKind::Parts(written @ FieldPositions::Entry(..)),
            ) if read.len() == written.len() => (0..read.len())
                .try_for_each(|part| self.compare(read.get(part), written.get(part), place, depth)),
            _ => Err(TypeMismatch::new(place, self.reader.name(read), self.writer.name(written))),
        }
    }

    fn fields(
        &mut self,
        read: &'a [FieldInfo],
        written: &'a [FieldInfo],
        place: &str,
        depth: usize,
    ) -> EvolutionResult {
        let reads =
            |field: &FieldInfo, other: &FieldInfo| field.names().any(|name| *name == other.name);
        let mut unread = Vec::new();
        for other in written {
            match read.iter().find(|field| reads(field, other)) {
                Some(field) => {
                    self.compare(
                        TypePosition::Type(field.type_index),
                        TypePosition::Type(other.type_index),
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
    ) -> EvolutionResult {
        // Reflection has no names for the variants of an enum with aliases.
        if read.iter().chain(written).any(|variant| variant.name.is_empty()) {
            self.has_unchecked_names |= read.iter().any(|variant| !variant.name.is_empty());
            return Ok(());
        }
        let mut unread = None;
        for other in written {
            match read.iter().find(|variant| variant.name == other.name) {
                Some(variant) => {
                    self.compare(
                        TypePosition::content(variant),
                        TypePosition::content(other),
                        &variant.name,
                        depth,
                    )?;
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
