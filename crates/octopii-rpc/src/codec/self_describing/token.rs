//! Tags of the format, and a reader of its tokens.

use std::fmt::Display;

/// A byte below this value is an integer.
pub(crate) const SMALL: u8 = 0xe0;
pub(crate) const UNSIGNED: u8 = 0xe0;
pub(crate) const NEGATIVE: u8 = 0xe1;
pub(crate) const F32: u8 = 0xe2;
pub(crate) const F64: u8 = 0xe3;
pub(crate) const FALSE: u8 = 0xe4;
pub(crate) const TRUE: u8 = 0xe5;
pub(crate) const UNIT: u8 = 0xe6;
pub(crate) const NONE: u8 = 0xe7;
pub(crate) const SOME: u8 = 0xe8;
pub(crate) const CHAR: u8 = 0xe9;
pub(crate) const TEXT: u8 = 0xea;
pub(crate) const BYTES: u8 = 0xeb;
pub(crate) const LIST: u8 = 0xec;
pub(crate) const MAP: u8 = 0xed;
pub(crate) const STRUCT: u8 = 0xee;
pub(crate) const UNIT_VARIANT: u8 = 0xef;
pub(crate) const VARIANT: u8 = 0xf0;
/// End of a list or a map.
pub(crate) const END: u8 = 0xff;

/// End of a struct, in the place of a name.
pub(crate) const NO_NAME: u8 = 0;
/// A name that the value contains for the first time.
pub(crate) const NEW_NAME: u8 = 1;
/// Number of the first name, when the value repeats it.
pub(crate) const FIRST_NAME: usize = 2;
/// Maximum number of different names in a value.
pub(crate) const MAX_NAMES: usize = 1 << 16;
/// Maximum length of a name in bytes.
pub(crate) const MAX_NAME: usize = 1024;

/// Error of the format.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Error(Box<str>);

impl Error {
    #[cold]
    pub(crate) fn new(message: impl Display) -> Self {
        Self(message.to_string().into())
    }
}

impl serde::ser::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message)
    }
}

impl serde::de::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message)
    }
}

/// A value without parts, or the start of a value with parts.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Token<'a> {
    Unsigned(u128),
    Negative(i128),
    F32(f32),
    F64(f64),
    Bool(bool),
    Unit,
    None,
    Some,
    Char(char),
    /// A string, or the name of a variant without content.
    Text(&'a str),
    Bytes(&'a [u8]),
    List,
    Map,
    Struct,
    Variant(&'a str),
}

#[derive(Debug)]
pub(crate) struct TokenReader<'a> {
    bytes: &'a [u8],
    /// Offset of the next byte. It can be set back to a value that was already read.
    pub(super) at: usize,
    names: Vec<&'a str>,
    /// Offset of the end of the last name in `names`.
    names_end: usize,
}

impl<'a> TokenReader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0, names: Vec::new(), names_end: 0 }
    }

    /// Returns the number of unread bytes.
    pub(crate) fn left(&self) -> usize {
        self.bytes.len() - self.at
    }

    #[inline]
    pub(super) fn peek(&self) -> Option<u8> {
        self.bytes.get(self.at).copied()
    }

    /// Skips the next byte if it is `tag`.
    #[inline]
    pub(crate) fn skip(&mut self, tag: u8) -> bool {
        let found = self.peek() == Some(tag);
        self.at += usize::from(found);
        found
    }

    #[inline]
    pub(crate) fn token(&mut self) -> Result<Token<'a>, Error> {
        match self.byte()? {
            small @ ..SMALL => Ok(Token::Unsigned(small.into())),
            tag => self.tagged(tag),
        }
    }

    fn tagged(&mut self, tag: u8) -> Result<Token<'a>, Error> {
        Ok(match tag {
            UNSIGNED => Token::Unsigned(
                self.number::<u128>()?.checked_add(SMALL.into()).ok_or_else(too_large)?,
            ),
            NEGATIVE => Token::Negative(!self.number::<i128>()?),
            F32 => Token::F32(f32::from_le_bytes(self.array()?)),
            F64 => Token::F64(f64::from_le_bytes(self.array()?)),
            FALSE => Token::Bool(false),
            TRUE => Token::Bool(true),
            UNIT => Token::Unit,
            NONE => Token::None,
            SOME => Token::Some,
            CHAR => Token::Char(char::try_from(self.number::<u32>()?).map_err(Error::new)?),
            TEXT => Token::Text(self.text()?),
            BYTES => Token::Bytes(self.slice()?),
            LIST => Token::List,
            MAP => Token::Map,
            STRUCT => Token::Struct,
            UNIT_VARIANT => Token::Text(self.name()?),
            VARIANT => Token::Variant(self.name()?),
            _ => {
                return Err(Error::new(format_args!(
                    "unknown tag {tag:#04x} at byte {}",
                    self.at - 1
                )));
            }
        })
    }

    /// Reads the name of a field or variant.
    pub(crate) fn name(&mut self) -> Result<&'a str, Error> {
        if !self.skip(NEW_NAME) {
            let known =
                self.number::<usize>()?.checked_sub(FIRST_NAME).and_then(|n| self.names.get(n));
            return known.copied().ok_or_else(|| {
                Error::new(
                    "the encoded value refers to a field or variant name that it has not defined",
                )
            });
        }
        let name = self.text()?;
        if self.at > self.names_end {
            if self.names.len() == MAX_NAMES || name.len() > MAX_NAME {
                return Err(too_many_names());
            }
            self.names.push(name);
            self.names_end = self.at;
        }
        Ok(name)
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, Error> {
        let byte = self.peek().ok_or_else(truncated)?;
        self.at += 1;
        Ok(byte)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let array = *self.bytes[self.at..].first_chunk().ok_or_else(truncated)?;
        self.at += N;
        Ok(array)
    }

    /// Reads an unsigned LEB128 number.
    fn number<T: TryFrom<u128>>(&mut self) -> Result<T, Error> {
        let mut number = 0;
        for shift in (0..u128::BITS).step_by(7) {
            let byte = self.byte()?;
            let bits = u128::from(byte & 0x7f);
            if bits.leading_zeros() < shift {
                break;
            }
            number |= bits << shift;
            if byte < 0x80 {
                return T::try_from(number).map_err(|_| too_large());
            }
        }
        Err(too_large())
    }

    fn slice(&mut self) -> Result<&'a [u8], Error> {
        let len: usize = self.number()?;
        let slice = self.bytes[self.at..].get(..len).ok_or_else(truncated)?;
        self.at += len;
        Ok(slice)
    }

    fn text(&mut self) -> Result<&'a str, Error> {
        str::from_utf8(self.slice()?).map_err(Error::new)
    }
}

fn truncated() -> Error {
    Error::new("the encoded value is truncated")
}

fn too_large() -> Error {
    Error::new("a number is too large")
}

pub(super) fn too_many_names() -> Error {
    Error::new(format_args!(
        "a value can have at most {MAX_NAMES} distinct field and variant names, of at most \
         {MAX_NAME} bytes each"
    ))
}
