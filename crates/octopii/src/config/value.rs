//! Values as people type them. Flags, settings and variables share these parsers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_vfs::{RealVfs, Vfs};

/// Parses a time, such as `250ms`, `30 s`, `1.5h`, `1h30m` or `1d`. A number alone is in seconds.
///
/// Returns `None` if the text is invalid or ambiguous. `5M` could be minutes or months.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    let mut units = text.split(|c: char| !c.is_ascii_alphabetic());
    if !has_plain_numbers(text) || units.any(|unit| unit == "M") {
        return None;
    }
    // humantime computes in nanoseconds, which overflow earlier.
    if let Some(Ok(millis)) = text.strip_suffix("ms").map(str::parse) {
        return Some(Duration::from_millis(millis));
    }
    let unit = if text.contains(char::is_alphabetic) { "" } else { "s" };
    humantime::parse_duration(&(text.to_ascii_lowercase() + unit)).ok()
}

/// Parses a number of bytes, such as `4096`, `1.5G`, `64 MiB` or `10MB`. A rate can end with `/s`.
///
/// As in rsync and dd, `k`, `M`, `G` and `KiB`, `MiB`, `GiB` are powers of 1024, and `kB`, `MB`, `GB` are powers
/// of 1000. Returns `None` if the text is invalid or ambiguous. `10Mb` could be bits, and `1.024` a thousand.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let text = text.strip_prefix('+').unwrap_or(text);
    let text = text.strip_suffix("/s").unwrap_or(text).replace(char::is_whitespace, " ");
    let unit = text.trim_start_matches(|c: char| !c.is_ascii_alphabetic());
    let is_bits = unit.ends_with('b') && unit.starts_with(|c: char| c.is_ascii_uppercase());
    let is_part_of_a_byte = text.contains('.') && matches!(unit, "" | "b" | "B");
    if !has_plain_numbers(&text) || is_bits || is_part_of_a_byte {
        return None;
    }
    let units = parse_size::Config::new();
    if unit.ends_with(['b', 'B']) { units.with_decimal() } else { units.with_binary() }.parse_size(&text).ok()
}

/// Splits a list at commas and line breaks. Ignores spaces around an item, and empty items.
pub fn parse_list(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', '\n']).map(str::trim).filter(|item| !item.is_empty())
}

/// Replaces `~` at the start of a path by the home directory. No shell does that in a file, in the variables of a
/// service, or after `--option=`.
///
/// A path that exists as it is written stays unchanged, so a node keeps the data that it has there.
pub fn expand_home(path: impl Into<PathBuf>) -> PathBuf {
    let path = path.into();
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(below), Some(home)) if !exists(&path) => home.join(below),
        _ => path,
    }
}

fn exists(path: &Path) -> bool {
    !RealVfs.metadata(path).is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound)
}

/// Both crates read `1 30` as 130, and can overflow with more digits than a `u64` has.
fn has_plain_numbers(text: &str) -> bool {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut pairs = text.split_whitespace().zip(text.split_whitespace().skip(1));
    text.trim_start_matches('0').bytes().filter(u8::is_ascii_digit).count() <= 20
        && !pairs.any(|(left, right)| left.ends_with(is_numeric) && right.starts_with(is_numeric))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_typed() {
        for (millis, texts) in [
            (0, &["0", "0s", "0ms"][..]),
            (1_500, &["1.5s", "1.5", "1500ms", "1s 500MS"]),
            (30_000, &["30", "30 s", " 30s\r", "30S", "30 seconds", "30\u{a0}s", "030s"]),
            (5_400_000, &["90m", "90 min", "1h30m", "1h 30m", "1.5h"]),
            (86_400_000, &["1d", "24h", "1 day"]),
            (u64::MAX, &["18446744073709551615ms"]),
        ] {
            for text in texts {
                assert_eq!(parse_duration(text), Some(Duration::from_millis(millis)), "{text:?}");
            }
        }
        for text in ["", "s", "-1s", "5M", "1h30", "1 30s", "1,5s", "1:30", "18446744073709551615s 1000ms"] {
            assert_eq!(parse_duration(text), None, "{text:?}");
        }
    }

    #[test]
    fn sizes_are_read_as_typed() {
        for (bytes, texts) in [
            (4_096, &["4096", "4_096", "4096 B", "4k", "4K", "+4k", "4 KiB", "4Ki"][..]),
            (64 << 20, &["64M", "64m", "64 MiB", "64mib", "64 MiB/s", "64\u{a0}MiB"]),
            (10_000_000, &["10MB", "10 mb", "10MB/s"]),
            (3 << 29, &["1.5G", "1.5 GiB"]),
            (u64::MAX, &["18446744073709551615"]),
        ] {
            for text in texts {
                assert_eq!(parse_size(text), Some(bytes), "{text:?}");
            }
        }
        for text in ["", "M", "-1", "10Mb", "10Mbit", "1.024", "1,5G", "1 5G", "17E", "184467440737095516155"]
        {
            assert_eq!(parse_size(text), None, "{text:?}");
        }
    }
}
