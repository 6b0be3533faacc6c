//! Parses arbitrary text as a time, a size and a list. No input may cause a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    octopii::parse_values(&String::from_utf8_lossy(data));
});
