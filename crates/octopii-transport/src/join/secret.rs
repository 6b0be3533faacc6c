//! Secrets of join tokens and tickets.

use std::fmt;

use ring::signature::{Ed25519KeyPair, KeyPair as _};

use crate::CertificateHash;

/// Random secret of a join token or a ticket. Its holder proves it with a signature, so the secret
/// itself never leaves the machine.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct JoinSecret(pub(super) [u8; Self::LEN]);

/// Public key that is derived from the secret of a join token. The issuing node stores it instead
/// of the token. Its text form has 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TokenVerifier(pub(super) [u8; 32]);

impl JoinSecret {
    pub(super) const LEN: usize = 16;

    pub(super) fn generate() -> Self {
        Self(rand::random())
    }

    /// Returns the public key that verifies the signatures.
    pub(super) fn verifier(&self) -> TokenVerifier {
        let key = self.key();
        TokenVerifier(
            key.public_key().as_ref().try_into().expect("an Ed25519 public key has 32 bytes"),
        )
    }

    pub(super) fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.key().sign(message).as_ref().try_into().expect("an Ed25519 signature has 64 bytes")
    }

    fn key(&self) -> Ed25519KeyPair {
        let purpose = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, b"octopii join token 1");
        let seed = ring::hmac::sign(&purpose, &self.0);
        Ed25519KeyPair::from_seed_unchecked(seed.as_ref()).expect("any 32 bytes are a seed")
    }
}

impl TokenVerifier {
    /// Returns a short form for display: the first 16 hexadecimal digits.
    #[doc(hidden)]
    pub fn short(&self) -> String {
        self.to_string()[..16].to_owned()
    }
}

impl fmt::Display for TokenVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        CertificateHash(self.0).fmt(f)
    }
}

impl fmt::Debug for TokenVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}
