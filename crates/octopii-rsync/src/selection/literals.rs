//! Finds the few rules of a long list that can match a path.

use std::collections::BTreeMap;

use super::pattern::has_wildcards;

/// The positions of rules, by the text that follows a slash or a dot at the end of each path that
/// they match.
#[derive(Debug, Default)]
pub(super) struct LiteralRuleIndex {
    by_text: BTreeMap<Vec<u8>, Vec<usize>>,
    longest: usize,
    others: Vec<usize>,
}

impl LiteralRuleIndex {
    /// Returns the end that all paths with this pattern have: `a/b` for `/a/b`, and `o` for `*.o`.
    pub(super) fn text(pattern: &[u8]) -> Option<Vec<u8>> {
        if !has_wildcards(pattern) {
            return Some(pattern.strip_prefix(b"/").unwrap_or(pattern).to_vec());
        }
        let plain_end = pattern.rsplit(|byte| br"*?]\".contains(byte)).next()?;
        let separator = plain_end.iter().position(is_separator)?;
        Some(plain_end[separator + 1..].to_vec())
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
        let end = (0..path.len()).rev().take(self.longest + 1);
        let separators = end.filter(|at| is_separator(&path[*at]));
        let candidates = separators.filter_map(|at| self.by_text.get(&path[at + 1..]));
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

fn is_separator(byte: &u8) -> bool {
    matches!(byte, b'/' | b'.')
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::selection::pattern::Pattern;

    #[test]
    fn only_rules_with_the_end_of_the_path_are_tried() {
        let patterns = ["*.o", "*.tar.gz", "*.gz", "x*", "**/a.tar.gz", "a.*", "*.g[z]", r"*.g\z"];
        let texts = patterns.iter().map(|pattern| LiteralRuleIndex::text(pattern.as_bytes()));
        let index = LiteralRuleIndex::new(texts);
        let tried = |path: &str| {
            let tried = RefCell::new(Vec::new());
            index.first(path.as_bytes(), |at| {
                tried.borrow_mut().push(at);
                false
            });
            let mut tried = tried.into_inner();
            tried.sort_unstable();
            tried
        };
        assert_eq!(tried("/d/a.tar.gz"), [1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(tried("/.o"), [0, 3, 5, 6, 7]);
        assert_eq!(tried("/a.o/b"), [3, 5, 6, 7]);
    }

    #[test]
    fn each_rule_is_found_for_the_paths_that_it_matches() {
        let words = |letters: &[u8], len: u32| -> Vec<Vec<u8>> {
            let count = letters.len();
            let word = |n: usize| (0..len).map(|at| letters[n / count.pow(at) % count]).collect();
            (0..count.pow(len)).map(word).collect()
        };
        let paths = words(b"a./", 4);
        for pattern in (1..=4).flat_map(|len| words(br"a./*[]\", len)) {
            let compiled = Pattern::new(&pattern);
            let index = LiteralRuleIndex::new([LiteralRuleIndex::text(&pattern)].into_iter());
            for path in paths.iter().filter(|path| compiled.matches(path)) {
                let path = [b"/", &path[..]].concat();
                assert_eq!(index.first(&path, |_| true), Some(0), "{pattern:?} {path:?}");
            }
        }
    }
}
