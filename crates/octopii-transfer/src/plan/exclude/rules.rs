//! Parsed patterns in their order. Those without wildcards are looked up, so a long list of paths
//! costs no more than one.

use std::collections::BTreeMap;

use gix_glob::pattern::{Case, Mode};
use gix_glob::{Pattern, wildmatch};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RuleEffect {
    Exclude,
    Include,
    Search,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ReceiveRules {
    /// The effect of each rule, by its position.
    effects: Vec<RuleEffect>,
    /// Literal rules for a name in any directory.
    names: BTreeMap<Vec<u8>, LastRule>,
    /// Literal rules for a whole path.
    paths: BTreeMap<Vec<u8>, LastRule>,
    /// The other rules, by their position.
    wildcards: BTreeMap<usize, Pattern>,
}

/// Position of the last rule with one literal text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct LastRule {
    for_file: Option<usize>,
    for_directory: Option<usize>,
}

impl ReceiveRules {
    pub(super) fn push(&mut self, mut pattern: Pattern, effect: RuleEffect) {
        let position = self.effects.len();
        self.effects.push(effect);
        if effect == RuleEffect::Search {
            pattern.mode |= Mode::MUST_BE_DIR;
        }
        if pattern.first_wildcard_pos.is_some() {
            self.wildcards.insert(position, pattern);
            return;
        }
        let is_name =
            pattern.mode.contains(Mode::NO_SUB_DIR) && !pattern.mode.contains(Mode::ABSOLUTE);
        let literals = if is_name { &mut self.names } else { &mut self.paths };
        let last = literals.entry(pattern.text.into()).or_default();
        last.for_directory = Some(position);
        if !pattern.mode.contains(Mode::MUST_BE_DIR) {
            last.for_file = Some(position);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.effects.is_empty()
    }

    pub(super) fn has_search(&self) -> bool {
        self.effects.contains(&RuleEffect::Search)
    }

    /// Returns the effect of the last rule that matches a relative path.
    pub(super) fn effect(&self, path: &[u8], is_directory: bool) -> RuleEffect {
        let name_at = path.iter().rposition(|byte| *byte == b'/').map(|slash| slash + 1);
        let position =
            |last: &LastRule| if is_directory { last.for_directory } else { last.for_file };
        let by_name = self.names.get(&path[name_at.unwrap_or(0)..]).and_then(position);
        let by_path = self.paths.get(path).and_then(position);
        let literal = by_name.max(by_path);
        let mode = wildmatch::Mode::NO_MATCH_SLASH_LITERAL;
        for (position, pattern) in self.wildcards.range(literal.unwrap_or(0)..).rev() {
            if pattern.matches_repo_relative_path(
                path.into(),
                name_at,
                Some(is_directory),
                Case::Sensitive,
                mode,
            ) {
                return self.effects[*position];
            }
        }
        literal.map_or(RuleEffect::Include, |position| self.effects[position])
    }
}
