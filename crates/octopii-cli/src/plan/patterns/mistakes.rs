//! Patterns that are valid, but hardly do what their user wants. Such a pattern would send a secret
//! or delete what it should protect, so it stops the command. A `.gitignore` is exempt, because it
//! is often the work of others.

use std::path::{Path, PathBuf};

use octopii::transfer::{Exclude, display_path};
use octopii_ssh::internal::paths::quoted;

use super::{DirectoryEntries, FilterPatterns, PatternLine, anchor, second_readings, spellings};
use crate::exit::Failure;

/// Why a pattern matches only names that hardly any file has.
struct SpellingMistake {
    advice: &'static str,
    /// The pattern that matches those names. `None` if there are none.
    literal: Option<String>,
}

/// Fails if a pattern seems to be written for another program. `sources` are the typed paths with
/// which a pattern can begin.
pub(super) fn check_spelling(line: &PatternLine, sources: &[PathBuf]) -> Result<(), Failure> {
    let text = line.text.trim_end_matches(['\r', ' ']);
    // An indented comment is meant to match nothing.
    if line.base.is_some() || text.trim_start().starts_with('#') {
        return Ok(());
    }
    let (negation, pattern) = super::split_negation(text);
    let Some(SpellingMistake { advice, literal }) = find(pattern, sources) else { return Ok(()) };

    let mut message = format!("{}: {advice}", line.origin);
    if let Some(literal) = literal {
        let literal = format!("{negation}{literal}");
        let literal = if line.is_from_file { literal } else { quoted(literal.as_ref()) };
        message += &format!("; to match such a name, write {literal}");
    }
    Err(Failure::usage(message))
}

fn find(pattern: &str, sources: &[PathBuf]) -> Option<SpellingMistake> {
    let mistake = |advice, literal| Some(SpellingMistake { advice, literal: Some(literal) });
    let escaped_at = |at: usize| format!("{}\\{}", &pattern[..at], &pattern[at..]);

    if pattern.trim() != pattern {
        let bracket = |c: char| if c.is_whitespace() { format!("[{c}]") } else { c.to_string() };
        return mistake(
            "the white space around the pattern would be part of the file name: remove it",
            pattern.chars().map(bracket).collect(),
        );
    }
    let is_within = |quote| pattern.starts_with(quote) && pattern.ends_with(quote);
    if is_within('"') || is_within('\'') {
        return mistake(
            "the quotes around the pattern would be part of the file name: remove them",
            escaped_at(0),
        );
    }
    if [" # ", "  #", "\t#"].iter().any(|comment| pattern.contains(comment)) {
        return mistake(
            "a comment after a pattern would be part of the file name: move it to its own line",
            pattern.replace(" #", " \\#").replace("\t#", "\t\\#"),
        );
    }
    if has_unresolved_name(pattern) && !sources.iter().any(|source| names(pattern, source)) {
        return Some(SpellingMistake {
            advice: "a pattern does not resolve `~`, `.` or `..`: write it relative to the source \
                     directory",
            literal: pattern.starts_with("~/").then(|| escaped_at(0)),
        });
    }
    let mut braces = pattern.match_indices('{').filter(|(at, _)| !pattern[..*at].ends_with('\\'));
    let is_list = |rest: &str| rest.split_once('}').is_some_and(|(list, _)| list.contains(','));
    if braces.any(|(at, _)| is_list(&pattern[at..])) {
        return mistake(
            "braces in a pattern are not expanded: write one pattern for each choice",
            pattern.replace("\\{", "{").replace('{', "\\{"),
        );
    }
    if pattern.contains(",*.") && !pattern.contains(['{', '[']) {
        return mistake(
            "a comma does not separate patterns: write one option or line for each",
            pattern.replace(",*", "[,]*"),
        );
    }
    let escapes_letter =
        pattern.split('\\').skip(1).any(|rest| rest.starts_with(char::is_alphanumeric));
    if escapes_letter && !pattern.contains("\\\\") {
        return mistake(
            "a backslash in a pattern does not separate directories: write /",
            pattern.replace('\\', "\\\\"),
        );
    }
    None
}

fn has_unresolved_name(pattern: &str) -> bool {
    let mut names = pattern.trim_start_matches("./").split('/');
    pattern.starts_with("~/") || names.any(|name| name == "." || name == "..")
}

/// Returns whether a pattern matches the typed path of a `source`, or begins with it.
pub(super) fn names(pattern: &str, source: &Path) -> bool {
    let mut exclude = Exclude::default();
    exclude.add(pattern);
    let is_plain = |rest: &str| rest.split('/').all(|name| name != "." && name != "..");
    spellings(source).iter().any(|spelling| exclude.matches(spelling, true))
        || second_readings(pattern, source, true).iter().any(|(_, rest)| is_plain(rest))
}

impl FilterPatterns {
    /// Fails if an earlier pattern excludes what this `line` includes.
    pub(super) fn check_has_effect(&self, line: &PatternLine) -> Result<(), Failure> {
        let text = line.text.trim();
        let is_excluded = |name: &str| self.all.matches(Path::new(name), text.ends_with('/'));
        // Only plain text is an example of what the pattern matches.
        let is_plain = !text.contains(['[', '\\', '?']) && !text.starts_with("./");
        // Another wildcard can match the `*` itself, as in `?.jpg`.
        if is_plain && is_excluded(text) && is_excluded(&text.replace('*', "name")) {
            return Err(Failure::usage(format!(
                "{} has no effect, because an earlier --exclude matches it: put it before that \
                 --exclude, or leave it out",
                line.origin
            )));
        }
        Ok(())
    }

    /// Fails if the two readings of a pattern match different entries. `list` reads a directory
    /// below `dir`.
    pub(in crate::plan) async fn check_readings(
        &self,
        dir: &Path,
        is_alone: bool,
        list: &impl AsyncFn(&Path) -> DirectoryEntries,
    ) -> Result<(), Failure> {
        for pattern in self.typed() {
            for (head, rest) in second_readings(pattern, dir, is_alone) {
                // With the name twice, the user has told the two directories apart.
                if rest.starts_with(&format!("/{head}/")) {
                    continue;
                }
                if let Some(path) = ambiguity(list, head, &rest[1..]).await {
                    let path = display_path(&dir.join(path));
                    return Err(Failure::usage(format!(
                        "the pattern {pattern} is ambiguous, because {head} can mean a \
                         subdirectory or the source directory itself: to match {path}, write \
                         {rest}; for the subdirectory, write {head}/{head}{rest}"
                    )));
                }
            }
        }
        Ok(())
    }
}

/// Returns an entry that `{head}/{rest}` matches only if `head` is the name of the directory,
/// although it can also be a directory inside.
pub(super) async fn ambiguity(
    list: &impl AsyncFn(&Path) -> DirectoryEntries,
    head: &str,
    rest: &str,
) -> Option<PathBuf> {
    anchor::find(list, &format!("{head}/"), None).await?;
    anchor::find(list, rest, Some(&format!("{head}/{rest}"))).await
}
