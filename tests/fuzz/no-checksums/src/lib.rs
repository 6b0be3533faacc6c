//! The functions of `crc32c` that Octopii uses. Every checksum is 0, so the fuzzer's inputs pass
//! all checks.

/// Returns 0.
pub fn crc32c(_data: &[u8]) -> u32 {
    0
}

/// Returns 0.
pub fn crc32c_append(_crc: u32, _data: &[u8]) -> u32 {
    0
}

/// Returns 0.
pub fn crc32c_combine(_first: u32, _second: u32, _second_len: usize) -> u32 {
    0
}
