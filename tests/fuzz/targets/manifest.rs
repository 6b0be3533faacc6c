//! Reads arbitrary bytes as the manifest of a version. No input may cause a panic or a huge
//! allocation.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| {
    // A manifest without its last byte ends inside an entry, or inside its first eight bytes.
    if octopii_files::internal::releases::parse_manifest(data).is_some() {
        assert_eq!(octopii_files::internal::releases::parse_manifest(&data[..data.len() - 1]), None);
    }
});
