//! Decodes arbitrary bytes as messages of a file or directory transfer, as a compressed block and
//! as a journal.
//!
//! No input may cause a panic, a huge allocation or a value outside its limits. A decoded value
//! must survive another round of encoding and decoding.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;
use octopii_transfer::fuzzing;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| {
    let Some((which, data)) = data.split_first() else { return };
    match which {
        0 => fuzzing::message(data),
        1 => fuzzing::tree_message(data),
        3 => fuzzing::compressed(data),
        _ => fuzzing::journal(data),
    }
});
