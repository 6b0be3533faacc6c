//! SHA-256 with a state that can be stored: the buffering and the padding of FIPS 180-4.

use crate::compress::{self, BLOCK_LEN, Block, Compress};

/// FIPS 180-4, section 5.3.3.
const INITIAL_WORDS: [u32; 8] = [
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
];

/// The chaining value after a block of 64 bytes, as eight little-endian words. Journals store it.
///
/// Hashing can continue from this value and the number of bytes before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashState(pub [u8; HashState::LEN]);

impl HashState {
    /// Length in bytes.
    pub const LEN: usize = 32;
}

#[derive(Clone)]
pub(crate) struct ResumableHasher {
    compress: Compress,
    words: [u32; 8],
    len: u64,
    /// Begins with the bytes after the last whole block.
    buffer: Block,
}

impl ResumableHasher {
    pub(crate) fn new() -> Self {
        Self { compress: compress::fastest(), words: INITIAL_WORDS, len: 0, buffer: [0; BLOCK_LEN] }
    }

    pub(crate) fn resume(state: HashState, len: u64) -> Option<Self> {
        let (stored, _) = state.0.as_chunks();
        let words = std::array::from_fn(|n| u32::from_le_bytes(stored[n]));
        let hasher = Self { words, len, ..Self::new() };
        (hasher.buffered() == 0).then_some(hasher)
    }

    pub(crate) fn state(&self) -> Option<HashState> {
        (self.buffered() == 0).then(|| HashState(self.encode(u32::to_le_bytes)))
    }

    pub(crate) fn update(&mut self, mut bytes: &[u8]) {
        let buffered = self.buffered();
        self.len = self.len.wrapping_add(bytes.len() as u64);

        if buffered > 0 {
            let free = &mut self.buffer[buffered..];
            let Some((first, rest)) = bytes.split_at_checked(free.len()) else {
                free[..bytes.len()].copy_from_slice(bytes);
                return;
            };
            free.copy_from_slice(first);
            (self.compress)(&mut self.words, &[self.buffer]);
            bytes = rest;
        }

        let (blocks, rest) = bytes.as_chunks();
        (self.compress)(&mut self.words, blocks);
        self.buffer[..rest.len()].copy_from_slice(rest);
    }

    pub(crate) fn finish(mut self) -> [u8; 32] {
        let bits = self.len.wrapping_mul(8).to_be_bytes();
        self.update(&[0x80]);
        let used = self.buffered() + bits.len();
        let zeros = used.next_multiple_of(BLOCK_LEN) - used;
        self.update(&[0; BLOCK_LEN][..zeros]);
        self.update(&bits);
        self.encode(u32::to_be_bytes)
    }

    fn buffered(&self) -> usize {
        (self.len % BLOCK_LEN as u64) as usize
    }

    fn encode(&self, encode_word: fn(u32) -> [u8; 4]) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(self.words.map(encode_word).as_flattened());
        bytes
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::hasher::sha256;

    /// Returns random bytes with a run of zeros, which has code of its own.
    fn message(rng: &mut StdRng, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        rng.fill(&mut bytes[..]);
        let start = rng.random_range(0..=len);
        let end = rng.random_range(start..=len);
        bytes[start..end].fill(0);
        bytes
    }

    #[test]
    fn every_compression_function_agrees_with_ring() {
        let mut rng = StdRng::seed_from_u64(1);
        for (name, compress) in compress::ALL {
            for round in 0..1000 {
                let len = if round < 200 { round } else { rng.random_range(0..20_000) };
                let message = message(&mut rng, len);

                let mut hasher = ResumableHasher { compress, ..ResumableHasher::new() };
                let mut hashed = 0;
                while hashed < len {
                    let end = rng.random_range(hashed..=len);
                    hasher.update(&message[hashed..end]);
                    hashed = end;
                }
                assert_eq!(hasher.finish(), sha256(&message), "{name}, round {round}");
            }
        }
    }

    /// Released versions have stored the state of the crate sha2. The length exceeds 32 bits.
    #[test]
    fn state_is_that_of_released_journals() {
        use sha2::Digest;
        use sha2::digest::common::hazmat::SerializableState;

        let message = message(&mut StdRng::seed_from_u64(2), 6400);
        let mut released = sha2::Sha256::new_with_prefix(&message).serialize();
        let mut hasher = ResumableHasher::new();
        hasher.update(&message);
        let state = hasher.state().unwrap();
        assert_eq!(state.0, released[..32]);

        let len = 100_u64 << 30;
        released[32..40].copy_from_slice(&(len / 64).to_le_bytes());
        let expected = sha2::Sha256::deserialize(&released).unwrap().chain_update(b"end");
        let mut resumed = ResumableHasher::resume(state, len).unwrap();
        resumed.update(b"end");
        assert_eq!(resumed.state(), None, "in the middle of a block");
        assert_eq!(resumed.finish(), expected.finalize()[..]);
        assert!(ResumableHasher::resume(state, len + 1).is_none());
    }
}
