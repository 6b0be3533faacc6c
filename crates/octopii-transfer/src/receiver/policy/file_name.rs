//! Rules for file names that come from a sender.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::protocol::name::MAX_NAME;

/// Describes a name that the file system does not accept. Mentions the first character that some
/// file systems do not store.
pub(crate) fn unsupported_name(name: &OsStr) -> String {
    let is_suspect = |c: &char| c.is_control() || "\\:*?\"<>|".contains(*c);
    let reason = match name.to_string_lossy().chars().find(is_suspect) {
        Some(c) => format!("the character {c:?} in the name"),
        None => "the name".to_owned(),
    };
    format!("the file system there does not accept {reason}; send the file under another name")
}

/// Returns the `n`th candidate for a file name: the name itself, `name (1).ext`, `name (2).ext` and
/// so on.
pub(crate) fn numbered(name: &OsStr, n: u64) -> OsString {
    number_at(name, stem_len(name), n)
}

/// Returns the length of a file name without its extension.
pub(crate) fn stem_len(name: &OsStr) -> usize {
    let bytes = name.as_bytes();
    // A leading dot marks a hidden file, not an extension. A very long extension leaves no room for
    // the number.
    match bytes.iter().rposition(|byte| *byte == b'.') {
        Some(dot) if dot > 0 && bytes.len() - dot < 200 => dot,
        _ => bytes.len(),
    }
}

/// Inserts the number `n` at a byte offset, unless it is 0.
pub(crate) fn number_at(name: &OsStr, at: usize, n: u64) -> OsString {
    if n == 0 {
        return name.to_owned();
    }
    insert_at(name, at, &format!(" ({n})"))
}

/// Inserts `mark` at a byte offset. Shortens the part before it, if the name would become too long.
pub(crate) fn insert_at(name: &OsStr, at: usize, mark: &str) -> OsString {
    let (stem, extension) = name.as_bytes().split_at(at);
    let room = MAX_NAME.saturating_sub(mark.len() + extension.len());
    let kept = match str::from_utf8(stem) {
        Ok(text) => text.floor_char_boundary(room),
        Err(_) => room.min(stem.len()),
    };
    OsString::from_vec([&stem[..kept], mark.as_bytes(), extension].concat())
}

/// The latest number that this node has given to each series of names, by the path without a
/// number.
#[derive(Debug, Default)]
pub(crate) struct LatestNumbers(Mutex<BTreeMap<PathBuf, u64>>);

impl LatestNumbers {
    /// Maximum number of series. Beyond it, all are removed, which costs each one search.
    const MAX: usize = 1024;

    /// Like [`taken_numbers`], but tests only two names if the series still ends with the latest
    /// number.
    pub(crate) fn taken(&self, series: &Path, mut is_taken: impl FnMut(u64) -> bool) -> Vec<u64> {
        let latest = self.0.lock().get(series).copied();
        match latest {
            Some(n) if is_taken(n) && !is_taken(n + 1) => vec![n],
            _ => taken_numbers(is_taken),
        }
    }

    pub(crate) fn set(&self, series: PathBuf, n: u64) {
        if n == 0 {
            return;
        }
        let mut latest = self.0.lock();
        latest.insert(series, n);
        if latest.len() > Self::MAX {
            latest.clear();
        }
    }
}

/// Searches the highest number of a series of names. Returns the taken numbers that it has met, in
/// ascending order. The number after the last one is free.
///
/// Tests the powers of two, and then the lower bits of the highest taken one: 48 names for a
/// million copies. The first copies can be missing. After a later gap, the series continues in the
/// gap.
fn taken_numbers(mut is_taken: impl FnMut(u64) -> bool) -> Vec<u64> {
    /// Consecutive free powers of two that end the search.
    const PATIENCE: u32 = 8;
    let mut taken = Vec::new();
    let mut bits = 0;
    for bit in 0..u64::BITS - 1 {
        if bit >= bits + PATIENCE {
            break;
        }
        if is_taken(1 << bit) {
            taken.push(1 << bit);
            bits = bit + 1;
        }
    }
    let Some(mut highest) = taken.last().copied() else { return taken };

    for bit in (0..bits - 1).rev() {
        let candidate = highest | 1 << bit;
        if is_taken(candidate) {
            taken.push(candidate);
            highest = candidate;
        }
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check_file_name;

    #[test]
    fn plain_names_pass() {
        for name in [
            "a",
            "report.pdf",
            ".hidden",
            "…",
            "naïve file (1).txt",
            "..a",
            "a..",
            "a:b",
            "a\\b",
            "a\nb",
            &"x".repeat(255),
        ] {
            assert_eq!(check_file_name(name), Ok(()), "{name}");
        }
    }

    #[test]
    fn hostile_names_do_not() {
        let long = "x".repeat(256);
        let hostile =
            ["", ".", "..", "/", "/etc/passwd", "../up", "a/b", "a\0b", ".octopii-0.new", &long];
        for name in hostile {
            assert!(check_file_name(name).is_err(), "{name:?} must be refused");
        }
    }

    #[test]
    fn numbers_go_before_the_extension() {
        let numbered = |name: &str, n| numbered(OsStr::new(name), n).into_string().unwrap();
        assert_eq!(numbered("a.tar", 0), "a.tar");
        assert_eq!(numbered("a.tar", 2), "a (2).tar");
        assert_eq!(numbered("noext", 1), "noext (1)");
        assert_eq!(numbered(".bashrc", 1), ".bashrc (1)");
        assert_eq!(numbered(&("日".repeat(83) + ".pdf"), 10), "日".repeat(82) + " (10).pdf");
        assert_eq!(
            numbered(&format!("a.{}", "x".repeat(253)), 1),
            format!("a.{} (1)", "x".repeat(249))
        );
    }

    #[test]
    fn the_last_number_is_found_in_few_steps() {
        for (first, last) in
            [(1, 0), (1, 1), (1, 2), (1, 17), (1, 1024), (100, 2000), (1, 1_000_000)]
        {
            let mut steps = 0;
            let taken = taken_numbers(|n| {
                steps += 1;
                (first..=last).contains(&n)
            });
            assert_eq!(taken.last().copied().unwrap_or(0), last);
            assert!(steps <= 48, "{steps} steps for {last}");
        }
    }

    /// Otherwise, the same content would get another copy.
    #[test]
    fn a_new_number_is_met_by_the_next_search_despite_gaps() {
        for seed in 1..200_u64 {
            let mut series: std::collections::BTreeSet<_> =
                (1..300).filter(|n| n * seed % 211 > 40).collect();
            for _ in 0..50 {
                let next = taken_numbers(|n| series.contains(&n)).last().map_or(1, |last| last + 1);
                assert!(series.insert(next), "{next} is taken, with the seed {seed}");
                assert!(
                    taken_numbers(|n| series.contains(&n)).contains(&next),
                    "{next}, with the seed {seed}"
                );
            }
        }
    }
}
