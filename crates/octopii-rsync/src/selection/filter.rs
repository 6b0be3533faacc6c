//! rsync's filter rules, as "FILTER RULES" in its manual defines them. The first rule that matches
//! decides.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use super::literals::LiteralRuleIndex;
use super::pattern::Pattern;
use crate::error::{Error, ExitCode, describe};

/// Maximum number of files that the rules of the command, or of one directory, merge.
const MAX_MERGED: usize = 256;
/// Maximum length of a rule, in bytes. No path is longer.
const MAX_RULE: usize = 8192;

/// The long names of the rules.
const NAMES: &str = "-exclude +include .merge :dir-merge Hhide Sshow Pprotect Rrisk !clear";

/// What `-C` always excludes.
const CVS_IGNORED: &str = "RCS SCCS CVS CVS.adm RCSLOG cvslog.* tags TAGS .make.state .nse_depinfo *~ #* .#* ,* _$* *$ *.old \
    *.bak *.BAK *.orig *.rej .del-* *.a *.olb *.o *.obj *.so *.exe *.Z *.elc *.ln core .svn/ .git/ .hg/ .bzr/";

/// Returns the content of a file with rules.
pub(crate) type ReadRuleFile<'a> = &'a dyn Fn(&Path) -> io::Result<Vec<u8>>;

/// The rules that are in effect in one directory. A clone is cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct Filter {
    rules: Arc<Vec<FilterRule>>,
    /// Absolute path of the root of the transfer.
    root: Arc<PathBuf>,
    from0: bool,
    delete_excluded: bool,
}

/// What the rules are asked about an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HideOrProtect {
    Hide,
    Protect,
    /// Like `Protect`, in a directory that is being removed. Perishable rules do not count there.
    ProtectInRemoved,
}

#[derive(Debug, Clone)]
enum FilterRule {
    Matches(Arc<PatternRuleGroup>),
    /// The name and the modifiers of a `dir-merge`, and the rules that it has read, the newest
    /// first.
    PerDirectory(Arc<(PathBuf, Vec<u8>)>, Vec<FilterRule>),
}

/// Consecutive rules with a pattern. Either all or none of them are [common](Filter::common).
#[derive(Debug)]
struct PatternRuleGroup {
    list: Vec<PatternRule>,
    literals: LiteralRuleIndex,
}

#[derive(Debug)]
struct PatternRule {
    /// See [`LiteralRuleIndex::text`].
    literal: Option<Vec<u8>>,
    is_common: bool,
    pattern: Pattern,
    /// The `DIR` of `DIR/***`.
    directory: Option<Pattern>,
    /// Where in the absolute path the compared part begins, unless it does at the root of the
    /// transfer.
    start: Option<usize>,
    is_anchored: bool,
    is_only_name: bool,
    is_only_directory: bool,
    is_negated: bool,
    is_exclude: bool,
    /// Whether the rule answers each [`HideOrProtect`].
    answers: [bool; 3],
}

/// Parses rules. Two modifiers are ours: `o` marks the patterns of `--exclude` and `--include`, and
/// `h` those of this machine.
pub(crate) struct FilterParser<'a> {
    filter: Filter,
    read: ReadRuleFile<'a>,
    /// Absolute path of the directory with the rule files. Empty for the rules of the command.
    dir: &'a Path,
    merged: usize,
    rules: Vec<FilterRule>,
    /// The rules with a pattern that follow `rules`.
    matches: Vec<PatternRule>,
    is_cleared: bool,
    has_changed: bool,
}

/// Returns the entries of a list, without empty ones and comments.
pub(crate) fn lines(content: &[u8], from0: bool) -> impl Iterator<Item = &[u8]> {
    let ends: &[u8] = if from0 { b"\0" } else { b"\n\r" };
    content.split(|byte| ends.contains(byte)).filter(|line| !matches!(line, [] | [b'#' | b';', ..]))
}

impl<'a> FilterParser<'a> {
    pub(crate) fn new(from0: bool, delete_excluded: bool, read: ReadRuleFile<'a>) -> Self {
        Filter { from0, delete_excluded, ..Filter::default() }.parser(Path::new(""), read)
    }

    pub(crate) fn finish(mut self) -> Filter {
        self.end_matches();
        Filter { rules: Arc::new(self.rules), ..self.filter }
    }

    /// Adds the rules in a file. `modifiers` are those of the rule that names the file.
    pub(crate) fn add_file(&mut self, name: &Path, modifiers: &[u8]) -> Result<(), Error> {
        let path = self.dir.join(name);
        self.add_content(&path, (self.read)(&path), modifiers)
    }

    fn add_content(
        &mut self,
        path: &Path,
        content: io::Result<Vec<u8>>,
        modifiers: &[u8],
    ) -> Result<(), Error> {
        self.merged += 1;
        self.has_changed = true;
        if self.merged > MAX_MERGED {
            return Err(Error::new(
                ExitCode::USAGE,
                format!(
                    "{path:?} exceeds the limit of {MAX_MERGED} merged filter files: check \
                     whether the file merges itself"
                ),
            ));
        }
        let content = content.map_err(|e| {
            Error::new(
                ExitCode::FILE_IO,
                format!("cannot read the rules in {path:?}: {}", describe(&e)),
            )
        })?;
        self.add_all(&content, modifiers)
            .map_err(|Error { code, message: why }| Error::new(code, format!("in {path:?}: {why}")))
    }

    fn add_all(&mut self, content: &[u8], modifiers: &[u8]) -> Result<(), Error> {
        if !has_any(modifiers, b"wC") {
            return lines(content, self.filter.from0)
                .try_for_each(|line| self.add(line, modifiers));
        }
        let mut words = content.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        while let Some(word) = words.next() {
            match has_any(modifiers, b"+-C")
                || word.contains(&b'_')
                || matches!(word, b"!" | b"clear")
            {
                true => self.add(word, modifiers)?,
                false => {
                    self.add(&[word, words.next().unwrap_or_default()].join(&b' '), modifiers)?;
                }
            }
        }
        Ok(())
    }

    /// Adds one rule, which has the `inherited` modifiers beside its own.
    pub(crate) fn add(&mut self, line: &[u8], inherited: &[u8]) -> Result<(), Error> {
        let wrong = |code, why: &str| {
            Err(Error::new(code, format!("the filter rule {:?} {why}", OsStr::from_bytes(line))))
        };
        let (kind, own, text) = match line {
            [] => return Ok(()),
            _ if line.len() > MAX_RULE => {
                return Err(Error::new(
                    ExitCode::USAGE,
                    format!("a filter rule has more than {MAX_RULE} bytes"),
                ));
            }
            b"!" if has_any(inherited, b"oC") => (b'!', &[][..], None),
            [kind @ (b'+' | b'-'), b' ', text @ ..] if inherited.contains(&b'o') => {
                (*kind, &[][..], Some(text))
            }
            _ if inherited.contains(&b'+') => (b'+', &[][..], Some(line)),
            _ if has_any(inherited, b"-C") => (b'-', &[][..], Some(line)),
            _ => split(line),
        };
        let (allowed, side): (&[u8], &[u8]) = match kind {
            b'-' | b'+' => (b"/!psrxC", b""),
            b'H' | b'S' => (b"/!px", b"s"),
            b'P' | b'R' => (b"/!px", b"r"),
            b'.' | b':' => (b"/psrx+-Cenw", b""),
            b'!' if own.is_empty() && text.is_none() => {
                self.rules = Vec::new();
                self.matches = Vec::new();
                self.is_cleared = true;
                return Ok(());
            }
            _ => return wrong(ExitCode::USAGE, "is unknown: see FILTER RULES in `man rsync`"),
        };
        let is_merge = matches!(kind, b'.' | b':');
        let passed_on = inherited.iter().filter(|letter| b"/psrh".contains(letter));
        let modifiers: Vec<_> = own.iter().chain(side).chain(passed_on).copied().collect();
        let has = |letter| modifiers.contains(&letter);
        if !own.iter().all(|letter| allowed.contains(letter))
            || has(b'+') && has_any(own, b"-C")
            || has_any(inherited, b"sr") && (has_any(own, b"sr") || !side.is_empty())
        {
            return wrong(
                ExitCode::USAGE,
                "has an invalid modifier: see FILTER RULES in `man rsync`",
            );
        } else if has(b'x') {
            return wrong(
                ExitCode::UNSUPPORTED,
                "of --filter has the modifier x, which Octopii does not support",
            );
        } else if has(b'C') && !is_merge {
            return if text.is_none() {
                self.add_cvs_lists(&modifiers)
            } else {
                wrong(ExitCode::USAGE, "does not accept a pattern")
            };
        }
        let Some(text) =
            text.filter(|text| !text.is_empty()).or(has(b'C').then_some(b".cvsignore"))
        else {
            return wrong(ExitCode::USAGE, "is missing its pattern");
        };
        if !is_merge {
            self.add_match(self.compile(text, b"-HP".contains(&kind), &modifiers));
            return Ok(());
        }
        let name = Path::new(OsStr::from_bytes(text));
        if has(b'e') {
            self.add(name.file_name().unwrap_or_default().as_bytes(), b"-")?;
        }
        if kind == b'.' {
            return self.add_file(name, &modifiers);
        }
        self.end_matches();
        self.rules
            .push(FilterRule::PerDirectory(Arc::new((name.to_owned(), modifiers)), Vec::new()));
        Ok(())
    }

    fn add_match(&mut self, rule: PatternRule) {
        if self.matches.last().is_some_and(|last| last.is_common != rule.is_common) {
            self.end_matches();
        }
        self.matches.push(rule);
    }

    fn end_matches(&mut self) {
        let mut list = std::mem::take(&mut self.matches);
        if !list.is_empty() {
            let literals = LiteralRuleIndex::new(list.iter_mut().map(|rule| rule.literal.take()));
            self.rules.push(FilterRule::Matches(Arc::new(PatternRuleGroup { list, literals })));
        }
    }

    /// Adds the rules of `-C`. As in rsync, each end reads its own home and environment.
    fn add_cvs_lists(&mut self, modifiers: &[u8]) -> Result<(), Error> {
        // A `!` in these lists clears only them.
        let mut own = self.filter.parser(self.dir, self.read);
        let modifiers = [modifiers, b"h"].concat();
        own.add_all(CVS_IGNORED.as_bytes(), &[&modifiers[..], b"p"].concat())?;
        let file = std::env::home_dir().map(|home| home.join(".cvsignore"));
        if let Some(file) = file.filter(|file| file.is_file()) {
            own.add_content(&file, std::fs::read(&file), &modifiers)?;
        }
        own.add_all(std::env::var_os("CVSIGNORE").unwrap_or_default().as_bytes(), &modifiers)?;
        own.matches.into_iter().for_each(|rule| self.add_match(rule));
        Ok(())
    }

    fn compile(&self, text: &[u8], is_exclude: bool, modifiers: &[u8]) -> PatternRule {
        let has = |letter| modifiers.contains(&letter);
        let is_only_directory = text.len() > 1 && text.ends_with(b"/");
        let text = &text[..text.len() - usize::from(is_only_directory)];
        let is_anchored = text.starts_with(b"/");
        let protects = has(b'r') || !has(b's') && !self.filter.delete_excluded;
        let is_local = is_anchored && self.dir.has_root();
        PatternRule {
            literal: if has(b'!') { None } else { LiteralRuleIndex::text(text) },
            is_common: !is_local && !has_any(modifiers, b"/h"),
            pattern: Pattern::new(text),
            directory: text.strip_suffix(b"/***").map(Pattern::new),
            start: if has(b'/') { Some(0) } else { is_local.then(|| prefix_len(self.dir)) },
            is_anchored,
            is_only_name: !text.contains(&b'/') && !text.windows(2).any(|pair| pair == b"**"),
            is_only_directory,
            is_negated: has(b'!'),
            is_exclude,
            answers: [has(b's') || !has(b'r'), protects, protects && !has(b'p')],
        }
    }

    /// Returns `rules` after each `dir-merge` that `is_due` has read its file. `seen` has the names
    /// of the earlier ones.
    fn merge(
        &mut self,
        rules: &[FilterRule],
        is_due: &dyn Fn(&Path) -> bool,
        seen: &mut Vec<PathBuf>,
    ) -> Result<Vec<FilterRule>, Error> {
        let mut merged = Vec::new();
        for rule in rules {
            match rule {
                FilterRule::PerDirectory(merge, _) if seen.contains(&merge.0) => {}
                FilterRule::PerDirectory(..) if seen.len() == MAX_MERGED => {
                    return Err(Error::new(
                        ExitCode::USAGE,
                        format!("{:?} has more than {MAX_MERGED} `dir-merge` rules", self.dir),
                    ));
                }
                FilterRule::PerDirectory(merge, inherited) if is_due(&merge.0) => {
                    let (name, modifiers) = &**merge;
                    seen.push(name.clone());
                    let file = self.dir.join(name.file_name().unwrap_or_default());
                    match (self.read)(&file) {
                        Err(e)
                            if matches!(
                                e.kind(),
                                ErrorKind::NotFound | ErrorKind::NotADirectory
                            ) => {}
                        content => self.add_content(&file, content, modifiers)?,
                    }
                    self.has_changed |= has_any(modifiers, b"nC") && !inherited.is_empty();
                    self.end_matches();
                    let mut own = std::mem::take(&mut self.rules);
                    if !std::mem::take(&mut self.is_cleared) && !has_any(modifiers, b"nC") {
                        own.extend_from_slice(inherited);
                    }
                    merged.push(FilterRule::PerDirectory(
                        Arc::clone(merge),
                        self.merge(&own, is_due, seen)?,
                    ));
                }
                _ => merged.push(rule.clone()),
            }
        }
        Ok(merged)
    }
}

impl Filter {
    /// Returns the rules for a transfer of the directory `root`.
    pub(crate) fn at(&self, root: &Path) -> Self {
        let root =
            std::path::absolute(Path::new(".").join(root)).unwrap_or_else(|_| root.to_owned());
        Self { root: Arc::new(normalize(&root)), ..self.clone() }
    }

    /// Returns the rules before the first one that depends on where the transfer is, or on the
    /// files there.
    pub(crate) fn common(&self) -> Self {
        let rules = self.rules.iter().take_while(
            |rule| matches!(rule, FilterRule::Matches(rules) if rules.list[0].is_common),
        );
        Self { rules: Arc::new(rules.cloned().collect()), ..self.clone() }
    }

    /// Returns whether directories can add rules.
    pub(crate) fn has_merges(&self) -> bool {
        self.rules.iter().any(|rule| matches!(rule, FilterRule::PerDirectory(..)))
    }

    /// Adds the rules of the directory at `path` in the transfer. These must be the rules of its
    /// parent.
    pub(crate) fn enter(&self, path: &Path, read: ReadRuleFile<'_>) -> Result<Self, Error> {
        self.merge(&normalize(&self.root.join(path)), &|_| true, read)
    }

    /// Adds the rules that a name such as `/.rsync-filter` finds above the first directory, which
    /// is at `path`.
    pub(crate) fn scan_above(&self, path: &Path, read: ReadRuleFile<'_>) -> Result<Self, Error> {
        let first = normalize(&self.root.join(path));
        let above: Vec<_> = first.ancestors().skip(1).collect();
        above.into_iter().rev().try_fold(self.clone(), |filter, dir| {
            let is_due = |name: &Path| {
                normalize(&first.join(name)).parent().is_some_and(|top| dir.starts_with(top))
            };
            filter.merge(dir, &is_due, read)
        })
    }

    /// Returns whether the entry at `path` in the transfer is hidden, or protected.
    pub(crate) fn excludes(&self, query: HideOrProtect, path: &Path, is_dir: bool) -> bool {
        if self.rules.is_empty() {
            return false;
        }
        let root = &self.root.as_os_str().as_bytes()[..prefix_len(&self.root)];
        let absolute = [root, path.as_os_str().as_bytes()].join(&b'/');
        let is_match = |rule: &PatternRule| {
            let subject = absolute.get(rule.start.unwrap_or(root.len())..).unwrap_or_default();
            rule.answers[query as usize] && rule.matches(subject, is_dir) != rule.is_negated
        };
        decide(&self.rules, &absolute, &is_match) == Some(true)
    }

    fn merge(
        &self,
        dir: &Path,
        is_due: &dyn Fn(&Path) -> bool,
        read: ReadRuleFile<'_>,
    ) -> Result<Self, Error> {
        if !self.has_merges() {
            return Ok(self.clone());
        }
        let mut parser = self.parser(dir, read);
        let rules = parser.merge(&self.rules, is_due, &mut Vec::new())?;
        // Most directories share the memory of their parent's rules.
        Ok(if parser.has_changed {
            Self { rules: Arc::new(rules), ..self.clone() }
        } else {
            self.clone()
        })
    }

    fn parser<'a>(&self, dir: &'a Path, read: ReadRuleFile<'a>) -> FilterParser<'a> {
        FilterParser {
            filter: self.clone(),
            read,
            dir,
            merged: 0,
            rules: Vec::new(),
            matches: Vec::new(),
            is_cleared: false,
            has_changed: false,
        }
    }
}

impl PatternRule {
    /// `path` begins with a slash.
    fn matches(&self, path: &[u8], is_dir: bool) -> bool {
        let fits = |text: &[u8]| {
            self.pattern.matches(text)
                || is_dir && self.directory.as_ref().is_some_and(|dir| dir.matches(text))
        };
        let mut ends =
            (0..path.len()).rev().filter(|at| path[*at] == b'/').map(|at| &path[at + 1..]);
        match () {
            () if self.is_only_directory && !is_dir => false,
            () if self.is_anchored => fits(path),
            () if self.is_only_name => ends.next().is_some_and(fits),
            () if self.pattern.begins_with_stars() => fits(path),
            () => ends.any(fits),
        }
    }
}

fn decide(
    rules: &[FilterRule],
    path: &[u8],
    is_match: &dyn Fn(&PatternRule) -> bool,
) -> Option<bool> {
    rules.iter().find_map(|rule| match rule {
        FilterRule::Matches(rules) => rules
            .literals
            .first(path, |at| is_match(&rules.list[at]))
            .map(|at| rules.list[at].is_exclude),
        FilterRule::PerDirectory(_, rules) => decide(rules, path, is_match),
    })
}

/// Splits a rule into its short name, its modifiers and its pattern.
fn split(line: &[u8]) -> (u8, &[u8], Option<&[u8]>) {
    let mut parts = line.splitn(2, |byte| b" _".contains(byte));
    let head = parts.next().unwrap_or_default();
    let long = NAMES.split(' ').map(str::as_bytes).find_map(|name| {
        Some((
            &name[0],
            head.strip_prefix(&name[1..]).filter(|rest| matches!(rest, [] | [b',', ..]))?,
        ))
    });
    let (kind, modifiers) = long.or(head.split_first()).unwrap_or((&b' ', head));
    (*kind, modifiers.strip_prefix(b",").unwrap_or(modifiers), parts.next())
}

fn has_any(modifiers: &[u8], letters: &[u8]) -> bool {
    modifiers.iter().any(|letter| letters.contains(letter))
}

/// Returns the length of a directory in the paths below it, without the slash.
fn prefix_len(dir: &Path) -> usize {
    if dir == Path::new("/") { 0 } else { dir.as_os_str().len() }
}

/// Resolves `.` and `..` without looking at the disk. A `..` at the top is dropped, where
/// `path-clean` would keep it.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |mut plain, part| {
        match part {
            Component::ParentDir => drop(plain.pop()),
            Component::CurDir => {}
            _ => plain.push(part),
        }
        plain
    })
}
