//! Patterns that are valid, but match only names that hardly any file has.

use std::collections::BTreeMap;

use octopii_ssh::internal::paths::and_more;

use crate::output::log::ADVICE;

/// Warns once of each kind of mistake. Each pattern comes after its place on the command line or in
/// a file.
pub(super) fn warn<'a>(patterns: impl Iterator<Item = (&'a str, &'a str)>) {
    let mut origins = BTreeMap::<_, Vec<_>>::new();
    for (origin, pattern) in patterns {
        if let Some(mistake) = find(pattern) {
            origins.entry(mistake).or_default().push(origin);
        }
    }
    for (mistake, origins) in origins {
        tracing::warn!(target: ADVICE, "{}{}: {mistake}", origins[0], and_more(origins.len() - 1));
    }
}

fn find(pattern: &str) -> Option<&'static str> {
    // An indented comment is meant to match nothing.
    if pattern.trim_start().starts_with('#') {
        return None;
    }
    let pattern = pattern.trim_start_matches('!').trim_end_matches(['\r', ' ']);
    let is_quoted =
        ['"', '\''].into_iter().any(|quote| pattern.starts_with(quote) && pattern.ends_with(quote));
    let braced = pattern.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
    let escapes_letter =
        pattern.split('\\').skip(1).any(|rest| rest.starts_with(char::is_alphanumeric));
    let has_dots =
        pattern.trim_start_matches("./").split('/').any(|name| name == "." || name == "..");
    if pattern.trim() != pattern {
        Some(
            "the white space around the pattern is matched as part of the file name: remove the \
             white space",
        )
    } else if is_quoted {
        Some(
            "the quotes around the pattern are matched as part of the file name: remove the quotes",
        )
    } else if pattern.contains(" # ") || pattern.contains("  #") || pattern.contains("\t#") {
        Some(
            "a comment after a pattern is matched as part of the file name: move the comment to \
             its own line, or write \\# for a literal #",
        )
    } else if pattern.starts_with("~/") || has_dots {
        Some(
            "a pattern does not resolve `~`, `.` or `..`: write the pattern relative to the \
             source directory",
        )
    } else if braced.is_some_and(|(list, _)| list.contains(',')) {
        Some("braces in a pattern are not expanded: write one pattern for each choice")
    } else if escapes_letter && !pattern.contains("\\\\") {
        Some("a backslash in a pattern does not separate directories: write /")
    } else {
        None
    }
}
