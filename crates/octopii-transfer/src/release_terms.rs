//! What releases with a cluster and without one have in common.
//!
//! The log and the store of a cluster contain these types, so their variants and fields keep their
//! order. Reflection shows their names to callers.

use serde::{Deserialize, Serialize};

/// What a publisher knows about a directory before its upload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// SHA-256 of the entries of the manifest, without their times.
    pub digest: [u8; 32],
    /// Number of files and links.
    pub files: u64,
    /// Total size of the files.
    pub bytes: u64,
}

/// How many followers switch at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Batch {
    /// This number, which must not be 0.
    Count(u32),
    /// This share of the followers that run at the start, from 1 to 100. It is rounded down, but at
    /// least one.
    Percent(u8),
}

impl Batch {
    /// Fails unless a batch has room for a follower.
    #[doc(hidden)]
    pub fn check(self) -> Result<(), String> {
        match self {
            Self::Count(1..) | Self::Percent(1..=100) => Ok(()),
            _ => Err(
                "the batch size must be a number of at least 1, or a percentage from 1% to 100%"
                    .to_owned(),
            ),
        }
    }

    /// Returns the size of a batch among this number of `machines`.
    #[doc(hidden)]
    pub fn places(self, machines: usize) -> u32 {
        let places = match self {
            Self::Count(count) => count,
            Self::Percent(share) => {
                u32::try_from(machines * usize::from(share) / 100).unwrap_or(u32::MAX)
            }
        };
        places.max(1)
    }
}

/// Fails unless `name` can name a release. It is also the name of a directory, and a part of URLs.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid = name.len() <= 64
        && name.bytes().next().is_some_and(is_plain)
        && name.bytes().all(|byte| is_plain(byte) || b"._-".contains(&byte));
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "{name:?} is not a valid release name: use up to 64 characters from a-z, 0-9, '.', '_' \
             and '-', and begin with a-z or 0-9"
        )
    })
}
