//! Remembers the results of hashing, for content that one process handles several times.
//!
//! The cache recognizes content by its POLYVAL, the universal hash of AES-GCM-SIV, which costs a
//! fraction of SHA-256. Its key and its values are never revealed, so nobody can construct a
//! collision: two different blocks of 1 MiB collide with a probability of 2^-112. A caller thus
//! gets the same digests with a cache as without one, even if a file changes between two reads.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use polyval::universal_hash::UniversalHash;
use polyval::{BLOCK_SIZE, Polyval};

use crate::hasher::Sha256;

/// Number of results to remember. They take about 4 MiB.
const CAPACITY: usize = 8192;

/// Fewer bytes are hashed faster than they are looked up.
const MIN_LEN: usize = 1024;

/// Lets several readers of the same content hash it only once. Clones share their results.
///
/// The default cache is disabled, and costs nothing.
#[derive(Clone, Default)]
pub struct HashCache(Option<Arc<EnabledCache>>);

struct EnabledCache {
    keyed: Polyval,
    results: Mutex<RecentResults>,
}

/// Everything that the result of an update depends on.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct UpdateKey {
    digest_before: [u8; 32],
    is_resumable: bool,
    fingerprint: Fingerprint,
}

/// Identifies content for one cache.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint {
    len: usize,
    polyval: [u8; BLOCK_SIZE],
}

#[derive(Default)]
struct RecentResults {
    by_key: HashMap<UpdateKey, Arc<OnceLock<Sha256>>>,
    oldest_first: VecDeque<UpdateKey>,
}

impl HashCache {
    /// Returns a cache for content with this number of `readers`. For one, it is disabled.
    pub fn for_readers(readers: usize) -> Self {
        let mut cache = Self::default();
        if readers > 1 {
            cache.enable();
        }
        cache
    }

    /// Makes this cache remember results, unless it does so already. Earlier clones stay disabled.
    pub fn enable(&mut self) {
        if !cfg!(any(test, feature = "always-cache")) && hashes_faster_than_it_fingerprints() {
            return;
        }
        self.0.get_or_insert_with(|| {
            Arc::new(EnabledCache { keyed: with_secret_key(), results: Mutex::default() })
        });
    }

    /// Appends the `parts` to the message of `hasher`. If another thread is hashing the same bytes,
    /// blocks until that thread has the result.
    pub fn update(&self, hasher: &mut Sha256, parts: &[&[u8]]) {
        self.update_with(self.fingerprint(parts), hasher, parts);
    }

    /// Does the first half of an [`update`](Self::update). It does not depend on the earlier
    /// content, so another thread can do it in advance.
    pub fn fingerprint(&self, parts: &[&[u8]]) -> Option<Fingerprint> {
        let keyed = &self.0.as_ref()?.keyed;
        let len = parts.iter().map(|part| part.len()).sum();
        (len >= MIN_LEN).then(|| Fingerprint { len, polyval: polyval_of(keyed.clone(), parts) })
    }

    /// Does the second half, with the [`fingerprint`](Self::fingerprint) of the same `parts`.
    pub fn update_with(
        &self,
        fingerprint: Option<Fingerprint>,
        hasher: &mut Sha256,
        parts: &[&[u8]],
    ) {
        let (Some(cache), Some(fingerprint)) = (&self.0, fingerprint) else {
            return update_with_all(hasher, parts);
        };

        let key = UpdateKey {
            digest_before: hasher.digest(),
            is_resumable: hasher.is_resumable(),
            fingerprint,
        };
        let slot = cache.results.lock().slot(key);
        let updated = slot.get_or_init(|| {
            update_with_all(hasher, parts);
            hasher.clone()
        });
        hasher.clone_from(updated);
    }

    /// Returns the SHA-256 of `bytes`.
    pub fn digest(&self, bytes: &[u8]) -> [u8; 32] {
        let mut hasher = Sha256::new();
        self.update(&mut hasher, &[bytes]);
        hasher.digest()
    }
}

impl fmt::Debug for HashCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HashCache").field("is_enabled", &self.0.is_some()).finish()
    }
}

/// The value would reveal the key.
impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fingerprint").finish_non_exhaustive()
    }
}

impl RecentResults {
    fn slot(&mut self, key: UpdateKey) -> Arc<OnceLock<Sha256>> {
        if let Some(slot) = self.by_key.get(&key) {
            return Arc::clone(slot);
        }

        if self.oldest_first.len() == CAPACITY
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.by_key.remove(&oldest);
        }
        self.oldest_first.push_back(key);
        Arc::clone(self.by_key.entry(key).or_default())
    }
}

/// Intel's Atom has SHA instructions, but not the AVX that polyval needs.
#[cfg(target_arch = "x86_64")]
fn hashes_faster_than_it_fingerprints() -> bool {
    is_x86_feature_detected!("sha") && !is_x86_feature_detected!("avx")
}

#[cfg(not(target_arch = "x86_64"))]
fn hashes_faster_than_it_fingerprints() -> bool {
    false
}

fn update_with_all(hasher: &mut Sha256, parts: &[&[u8]]) {
    for part in parts {
        hasher.update(part);
    }
}

/// The key comes from the system's randomness, through the secret of the standard hash maps. That
/// cannot fail, and does not change what a seeded simulation draws.
fn with_secret_key() -> Polyval {
    let secret = RandomState::new();
    let key = u128::from(secret.hash_one(0)) << 64 | u128::from(secret.hash_one(1));
    Polyval::new(&key.to_le_bytes().into())
}

/// Returns the POLYVAL of the joined `parts`, wherever they are split.
fn polyval_of(mut polyval: Polyval, parts: &[&[u8]]) -> [u8; BLOCK_SIZE] {
    let mut carried = Vec::with_capacity(BLOCK_SIZE);
    for part in parts {
        let missing = carried.len().next_multiple_of(BLOCK_SIZE) - carried.len();
        let (first, rest) = part.split_at(missing.min(part.len()));
        carried.extend_from_slice(first);
        if carried.len() == BLOCK_SIZE {
            polyval.update_padded(&carried);
            carried.clear();
        }

        let (blocks, last) = rest.as_chunks::<BLOCK_SIZE>();
        polyval.update_padded(blocks.as_flattened());
        carried.extend_from_slice(last);
    }
    polyval.update_padded(&carried);
    polyval.finalize().into()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::hasher::{bytes_hashed_by_this_thread, sha256};

    #[test]
    fn same_content_is_hashed_once_however_it_is_split() {
        let mut rng = StdRng::seed_from_u64(1);
        let content: Vec<u8> = (0..5003).map(|_| rng.random()).collect();
        let expected = sha256(&content);
        let cache = HashCache::for_readers(2);

        let before = bytes_hashed_by_this_thread();
        for part_len in 1..100 {
            let mut hasher = Sha256::new();
            cache.clone().update(&mut hasher, &Vec::from_iter(content.chunks(part_len)));
            assert_eq!(hasher.digest(), expected);
        }
        assert_eq!(bytes_hashed_by_this_thread() - before, 5003);
    }

    #[test]
    fn any_other_byte_or_length_has_its_own_digest() {
        let cache = HashCache::for_readers(2);
        for len in MIN_LEN..MIN_LEN + 20 {
            for changed in 0..=len {
                let content: Vec<_> = (0..len).map(|at| u8::from(at == changed)).collect();
                assert_eq!(cache.digest(&content), sha256(&content), "{changed} of {len}");
            }
        }
        assert_eq!(cache.0.unwrap().results.lock().by_key.len(), CAPACITY);
    }

    #[test]
    fn result_depends_on_the_hash_before_it() {
        let cache = HashCache::for_readers(2);
        let block = [7; MIN_LEN];
        cache.digest(&block);

        let mut hasher = Sha256::resumable();
        cache.update(&mut hasher, &[&block]);
        cache.update(&mut hasher, &[&block]);
        assert_eq!(hasher.digest(), sha256(&[7; 2 * MIN_LEN]));
        assert!(hasher.state().is_some());
    }
}
