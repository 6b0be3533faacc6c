//! Reads arbitrary bytes as the control messages and the TLS records of a bulk connection.
#![no_main]

use libfuzzer_sys::fuzz_target;
use octopii_transport::internal::fuzzing::decode_bulk;

fuzz_target!(|data: &[u8]| decode_bulk(data));
