//! Patterns for files that a transfer leaves out, in the syntax of `.gitignore`.
//!
//! gix-glob does the matching. The receiver also matches patterns, and they come from the network.
//! This module therefore limits them, so that the work stays proportional to the product of the
//! lengths of pattern and path.

mod rules;
mod selection;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gix_glob::Pattern;
use octopii_vfs::internal::ChangedDirs;
use octopii_vfs::{DirHandle, EntryKind};

use self::rules::{ReceiveRules, RuleEffect};
pub use self::selection::Depth;
use self::selection::Selection;
use crate::TransferError;

/// Start of a line with a pattern for directories to search.
const SEARCH: &str = "#octopii:search ";

/// Maximum number of stars in a pattern. At 64, gix-glob gives up and reports no match.
const MAX_STARS: usize = 60;
/// Maximum number of `**` in a pattern. Each one can double the work of a match.
const MAX_DOUBLE_STARS: usize = 4;

/// Named classes, as in `[[:digit:]]`. `blank` and `space` are missing, because gix-glob and git
/// differ in them.
const CLASSES: [&str; 10] =
    ["alnum", "alpha", "cntrl", "digit", "graph", "lower", "print", "punct", "upper", "xdigit"];

/// Patterns for files that a transfer neither sends nor removes. The syntax is that of
/// `.gitignore`.
///
/// The last pattern that matches decides. A directory that matches is excluded with its content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exclude {
    text: String,
    rules: ReceiveRules,
    /// If it is set, all other paths are left out too.
    selection: Option<Arc<Selection>>,
    /// Defect of the first invalid pattern.
    defect: Option<&'static str>,
}

impl Exclude {
    /// Maximum length of all patterns, in bytes.
    pub const MAX_LEN: usize = 8 << 10;

    /// Adds patterns, one per line. Ignores comments, byte order marks, and a carriage return at
    /// the end of a line. A transfer with an invalid pattern fails.
    pub fn add(&mut self, patterns: &str) {
        for line in patterns.split('\n') {
            let line = line.trim_start_matches('\u{feff}');
            let line = trim_spaces(line.strip_suffix('\r').unwrap_or(line));
            let (prefix, line) =
                line.split_at(if line.starts_with(SEARCH) { SEARCH.len() } else { 0 });
            if line.trim().is_empty() || line.starts_with('#') {
                continue;
            }
            match parse(line) {
                Ok(rule) if !prefix.is_empty() => self.rules.push(rule, RuleEffect::Search),
                Ok(rule) if rule.is_negative() => self.rules.push(rule, RuleEffect::Include),
                Ok(rule) => self.rules.push(rule, RuleEffect::Exclude),
                Err(defect) => self.defect = self.defect.or(Some(defect)),
            }
            self.text.push_str(prefix);
            self.text.push_str(line);
            // The space keeps a carriage return of the pattern apart from the end of the line.
            self.text.push_str(if line.ends_with('\r') { " \n" } else { "\n" });
        }
    }

    /// Adds a pattern for directories to search, although earlier patterns exclude them. Such a
    /// directory is sent if it contains something that is not excluded. It is never removed.
    ///
    /// `add("*")`, `search("*/")` and `add("!*.jpg")` select the pictures in all directories.
    #[doc(hidden)]
    pub fn search(&mut self, pattern: &str) {
        self.add(&format!("{SEARCH}{pattern}"));
    }

    /// Excludes everything except these paths and the directories above them. The paths are
    /// relative to the directory to send, and the patterns still apply to them.
    /// [`as_text`](Self::as_text) does not contain them.
    ///
    /// A transfer then removes files only from directories whose content is listed. The paths of
    /// these directories count towards [`MAX_LEN`](Self::MAX_LEN).
    pub fn select(&mut self, paths: impl IntoIterator<Item = (PathBuf, Depth)>) {
        match Selection::new(paths) {
            Ok(selection) => {
                self.selection = Some(Arc::new(selection)).filter(|all| !all.is_everything());
            }
            Err(defect) => self.defect = self.defect.or(Some(defect)),
        }
    }

    /// Returns the paths of [`select`](Self::select) and the directories above them, in order.
    /// `None` means all.
    #[doc(hidden)]
    pub fn selected(&self) -> Option<impl Iterator<Item = (&Path, Depth)>> {
        self.selection.as_ref().map(|selection| selection.iter())
    }

    /// Returns the patterns for the entries that a receiver must not remove. Fails if they are too
    /// long.
    #[doc(hidden)]
    pub fn protected(&self) -> Result<Self, TransferError> {
        let Some(selection) = &self.selection else { return Ok(self.clone()) };
        let mut protected = Self::default();
        protected.add(&selection.outside().map_err(TransferError::InvalidOptions)?);
        // The other patterns would also expose entries outside the selection.
        let excluding = self.text.split('\n').filter(|line| !line.starts_with(['!', '#']));
        excluding.for_each(|line| protected.add(line));
        if protected.text.len() > Self::MAX_LEN {
            return Err(TransferError::InvalidOptions(
                "when deletion is on, the directory paths in the file list plus the exclude \
                 patterns must not exceed 8 KiB: split the list",
            ));
        }
        protected.check().map(|()| protected)
    }

    /// Fails if a pattern is invalid, or if all of them have more than [`MAX_LEN`](Self::MAX_LEN)
    /// bytes.
    pub fn check(&self) -> Result<(), TransferError> {
        let too_long = "the patterns to exclude take up more than 8 KiB in total";
        let defect = self.defect.or((self.text.len() > Self::MAX_LEN).then_some(too_long));
        defect.map_or(Ok(()), |defect| Err(TransferError::InvalidOptions(defect)))
    }

    /// Returns whether all patterns can be used. A file that an invalid pattern should protect
    /// would be removed.
    pub(crate) fn is_valid(&self) -> bool {
        self.defect.is_none()
    }

    /// Returns the patterns, one per line, without comments.
    #[doc(hidden)]
    pub fn as_text(&self) -> &str {
        &self.text
    }

    /// Returns whether a file or directory is excluded. `path` is relative to the directory to
    /// send. The call assumes that none of its parent directories is excluded.
    pub fn matches(&self, path: &Path, is_directory: bool) -> bool {
        self.effect(path, is_directory) == RuleEffect::Exclude
    }

    /// Returns whether a file, or a directory above it, is left out.
    pub(crate) fn hides_file(&self, path: &Path) -> bool {
        let mut above = path.ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty());
        above.any(|dir| self.matches(dir, true)) || self.matches(path, false)
    }

    /// Returns whether a directory is part of the transfer only because of its content.
    pub(crate) fn is_searched(&self, dir: &Path) -> bool {
        self.effect(dir, true) == RuleEffect::Search
    }

    pub(crate) fn has_search(&self) -> bool {
        self.rules.has_search()
    }

    /// Returns an entry to send below a searched directory. An error counts as such an entry, so
    /// that the walk reports it. Looks only into `changed` directories. Calls `advance` for each
    /// entry, and gives up if it returns false. Blocks.
    pub(crate) fn find_content(
        &self,
        root: &DirHandle,
        dir: &Path,
        changed: Option<&ChangedDirs>,
        advance: &dyn Fn() -> bool,
    ) -> Option<PathBuf> {
        let mut todo = vec![dir.to_owned()];
        while let Some(dir) = todo.pop() {
            let Ok(names) = root.list(&dir) else { return Some(dir) };
            for path in names.map(|name| dir.join(name)) {
                let is_directory =
                    root.attributes(&path).map(|found| found.kind == EntryKind::Directory);
                match is_directory.map(|is_directory| self.effect(&path, is_directory)) {
                    Ok(RuleEffect::Exclude) if advance() => {}
                    Ok(RuleEffect::Search)
                        if changed.is_some_and(|dirs| !dirs.affects(&path)) && advance() => {}
                    Ok(RuleEffect::Search) if advance() => todo.push(path),
                    _ => return Some(path),
                }
            }
        }
        None
    }

    fn effect(&self, path: &Path, is_directory: bool) -> RuleEffect {
        if self.rules.is_empty() && self.selection.is_none() {
            return RuleEffect::Include;
        }
        let names = path.iter().map(OsStrExt::as_bytes).filter(|name| *name != b"/");
        let path = names.collect::<Vec<_>>().join(&b'/');
        if self
            .selection
            .as_ref()
            .is_some_and(|all| !all.contains(Path::new(OsStr::from_bytes(&path))))
        {
            return RuleEffect::Exclude;
        }
        self.rules.effect(&path, is_directory)
    }
}

/// Removes the spaces at the end of a line, except one that a backslash escapes.
fn trim_spaces(line: &str) -> &str {
    let trimmed = line.trim_end_matches(' ');
    let backslashes = trimmed.len() - trimmed.trim_end_matches('\\').len();
    &line[..line.len().min(trimmed.len() + backslashes % 2)]
}

/// Parses a pattern. Git accepts an invalid one and never matches it, which would hide a mistake.
fn parse(line: &str) -> Result<Pattern, &'static str> {
    if line.matches('*').count() > MAX_STARS || line.matches("**").count() > MAX_DOUBLE_STARS {
        return Err(
            "a pattern to exclude has more than 60 stars, or more than four `**`: simplify it",
        );
    }
    let has_no_name = "a pattern to exclude has an empty path component: check its slashes";
    let pattern = Pattern::from_bytes(line.as_bytes()).ok_or(has_no_name)?;
    if pattern.text.split(|byte| *byte == b'/').any(<[u8]>::is_empty) {
        return Err(has_no_name);
    }
    let mut rest = &pattern.text[..];
    loop {
        rest = match rest {
            [] => return Ok(pattern),
            [b'\\'] => {
                return Err(
                    "a pattern to exclude ends with a backslash: write two backslashes to match a \
                     literal one",
                );
            }
            [b'[', b'!' | b'^', class @ ..] | [b'[', class @ ..] => skip_class(class)?,
            [b'\\', _, rest @ ..] | [_, rest @ ..] => rest,
        };
    }
}

/// Returns the pattern after a class such as `[a-z]`. `class` begins with its first member.
fn skip_class(class: &[u8]) -> Result<&[u8], &'static str> {
    let mut rest = class;
    let mut can_start_range = false;
    loop {
        (rest, can_start_range) = match rest {
            [] => {
                return Err(
                    "a pattern to exclude has `[` without `]`: write `\\[` to match a literal \
                     bracket",
                );
            }
            [b']', after @ ..] if rest.len() < class.len() => return Ok(after),
            [b'-', b']', after @ ..] => return Ok(after),
            [b'-', b'\\', _, after @ ..] | [b'-', _, after @ ..] if can_start_range => {
                (after, false)
            }
            [b'[', b':', named @ ..] => {
                let skip = |name: &&str| named.strip_prefix(name.as_bytes())?.strip_prefix(b":]");
                let unknown =
                    "a pattern to exclude has an unsupported `[:class:]`: list the characters";
                (CLASSES.iter().find_map(skip).ok_or(unknown)?, false)
            }
            [b'\\', _, after @ ..] | [_, after @ ..] => (after, true),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excluded_directory_hides_its_files() {
        let mut exclude = Exclude::default();
        exclude.add("/private/\n*.key\n!keep.key");
        for (path, is_hidden) in [
            ("a/b.key", true),
            ("private/a/keep.key", true),
            ("a/keep.key", false),
            ("private", false),
        ] {
            assert_eq!(exclude.hides_file(Path::new(path)), is_hidden, "{path}");
        }
    }

    /// `git check-ignore` returns the same results.
    #[test]
    fn patterns_match_like_those_of_git() {
        for (patterns, excluded, included) in [
            ("*.log", &["a.log", "d/b.log", ".log"][..], &["a.log2", "log"][..]),
            ("/a", &["a"], &["d/a"]),
            ("d/a", &["d/a"], &["x/d/a", "a"]),
            ("target/", &["target/", "d/target/"], &["target", "d/target"]),
            ("**/a", &["a", "d/a", "d/e/a"], &["ba"]),
            ("d/**", &["d/a", "d/e/f"], &["d/", "x/d/a"]),
            ("d/**/a", &["d/a", "d/x/a", "d/x/y/a"], &["d/x", "a"]),
            ("*.log\n!keep.log", &["a.log"], &["keep.log", "d/keep.log"]),
            ("!a\na", &["a"], &[]),
            ("a\n!a*\nab", &["ab"], &["a"]),
            ("a\n!d/a", &["a", "e/a"], &["d/a"]),
            ("!d/a\na", &["d/a"], &[]),
            ("a\n!a/", &["a"], &["a/"]),
            ("a?c", &["abc"], &["ac", "a/c"]),
            ("[a-c]x[!0-9]", &["axy", "cx-"], &["dxy", "ax1"]),
            ("[]a-]", &["]", "a", "-"], &["b"]),
            ("a\\*", &["a*"], &["ab"]),
            ("#a\n\\#b", &["#b"], &["#a"]),
            ("a  \nb\\ ", &["a", "b "], &["a  ", "b"]),
            ("*a*b*c*", &["xxaxxbxxcxx", "abc"], &["acb"]),
            ("[a\nb\\\n\n/", &[], &["[a", "b\\", "a"]),
            ("a/*/c", &["a/b/c"], &["a/c", "a/b/b/c"]),
            ("**", &["a", "a/b"], &[]),
            ("\u{e4}*", &["\u{e4}b"], &["a"]),
            ("\u{feff}a\r\nb \r\nc\r", &["a", "b", "c"], &["c\r"]),
            ("Icon\r\r\n", &["Icon\r"], &["Icon"]),
            ("a\\\\ ", &["a\\"], &["a\\ "]),
            ("{a,b}", &["{a,b}"], &["a"]),
        ] {
            let mut exclude = Exclude::default();
            exclude.add(patterns);
            let mut received = Exclude::default();
            received.add(exclude.as_text());
            assert_eq!(received, exclude);
            let matches = |path: &str| exclude.matches(Path::new(path), path.ends_with('/'));
            for path in excluded {
                assert!(matches(path), "{patterns:?} does not exclude {path:?}");
            }
            for path in included {
                assert!(!matches(path), "{patterns:?} excludes {path:?}");
            }
        }
    }

    #[test]
    fn invalid_patterns_are_detected() {
        for (patterns, is_valid) in [
            ("*.log\n# comment\n\n", true),
            ("[a", false),
            ("*.log\nb\\", false),
            ("/", false),
            ("a//b", false),
            ("[[:digit:]]*.db", true),
            ("[x[:digit:]]", true),
            ("[[:digit:]", false),
            ("[[:digits:]]", false),
            ("[]", false),
            ("[!]", false),
            ("[a\\]", false),
        ] {
            let mut exclude = Exclude::default();
            exclude.add(patterns);
            assert_eq!(exclude.is_valid(), is_valid, "{patterns:?}");
        }
    }

    #[test]
    fn text_has_only_plain_patterns() {
        let mut exclude = Exclude::default();
        exclude.add("\u{feff}*.key\r\n# comment\r\n\r\na/***/b  \r\n!/**/\r");
        assert_eq!(exclude.as_text(), "*.key\na/***/b\n!/**/\n");
    }

    /// A receiver of version 0.1.6 replaces the first pattern of each pair with the second.
    #[test]
    fn redundant_stars_and_slashes_change_no_match() {
        let pairs = [("a/***/b", "a/**/b"), ("***/b", "**/b"), ("/**", "**"), ("/**/", "**/")];
        for (written, short) in pairs {
            let mut first = Exclude::default();
            first.add(written);
            let mut second = Exclude::default();
            second.add(short);
            for path in ["a", "b", "a/b", "a/x/b", "a/x/y/b", "x/a/b"].map(Path::new) {
                for is_directory in [false, true] {
                    let expected = second.matches(path, is_directory);
                    assert_eq!(first.matches(path, is_directory), expected, "{written} {path:?}");
                }
            }
        }
    }

    #[test]
    fn a_selection_protects_everything_but_its_listed_content() {
        let mut exclude = Exclude::default();
        exclude.add("*.tmp\n!*.jpg");
        let listed =
            [("a/file", Depth::Entry), ("./w[1]", Depth::All), ("a/flat", Depth::Children)];
        exclude.select(listed.map(|(path, depth)| (path.into(), depth)));
        let protected = exclude.protected().unwrap();
        for (path, is_sent, is_removable) in [
            ("a/file", true, false),
            ("a/other.jpg", false, false),
            ("w1/x", false, false),
            ("w[1]/d/x", true, true),
            ("w[1]/x.tmp", false, false),
            ("a/flat/x", true, true),
            ("a/flat/d/x", false, false),
        ] {
            let found =
                [&exclude, &protected].map(|patterns| !patterns.matches(Path::new(path), false));
            assert_eq!(found, [is_sent, is_removable], "{path}");
        }
        exclude.select((0..2000).map(|n| (n.to_string().into(), Depth::All)));
        exclude.protected().unwrap_err();
        exclude.select([("../a".into(), Depth::Entry)]);
        exclude.check().unwrap_err();
    }

    /// A matcher that tries all combinations of stars would not return.
    #[test]
    fn many_stars_take_little_work() {
        let mut exclude = Exclude::default();
        exclude.add(&format!("{}b", "*a".repeat(MAX_STARS)));
        exclude.add(&format!("{}b", "**/*a*a*a*/".repeat(MAX_DOUBLE_STARS)));
        assert!(exclude.is_valid());
        assert!(!exclude.matches(Path::new(&"a".repeat(255)), true));
        assert!(exclude.matches(Path::new(&format!("{}b", "a".repeat(254))), true));
        assert!(!exclude.matches(Path::new(&format!("{}/", "a".repeat(30)).repeat(128)), true));
    }

    #[test]
    fn patterns_over_the_limits_are_invalid() {
        for pattern in ["*a".repeat(MAX_STARS + 1), "**/a/".repeat(MAX_DOUBLE_STARS + 1)] {
            let mut exclude = Exclude::default();
            exclude.add(&pattern);
            assert!(!exclude.is_valid(), "{pattern}");
        }
    }
}
