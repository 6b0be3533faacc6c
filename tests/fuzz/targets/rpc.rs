//! Decodes arbitrary bytes as messages from a peer. No input may cause a panic or a huge
//! allocation. A decoded message must survive another round of encoding and decoding.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

fuzz_target!(|data: &[u8]| octopii_rpc::fuzzing::decode(data));
