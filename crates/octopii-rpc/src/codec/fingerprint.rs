//! A hash of a self-describing value that ignores the order of hash maps.
//!
//! It compares a value with its encoding, without a second encoding or an index of its parts. It is
//! not meant for values that someone has chosen to collide.

use std::hash::{DefaultHasher, Hasher};

use super::part::{Name, ValuePart};
use super::self_describing::token::{self, Token, TokenReader};
use super::self_describing::{Encoder, Error};

/// Whether the order of elements counts. The format cannot tell a list from a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ListOrder {
    /// Each list is a sequence.
    Counts,
    /// Each list may be a set.
    Ignored,
}

/// Computes a fingerprint from the tokens of a value.
pub(crate) struct Fingerprinter {
    order: ListOrder,
    current: OpenContainer,
    outer: Vec<OpenContainer>,
    /// Holds one token of a serializer.
    scratch: Encoder<Name>,
}

/// A list, map or struct whose end has not come yet.
struct OpenContainer {
    tag: u8,
    /// Hash of the complete elements or entries.
    hash: u64,
    /// Hash of the tokens of the next one so far.
    element: u64,
    has_key: bool,
}

impl OpenContainer {
    fn new(tag: u8) -> Self {
        Self { tag, hash: 0, element: 0, has_key: false }
    }
}

impl Fingerprinter {
    pub(super) fn new(order: ListOrder) -> Self {
        let current = OpenContainer::new(token::LIST);
        Self { order, current, outer: Vec::new(), scratch: Encoder::default() }
    }

    pub(super) fn finish(self) -> u64 {
        self.current.hash
    }

    /// Adds a whole encoded value.
    pub(super) fn add_encoded(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let mut reader = TokenReader::new(bytes);
        while reader.left() > 0 {
            let awaits_name = self.current.tag == token::STRUCT && !self.current.has_key;
            if reader.skip(if awaits_name { token::NO_NAME } else { token::END }) {
                self.close();
            } else if awaits_name {
                self.add(Token::Text(reader.name()?));
            } else {
                self.add(reader.token()?);
            }
        }
        Ok(())
    }

    /// Adds a part from a serializer. `encode` writes it.
    pub(super) fn add_part(
        &mut self,
        part: ValuePart,
        encode: impl FnOnce(&mut Encoder<Name>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match part {
            // The encoding of a name depends on the names before it.
            ValuePart::Field(name) | ValuePart::UnitVariant(_, name) => self.add(Token::Text(name)),
            ValuePart::Variant(_, name) => self.add(Token::Variant(name)),
            ValuePart::End => self.close(),
            _ => {
                encode(&mut self.scratch)?;
                let mut encoded = std::mem::take(&mut self.scratch.out);
                self.add(TokenReader::new(&encoded).token()?);
                encoded.clear();
                self.scratch.out = encoded;
            }
        }
        Ok(())
    }

    #[inline]
    pub(super) fn add(&mut self, token: Token<'_>) {
        match token {
            Token::List => self.open(token::LIST),
            Token::Map => self.open(token::MAP),
            Token::Struct => self.open(token::STRUCT),
            Token::Some => self.add_prefix(token::SOME, 0),
            Token::Variant(name) => self.add_prefix(token::VARIANT, hash(name.as_bytes())),
            Token::Unsigned(number) => self.add_value(token::UNSIGNED, fold(number)),
            Token::Negative(number) => self.add_value(token::NEGATIVE, fold(number as u128)),
            Token::F32(number) => self.add_value(token::F32, number.to_bits().into()),
            Token::F64(number) => self.add_value(token::F64, number.to_bits()),
            Token::Bool(value) => self.add_value(token::TRUE, value.into()),
            Token::Unit => self.add_value(token::UNIT, 0),
            Token::None => self.add_value(token::NONE, 0),
            Token::Char(value) => self.add_value(token::CHAR, value.into()),
            Token::Text(text) => self.add_value(token::TEXT, hash(text.as_bytes())),
            Token::Bytes(bytes) => self.add_value(token::BYTES, hash(bytes)),
        }
    }

    fn open(&mut self, tag: u8) {
        self.outer.push(std::mem::replace(&mut self.current, OpenContainer::new(tag)));
    }

    fn close(&mut self) {
        if let Some(outer) = self.outer.pop() {
            let closed = std::mem::replace(&mut self.current, outer);
            self.add_value(closed.tag, closed.hash);
        }
    }

    fn add_prefix(&mut self, tag: u8, content: u64) {
        self.current.element = mix(mix(self.current.element ^ u64::from(tag)) ^ content);
    }

    fn add_value(&mut self, tag: u8, content: u64) {
        self.add_prefix(tag, content);
        let container = &mut self.current;
        let is_list = container.tag == token::LIST;
        container.has_key = !is_list && !container.has_key;
        if container.has_key {
            return;
        }

        container.hash = container.hash.wrapping_add(std::mem::take(&mut container.element));
        if is_list && self.order == ListOrder::Counts {
            container.hash = mix(container.hash);
        }
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

fn fold(number: u128) -> u64 {
    number as u64 ^ mix((number >> 64) as u64)
}

/// The finalizer of SplitMix64. [`hash`] would be slow for each byte of a `Vec<u8>`.
fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap, HashSet};
    use std::net::Ipv4Addr;

    use serde::Serialize;
    use serde_json::json;

    use super::ListOrder::{self, Counts, Ignored};
    use crate::SelfDescribing;

    fn of(value: impl Serialize, order: ListOrder) -> u64 {
        let bytes = SelfDescribing::encode_deep(&value).unwrap();
        let fingerprint = SelfDescribing::fingerprint(&value, order).unwrap();
        assert_eq!(SelfDescribing::fingerprint_of_encoded(&bytes, order), Ok(fingerprint));
        fingerprint
    }

    #[test]
    fn order_of_maps_and_sets_is_ignored() {
        #[derive(Serialize)]
        enum Job {
            Idle,
            Runs { at: Option<u8>, on: Ipv4Addr },
            Waits(HashSet<u8>, i64, f32, char),
        }
        let job = |n| match n % 3 {
            0 => Job::Idle,
            1 => Job::Runs { at: Some(0), on: Ipv4Addr::LOCALHOST },
            _ => Job::Waits((0..=255).collect(), -1, 0.5, 'x'),
        };
        let jobs = || (0..30).map(|n| (n, job(n))).collect::<HashMap<_, _>>();
        assert_eq!(of(jobs(), Ignored), of(jobs(), Ignored));
        assert_ne!(of([1, 2], Counts), of([2, 1], Counts));
    }

    #[test]
    fn any_other_difference_counts() {
        let values = json!([
            [], [0], [0, 0], [[]], [[0]], [1, 4], [2, 3], [[1], [4]], {}, null, 0, -1, false, "",
            {"a": "b"}, {"b": "a"}, {"a": 1, "b": 2}, {"a": 2, "b": 1}, {"a": {"b": 1}}
        ]);
        let values = values.as_array().unwrap();
        let distinct = BTreeSet::from_iter(values.iter().map(|value| of(value, Ignored)));
        assert_eq!(distinct.len(), values.len());
        assert_ne!(of(Some(None::<u8>), Ignored), of(None::<u8>, Ignored));
    }
}
