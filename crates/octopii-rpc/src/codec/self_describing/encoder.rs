//! Writes the tokens of the format.

use std::collections::BTreeMap;

use super::token::{self, Error};

type EncodeResult = Result<(), Error>;

/// Only names can fail. The other methods return a result too, as a serializer needs it.
#[derive(Debug, Default)]
pub(crate) struct Encoder<N> {
    pub(crate) out: Vec<u8>,
    /// Numbers of the names so far.
    names: BTreeMap<N, usize>,
}

impl<'a> Encoder<&'a str> {
    #[inline]
    pub(crate) fn tag(&mut self, tag: u8) -> EncodeResult {
        self.out.push(tag);
        Ok(())
    }

    #[inline]
    pub(crate) fn unsigned(&mut self, number: u128) -> EncodeResult {
        match number.checked_sub(token::SMALL.into()) {
            None => self.tag(number as u8),
            Some(rest) => self.tagged(token::UNSIGNED, rest),
        }
    }

    pub(crate) fn signed(&mut self, number: i128) -> EncodeResult {
        if number >= 0 {
            self.unsigned(number as u128)
        } else {
            self.tagged(token::NEGATIVE, !number as u128)
        }
    }

    pub(crate) fn f32(&mut self, number: f32) -> EncodeResult {
        self.tag(token::F32).map(|()| self.out.extend(number.to_le_bytes()))
    }

    pub(crate) fn f64(&mut self, number: f64) -> EncodeResult {
        self.tag(token::F64).map(|()| self.out.extend(number.to_le_bytes()))
    }

    pub(crate) fn bool(&mut self, value: bool) -> EncodeResult {
        self.tag(if value { token::TRUE } else { token::FALSE })
    }

    pub(crate) fn char(&mut self, value: char) -> EncodeResult {
        self.tagged(token::CHAR, value.into())
    }

    pub(crate) fn text(&mut self, text: &str) -> EncodeResult {
        self.slice(token::TEXT, text.as_bytes())
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> EncodeResult {
        self.slice(token::BYTES, bytes)
    }

    pub(crate) fn variant(&mut self, tag: u8, name: &'a str) -> EncodeResult {
        self.tag(tag).and_then(|()| self.name(name))
    }

    pub(crate) fn name(&mut self, name: &'a str) -> EncodeResult {
        if let Some(&number) = self.names.get(name) {
            return self.number(number as u128);
        } else if self.names.len() == token::MAX_NAMES || name.len() > token::MAX_NAME {
            return Err(token::too_many_names());
        }
        self.names.insert(name, token::FIRST_NAME + self.names.len());
        self.slice(token::NEW_NAME, name.as_bytes())
    }

    fn slice(&mut self, tag: u8, bytes: &[u8]) -> EncodeResult {
        self.tagged(tag, bytes.len() as u128).map(|()| self.out.extend_from_slice(bytes))
    }

    fn tagged(&mut self, tag: u8, number: u128) -> EncodeResult {
        self.tag(tag).and_then(|()| self.number(number))
    }

    /// Writes an unsigned LEB128 number.
    fn number(&mut self, mut number: u128) -> EncodeResult {
        while number >= 0x80 {
            self.out.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.tag(number as u8)
    }
}
