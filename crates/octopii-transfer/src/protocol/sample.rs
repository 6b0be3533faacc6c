//! Sample of a chunk, to find files that probably have the same content.

use octopii_sha256::internal::{HashCache, Sha256};

use crate::Digest;

/// Number and length of the parts in a sample.
const PARTS: u64 = 16;
const PART: u64 = 4096;

/// Returns the digest of the size and of 16 parts of the content: the first one, the last one, and
/// others at equal distances. Shorter content is sampled completely.
///
/// Different content can have the same sample.
pub(crate) fn sample<T: AsRef<[u8]>, E>(
    size: u64,
    read: impl Fn(u64, usize) -> Result<T, E>,
) -> Result<Digest, E> {
    cached_sample(&HashCache::default(), size, read)
}

/// Like [`sample`], for content that other readers sample too.
pub(crate) fn cached_sample<T: AsRef<[u8]>, E>(
    cache: &HashCache,
    size: u64,
    read: impl Fn(u64, usize) -> Result<T, E>,
) -> Result<Digest, E> {
    let mut hasher = Sha256::new();
    hasher.update(&size.to_le_bytes());
    if size <= PARTS * PART {
        cache.update(&mut hasher, &[read(0, size as usize)?.as_ref()]);
    } else {
        let distance = (size - PART) / (PARTS - 1);
        for n in 0..PARTS {
            let offset = if n == PARTS - 1 { size - PART } else { n * distance };
            cache.update(&mut hasher, &[read(offset, PART as usize)?.as_ref()]);
        }
    }
    Ok(Digest(hasher.digest()))
}
