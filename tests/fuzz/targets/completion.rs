//! Reads arbitrary text as an unfinished command line, and as the files of ssh. A quoted ending
//! must extend the word at the cursor, and change nothing else.
#![no_main]

#[path = "../../../crates/octopii-cli/src/command/completion/syntax.rs"]
mod syntax;

use libfuzzer_sys::fuzz_target;
use syntax::{TypedLine, arguments_of, known_names};

fuzz_target!(|data: &[u8]| {
    let text = String::from_utf8_lossy(data);
    assert!(arguments_of("Host", &text).iter().all(|name| !name.starts_with('#')));
    assert!(known_names(&text).all(|name| text.contains(name)));

    let Some((typed, ending)) = text.split_once('\n') else { return };
    let before = TypedLine::parse(typed);
    let Some(quoted) = before.quote_endings(&[ending.into()]).pop() else { return };
    let after = TypedLine::parse(&format!("{typed}{quoted}"));
    assert_eq!(after.words, before.words);
    assert_eq!(after.current, before.current + ending);
});
