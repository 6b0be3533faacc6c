//! Reads arbitrary bytes as the frames of a backup. No input may cause a panic or a huge
//! allocation.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| {
    if octopii::internal::parse_backup(data) {
        assert!(!octopii::internal::parse_backup(&data[..data.len() - 1]));
    }
});
