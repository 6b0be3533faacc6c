//! Parses arbitrary text as a time, a size, a list and a file for `kv import`. No input may cause a
//! panic.
#![no_main]

// The command has no library.
#[path = "../../../crates/octopii-cli/src/command/kv/dump.rs"]
mod dump;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    octopii::internal::parse_values(&String::from_utf8_lossy(data));

    let keys = |file: &[u8]| {
        let mut keys = Vec::new();
        let leased = dump::read(file, &mut |key, value| {
            keys.push((key, value));
            Ok(())
        });
        leased.ok().map(|leased| (keys, leased))
    };
    let found = keys(data);
    // A text has the same keys in UTF-16.
    if let Some(text) = str::from_utf8(data).ok().filter(|text| !text.contains(['\0', '\u{feff}']))
    {
        let utf16: Vec<_> =
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        assert_eq!(keys(&utf16), found);
    }
});
