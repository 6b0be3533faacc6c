//! The line for one entry, and rsync's forms of numbers, times and names.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use chrono::{DateTime, Local, Utc};

use crate::change::Item;
use crate::change::flags::{EntryClass, Flags, UpdateKind};
use crate::error::{Error, ExitCode};
use crate::invocation::paths::RunPaths;
use crate::options::Options;

const TIME: &str = "%Y/%m/%d %H:%M:%S";

pub(super) struct OutFormat {
    options: Arc<Options>,
    pub(super) is_pull: bool,
    is_push: bool,
    printed: Option<Vec<u8>>,
    logged: Vec<u8>,
    /// Whether the printed lines have `%i`.
    pub(super) is_itemizing: bool,
}

/// Splits a format into the text before each `%`, its modifiers and its letter.
fn pieces(mut rest: &[u8]) -> impl Iterator<Item = (&[u8], &[u8], Option<u8>)> {
    std::iter::from_fn(move || {
        let (text, escape) =
            rest.split_at(rest.iter().position(|byte| *byte == b'%').unwrap_or(rest.len()));
        let len =
            escape.iter().skip(1).take_while(|byte| b"-'0123456789".contains(byte)).count() + 1;
        let piece = (!rest.is_empty())
            .then(|| (text, &escape[..len.min(escape.len())], escape.get(len).copied()));
        rest = escape.get(len + 1..).unwrap_or_default();
        piece
    })
}

fn has(format: &[u8], letters: &[u8]) -> bool {
    pieces(format).any(|(_, _, letter)| letter.is_some_and(|letter| letters.contains(&letter)))
}

impl OutFormat {
    pub(super) fn new(options: &Arc<Options>, paths: &RunPaths) -> Result<Self, Error> {
        let printed = match &options.out_format {
            Some(format) => Some(format.as_bytes()),
            None if options.itemize_changes > 0 => Some(&b"%i %n%L"[..]),
            None => (options.level("name") > 0).then_some(&b"%n%L"[..]),
        };
        let logged = options
            .log_file_format
            .as_ref()
            .map_or(&b"%i %n%L"[..], |format| format.as_bytes())
            .to_vec();
        if printed.into_iter().chain([&logged[..]]).any(|format| has(format, b"cC")) {
            return Err(Error::new(
                ExitCode::UNSUPPORTED,
                "Octopii has no checksums for --out-format: leave out %c and %C",
            ));
        }
        let is_itemizing = printed.is_some_and(|format| has(format, b"i"));
        Ok(Self {
            options: Arc::clone(options),
            is_pull: paths.is_pull,
            is_push: paths.host.is_some() && !paths.is_pull,
            printed: printed.map(Into::into),
            logged,
            is_itemizing,
        })
    }

    /// Returns the line for standard output, if there is one.
    pub(super) fn printed(&self, item: &Item) -> Option<Vec<u8>> {
        let options = &*self.options;
        let format = self.printed.as_deref();
        let formatted = || format.map(|format| self.expand(format, item));
        let named = |before: &str, after: &str| {
            escape(&[before.as_bytes(), &item.path, after.as_bytes()].concat(), options)
        };
        let Flags::Listed { update, class, changes } = item.flags else {
            if format.is_some_and(|format| has(format, b"io")) {
                return formatted();
            }
            return (options.level("del") > 0 || options.out_format.is_some())
                .then(|| named("deleting ", ""));
        };
        if options.list_only {
            return Some(self.listing(item, class));
        }
        if self.is_itemizing {
            return formatted();
        }
        let up_to_date = || (options.level("name") > 1).then(|| named("", " is uptodate"));
        match update {
            UpdateKind::Kept if class != EntryClass::Directory => up_to_date(),
            UpdateKind::Kept if !changes.is_some_and(|changes| changes.time) => None,
            UpdateKind::HardLinked if item.flags.is_unchanged() && item.link.is_empty() => {
                up_to_date()
            }
            _ => formatted(),
        }
    }

    /// Returns the line of `--list-only`.
    fn listing(&self, item: &Item, class: EntryClass) -> Vec<u8> {
        let options = &*self.options;
        let kind = match class {
            EntryClass::File => '-',
            EntryClass::Directory => 'd',
            EntryClass::Link => 'l',
            // The class is too coarse for rsync's `b` (block device) and `s` (socket).
            EntryClass::Device => 'c',
            EntryClass::Special => 'p',
        };
        let size = self.number(item.size);
        let width = if options.has_plain_numbers { 11 } else { 14 };
        let start = format!(
            "{kind}{} {size:>width$} {} ",
            permissions(item.mode),
            time(item.modified, TIME)
        );
        let link =
            if options.lists_targets && class == EntryClass::Link { &item.link[..] } else { &[] };
        [start.into_bytes(), escape(&[unslashed(item), link].concat(), options)].concat()
    }

    pub(super) fn logged(&self, item: &Item) -> Option<Vec<u8>> {
        (!self.logged.is_empty() && !self.options.dry_run).then(|| self.expand(&self.logged, item))
    }

    fn expand(&self, format: &[u8], item: &Item) -> Vec<u8> {
        let mut line = Vec::new();
        for (text, start, letter) in pieces(format) {
            let modifiers = String::from_utf8_lossy(start);
            let number = |n: u64| match modifiers.matches('\'').count() {
                0 => n.to_string(),
                1 => self.count(n),
                ticks => scaled(n as f64, ticks as u8 - 1).unwrap_or(n.to_string()),
            };
            let value: Vec<u8> = match letter.unwrap_or_default() {
                b'n' => item.path.clone(),
                // Unlike in rsync, this is never the long form with the path of the source.
                b'f' => unslashed(item).into(),
                b'L' => item.link.clone(),
                b'i' if self.is_push => item.flags.to_string().replace('>', "<").into(),
                b'i' => item.flags.to_string().into(),
                b'o' if item.flags == Flags::Removed => b"del.".into(),
                b'o' => if self.is_pull { b"recv" } else { b"send" }.into(),
                b'l' => number(item.size).into(),
                b'b' => number(if item.flags.is_transfer() { item.size } else { 0 }).into(),
                b'B' => permissions(item.mode).into(),
                b'M' => time(item.modified, "%Y/%m/%d-%H:%M:%S").into(),
                b't' => now().into(),
                b'U' => item.owner.0.to_string().into(),
                b'G' => item.owner.1.to_string().into(),
                b'p' => std::process::id().to_string().into(),
                b'%' => b"%".into(),
                _ => start.iter().copied().chain(letter).collect(),
            };
            let width: u8 = modifiers.trim_matches(['%', '-', '\'']).parse().unwrap_or(0);
            let padding = vec![b' '; usize::from(width).saturating_sub(value.len())];
            let value = escape(&value, &self.options);
            line.extend(
                if modifiers.contains('-') {
                    [text, &value, &padding]
                } else {
                    [text, &padding, &value]
                }
                .concat(),
            );
        }
        line
    }

    /// Formats a size as `-h` asks.
    pub(super) fn number(&self, n: u64) -> String {
        scaled(n as f64, self.options.human_readable).unwrap_or_else(|| self.count(n))
    }

    pub(super) fn rate(&self, n: f64) -> String {
        scaled(n, self.options.human_readable).unwrap_or_else(|| self.decimal(n))
    }

    pub(super) fn decimal(&self, n: f64) -> String {
        let hundredths = (n * 100.0).round() as u64;
        format!("{}.{:02}", self.count(hundredths / 100), hundredths % 100)
    }

    pub(super) fn count(&self, n: u64) -> String {
        if self.options.has_plain_numbers { n.to_string() } else { with_commas(n) }
    }
}

/// Separates the thousands, as rsync does: `1,234,567`.
fn with_commas(n: u64) -> String {
    if n < 1000 { n.to_string() } else { format!("{},{:03}", with_commas(n / 1000), n % 1000) }
}

/// Formats a large number in units of 1000 for one `-h`, and of 1024 for more.
fn scaled(n: f64, level: u8) -> Option<String> {
    let unit: f64 = if level > 1 { 1024.0 } else { 1000.0 };
    let (power, letter) = (1..)
        .zip("KMGTP".chars())
        .filter(|(power, _)| level > 0 && n >= unit.powi(*power))
        .last()?;
    Some(format!("{:.2}{letter}", n / unit.powi(power)))
}

fn unslashed(item: &Item) -> &[u8] {
    item.path.strip_suffix(b"/").unwrap_or(&item.path)
}

/// Returns the nine letters of rsync's `%B`.
fn permissions(mode: u32) -> String {
    let triple = |(shift, special, letters): (u32, u32, &str)| {
        let has = |bit: u32| usize::from(mode & bit != 0);
        let last = has(1 << shift) + 2 * has(special);
        [["-", "r"][has(4 << shift)], ["-", "w"][has(2 << shift)], &letters[last..=last]].concat()
    };
    [(6, 0o4000, "-xSs"), (3, 0o2000, "-xSs"), (0, 0o1000, "-xTt")].map(triple).concat()
}

fn time(seconds: i64, format: &str) -> String {
    DateTime::from_timestamp(seconds, 0)
        .unwrap_or_default()
        .with_timezone(&Local)
        .format(format)
        .to_string()
}

pub(super) fn now() -> String {
    time(Utc::now().timestamp(), TIME)
}

/// Writes control characters and bytes outside UTF-8 as `\#ooo`, and likewise the backslash of such
/// a text.
pub(super) fn escape(name: &[u8], options: &Options) -> Vec<u8> {
    let mut escaped = Vec::new();
    let mut push = |bytes: &[u8], is_plain: bool| match is_plain
        || options.eight_bit_output && !bytes.is_ascii()
    {
        true => escaped.extend(bytes),
        false => {
            escaped.extend(bytes.iter().flat_map(|byte| format!("\\#{byte:03o}").into_bytes()));
        }
    };
    for chunk in name.utf8_chunks() {
        for (at, c) in chunk.valid().char_indices() {
            let rest = &chunk.valid().as_bytes()[at..];
            let is_escape =
                matches!(rest, [b'\\', b'#', b'0'..=b'9', b'0'..=b'9', b'0'..=b'9', ..]);
            push(&rest[..c.len_utf8()], c == '\t' || !c.is_control() && !is_escape);
        }
        push(chunk.invalid(), false);
    }
    escaped
}
