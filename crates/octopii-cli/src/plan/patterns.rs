//! Patterns of `--exclude`, `--include` and their files, and their effect on the paths of the
//! command line.
//!
//! Among patterns to exclude, the last match decides, as in git. Between them and `--include`, the
//! first one decides, as in rsync. `--exclude '*'` is the exception: wherever it stands, it takes
//! only what no `--include` matches.
//!
//! As in a `.gitignore` file, a pattern with a slash begins inside the directory to send. People
//! also write it as they write the paths, from the current directory. Both readings apply. The
//! lines of a file named `.gitignore` have only the meaning that git gives them.

mod anchor;
mod mistakes;
mod whole_paths;

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

use futures_util::FutureExt;
use octopii::internal::decode_saved;
use octopii::transfer::{Exclude, display_path};
use octopii_copy::internal::{DirectoryEntries, local_entries, names_content};
use octopii_ssh::internal::paths::LinkPolicy;
use rustix::fs::OFlags;

pub(super) use self::whole_paths::TransferEnd;
use crate::args::PatternArg;
use crate::exit::{Failure, forbid};

/// Maximum size of a file of patterns, with its comments, in bytes.
const MAX_FILE: usize = 64 << 10;

/// Patterns that match every path.
const EVERYTHING: [&str; 4] = ["*", "**", "/**", "**/*"];

/// Patterns that also stand for "the rest", but leave the content of a directory alone.
const OTHERS: [&str; 2] = ["/*", "*.*"];

/// All patterns of the command: those in the order of git, and those for the rest that no
/// `--include` matches.
#[derive(Debug, Default)]
pub(super) struct FilterPatterns {
    all: Exclude,
    /// For each line of `all`, the directory of its `.gitignore`.
    bases: Vec<Option<PathBuf>>,
    rest: Vec<String>,
    has_gitignore: bool,
    /// `all` behind `rest`. A shell can pass thousands of paths, which must not parse the patterns
    /// again.
    all_with_rest: OnceCell<Exclude>,
}

/// What a path of the command line leads to.
#[derive(Clone, Copy)]
pub(super) struct PathKind {
    pub(super) is_file: bool,
    pub(super) is_dir: bool,
}

/// A pattern with its place on the command line.
struct PatternLine {
    text: String,
    is_include: bool,
    is_from_file: bool,
    origin: String,
    /// The directory of its file, if that is a `.gitignore`.
    base: Option<PathBuf>,
}

impl FilterPatterns {
    /// Reads and checks the patterns. Those of `--exclude` override those of files. `sources` are
    /// the typed paths with which a pattern can begin.
    pub(super) fn read(
        args: &[PatternArg],
        sources: &[PathBuf],
        links: LinkPolicy,
    ) -> Result<Self, Failure> {
        let mut lines = Vec::new();
        let mut has_empty_exclude = false;
        for arg in args {
            let own = lines_of(arg, links)?;
            has_empty_exclude |= own.is_empty() && !arg.is_include;
            lines.extend(own);
        }
        lines.iter().try_for_each(|line| mistakes::check_spelling(line, sources))?;
        // A list to exclude can be empty on some days.
        forbid(
            !lines.is_empty() && lines.iter().all(|line| line.is_include) && !has_empty_exclude,
            "--include alone leaves nothing out: add --exclude '*' to copy only the included \
             files, or leave out --include to copy everything",
        )?;

        let mut patterns = Self::default();
        if lines.iter().any(|line| line.is_include) {
            let is_rest = |line: &mut PatternLine| {
                !line.is_include
                    && line.base.is_none()
                    && EVERYTHING.iter().chain(&OTHERS).any(|rest| *rest == line.text.trim())
            };
            patterns.rest =
                lines.extract_if(.., is_rest).map(|line| line.text.trim().to_owned()).collect();
        }
        // In the order of git, earlier groups come last.
        for group in lines.chunk_by_mut(|a, b| a.is_include == b.is_include).rev() {
            group.sort_by_key(|line| !line.is_from_file);
            for PatternLine { text, is_include, origin, base, .. } in group {
                let added = if *is_include {
                    patterns.include(text)
                } else {
                    patterns.add(text, base.as_deref())
                };
                added.map_err(|why| Failure::failed(format!("{origin}: {why}")))?;
            }
        }
        let after_exclude = lines.iter().skip_while(|line| line.is_include);
        for line in after_exclude.filter(|line| line.is_include) {
            patterns.check_has_effect(line)?;
        }
        Ok(patterns)
    }

    /// Adds a pattern of `--include`. In rsync, `dir/***` is a directory with its content.
    fn include(&mut self, pattern: &str) -> Result<(), String> {
        match pattern.trim_end().strip_suffix("/***") {
            Some(dir) => {
                let dir = format!("/{}", dir.trim_start_matches("./").trim_start_matches('/'));
                self.add(&format!("!{dir}/"), None)
                    .and_then(|()| self.add(&format!("!{dir}/**"), None))
            }
            None => self.add(&format!("!{pattern}"), None),
        }
    }

    fn add(&mut self, line: &str, base: Option<&Path>) -> Result<(), String> {
        let (negation, pattern) = split_negation(line);
        // In git, `./name` matches nothing.
        let pattern = &pattern[usize::from(pattern.starts_with("./") && base.is_none())..];
        let known = self.all.as_text().len();
        self.all.add(&format!("{negation}{pattern}"));
        let added = self.all.as_text()[known..].matches('\n');
        self.bases.extend(added.map(|_| base.map(Path::to_owned)));
        self.has_gitignore |= base.is_some();
        self.all.check().map_err(|error| error.to_string())
    }

    /// Returns each line as its `!` and its pattern, with the directory of its `.gitignore`.
    fn lines(&self) -> impl Iterator<Item = ((&str, &str), Option<&Path>)> {
        self.all
            .as_text()
            .split_terminator('\n')
            .map(split_negation)
            .zip(self.bases.iter().map(Option::as_deref))
    }

    /// Returns the patterns that come from no `.gitignore`, without their `!`.
    fn typed(&self) -> impl Iterator<Item = &str> {
        self.lines().filter(|(_, base)| base.is_none()).map(|((_, pattern), _)| pattern)
    }

    /// Returns whether a path of the command line is left out. If it is the only one and ends with
    /// a slash, the patterns apply only to its content.
    pub(super) fn excludes(&self, path: &Path, is_alone: bool) -> bool {
        if self.all.as_text().is_empty() && self.rest.is_empty() {
            return false;
        }
        let shape = PathKind { is_file: path.is_file(), is_dir: path.is_dir() };
        if !self.has_gitignore || is_alone && names_content(path) {
            return self.excludes_remote(path, shape, is_alone);
        }
        let spellings = spellings(path);
        let mut own = Exclude::default();
        let parent = real_parent(path).unwrap_or_default();
        for ((negation, pattern), base) in self.lines() {
            let mut beside = Exclude::default();
            base.iter()
                .flat_map(|base| anchor::rebase(pattern, base, &parent))
                .for_each(|line| beside.add(&line));
            if base.is_none() {
                own.add(&format!("{negation}{pattern}"));
            } else if spellings.first().is_some_and(|name| beside.matches(name, shape.is_dir)) {
                own.add(&format!("{negation}*"));
            }
        }
        is_left_out(path, shape, &own, &self.with_rest(&own))
    }

    /// Like [`excludes`](Self::excludes), for a path of a host. The lines of a `.gitignore` count
    /// like all others.
    pub(super) fn excludes_remote(&self, path: &Path, shape: PathKind, is_alone: bool) -> bool {
        if is_alone && names_content(path) {
            return false;
        }
        let all = self.all_with_rest.get_or_init(|| self.with_rest(&self.all));
        is_left_out(path, shape, &self.all, all)
    }

    /// Returns the patterns for the content of a directory. For `conf`, the pattern `conf/key` also
    /// yields `/key`.
    ///
    /// If the directory is not alone on the command line, its name can match wildcards, as in
    /// `*/key`.
    pub(super) fn inside(&self, dir: &Path, is_alone: bool) -> Result<Exclude, Failure> {
        let list = async |below: &Path| local_entries(&dir.join(below));
        // Local listings never wait.
        self.check_readings(dir, is_alone, &list).now_or_never().transpose()?;
        self.check_local_path(dir, dir, TransferEnd::Source)?;
        self.inside_at(dir, dir.canonicalize().ok().as_deref(), is_alone)
    }

    /// Like [`inside`](Self::inside), for a directory of a peer. The lines of a `.gitignore` begin
    /// in that directory.
    pub(super) fn inside_remote(&self, dir: &Path) -> Result<Exclude, Failure> {
        self.inside_at(dir, None, true)
    }

    /// `local` is the path of the directory without symbolic links.
    pub(super) fn inside_at(
        &self,
        dir: &Path,
        local: Option<&Path>,
        is_alone: bool,
    ) -> Result<Exclude, Failure> {
        let mut inside = Exclude::default();
        for ((negation, pattern), base) in self.lines() {
            if let Some(base) = base {
                let lines = anchor::rebase(pattern, base, local.unwrap_or(base));
                lines.iter().for_each(|line| inside.add(&format!("{negation}{line}")));
                continue;
            }
            inside.add(&format!("{negation}{pattern}"));
            for (_, rest) in second_readings(pattern, dir, is_alone) {
                inside.add(&format!("{negation}{rest}"));
            }
        }
        let inside = self.with_rest(&inside);
        inside.check().map_err(|error| Failure::at(dir, error))?;
        Ok(inside)
    }

    /// Puts the patterns for the rest before `patterns`, and searches the directories that can lead
    /// to included files.
    fn with_rest(&self, patterns: &Exclude) -> Exclude {
        let mut all = Exclude::default();
        let mut searched = BTreeSet::new();
        self.rest.iter().for_each(|rest| all.add(rest));
        for included in patterns.as_text().split('\n').filter_map(|line| line.strip_prefix('!')) {
            if !included.contains('/') {
                searched.insert("*/".to_owned());
            }
            let ends = included.trim_end_matches('/').match_indices('/').filter(|(at, _)| *at > 0);
            searched.extend(
                ends.map(|(at, _)| format!("/{}", included[..=at].trim_start_matches('/'))),
            );
        }
        if self.rest.iter().any(|rest| EVERYTHING.contains(&rest.as_str())) {
            searched.iter().for_each(|dirs| all.search(dirs));
        }
        all.add(patterns.as_text());
        all
    }
}

/// Matches a path of the command line. `all` has the `own` patterns, and those for the rest.
fn is_left_out(path: &Path, shape: PathKind, own: &Exclude, all: &Exclude) -> bool {
    let spellings = spellings(path);
    // A directory can contain included files.
    let is_rest = shape.is_file && spellings.iter().all(|spelling| all.matches(spelling, false));
    is_rest || spellings.iter().any(|spelling| own.matches(spelling, shape.is_dir))
}

/// Returns the patterns of an option. In a file, `+ ` and `- ` mark patterns to include and to
/// exclude, as in rsync.
fn lines_of(
    &PatternArg { is_include, ref text, ref file }: &PatternArg,
    links: LinkPolicy,
) -> Result<Vec<PatternLine>, Failure> {
    let option = if is_include { "--include" } else { "--exclude" };
    let typed = |text: &str| PatternLine {
        text: text.to_owned(),
        is_include,
        is_from_file: false,
        origin: format!("{option} {text}"),
        base: None,
    };
    let mut lines: Vec<_> = text.split('\n').map(typed).collect();
    if let Some(path) = file {
        let file = format!("{option}-from {}", display_path(path));
        links.check(path)?;
        let content =
            read_text(path, links).map_err(|why| Failure::failed(format!("{file}: {why}")))?;
        let is_gitignore = path.ends_with(".gitignore") && !is_include;
        let base = if is_gitignore { real_parent(path) } else { None };
        for (line, number) in content.split('\n').zip(1..) {
            // Joined files have a byte order mark each.
            let line = line.trim_start_matches('\u{feff}');
            let (text, is_include) = match line.split_at_checked(2) {
                Some((sign @ ("+ " | "- "), text)) if base.is_none() => (text, sign == "+ "),
                _ => (line, is_include),
            };
            let origin = format!("{file}: line {number}");
            lines.push(PatternLine {
                text: text.to_owned(),
                is_include,
                is_from_file: true,
                origin,
                base: base.clone(),
            });
        }
    }
    lines.retain(|line| !line.text.trim().is_empty() && !line.text.starts_with('#'));
    Ok(lines)
}

/// Splits a pattern wherever its beginning names `dir`. The second part begins with its slash.
fn second_readings<'a>(pattern: &'a str, dir: &Path, is_alone: bool) -> Vec<(&'a str, &'a str)> {
    let spellings = spellings(dir);
    let pattern = pattern.strip_prefix('/').unwrap_or(pattern);
    let names_dir = |head: &str| {
        let name = Path::new(head.trim_start_matches("**/"));
        let mut wildcards = Exclude::default();
        if !is_alone && head != "**" {
            wildcards.add(&format!("/{head}"));
        }
        spellings.iter().any(|spelling| spelling == name || wildcards.matches(spelling, true))
    };
    let splits = pattern.match_indices('/').map(|(at, _)| pattern.split_at(at));
    splits.filter(|(head, rest)| *rest != "/" && names_dir(head)).collect()
}

/// Returns the directory that contains `path`, without symbolic links.
fn real_parent(path: &Path) -> Option<PathBuf> {
    Path::new(".").join(path).parent()?.canonicalize().ok()
}

fn split_negation(line: &str) -> (&str, &str) {
    line.split_at(usize::from(line.starts_with('!')))
}

/// Returns the last name of a path, and the path without `./` and the first slash. Nothing for `.`
/// and `..`.
fn spellings(path: &Path) -> Vec<PathBuf> {
    let parts =
        path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    path.file_name().map(|name| vec![name.into(), parts.collect()]).unwrap_or_default()
}

/// Reads a file, a pipe or standard input (`-`). A longer result than `limit` is incomplete.
pub(super) fn read_input(path: &Path, limit: usize, links: LinkPolicy) -> io::Result<Vec<u8>> {
    let input: Box<dyn Read> = match path == "-" {
        true => Box::new(io::stdin()),
        false => Box::new(links.open_file(path, OFlags::RDONLY)?),
    };
    let mut saved = Vec::new();
    // UTF-16 can take twice the room, and its mark.
    input.take(2 * limit as u64 + 4).read_to_end(&mut saved)?;
    let mut bytes = decode_saved(&saved)?;
    // Some programs end lines with a carriage return alone. As one line, the patterns would leave
    // nothing out.
    if !bytes.contains(&b'\n') && !bytes.contains(&0) {
        bytes.iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
    }
    Ok(bytes)
}

/// Reads a file of patterns. The error says what a wrong file seems to be, and contains none of its
/// content.
fn read_text(path: &Path, links: LinkPolicy) -> Result<String, String> {
    let bytes = read_input(path, MAX_FILE, links).map_err(|e| e.to_string())?;
    let what = match &bytes[..] {
        _ if bytes.contains(&0) => "it seems to be binary data, or UTF-16 without its mark",
        _ if bytes.starts_with(b"-----BEGIN ") => "it seems to be a key or certificate",
        _ if bytes.len() > MAX_FILE => "it is larger than 64 KiB",
        _ => match String::from_utf8(bytes) {
            Ok(text) => return Ok(text),
            Err(_) => "it is not UTF-8",
        },
    };
    Err(format!("{what}: name a text file in UTF-8 with one pattern per line"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(lines: &[&str]) -> FilterPatterns {
        let mut patterns = FilterPatterns::default();
        lines.iter().for_each(|line| patterns.add(line, None).unwrap());
        patterns
    }

    #[test]
    fn arguments_match_by_name_and_as_typed() {
        let patterns = patterns(&["*.key", "!public.key", "./conf/token", ".*", "/top"]);
        for path in ["a.key", "/etc/a.key", "conf/token", "./conf/token", ".git/", "top"] {
            assert!(patterns.excludes(Path::new(path), false), "{path}");
        }
        for path in ["public.key", "token", ".", "..", "../a", ".git/config"] {
            assert!(!patterns.excludes(Path::new(path), false), "{path}");
        }
        assert!(patterns.excludes(Path::new(".config"), true));
        assert!(!patterns.excludes(Path::new(".config/"), true));
    }

    #[test]
    fn patterns_can_begin_with_the_directory() {
        let inside = |pattern, dir, is_alone| {
            let inside = patterns(&[pattern]).inside(Path::new(dir), is_alone).unwrap();
            inside.as_text().lines().skip(1).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(inside("conf/key", "conf/", true), "/key");
        assert_eq!(inside("!/web/conf/*.pub", "./web/conf", true), "!/*.pub");
        assert_eq!(inside("**/conf/old/", "web/conf", true), "/old/");
        assert_eq!(inside("*/key", "conf", false), "/key");
        for pattern in ["*/key", "conf/", "other/key", "**/key"] {
            assert_eq!(inside(pattern, "conf/", true), "");
        }
    }

    const FILES: [&str; 9] = [
        "main.c",
        "+ a",
        "a",
        "shop/a",
        "shop/gen.c",
        "shop/shop/b.c",
        "src/build",
        "src/x/a",
        "build/a",
    ];

    /// Returns a directory with the project `shop`.
    #[expect(clippy::disallowed_methods, reason = "prepares real files")]
    fn project(gitignore: &str) -> (tempfile::TempDir, PathBuf) {
        let home = tempfile::tempdir().unwrap();
        let shop = home.path().join("shop");
        for path in FILES.map(|path| shop.join(path)) {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        std::fs::write(shop.join(".gitignore"), gitignore).unwrap();
        (home, shop)
    }

    /// The same files are left out, whether the command names the project, its entries or the
    /// directory above it.
    #[test]
    #[ignore = "needs git: just system-tests"]
    fn gitignore_means_what_it_means_to_git() {
        for lines in [
            "shop/*.c",
            "/shop",
            "shop",
            "/build",
            "/a\nsrc/x/",
            "+ a\n- main.c\n./a",
            "**/shop/*.c\n!gen.c",
            "*/a",
            "s*/**/a",
            "src/**\n!src/build",
            "/*\n!/src\n/src/x",
        ] {
            let (home, shop) = project(lines);
            let git = |args: &[&str]| {
                let mut git = std::process::Command::new("git");
                git.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
                git.current_dir(&shop).args(args).output()
            };
            assert!(git(&["init", "-q"]).unwrap().status.success());
            let file = Some(shop.join(".gitignore"));
            let arg = PatternArg { is_include: false, text: String::new(), file };
            let patterns = FilterPatterns::read(&[arg], &[], LinkPolicy::Checked).unwrap();
            for name in FILES {
                let is_ignored = git(&["check-ignore", "-q", name]).unwrap().status.success();
                let (file, top) = (shop.join(name), shop.join(name.split('/').next().unwrap()));
                for argument in [home.path(), &shop, &top] {
                    let inside = patterns.inside(argument, false).unwrap();
                    let matches = |path: &Path| {
                        !path.is_empty() && inside.matches(path, argument.join(path).is_dir())
                    };
                    let is_left_out = patterns.excludes(argument, false)
                        || file.strip_prefix(argument).unwrap().ancestors().any(matches);
                    assert_eq!(is_left_out, is_ignored, "{name} in {argument:?} with {lines:?}");
                }
            }
        }
    }

    #[test]
    fn readings_are_ambiguous_if_the_name_repeats_inside() {
        let (_home, shop) = project("");
        let ambiguity = |dir: &Path, head, rest| {
            let list = async |below: &Path| local_entries(&dir.join(below));
            mistakes::ambiguity(&list, head, rest).now_or_never().unwrap()
        };
        assert_eq!(ambiguity(&shop, "shop", "*.c"), Some("main.c".into()));
        assert_eq!(ambiguity(&shop, "shop", "gen.c"), None);
        assert_eq!(ambiguity(&shop.join("src"), "src", "build"), None);
    }
}
