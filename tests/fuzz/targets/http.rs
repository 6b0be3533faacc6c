//! Parses arbitrary bytes as the parts of an HTTP request. No input may cause a panic or a huge
//! allocation.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| {
    octopii_http::internal::fuzzing::parse_request(data);
});
