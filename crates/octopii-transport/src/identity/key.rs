//! Keys of nodes, and the certificates that an authority issues for them.

use std::fmt;

use rcgen::{KeyPair, PKCS_ED25519, PublicKeyData as _, SigningKey as _};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;

use super::names::named_cluster;
use super::pem::{private_key, public_key_of};
use super::{CertificateHash, IdentityError, PeerIdentity, peer_identity, sha256};

/// Private key of a node that does not have the certificate for it yet. The key never leaves the
/// node.
pub struct NodeKey(pub(super) KeyPair);

/// An issued certificate, with the list of authorities that its holder must trust.
///
/// The issuing authority signs both together. A node that forwards them can therefore neither add
/// an authority nor remove one. Not secret: the certificate is useless without the private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// Signature of the certificate and `roots`, made by the first of `roots`.
    pub(super) endorsement: [u8; 64],
    pub(super) certificate: CertificateDer<'static>,
    /// The first one issued the certificate.
    pub(super) roots: Vec<CertificateDer<'static>>,
}

/// Maximum number of authorities that a node trusts at once.
pub(super) const MAX_ROOTS: usize = 4;

pub(super) struct PublicKey(pub(super) [u8; 32]);

/// Maximum length of a certificate in bytes. Certificates of a cluster authority have about 400.
const MAX_CERTIFICATE: usize = 4096;

impl NodeKey {
    /// Generates an Ed25519 key.
    pub fn generate() -> Result<Self, IdentityError> {
        Ok(Self(new_key()?))
    }

    /// Encodes the key as PEM. Secret: store it with mode 0600.
    ///
    /// With a stored key, a node can repeat a [`join()`](crate::join()) after a crash.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Decodes the output of [`to_pem`](Self::to_pem).
    pub fn from_pem(text: &str) -> Result<Self, IdentityError> {
        let key = KeyPair::try_from(&private_key(text)?)
            .map_err(|e| IdentityError::Unusable(e.to_string()))?;
        if key.is_compatible(&PKCS_ED25519) {
            Ok(Self(key))
        } else {
            Err(IdentityError::Unusable("its key is not an Ed25519 key".to_owned()))
        }
    }

    /// Returns the public key.
    pub fn public(&self) -> [u8; 32] {
        self.0.der_bytes().try_into().expect("an Ed25519 public key has 32 bytes")
    }

    /// Signs `message`. The signature proves that this node holds the private key.
    pub fn sign(&self, message: &[u8]) -> Result<[u8; 64], IdentityError> {
        let signature = self.0.sign(message).map_err(signing)?;
        signature
            .first_chunk()
            .copied()
            .ok_or_else(|| IdentityError::Signing("no Ed25519 key".to_owned()))
    }

    /// Signs a request to certify this key for the existing node `peer`.
    /// [`ClusterAuthority::renew`](crate::ClusterAuthority::renew) verifies the signature.
    #[doc(hidden)]
    pub fn renewal_proof(&self, peer: &PeerIdentity) -> Result<[u8; 64], IdentityError> {
        self.sign(&renewal(peer, &self.public()))
    }
}

impl IssuedCertificate {
    /// Returns the hash of the certificate, for example to
    /// [revoke](crate::RevocationSubject::Certificate) it.
    pub fn hash(&self) -> CertificateHash {
        CertificateHash::of(&self.certificate)
    }

    /// Verifies the signatures of the issuing authority and returns the identity in the
    /// certificate. `is_trusted` decides about the authority.
    pub(super) fn verify(
        &self,
        is_trusted: impl Fn(&CertificateDer<'_>) -> bool,
    ) -> Result<PeerIdentity, IdentityError> {
        let issuer = self
            .roots
            .first()
            .filter(|root| is_trusted(root))
            .ok_or(IdentityError::UntrustedIssuer)?;
        verify_issued(&self.certificate, issuer)?;

        let signed = endorsed(&self.certificate, &self.roots);
        let is_endorsed = verify(&public_key_of(issuer)?, &signed, &self.endorsement);
        if !is_endorsed {
            return Err(IdentityError::UntrustedIssuer);
        }

        let peer = peer_identity(&self.certificate)?;
        for root in &self.roots {
            if named_cluster(root)? != peer.cluster {
                return Err(IdentityError::Unusable(
                    "the authority belongs to another cluster".to_owned(),
                ));
            }
        }
        Ok(peer)
    }

    /// Encodes the signature (64 bytes) and then each certificate, after its length (two bytes,
    /// little-endian).
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.endorsement.to_vec();
        for der in std::iter::once(&self.certificate).chain(&self.roots) {
            let len = u16::try_from(der.len()).expect("issued certificates have about 400 bytes");
            bytes.extend_from_slice(&len.to_le_bytes());
            bytes.extend_from_slice(der);
        }
        bytes
    }

    /// Decodes the output of [`IssuedCertificate::to_bytes`]: one certificate, and one to four
    /// authorities. Does not verify the signatures.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, IdentityError> {
        const DAMAGED: IdentityError = IdentityError::Malformed { input: "an issued certificate" };
        let (endorsement, mut bytes) = bytes.split_first_chunk().ok_or(DAMAGED)?;
        let mut found = Vec::new();
        while let Some((len, rest)) = bytes.split_first_chunk() {
            let len = usize::from(u16::from_le_bytes(*len));
            if len > MAX_CERTIFICATE || found.len() > MAX_ROOTS {
                return Err(DAMAGED);
            }
            let (der, rest) = rest.split_at_checked(len).ok_or(DAMAGED)?;
            found.push(CertificateDer::from(der.to_vec()));
            bytes = rest;
        }
        if found.len() < 2 || !bytes.is_empty() {
            return Err(DAMAGED);
        }
        let certificate = found.remove(0);
        Ok(Self { endorsement: *endorsement, certificate, roots: found })
    }
}

/// Returns the statement that a new key signs to request a certificate. It includes the requesting
/// node, so no other node can use the signature.
pub(super) fn renewal(peer: &PeerIdentity, public_key: &[u8; 32]) -> Vec<u8> {
    let head = b"octopii renew 1".as_slice();
    let cluster = peer.cluster.to_bytes();
    let node = peer.node_id.to_le_bytes();
    [head, &cluster, &node, &[peer.role.byte()], public_key].concat()
}

/// Returns the statement that an authority signs beside a certificate: the hashes of the
/// certificate and of the authorities to trust. The signature is valid for this certificate only,
/// so an old list cannot be combined with a new certificate.
pub(super) fn endorsed(certificate: &CertificateDer<'_>, roots: &[CertificateDer<'_>]) -> Vec<u8> {
    let mut statement = b"octopii certified 1".to_vec();
    for der in std::iter::once(certificate).chain(roots) {
        statement.extend_from_slice(&sha256(der));
    }
    statement
}

/// Checks that `authority` itself issued `certificate`, and that the certificate is valid now.
fn verify_issued(
    certificate: &CertificateDer<'_>,
    authority: &CertificateDer<'_>,
) -> Result<(), IdentityError> {
    let mut roots = RootCertStore::empty();
    let added = roots.add(authority.clone().into_owned());
    let verified = added.and_then(|()| {
        let algorithms = ring_provider().signature_verification_algorithms;
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &roots,
            &[],
            UnixTime::now(),
            algorithms.all,
        )
    });
    verified.map_err(|_| IdentityError::UntrustedIssuer)
}

/// Returns whether `signature` is a valid signature of `message` by `key`.
pub(crate) fn verify(key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    ring::signature::UnparsedPublicKey::new(&ring::signature::ED25519, key)
        .verify(message, signature)
        .is_ok()
}

pub(super) fn new_key() -> Result<KeyPair, IdentityError> {
    KeyPair::generate_for(&PKCS_ED25519).map_err(signing)
}

pub(super) fn signing(e: rcgen::Error) -> IdentityError {
    IdentityError::Signing(e.to_string())
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeKey").finish_non_exhaustive()
    }
}

/// Returns the algorithms of ring, in the form of rustls.
#[allow(
    deprecated,
    reason = "newer versions of rustls prefer aws-lc; ARCHITECTURE.md says why we use ring"
)]
pub(super) fn ring_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterAuthority, PeerRole};

    #[test]
    fn issued_certificate_round_trip() {
        let authority = ClusterAuthority::generate().unwrap().successor().unwrap();
        let key = NodeKey::generate().unwrap();
        let certified = authority.certify(5, PeerRole::Operator, &key.public()).unwrap();
        let bytes = certified.to_bytes();
        assert_eq!(IssuedCertificate::from_bytes(&bytes).unwrap(), certified);
        for cut in 0..bytes.len() {
            if let Ok(short) = IssuedCertificate::from_bytes(&bytes[..cut]) {
                assert_eq!(
                    short.roots.len(),
                    1,
                    "cut at {cut}, which is not the end of a certificate"
                );
            }
        }
        assert!(IssuedCertificate::from_bytes(&[&bytes[..], &[0]].concat()).is_err());
        let identity = key.into_identity(certified, &authority.hash()).unwrap();
        assert_eq!((identity.node_id(), identity.role()), (5, PeerRole::Operator));
    }

    #[test]
    fn node_key_pem_round_trip() {
        let key = NodeKey::generate().unwrap();
        let text = key.to_pem();
        assert_eq!(NodeKey::from_pem(&text).unwrap().public(), key.public());
        assert_eq!(
            NodeKey::from_pem(&format!("# a line before it\n{text}")).unwrap().public(),
            key.public()
        );
        let other_kind =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
        for wrong in
            ["", "text", &text[..text.len() / 2], &text.replace("PRIVATE", "PUBLIC"), &other_kind]
        {
            assert!(NodeKey::from_pem(wrong).is_err(), "{wrong}");
        }
    }

    /// A node that repeats its request after a lost response gets the same certificate again.
    /// Otherwise, there would be two certificates to revoke.
    #[test]
    fn certificates_are_deterministic() {
        let (authority, key) =
            (ClusterAuthority::generate().unwrap(), NodeKey::generate().unwrap());
        let certify = || authority.certify(5, PeerRole::Member, &key.public()).unwrap();
        assert_eq!(certify(), certify());
    }

    #[test]
    fn a_certificate_for_another_key_is_refused() {
        let ours = ClusterAuthority::generate().unwrap();
        let for_another =
            ours.certify(1, PeerRole::Member, &NodeKey::generate().unwrap().public()).unwrap();
        assert!(NodeKey::generate().unwrap().into_identity(for_another, &ours.hash()).is_err());
    }

    /// An attacker forwards certificates, and has an authority with the id of the real cluster.
    #[test]
    fn only_signed_lists_of_authorities_are_accepted() {
        let ours = ClusterAuthority::generate().unwrap();
        let forged = ours.successor().unwrap().without_predecessors();
        let current = ours.issue(1).unwrap();
        let key = || NodeKey(KeyPair::try_from(current.key_bytes()).unwrap());
        let by = |authority: &ClusterAuthority, node, role| {
            authority.certify(node, role, &key().public()).unwrap()
        };
        let honest = by(&ours, 1, PeerRole::Member);
        let lie = |change: &dyn Fn(&mut IssuedCertificate)| {
            let mut lie = honest.clone();
            change(&mut lie);
            lie
        };
        let foreign = by(&forged, 1, PeerRole::Member);
        let announced =
            ClusterAuthority::from_pem(&ours.to_pem()).unwrap().with_successor(&forged).unwrap();
        let earlier =
            announced.certify(1, PeerRole::Member, &NodeKey::generate().unwrap().public()).unwrap();
        let lies = [
            foreign.clone(),
            // Certificate of one authority and root of the other, in both orders.
            lie(&|c| c.roots.insert(0, forged.roots()[0].clone())),
            lie(&|c| c.roots.extend(forged.roots())),
            IssuedCertificate { roots: [ours.roots(), forged.roots()].concat(), ..foreign.clone() },
            IssuedCertificate { roots: [forged.roots(), ours.roots()].concat(), ..foreign.clone() },
            IssuedCertificate { certificate: foreign.certificate.clone(), ..honest.clone() },
            // A list of authorities with a valid signature, but for another certificate.
            IssuedCertificate {
                roots: earlier.roots.clone(),
                endorsement: earlier.endorsement,
                ..honest.clone()
            },
            lie(&|c| c.endorsement[0] ^= 1),
        ];
        for (i, lie) in lies.into_iter().enumerate() {
            for told in [
                current.renewed(key(), lie.clone()).unwrap_err(),
                key().into_identity(lie, &ours.hash()).unwrap_err(),
            ] {
                assert_eq!(told, IdentityError::UntrustedIssuer, "lie {i}");
            }
        }
        // Genuine certificates for another node and for another role.
        let another = current.renewed(key(), by(&ours, 2, PeerRole::Member));
        assert!(matches!(another, Err(IdentityError::AnotherNode { found: 2, expected: 1 })));
        let role = current.renewed(key(), by(&ours, 1, PeerRole::Operator));
        assert!(matches!(role, Err(IdentityError::AnotherRole { .. })));
        current.renewed(key(), honest).unwrap();

        // A change of authorities. In each step, the issuer is an authority that the previous step
        // made trusted.
        let next = ours.successor().unwrap();
        assert!(
            current.renewed(key(), by(&next, 1, PeerRole::Member)).is_err(),
            "the identity does not trust the new authority yet"
        );
        let announcing =
            ClusterAuthority::from_pem(&ours.to_pem()).unwrap().with_successor(&next).unwrap();
        let first = current.renewed(key(), by(&announcing, 1, PeerRole::Member)).unwrap();
        let second = first.renewed(key(), by(&next, 1, PeerRole::Member)).unwrap();
        let alone = next.without_predecessors();
        let third = second.renewed(key(), by(&alone, 1, PeerRole::Member)).unwrap();
        assert_eq!(third.roots(), alone.roots());
        assert!(third.renewed(key(), by(&ours, 1, PeerRole::Member)).is_err());
    }

    #[test]
    fn a_renewal_proof_is_bound_to_node_and_key() {
        let (ours, key) = (ClusterAuthority::generate().unwrap(), NodeKey::generate().unwrap());
        let peer = ours.issue(1).unwrap().peer();
        let proof = key.renewal_proof(&peer).unwrap();
        let renewed = ours.renew(&peer, &key.public(), &proof).unwrap();
        assert_eq!(public_key_of(&renewed.certificate).unwrap(), key.public());
        let refused = |peer: &PeerIdentity, key: &[u8; 32], proof: &[u8]| {
            assert_eq!(ours.renew(peer, key, proof).unwrap_err(), IdentityError::NotProven);
        };
        // The proof is not valid for another node, another role or another cluster.
        refused(&PeerIdentity { node_id: 2, ..peer }, &key.public(), &proof);
        refused(&PeerIdentity { role: PeerRole::Operator, ..peer }, &key.public(), &proof);
        refused(
            &ClusterAuthority::generate().unwrap().issue(1).unwrap().peer(),
            &key.public(),
            &proof,
        );
        // The proof is not valid for another key.
        refused(&peer, &NodeKey::generate().unwrap().public(), &proof);
        refused(&peer, &key.public(), &NodeKey::generate().unwrap().renewal_proof(&peer).unwrap());
        refused(&peer, &key.public(), &proof[1..]);
        refused(&peer, &key.public(), &[]);
    }
}
