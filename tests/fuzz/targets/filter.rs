//! Reads arbitrary bytes as rsync's filter rules, and matches a path with them. Each merged file,
//! also in a directory, has the same rules. An earlier rule must decide before all later ones,
//! unless the list is cleared. Also reads the path as the flags of `-i` from a host.
#![no_main]

// These parsers need no other part of their crate.
#[path = "../../../crates/octopii-rsync/src/error.rs"]
#[expect(dead_code, reason = "the rules have only some of the errors")]
mod error;
#[path = "../../../crates/octopii-rsync/src/selection/filter.rs"]
mod filter;
#[path = "../../../crates/octopii-rsync/src/change/flags.rs"]
#[expect(dead_code, reason = "only the parser is fuzzed")]
mod flags;
#[path = "../../../crates/octopii-rsync/src/selection/literals.rs"]
mod literals;
#[path = "../../../crates/octopii-rsync/src/selection/pattern.rs"]
mod pattern;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use filter::{FilterParser, HideOrProtect};
use flags::Flags;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    // The first line is the path. Both parts are short, because the time grows with the product of
    // their lengths.
    let mut parts = data[..data.len().min(1024)].splitn(2, |byte| *byte == b'\n');
    let (path, rules) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let path = Path::new(OsStr::from_bytes(&path[..path.len().min(128)]));
    let flags = Flags::from(path.to_string_lossy().into_owned());
    assert_eq!(Flags::from(flags.to_string()), flags);
    let read = |_: &Path| Ok(rules.to_vec());
    for modifiers in ["", "o-", "w", "C"] {
        let mut parser = FilterParser::new(false, false, &read);
        parser.add(b"P **", b"").unwrap();
        if parser.add_file(Path::new("rules"), modifiers.as_bytes()).is_ok() {
            let filter = parser.finish();
            filter.common().excludes(HideOrProtect::ProtectInRemoved, path, true);
            let above = filter.at(Path::new("/a")).scan_above(Path::new("b"), &read);
            let Ok(filter) = above.and_then(|filter| filter.enter(Path::new("b"), &read)) else {
                continue;
            };
            filter.excludes(HideOrProtect::Hide, path, true);
            let may_clear = rules.contains(&b'!') || rules.windows(5).any(|word| word == b"clear");
            assert!(may_clear || filter.excludes(HideOrProtect::Protect, path, false));
        }
    }
});
