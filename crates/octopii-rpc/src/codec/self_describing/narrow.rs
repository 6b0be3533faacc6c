//! Rewrites an encoded value for an older version of its type.

use super::encoder::Encoder;
use super::token::{self, Error, Token, TokenReader};
use crate::codec::limits::NestingLevel;
use crate::codec::position::{FieldPositions, TypeKind, TypePosition, TypeTable};
use crate::codec::type_info::TypeInfo;

/// Returns the value without the fields that the type lacks, and the first of its variants that the
/// type lacks.
pub(crate) fn narrow(
    bytes: &[u8],
    types: &[TypeInfo],
    root: u32,
    level: NestingLevel<'_>,
) -> Result<(Vec<u8>, Option<String>), Error> {
    let mut narrowing = ValueNarrower::new(bytes, types);
    narrowing.value(Some(TypePosition::Type(root)), level)?;
    Ok((narrowing.encoder.out, narrowing.new_variant.map(str::to_owned)))
}

/// Returns the number of bytes that the first `count` values take.
pub(crate) fn length_of_values(
    bytes: &[u8],
    count: usize,
    level: NestingLevel<'_>,
) -> Result<usize, Error> {
    let mut skipping = ValueNarrower::new(bytes, &[]);
    for _ in 0..count {
        skipping.value(None, level)?;
    }
    Ok(skipping.reader.at)
}

struct ValueNarrower<'a> {
    bytes: &'a [u8],
    reader: TokenReader<'a>,
    types: TypeTable<'a>,
    /// Numbers the names again, because a removed field can contain the first use of a name.
    encoder: Encoder<&'a str>,
    new_variant: Option<&'a str>,
}

impl<'a> ValueNarrower<'a> {
    fn new(bytes: &'a [u8], types: &'a [TypeInfo]) -> Self {
        let reader = TokenReader::new(bytes);
        Self {
            bytes,
            reader,
            types: TypeTable(types),
            encoder: Encoder::default(),
            new_variant: None,
        }
    }

    /// Reads a value, and writes it if it has a position in the type. At an unknown position, it
    /// stays as it is.
    fn value(
        &mut self,
        at: Option<TypePosition<'a>>,
        level: NestingLevel<'_>,
    ) -> Result<(), Error> {
        let start = self.reader.at;
        let is_kept = at.is_some();
        let token = self.reader.token()?;
        let tag = self.bytes[start];
        let name = match token {
            Token::Variant(name) => Some(name),
            Token::Text(name) if tag == token::UNIT_VARIANT => Some(name),
            _ => None,
        };
        match name {
            Some(name) if is_kept => self.encoder.variant(tag, name)?,
            _ => self.copy(start, is_kept),
        }
        let kind = self.types.kind(at.unwrap_or(TypePosition::Unknown));
        let other = at.and(Some(TypePosition::Unknown));
        let content = match (name, kind) {
            (Some(name), TypeKind::Enum(variants, _)) => {
                let variant = variants.iter().find(|variant| variant.name == name);
                self.new_variant = self.new_variant.or(variant.is_none().then_some(name));
                variant.map(TypePosition::content).or(other)
            }
            (_, TypeKind::Optional(inner) | TypeKind::Sequence(inner)) => Some(inner),
            _ => other,
        };
        let deeper = || level.deeper().map_err(Error::new);
        match token {
            Token::Some | Token::Variant(_) => return self.value(content, deeper()?),
            Token::List | Token::Map => {
                let mut position = 0;
                while !self.reader.skip(token::END) {
                    let part = match kind {
                        TypeKind::Parts(elements @ FieldPositions::Elements(_)) => {
                            Some(elements.get(position))
                        }
                        TypeKind::Sequence(TypePosition::Parts(entry)) => {
                            Some(entry.get(position % 2))
                        }
                        _ => content,
                    };
                    self.value(part, deeper()?)?;
                    position += 1;
                }
            }
            Token::Struct => {
                while !self.reader.skip(token::NO_NAME) {
                    let name = self.reader.name()?;
                    let mut part = other;
                    if let TypeKind::Parts(FieldPositions::Fields(fields)) = kind {
                        let field =
                            fields.iter().find(|field| field.names().any(|known| known == name));
                        part = field.map(|field| TypePosition::Type(field.type_index));
                    }
                    if part.is_some() {
                        self.encoder.name(name)?;
                    }
                    self.value(part, deeper()?)?;
                }
            }
            _ => return Ok(()),
        }
        self.copy(self.reader.at - 1, is_kept);
        Ok(())
    }

    /// Writes the bytes that were read since `start`. They contain no name.
    fn copy(&mut self, start: usize, is_kept: bool) {
        if is_kept {
            self.encoder.out.extend_from_slice(&self.bytes[start..self.reader.at]);
        }
    }
}
