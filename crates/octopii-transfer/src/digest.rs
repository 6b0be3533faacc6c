//! SHA-256 of a chunk, and of each of its prefixes that end with a block.

use std::fmt;
use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::de::{self, Deserialize, Deserializer, Visitor};
use serde::{Serialize, Serializer};
use sha2::digest::common::hazmat::{SerializableState, SerializedState};
use sha2::{Digest as _, Sha256};

/// A SHA-256 digest. Displays as the 64 hexadecimal digits that `sha256sum` prints, and parses
/// from them.
///
/// With serde, it is that text in formats such as JSON, and 32 bytes in binary ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// Computes the digest of `data`.
    pub fn of(data: &[u8]) -> Self {
        // Without instructions for SHA-256, `ring` is faster than `sha2`.
        let mut digest = [0; 32];
        digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, data).as_ref());
        Self(digest)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({self})")
    }
}

/// Error of parsing a [`Digest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a digest has 64 hexadecimal digits, as `sha256sum` prints them")]
#[non_exhaustive]
pub struct NotADigest;

impl FromStr for Digest {
    type Err = NotADigest;

    fn from_str(text: &str) -> Result<Self, NotADigest> {
        let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).map_err(|_| NotADigest)?;
        bytes.try_into().map(Self).map_err(|_| NotADigest)
    }
}

impl Serialize for Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            Serialize::serialize(&self.0, serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_str(Hexadecimal)
        } else {
            Deserialize::deserialize(deserializer).map(Self)
        }
    }
}

struct Hexadecimal;

impl Visitor<'_> for Hexadecimal {
    type Value = Digest;

    /// The reflection of `octopii-rpc` recognizes a digest by these words.
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("64 hexadecimal digits")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Digest, E> {
        text.parse().map_err(E::custom)
    }
}

/// Running SHA-256 of a chunk.
#[derive(Debug, Clone, Default)]
pub(crate) struct PrefixHasher(Sha256);

impl PrefixHasher {
    pub(crate) fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    /// Returns the digest of the bytes so far. The cost does not depend on their number.
    pub(crate) fn prefix(&self) -> Digest {
        Digest(self.0.clone().finalize().into())
    }
}

/// Hash state: the SHA-256 chaining value after a block of 64 bytes, as eight little-endian words.
///
/// Hashing can continue from this value and the number of bytes before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HashState(pub(crate) [u8; HashState::LEN]);

impl HashState {
    pub(crate) const LEN: usize = 32;
}

/// Block size of SHA-256 in bytes. A hash state exists only between these blocks.
const GRAIN: u64 = 64;

impl PrefixHasher {
    /// Returns the hash state, or `None` if the length so far is not a multiple of 64 bytes.
    pub(crate) fn chain(&self) -> Option<HashState> {
        let state = self.0.serialize();
        let (words, rest) = state.split_first_chunk::<{ HashState::LEN }>()?;
        // The chaining value is followed by the number of blocks (8 bytes) and the number of
        // buffered bytes.
        (rest.get(8) == Some(&0)).then_some(HashState(*words))
    }

    /// Continues from the hash state after `len` bytes. Returns `None` unless `len` is a multiple
    /// of 64.
    pub(crate) fn after(chain: HashState, len: u64) -> Option<Self> {
        let mut state = SerializedState::<Sha256>::default();
        state[..HashState::LEN].copy_from_slice(&chain.0);
        state[HashState::LEN..HashState::LEN + 8].copy_from_slice(&(len / GRAIN).to_le_bytes());
        if !len.is_multiple_of(GRAIN) {
            return None;
        }
        Sha256::deserialize(&state).ok().map(Self)
    }
}

/// Checksum of a record on disk: the first 8 bytes of its SHA-256.
pub(crate) fn checksum(parts: &[&[u8]]) -> [u8; 8] {
    let mut hasher = Sha256::new();
    parts.iter().for_each(|part| hasher.update(part));
    let mut out = [0; 8];
    out.copy_from_slice(&hasher.finalize()[..8]);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_parses_from_what_it_displays() {
        let digest = Digest::of(b"chunk");
        let text = digest.to_string();
        assert_eq!(text.parse(), Ok(digest));
        assert_eq!(text.to_uppercase().parse(), Ok(digest));
        for wrong in ["", &text[2..], &format!("{text}00"), &format!("g{}", &text[1..])] {
            assert_eq!(wrong.parse::<Digest>(), Err(NotADigest), "{wrong}");
        }
    }

    #[test]
    fn prefixes_are_the_digests_of_the_prefixes() {
        let data: Vec<u8> = (0..1000u32).map(|i| (i * 7) as u8).collect();
        let mut hasher = PrefixHasher::default();
        assert_eq!(hasher.prefix(), Digest::of(b""));
        for (i, part) in data.chunks(100).enumerate() {
            hasher.update(part);
            assert_eq!(hasher.prefix(), Digest::of(&data[..(i + 1) * 100]));
        }
    }

    /// Journals contain hash states. Another release of the `sha2` crate must produce the same
    /// bytes.
    #[test]
    fn hashing_goes_on_from_a_chain() {
        let data: Vec<u8> = (0..1000u32).map(|i| (i * 7) as u8).collect();
        let mut hasher = PrefixHasher::default();
        hasher.update(&data[..640]);
        let chain = hasher.chain().unwrap();
        let mut other = PrefixHasher::after(chain, 640).unwrap();
        assert_eq!(other.prefix(), Digest::of(&data[..640]));
        other.update(&data[640..]);
        assert_eq!(other.prefix(), Digest::of(&data));
        assert_eq!(other.chain(), None, "in the middle of 64 bytes");
        assert!(PrefixHasher::after(chain, 641).is_none());
        // The initial words of FIPS 180-4, section 5.3.3.
        let initial = PrefixHasher::default().chain().unwrap();
        assert_eq!(initial.0[..8], [0x67, 0xe6, 0x09, 0x6a, 0x85, 0xae, 0x67, 0xbb]);
    }

    #[test]
    fn prints_as_sha256sum_does() {
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Digest::of(b"abc").to_string(), expected);
    }
}
