//! Finds data that one encoded value has and another lacks.
//!
//! One pass over each value computes a hash of every container. The hashes ignore the order of
//! elements and entries. Those of the second value also ignore entries that the first one has
//! nowhere at that place. The comparison then descends only into containers with different hashes.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::token::{self, Error, Token, TokenReader};
use crate::codec::limits::NestingLevel;

/// What counts as a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LossRule {
    /// `after` has all data of `before`. A field that is `None` has none.
    AllData,
    /// `before` is what an older type has read from `after`, by skipping fields. It has no field of
    /// its own, and all elements and keys. A text can differ, because an unknown tag becomes that
    /// of the catch-all variant.
    OnlySkipped,
}

/// Returns whether elements of a list, or keys of a map, differ in `whole` and are equal in `kept`.
pub(crate) fn has_new_twins(
    whole: &[u8],
    kept: &[u8],
    level: NestingLevel<'_>,
) -> Result<bool, Error> {
    let after = count_twins(kept, level)?;
    if after.is_empty() {
        return Ok(false);
    }
    let before = count_twins(whole, level)?;
    Ok(after.iter().any(|(place, count)| before.get(place).is_none_or(|before| before < count)))
}

/// Counts for each place the elements and keys that have parts, and equal an earlier one.
fn count_twins(value: &[u8], level: NestingLevel<'_>) -> Result<HashMap<u64, usize>, Error> {
    let mut document = IndexedDocument::new(value, LossRule::AllData);
    document.twins = Some(HashMap::new());
    document.index(0, &mut |_| true, level)?;
    Ok(document.twins.unwrap_or_default())
}

/// Returns the path of the first part of `before` that `after` lacks or has changed.
pub(crate) fn find_loss(
    before: &[u8],
    after: &[u8],
    rule: LossRule,
    level: NestingLevel<'_>,
) -> Result<Option<String>, Error> {
    let mut places = HashSet::new();
    let mut record = |place| {
        places.insert(place);
        true
    };
    let (before, root) = IndexedDocument::read(before, rule, &mut record, level)?;
    let (after, other) =
        IndexedDocument::read(after, rule, &mut |place| places.contains(&place), level)?;
    let Some(steps) = LossFinder { before, after }.loss(root, other, level)? else {
        return Ok(None);
    };
    let steps: Vec<_> = steps.into_iter().rev().collect();
    Ok(Some(if steps.is_empty() { "the value".to_owned() } else { steps.join(".") }))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[derive(Debug, Clone, Copy)]
struct EncodedValue<'a> {
    token: Token<'a>,
    /// Offset of the parts.
    at: usize,
    hash: u64,
}

impl<'a> EncodedValue<'a> {
    /// Returns a value without parts, inside `somes` options. The options matter only around an
    /// empty value.
    fn scalar(token: Token<'a>, somes: usize) -> Self {
        let hash = match token {
            Token::Unsigned(number) => hash((0u8, number)),
            Token::Negative(number) => hash((1u8, number)),
            Token::F32(number) => hash((2u8, f64::from(number).to_bits())),
            Token::F64(number) => hash((2u8, number.to_bits())),
            Token::Bool(value) => hash((3u8, value)),
            Token::Char(value) => hash((4u8, &*value.encode_utf8(&mut [0; 4]))),
            Token::Text(text) => hash((4u8, text)),
            Token::Bytes(bytes) => hash((5u8, bytes)),
            _ => hash((6u8, somes)),
        };
        let token = if token == Token::None && somes > 0 { Token::Some } else { token };
        Self { token, at: 0, hash }
    }

    fn has_entries(self) -> bool {
        matches!(self.token, Token::Map | Token::Struct | Token::Variant(_))
    }

    /// Returns whether `part` is a field without data. A type can omit it.
    fn may_omit(self, part: Self, rule: LossRule) -> bool {
        rule == LossRule::AllData && self.token == Token::Struct && part.token == Token::None
    }

    /// Returns the step of a path for this key, which is the one at `index` of its map.
    fn step(self, index: usize) -> String {
        match self.token {
            Token::Text(text) => text[..text.floor_char_boundary(80)].escape_debug().to_string(),
            Token::Char(value) => value.escape_debug().to_string(),
            Token::Unsigned(number) => number.to_string(),
            Token::Negative(number) => number.to_string(),
            Token::Bool(value) => value.to_string(),
            _ => format!("<entry {index}>"),
        }
    }
}

/// A list, map, struct or variant.
#[derive(Debug, Clone, Copy)]
struct EncodedContainerSpan {
    at: usize,
    end: usize,
    hash: u64,
}

/// Returns whether the entries at a place count for the hash.
type HashFilter<'a> = dyn FnMut(u64) -> bool + 'a;

/// An element without a key, or an entry.
type ContainerEntry<'a> = (Option<EncodedValue<'a>>, EncodedValue<'a>);

struct IndexedDocument<'a> {
    reader: TokenReader<'a>,
    /// Sorted by offset.
    containers: Vec<EncodedContainerSpan>,
    rule: LossRule,
    /// `None` unless the reading counts twins.
    twins: Option<HashMap<u64, usize>>,
}

impl<'a> IndexedDocument<'a> {
    fn new(bytes: &'a [u8], rule: LossRule) -> Self {
        Self { reader: TokenReader::new(bytes), containers: Vec::new(), rule, twins: None }
    }

    fn read(
        bytes: &'a [u8],
        rule: LossRule,
        counts: &mut HashFilter<'_>,
        level: NestingLevel<'_>,
    ) -> Result<(Self, EncodedValue<'a>), Error> {
        let mut document = Self::new(bytes, rule);
        let root = document.index(0, counts, level)?;
        match document.reader.left() {
            0 => Ok((document, root)),
            left => Err(Error::new(format_args!("{left} bytes left over"))),
        }
    }

    /// Reads the start of a value. Returns true if it is a container, which has no hash yet.
    fn start(&mut self) -> Result<(EncodedValue<'a>, bool), Error> {
        let mut somes = 0;
        while self.reader.skip(token::SOME) {
            somes += 1;
        }
        Ok(match self.reader.token()? {
            token @ (Token::List | Token::Map | Token::Struct | Token::Variant(_)) => {
                (EncodedValue { token, at: self.reader.at, hash: 0 }, true)
            }
            token => (EncodedValue::scalar(token, somes), false),
        })
    }

    /// Reads the end of `container`, or returns false. A variant ends after one part.
    fn ends(&mut self, container: EncodedValue<'a>) -> bool {
        match container.token {
            Token::Variant(_) => self.reader.at > container.at,
            Token::Struct => self.reader.skip(token::NO_NAME),
            _ => self.reader.skip(token::END),
        }
    }

    /// Reads the key of the next part if it is a name.
    fn name(&mut self, container: EncodedValue<'a>) -> Result<Option<EncodedValue<'a>>, Error> {
        let name = match container.token {
            Token::Variant(name) => name,
            Token::Struct => self.reader.name()?,
            _ => return Ok(None),
        };
        Ok(Some(EncodedValue::scalar(Token::Text(name), 0)))
    }

    /// Reads a value for the first time. `place` is a hash of the keys that lead to it.
    fn index(
        &mut self,
        place: u64,
        counts: &mut HashFilter<'_>,
        level: NestingLevel<'_>,
    ) -> Result<EncodedValue<'a>, Error> {
        let (mut value, is_container) = self.start()?;
        if !is_container {
            return Ok(value);
        }
        let level = level.deeper().map_err(Error::new)?;
        let number = self.containers.len();
        self.containers.push(EncodedContainerSpan { at: value.at, end: 0, hash: 0 });
        let inside = hash(place);
        let mut sum = 0u64;
        let mut firsts = HashSet::new();
        while !self.ends(value) {
            let first = match self.name(value)? {
                Some(name) => name,
                None => self.index(inside, counts, level)?,
            };
            if let Some(twins) = &mut self.twins
                && (first.has_entries() || first.token == Token::List)
                && !firsts.insert(first.hash)
            {
                *twins.entry(place).or_default() += 1;
            }
            if value.token == Token::List {
                sum = sum.wrapping_add(first.hash);
                continue;
            }
            let place = hash((place, first.hash));
            let part = self.index(place, counts, level)?;
            if counts(place) && !value.may_omit(part, self.rule) {
                sum = sum.wrapping_add(hash((first.hash, part.hash)));
            }
        }
        value.hash = hash((7u8, value.has_entries(), sum));
        self.containers[number] =
            EncodedContainerSpan { at: value.at, end: self.reader.at, hash: value.hash };
        Ok(value)
    }

    /// Reads a value again, without its parts.
    fn value(&mut self) -> Result<EncodedValue<'a>, Error> {
        let (mut value, is_container) = self.start()?;
        if is_container {
            let container =
                self.containers[self.containers.partition_point(|other| other.at < value.at)];
            self.reader.at = container.end;
            value.hash = container.hash;
        }
        Ok(value)
    }

    fn parts(&mut self, container: EncodedValue<'a>) -> Result<Vec<ContainerEntry<'a>>, Error> {
        self.reader.at = container.at;
        let mut parts = Vec::new();
        while !self.ends(container) {
            let key = if container.token == Token::Map {
                Some(self.value()?)
            } else {
                self.name(container)?
            };
            parts.push((key, self.value()?));
        }
        Ok(parts)
    }
}

/// The steps to a lost part, from the last to the first. `None` if nothing is lost.
type LossPath = Option<Vec<String>>;

struct LossFinder<'a> {
    before: IndexedDocument<'a>,
    after: IndexedDocument<'a>,
}

impl<'a> LossFinder<'a> {
    fn loss(
        &mut self,
        before: EncodedValue<'a>,
        after: EncodedValue<'a>,
        level: NestingLevel<'_>,
    ) -> Result<LossPath, Error> {
        let are_texts = matches!((before.token, after.token), (Token::Text(_), Token::Text(_)));
        if before.hash == after.hash || are_texts && self.before.rule == LossRule::OnlySkipped {
            return Ok(None);
        }
        if before.token == Token::List && after.token == Token::List {
            self.elements(before, after, level.deeper().map_err(Error::new)?)
        } else if before.has_entries() && after.has_entries() {
            self.entries(before, after, level.deeper().map_err(Error::new)?)
        } else {
            Ok(Some(Vec::new()))
        }
    }

    fn entries(
        &mut self,
        before: EncodedValue<'a>,
        after: EncodedValue<'a>,
        level: NestingLevel<'_>,
    ) -> Result<LossPath, Error> {
        // A key can occur several times. Each entry has one partner, so no part is compared twice.
        let mut others = HashMap::<_, Vec<_>>::new();
        for (key, part) in self.after.parts(after)?.into_iter().rev() {
            others.entry(key.map(|key| key.hash)).or_default().push(part);
        }
        let parts = self.before.parts(before)?;
        for (index, &(key, part)) in parts.iter().enumerate() {
            let loss = match others.get_mut(&key.map(|key| key.hash)).and_then(Vec::pop) {
                Some(other) => self.loss(part, other, level)?,
                None => (!before.may_omit(part, self.before.rule)).then(Vec::new),
            };
            if let Some(mut steps) = loss {
                steps.extend(key.map(|key| key.step(index)));
                return Ok(Some(steps));
            }
        }

        // The hash of a key ignores the skipped fields, so a merged entry has the key of another.
        let is_merged = |(key, _): &ContainerEntry<'_>| {
            others.get(&key.map(|key| key.hash)).is_some_and(|left| !left.is_empty())
        };
        Ok((self.before.rule == LossRule::OnlySkipped && parts.iter().any(is_merged))
            .then(Vec::new))
    }

    /// Compares two lists in their order, and then as sets.
    fn elements(
        &mut self,
        before: EncodedValue<'a>,
        after: EncodedValue<'a>,
        level: NestingLevel<'_>,
    ) -> Result<LossPath, Error> {
        let parts = self.before.parts(before)?;
        let others = self.after.parts(after)?;
        if self.before.rule == LossRule::OnlySkipped && parts.len() != others.len() {
            return Ok(Some(Vec::new()));
        }

        let mut in_order = None;
        for (index, (_, part)) in parts.iter().enumerate() {
            let loss = match others.get(index) {
                Some((_, other)) => self.loss(*part, *other, level)?,
                None => Some(Vec::new()),
            };
            if let Some(steps) = loss {
                in_order = Some((index, steps));
                break;
            }
        }
        let Some((first, steps)) = in_order else { return Ok(None) };
        let mut unmatched = HashMap::<_, usize>::new();
        for (_, other) in &others[first..] {
            *unmatched.entry(other.hash).or_default() += 1;
        }
        for (index, (_, part)) in parts.iter().enumerate().skip(first) {
            match unmatched.get_mut(&part.hash) {
                Some(count @ 1..) => *count -= 1,
                _ => {
                    let mut steps = if index == first { steps } else { Vec::new() };
                    steps.push(index.to_string());
                    return Ok(Some(steps));
                }
            }
        }
        Ok(None)
    }
}
