//! Values as people type them. Flags, settings and variables share these parsers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_files::internal::replace_tilde;
use octopii_vfs::{RealVfs, Vfs};
use unit_prefix::NumberPrefix;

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
/// As in rsync and dd, `k`, `M`, `G` and `KiB`, `MiB`, `GiB` are powers of 1024, and `kB`, `MB`,
/// `GB` are powers of 1000. Returns `None` if the text is invalid or ambiguous. `10Mb` could be
/// bits, and `1.024` a thousand.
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
    if unit.ends_with(['b', 'B']) { units.with_decimal() } else { units.with_binary() }
        .parse_size(&text)
        .ok()
}

/// Formats a number of bytes with a binary unit, such as `1.50 KiB`.
pub fn format_size(bytes: u64) -> String {
    match NumberPrefix::binary(bytes as f64) {
        NumberPrefix::Standalone(_) => format!("{bytes} B"),
        NumberPrefix::Prefixed(prefix, number) => format!("{number:.2} {prefix}B"),
    }
}

/// Splits a list at commas and line breaks. Ignores spaces around an item, and empty items.
pub fn parse_list(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', '\n']).map(str::trim).filter(|item| !item.is_empty())
}

/// Replaces `~` at the start of a path by the home directory. No shell does that in a file, in the
/// variables of a service, or after `--option=`.
///
/// A path that exists as it is written stays unchanged, so a node keeps the data that it has there.
pub fn expand_home(path: impl Into<PathBuf>) -> PathBuf {
    let path = path.into();
    if path.starts_with("~") && !exists(&path) {
        replace_tilde(&path).unwrap_or(path)
    } else {
        path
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

/// Parses any text as each kind of value. Returns how many of a time and a size it is. Not a part
/// of the API.
///
/// # Panics
///
/// If a result does not parse again, or depends on the spaces around the text.
#[cfg(any(test, feature = "fuzzing"))]
#[cfg_attr(
    not(feature = "fuzzing"),
    expect(unreachable_pub, reason = "only the feature exports it")
)]
pub fn parse_values(text: &str) -> usize {
    let time = parse_duration(text);
    let size = parse_size(text);
    let padded = format!(" {text}\r\n");
    assert_eq!((parse_duration(&padded), parse_size(&padded)), (time, size), "{text:?}");
    if let Some(time) = time.filter(|time| time.subsec_nanos() == 0) {
        assert_eq!(parse_duration(&time.as_secs().to_string()), Some(time), "{text:?}");
    }
    if let Some(size) = size {
        assert_eq!(parse_size(&size.to_string()), Some(size), "{text:?}");
    }
    let items: Vec<_> = parse_list(text).collect();
    assert!(parse_list(&items.join(" ,")).eq(items.iter().copied()), "{text:?}");
    usize::from(time.is_some()) + usize::from(size.is_some())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn any_text_is_parsed_or_refused() {
        let parts = "0|1|9|30|999999999|1000000000|18446744073709551615|.|.|,| |\u{a0}|\n|_|+|-|e|E|k|M|G|iB|B|b|/s|s|ms|ns|µs|m|h|d|y|日";
        let (parts, mut rng) = (parts.split('|').collect::<Vec<_>>(), StdRng::seed_from_u64(1));
        let mut text = || -> String {
            (0..rng.random_range(1..7)).map(|_| parts[rng.random_range(0..parts.len())]).collect()
        };
        let count = if octopii_testkit::seeds::is_soak() { 50_000 } else { 5_000 };
        let valid: usize = (0..count).map(|_| parse_values(&text())).sum();
        assert!(valid > count / 50, "{valid}");
    }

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
        for text in
            ["", "s", "-1s", "5M", "1h30", "1 30s", "1,5s", "1:30", "18446744073709551615s 1000ms"]
        {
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
        for text in [
            "",
            "M",
            "-1",
            "10Mb",
            "10Mbit",
            "1.024",
            "1,5G",
            "1 5G",
            "17E",
            "184467440737095516155",
        ] {
            assert_eq!(parse_size(text), None, "{text:?}");
        }
    }
}
