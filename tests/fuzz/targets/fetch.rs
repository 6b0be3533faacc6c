//! Decodes arbitrary bytes as the messages of a fetch. No input may cause a panic or a huge
//! allocation.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| {
    octopii_files::internal::fuzzing::decode_fetch_message(data);
});
