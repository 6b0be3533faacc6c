//! The certificate that keeps a connection open, and the proof with which a peer replaces it.
//!
//! TLS checks a certificate once. A connection can outlive the certificate, and the trust in its
//! authority.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::certificate::MAX_CHAIN;
use super::check::{validity_of, verify_chain};
use super::names::rights;
use super::tls::provider;
use super::{CertificateHash, Identity, IdentityError, PeerIdentity, Rights};

/// Why a connection must end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CertificateRejection {
    #[error("the certificate has expired")]
    Expired,
    #[error("the authority of the certificate is no longer trusted")]
    Untrusted,
}

/// The side of a handshake. It selects the usage that a certificate needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandshakeSide {
    Dialling = 1,
    Accepting = 2,
}

/// A value that only the two ends of one connection know.
pub(crate) type ChannelBinding = [u8; 32];

/// The latest certificate that a peer has shown on a connection.
#[derive(Debug)]
pub(crate) struct PeerCertificate {
    /// Never empty.
    chain: Vec<CertificateDer<'static>>,
    hash: CertificateHash,
    peer: PeerIdentity,
    rights: Rights,
    side: HandshakeSide,
    /// The identity of this node whose authorities have accepted the chain.
    accepted_by: Arc<Identity>,
    /// The last second before the next certificate of the chain ends, counted from 1970.
    valid_until: u64,
}

impl PeerCertificate {
    /// Reads a chain that the authorities of `own` have accepted for the peer on `side`.
    pub(crate) fn new(
        chain: Vec<CertificateDer<'static>>,
        side: HandshakeSide,
        own: Arc<Identity>,
    ) -> Result<Self, IdentityError> {
        let first = chain.first().ok_or(IdentityError::InvalidNodeName)?;
        Ok(Self {
            hash: CertificateHash::of(first),
            peer: own.identify(first)?,
            rights: rights(first)?,
            valid_until: next_end(&chain),
            chain,
            side,
            accepted_by: own,
        })
    }

    pub(crate) fn hash(&self) -> CertificateHash {
        self.hash
    }

    pub(crate) fn generation(&self) -> u64 {
        super::generation::of(&self.chain[0])
    }

    pub(crate) fn peer(&self) -> PeerIdentity {
        self.peer
    }

    pub(crate) fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Returns whether [`verify`](Self::verify) can have another result than the last time. Cheap.
    pub(crate) fn is_due(&self, own: &Arc<Identity>) -> bool {
        !Arc::ptr_eq(&self.accepted_by, own) || self.has_ended()
    }

    /// Checks the certificate as a handshake with `own` would check it now.
    pub(crate) fn verify(&mut self, own: &Arc<Identity>) -> Result<(), CertificateRejection> {
        let usage = match self.side {
            HandshakeSide::Dialling => KeyUsage::client_auth(),
            HandshakeSide::Accepting => KeyUsage::server_auth(),
        };
        let roots = own.root_store().map_err(|_| CertificateRejection::Untrusted)?;
        let is_trusted = verify_chain(&self.chain, &roots, usage).is_ok()
            && own.identify(&self.chain[0]) == Ok(self.peer);
        if !is_trusted || self.rights.has_expired() {
            return Err(if self.has_ended() {
                CertificateRejection::Expired
            } else {
                CertificateRejection::Untrusted
            });
        }

        self.accepted_by = Arc::clone(own);
        self.valid_until = next_end(&self.chain);
        Ok(())
    }

    /// Returns the certificate in a [`proof`], if it can take the place of this one.
    ///
    /// The handlers of a connection keep its node id, role and rights, so only the end can differ.
    pub(crate) fn successor(
        &self,
        proof: &[u8],
        binding: &ChannelBinding,
        own: &Arc<Identity>,
    ) -> Option<Self> {
        let parts = split(proof)?;
        let (signature, chain) = parts.split_first()?;
        let chain = chain.iter().map(|der| CertificateDer::from(der.to_vec())).collect();
        let mut next = Self::new(chain, self.side, Arc::clone(own)).ok()?;
        next.verify(own).ok()?;

        let is_same_holder =
            next.peer == self.peer && next.rights.without_end() == self.rights.without_end();
        let is_signed = next.has_signed(&statement(self.side, binding), signature);
        (is_same_holder && is_signed).then_some(next)
    }

    fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let Ok(certificate) = EndEntityCert::try_from(&self.chain[0]) else { return false };
        let algorithms = provider().signature_verification_algorithms.all;
        algorithms
            .iter()
            .any(|algorithm| certificate.verify_signature(*algorithm, message, signature).is_ok())
    }

    fn has_ended(&self) -> bool {
        UnixTime::now().as_secs() > self.valid_until || self.rights.has_expired()
    }
}

/// Returns the proof that the `side` of the connection with `binding` has the key of `identity`.
///
/// It consists of a signature and the chain. Each part begins with its length in two bytes.
pub(crate) fn proof(
    identity: &Identity,
    side: HandshakeSide,
    binding: &ChannelBinding,
) -> Result<Vec<u8>, IdentityError> {
    let failed = |reason: &dyn std::fmt::Display| IdentityError::Unusable(reason.to_string());
    let provider = provider();
    let key = provider.key_provider.load_private_key(identity.key()).map_err(|e| failed(&e))?;
    let signer = key.choose_scheme(&provider.signature_verification_algorithms.supported_schemes());
    let signer = signer.ok_or_else(|| failed(&"TLS 1.3 does not support the type of its key"))?;
    let signature = signer.sign(&statement(side, binding)).map_err(|e| failed(&e))?;

    let chain = identity.chain();
    let mut proof = Vec::new();
    for part in std::iter::once(&signature[..]).chain(chain.iter().map(|der| &der[..])) {
        let len = u16::try_from(part.len()).map_err(|_| failed(&"a certificate exceeds 64 KiB"))?;
        proof.extend(len.to_le_bytes());
        proof.extend(part);
    }
    Ok(proof)
}

fn statement(side: HandshakeSide, binding: &ChannelBinding) -> Vec<u8> {
    [b"octopii continue 1".as_slice(), &[side as u8], binding].concat()
}

fn split(mut proof: &[u8]) -> Option<Vec<&[u8]>> {
    let mut parts = Vec::new();
    while !proof.is_empty() && parts.len() <= MAX_CHAIN {
        let (len, rest) = proof.split_first_chunk()?;
        let (part, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        parts.push(part);
        proof = rest;
    }
    proof.is_empty().then_some(parts)
}

/// Returns the first end in the chain. An intermediate certificate that has ended before was not
/// needed.
fn next_end(chain: &[CertificateDer<'_>]) -> u64 {
    let now = UnixTime::now().as_secs();
    let mut ends = chain.iter().map(|certificate| *validity_of(certificate).end());
    let own = ends.next().unwrap_or(now);
    ends.filter(|end| *end >= now).fold(own, u64::min)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterAuthority, PeerRole};

    #[test]
    fn only_the_same_holder_continues_a_connection() {
        let authority = ClusterAuthority::generate().unwrap();
        let own = Arc::new(authority.issue(1).unwrap());
        let end = UnixTime::now().as_secs() + 3600;
        let client = |id, prefix: &str, end| {
            authority
                .issue_with(id, PeerRole::Client, &Rights::default().with_prefix(prefix).until(end))
                .unwrap()
        };
        let first = client(7, "a/", end);
        let current =
            PeerCertificate::new(first.chain(), HandshakeSide::Dialling, Arc::clone(&own)).unwrap();
        let next = |proof: &[u8]| current.successor(proof, &[1; 32], &own).map(|next| next.hash);
        let proof_of =
            |identity: &Identity| proof(identity, HandshakeSide::Dialling, &[1; 32]).unwrap();

        let renewed = client(7, "a/", end + 1);
        let valid = proof_of(&renewed);
        assert_eq!(next(&valid), Some(renewed.hash()));
        assert!((0..valid.len()).all(|len| next(&valid[..len]).is_none()));
        assert_eq!(
            next(&proof(&renewed, HandshakeSide::Dialling, &[2; 32]).unwrap()),
            None,
            "another connection"
        );
        assert_eq!(
            next(&proof(&renewed, HandshakeSide::Accepting, &[1; 32]).unwrap()),
            None,
            "the other side"
        );
        assert_eq!(next(&proof_of(&client(8, "a/", end))), None, "another node");
        assert_eq!(next(&proof_of(&client(7, "b/", end))), None, "other rights");
        let untrusted =
            authority.successor().unwrap().issue_with(7, PeerRole::Client, first.rights());
        assert_eq!(next(&proof_of(&untrusted.unwrap())), None, "another authority");
    }
}
