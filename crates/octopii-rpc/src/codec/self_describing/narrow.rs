//! Rewrites an encoded value for an older version of its type.

use super::encoder::Encoder;
use super::token::{self, Error, Reader, Token};
use crate::codec::limits::Level;
use crate::codec::type_info::{FieldInfo, TypeInfo, VariantContent, VariantInfo};

/// Returns the value without the fields that the type lacks, and the first of its variants that the type lacks.
pub(crate) fn narrow(
    bytes: &[u8],
    types: &[TypeInfo],
    root: u32,
    level: Level<'_>,
) -> Result<(Vec<u8>, Option<String>), Error> {
    let mut narrowing =
        Narrowing { bytes, reader: Reader::new(bytes), types, out: Encoder::default(), new_variant: None };
    narrowing.value(narrowing.at(root), level)?;
    Ok((narrowing.out.into_bytes(), narrowing.new_variant.map(str::to_owned)))
}

/// The type of a value.
#[derive(Clone, Copy)]
enum Expected<'a> {
    /// The value stays as it is.
    Any,
    /// The value is not written.
    Nothing,
    Type(&'a TypeInfo),
    Elements(&'a [u32]),
    Fields(&'a [FieldInfo]),
}

struct Narrowing<'a> {
    bytes: &'a [u8],
    reader: Reader<'a>,
    types: &'a [TypeInfo],
    /// Numbers the names again, because a removed field can contain the first use of a name.
    out: Encoder<&'a str>,
    new_variant: Option<&'a str>,
}

impl<'a> Narrowing<'a> {
    fn at(&self, mut index: u32) -> Expected<'a> {
        // Newtypes can form a cycle.
        for _ in self.types {
            match self.types.get(index as usize) {
                Some(TypeInfo::Newtype { inner, .. }) => index = *inner,
                Some(TypeInfo::Tuple(elements)) => return Expected::Elements(elements),
                Some(TypeInfo::Struct { fields, .. }) => return Expected::Fields(fields),
                other => return other.map_or(Expected::Any, Expected::Type),
            }
        }
        Expected::Any
    }

    fn value(&mut self, expected: Expected<'a>, level: Level<'_>) -> Result<(), Error> {
        let (start, is_kept) = (self.reader.at, !matches!(expected, Expected::Nothing));
        let (token, tag) = (self.reader.token()?, self.bytes[start]);
        let name = match token {
            Token::Variant(name) => Some(name),
            Token::Text(name) if tag == token::UNIT_VARIANT => Some(name),
            _ => None,
        };
        match name {
            Some(name) if is_kept => drop(self.out.tag(tag).name(name)?),
            _ => self.copy(start, is_kept),
        }
        let other = if is_kept { Expected::Any } else { Expected::Nothing };
        let content = match (name, expected) {
            (Some(name), Expected::Type(TypeInfo::Enum { variants, .. })) => self.content(variants, name),
            (_, Expected::Type(TypeInfo::Optional(inner) | TypeInfo::Sequence(inner))) => self.at(*inner),
            _ => other,
        };
        let deeper = || level.deeper().map_err(Error::new);
        match token {
            Token::Some | Token::Variant(_) => return self.value(content, deeper()?),
            Token::List | Token::Map => {
                let mut position = 0;
                while !self.reader.skip(token::END) {
                    let part = match expected {
                        Expected::Elements(elements) => {
                            elements.get(position).map_or(other, |at| self.at(*at))
                        }
                        Expected::Type(TypeInfo::Map { key, value }) => self.at([*key, *value][position % 2]),
                        _ => content,
                    };
                    self.value(part, deeper()?)?;
                    position += 1;
                }
            }
            Token::Struct => {
                while !self.reader.skip(token::NO_NAME) {
                    let (name, mut part) = (self.reader.name()?, other);
                    if let Expected::Fields(fields) = expected {
                        let field = fields.iter().find(|field| {
                            field.name == name || field.aliases.iter().any(|alias| alias == name)
                        });
                        part = field.map_or(Expected::Nothing, |field| self.at(field.type_index));
                    }
                    if !matches!(part, Expected::Nothing) {
                        self.out.name(name)?;
                    }
                    self.value(part, deeper()?)?;
                }
            }
            _ => return Ok(()),
        }
        self.copy(self.reader.at - 1, is_kept);
        Ok(())
    }

    fn content(&mut self, variants: &'a [VariantInfo], name: &'a str) -> Expected<'a> {
        match variants.iter().find(|variant| variant.name == name).map(|variant| &variant.content) {
            Some(VariantContent::Newtype(inner)) => self.at(*inner),
            Some(VariantContent::Tuple(elements)) => Expected::Elements(elements),
            Some(VariantContent::Struct(fields)) => Expected::Fields(fields),
            Some(VariantContent::Unit | VariantContent::Opaque) => Expected::Any,
            None => {
                self.new_variant.get_or_insert(name);
                Expected::Any
            }
        }
    }

    /// Writes the bytes that were read since `start`.
    fn copy(&mut self, start: usize, is_kept: bool) {
        if is_kept {
            self.out.raw(&self.bytes[start..self.reader.at]);
        }
    }
}
