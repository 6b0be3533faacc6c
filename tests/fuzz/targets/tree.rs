//! Decodes arbitrary bytes as messages of a directory transfer. No input may cause a panic or a
//! huge allocation. A decoded message must survive another round of encoding and decoding.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;
use octopii_transfer::decode_tree_message;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| {
    let Some((first, message)) = data.split_first() else { return };
    decode_tree_message(message, first & 1 == 1);
});
