//! Digest of a file that is not transferred now.

use std::io;
use std::path::Path;

use octopii_sha256::internal::{HashCache, Sha256};
use octopii_vfs::{DirHandle, OpenMode};

use crate::Digest;

/// Buffer size in bytes.
const STEP: usize = 1 << 20;

/// Returns the digest of the first `len` bytes of a file. Calls `advance` for each block, and fails
/// if it returns false.
pub fn hash_file(
    root: &DirHandle,
    path: &Path,
    len: u64,
    advance: &dyn Fn() -> bool,
) -> io::Result<Digest> {
    hash_file_cached(&HashCache::default(), root, path, len, advance)
}

/// Like [`hash_file`], for a file that other readers hash too.
pub(crate) fn hash_file_cached(
    cache: &HashCache,
    root: &DirHandle,
    path: &Path,
    len: u64,
    advance: &dyn Fn() -> bool,
) -> io::Result<Digest> {
    let file = root.open(path, OpenMode::Read)?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; STEP.min(len as usize)];
    let mut at = 0;
    loop {
        let wanted = (len - at).min(STEP as u64) as usize;
        match file.read_at(&mut buffer[..wanted], at)? {
            0 => return Ok(Digest(hasher.digest())),
            n => {
                cache.update(&mut hasher, &[&buffer[..n]]);
                at += n as u64;
                if !advance() {
                    return Err(io::Error::other("the digest is no longer needed"));
                }
            }
        }
    }
}
