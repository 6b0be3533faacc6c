//! A running hash, with the fastest implementation that can do its job.

use std::cell::Cell;
use std::fmt;

use ring::digest::{Context, SHA256};

use crate::resumable::{HashState, ResumableHasher};

thread_local! {
    static HASHED_BYTES: Cell<u64> = const { Cell::new(0) };
}

/// Returns the SHA-256 of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hasher = Sha256::new();
    hasher.update(bytes);
    hasher.digest()
}

/// Lets a test on one thread count the passes over its content.
pub fn bytes_hashed_by_this_thread() -> u64 {
    HASHED_BYTES.get()
}

/// A running SHA-256.
#[derive(Clone)]
pub struct Sha256(Implementation);

#[derive(Clone)]
enum Implementation {
    /// ring has assembly for each processor, but keeps its state private.
    Ring(Context),
    Resumable(ResumableHasher),
}

impl Sha256 {
    /// Starts a hash that has no [`state`](Self::state).
    pub fn new() -> Self {
        Self(Implementation::Ring(Context::new(&SHA256)))
    }

    /// Starts a hash that another process can continue from its [`state`](Self::state).
    pub fn resumable() -> Self {
        Self(Implementation::Resumable(ResumableHasher::new()))
    }

    /// Continues from the `state` after `len` bytes. Returns `None` unless `len` is a multiple of
    /// 64.
    pub fn resume(state: HashState, len: u64) -> Option<Self> {
        ResumableHasher::resume(state, len).map(Implementation::Resumable).map(Self)
    }

    /// Appends `bytes` to the message.
    pub fn update(&mut self, bytes: &[u8]) {
        HASHED_BYTES.set(HASHED_BYTES.get().wrapping_add(bytes.len() as u64));
        match &mut self.0 {
            Implementation::Ring(context) => context.update(bytes),
            Implementation::Resumable(hasher) => hasher.update(bytes),
        }
    }

    /// Returns the digest of the bytes so far. The cost does not depend on their number.
    pub fn digest(&self) -> [u8; 32] {
        match self.0.clone() {
            Implementation::Ring(context) => {
                *context.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
            }
            Implementation::Resumable(hasher) => hasher.finish(),
        }
    }

    /// Returns the state, if the hash is resumable and its length is a multiple of 64 bytes.
    pub fn state(&self) -> Option<HashState> {
        match &self.0 {
            Implementation::Ring(_) => None,
            Implementation::Resumable(hasher) => hasher.state(),
        }
    }

    pub(crate) fn is_resumable(&self) -> bool {
        matches!(self.0, Implementation::Resumable(_))
    }
}

impl Default for Sha256 {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sha256").finish_non_exhaustive()
    }
}
