//! Finds the few rules of a long list that can match a path.

use std::collections::BTreeMap;

use super::pattern::has_wildcards;

/// The positions of rules. One without wildcards can match only a path that ends with its text.
#[derive(Debug, Default)]
pub(super) struct LiteralRuleIndex {
    by_text: BTreeMap<Vec<u8>, Vec<usize>>,
    longest: usize,
    others: Vec<usize>,
}

impl LiteralRuleIndex {
    /// Returns the end that all paths with this pattern have.
    pub(super) fn text(pattern: &[u8]) -> Option<Vec<u8>> {
        (!has_wildcards(pattern)).then(|| pattern.strip_prefix(b"/").unwrap_or(pattern).to_vec())
    }

    pub(super) fn new(texts: impl Iterator<Item = Option<Vec<u8>>>) -> Self {
        let mut literals = Self::default();
        for (position, text) in texts.enumerate() {
            let Some(text) = text else {
                literals.others.push(position);
                continue;
            };
            literals.longest = literals.longest.max(text.len());
            literals.by_text.entry(text).or_default().push(position);
        }
        literals
    }

    /// Returns the position of the first rule that `matches`. `path` begins with a slash.
    pub(super) fn first(&self, path: &[u8], matches: impl Fn(usize) -> bool) -> Option<usize> {
        let slashes = (0..path.len()).rev().take(self.longest + 1).filter(|at| path[*at] == b'/');
        let candidates = slashes.filter_map(|at| self.by_text.get(&path[at + 1..]));
        let literal = candidates
            .filter_map(|positions| positions.iter().copied().find(|at| matches(*at)))
            .min();
        let mut earlier = self
            .others
            .iter()
            .copied()
            .take_while(|at| literal.is_none_or(|literal| *at < literal));
        earlier.find(|at| matches(*at)).or(literal)
    }
}
