//! Converts what earlier releases have stored to today's formats.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::Digest;

/// Lengths of the fields that versions 2 and 3 have appended to the record of an owner, in bytes:
/// the id of the latest transfer, and then the origin and the samples.
const ADDED_IN_VERSION_2: usize = 16;
const ADDED_IN_VERSION_3: usize = 64 + 64;

/// Converts the record of a directory's owner from version 1 or 2 to version 3. Returns any other
/// record unchanged. In each added field, zeroes mean that the value is unknown.
pub(crate) fn upgrade_owner_record(record: &[u8]) -> Vec<u8> {
    let missing = match record.first() {
        Some(1) => ADDED_IN_VERSION_2 + ADDED_IN_VERSION_3,
        Some(2) => ADDED_IN_VERSION_3,
        _ => return record.to_vec(),
    };
    [&[3], &record[1..], &vec![0; missing]].concat()
}

/// Returns the digest from which releases up to 0.1.6 have named the partial file of `file` in a
/// staging directory.
pub(crate) fn old_partial_digest(file: &Path) -> Digest {
    Digest::of(&[b"octopii destination", file.as_os_str().as_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_records_of_all_versions_get_the_same_length() {
        for (version, len) in [(1, 62), (2, 78), (3, 206)] {
            let mut record = vec![7; len];
            record[0] = version;

            let mut expected = record.clone();
            expected[0] = 3;
            expected.resize(206, 0);
            assert_eq!(upgrade_owner_record(&record), expected);
        }
    }
}
