//! Decodes arbitrary bytes as commands and queries of the key-value store.
//! No input may cause a panic or a huge allocation.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| {
    octopii_raft::fuzzing::apply_commands(data);
});
