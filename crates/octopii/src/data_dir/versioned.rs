//! TOML files of the data directory, which have a format number.

use std::num::NonZeroU32;
use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::DataDirError;

/// Parses a file with a format from 1 to `supported`. Reads the format first, because a newer one
/// can have other keys.
pub(crate) fn parse_versioned<T: DeserializeOwned>(
    path: &Path,
    text: &str,
    supported: u32,
) -> Result<T, DataDirError> {
    #[derive(Deserialize)]
    struct Head {
        format: NonZeroU32,
    }
    let damaged = |e: toml::de::Error| DataDirError::Damaged {
        path: path.to_owned(),
        reason: e.message().to_owned(),
    };
    match toml::from_str::<Head>(text).map_err(damaged)?.format.get() {
        found if found > supported => {
            Err(DataDirError::Newer { path: path.to_owned(), found, supported })
        }
        _ => toml::from_str(text).map_err(damaged),
    }
}
