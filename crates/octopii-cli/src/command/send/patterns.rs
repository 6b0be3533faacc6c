//! Patterns of `--exclude` and `--exclude-from`, and their effect on the paths of the command line.
//!
//! As in a `.gitignore` file, a pattern with a slash begins inside the directory to send. People also write it as
//! they write the paths, from the current directory. Both readings apply.

use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use octopii::transfer::{Exclude, display_path};

use crate::args::DirectoryArgs;
use crate::exit::Failure;

/// Maximum size of a file of patterns, with its comments, in bytes.
const MAX_FILE: usize = 64 << 10;

/// All patterns of the command.
#[derive(Debug, Default)]
pub(super) struct Patterns(Exclude);

impl Patterns {
    /// Reads and checks the patterns. Those of `--exclude` come last, so they override those of files.
    pub(super) fn read(args: &DirectoryArgs) -> Result<Self, Failure> {
        let mut patterns = Self::default();
        for path in &args.exclude_from {
            let text = read_text(path).and_then(|text| {
                let mut lines = text.split('\n').zip(1..);
                lines.try_for_each(|(line, n)| patterns.add(line).map_err(|why| format!("line {n}: {why}")))
            });
            text.map_err(|why| Failure::failed(format!("--exclude-from {}: {why}", display_path(path))))?;
        }
        for line in args.exclude.iter().flat_map(|text| text.split('\n')) {
            patterns.add(line).map_err(|why| Failure::failed(format!("--exclude {line}: {why}")))?;
        }
        Ok(patterns)
    }

    fn add(&mut self, line: &str) -> Result<(), String> {
        let (negation, pattern) = split_negation(line.trim_start_matches('\u{feff}'));
        // In git, `./name` matches nothing.
        let pattern = &pattern[usize::from(pattern.starts_with("./"))..];
        self.0.add(&format!("{negation}{pattern}"));
        self.0.check().map_err(|error| error.to_string())
    }

    /// Returns whether a path of the command line is left out. If it is the only one and ends with a slash, the
    /// patterns apply only to its content.
    pub(super) fn excludes(&self, path: &Path, is_alone: bool) -> bool {
        let typed = path.as_os_str().as_bytes();
        if is_alone && (typed.ends_with(b"/") || typed.ends_with(b"/.")) {
            return false;
        }
        spellings(path).iter().any(|spelling| self.0.matches(spelling, path.is_dir()))
    }

    /// Returns the patterns for the content of a directory. For `conf`, the pattern `conf/key` also yields `/key`.
    ///
    /// If the directory is not alone on the command line, its name can match wildcards, as in `*/key`.
    pub(super) fn inside(&self, dir: &Path, is_alone: bool) -> Result<Exclude, Failure> {
        let spellings = spellings(dir);
        let names_dir = |head: &str| {
            let name = Path::new(head.trim_start_matches("**/"));
            let mut wildcards = Exclude::default();
            if !is_alone && head != "**" {
                wildcards.add(&format!("/{head}"));
            }
            spellings.iter().any(|spelling| spelling == name || wildcards.matches(spelling, true))
        };
        let mut inside = Exclude::default();
        for line in self.0.as_text().split_terminator('\n') {
            inside.add(line);
            let (negation, pattern) = split_negation(line);
            let pattern = pattern.strip_prefix('/').unwrap_or(pattern);
            for (head, rest) in pattern.match_indices('/').map(|(at, _)| pattern.split_at(at)) {
                if rest != "/" && names_dir(head) {
                    inside.add(&format!("{negation}{rest}"));
                }
            }
        }
        inside.check().map_err(|error| Failure::failed(format!("{}: {error}", display_path(dir))))?;
        Ok(inside)
    }
}

fn split_negation(line: &str) -> (&str, &str) {
    line.split_at(usize::from(line.starts_with('!')))
}

/// Returns the last name of a path, and the path without `./` and the first slash. Nothing for `.` and `..`.
fn spellings(path: &Path) -> Vec<PathBuf> {
    let parts = path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    path.file_name().map(|name| vec![name.into(), parts.collect()]).unwrap_or_default()
}

/// Reads a file or pipe. The error says what a wrong file seems to be, and contains none of its content.
fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE as u64 + 1).read_to_end(&mut bytes));
    read.map_err(|e| e.to_string())?;
    let what = match &bytes[..] {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "it seems to be UTF-16",
        _ if bytes.contains(&0) => "it seems to be binary data",
        _ if bytes.starts_with(b"-----BEGIN ") => "it seems to be a key or certificate",
        _ if bytes.len() > MAX_FILE => "it has more than 64 KiB",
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

    fn patterns(lines: &[&str]) -> Patterns {
        let mut patterns = Patterns::default();
        lines.iter().for_each(|line| patterns.add(line).unwrap());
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
}
