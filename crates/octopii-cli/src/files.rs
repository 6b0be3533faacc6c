//! Files that the user names.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Reads a file or a pipe, or else standard input. Stops one byte after `limit`. Blocks.
pub(crate) fn read_limited(file: Option<&Path>, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let limit = limit as u64 + 1;
    match file {
        Some(path) => File::open(path)?.take(limit).read_to_end(&mut bytes)?,
        None => io::stdin().take(limit).read_to_end(&mut bytes)?,
    };
    Ok(bytes)
}
