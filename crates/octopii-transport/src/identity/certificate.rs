//! The identity of a node: private key, certificate and trusted authorities.

use std::fmt;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::key::MAX_ROOTS;
use super::names::{named_cluster, rights};
use super::pem::{certificates, normalize, pem, private_key, public_key_of};
use super::{
    CertificateHash, ClusterId, IdentityError, IssuedCertificate, NameRules, NodeId, NodeKey,
    PeerIdentity, PeerRole, Rights, peer_identity,
};

/// Private key and certificate of a node, with the certificates of the authorities that it trusts.
#[derive(Clone)]
pub struct Identity {
    peer: PeerIdentity,
    rights: Rights,
    chain: Vec<CertificateDer<'static>>,
    /// The first one issued the certificate, unless the identity is external.
    roots: Vec<CertificateDer<'static>>,
    key: Arc<PrivateKeyDer<'static>>,
    /// Set only for external identities.
    rules: Option<Arc<NameRules>>,
}

/// Maximum number of authorities in an external identity. Bundles contain a few.
const MAX_EXTERNAL_ROOTS: usize = 64;
/// Maximum number of certificates in the chain of an external identity.
pub(super) const MAX_CHAIN: usize = 8;

impl Identity {
    pub(super) fn assemble(
        peer: PeerIdentity,
        chain: Vec<CertificateDer<'static>>,
        roots: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, IdentityError> {
        if roots.is_empty() || roots.len() > MAX_ROOTS {
            return Err(IdentityError::Unusable(format!(
                "it contains {} authorities",
                roots.len()
            )));
        }
        Ok(Self { peer, rights: rights(&chain[0])?, chain, roots, key: Arc::new(key), rules: None })
    }

    /// Creates an identity from a certificate of an external authority. All arguments are PEM.
    ///
    /// - `chain` contains the node's certificate, followed by its intermediate certificates.
    /// - `key` is the private key, of any type that TLS 1.3 supports.
    /// - `roots` contains the authorities to trust.
    ///
    /// All nodes of a cluster need the same `roots` and `rules`. [`check`](Self::check) verifies
    /// the certificate. [`Endpoint::set_identity`](crate::Endpoint::set_identity) installs a
    /// renewed certificate. Octopii cannot revoke external certificates, so use short-lived ones.
    pub fn external(
        chain: &str,
        key: &str,
        roots: &str,
        rules: NameRules,
    ) -> Result<Self, IdentityError> {
        let chain = certificates(chain)?;
        let roots = certificates(roots)?;
        if chain.is_empty() || chain.len() > MAX_CHAIN {
            return Err(IdentityError::Malformed { input: "the node's certificate" });
        }
        if roots.is_empty() || roots.len() > MAX_EXTERNAL_ROOTS {
            return Err(IdentityError::Malformed { input: "the authorities' certificates" });
        }
        let key = PrivateKeyDer::from_pem_slice(normalize(key).as_bytes())
            .map_err(|_| IdentityError::Malformed { input: "the private key" })?;
        let peer = rules.identify(&chain[0])?;
        let rights = rights(&chain[0])?;
        Ok(Self { peer, rights, chain, roots, key: Arc::new(key), rules: Some(Arc::new(rules)) })
    }

    /// Reads the identity from the certificate of a peer. The caller must have verified its chain.
    /// Fails if the certificate does not name a node of this cluster.
    pub(crate) fn identify(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Result<PeerIdentity, IdentityError> {
        let peer = match &self.rules {
            Some(rules) => rules.identify(certificate)?,
            None => peer_identity(certificate)?,
        };
        if peer.cluster == self.peer.cluster {
            Ok(peer)
        } else {
            Err(IdentityError::InvalidNodeName)
        }
    }

    /// Returns whether [`NameRules`] read the node ids from the certificates.
    pub(crate) fn is_external(&self) -> bool {
        self.rules.is_some()
    }

    /// Returns the node id from the certificate.
    pub fn node_id(&self) -> NodeId {
        self.peer.node_id
    }

    /// Returns the cluster id from the certificate.
    pub fn cluster(&self) -> ClusterId {
        self.peer.cluster
    }

    /// Returns node id, cluster and role from the certificate.
    pub fn peer(&self) -> PeerIdentity {
        self.peer
    }

    /// Returns the role from the certificate.
    pub fn role(&self) -> PeerRole {
        self.peer.role
    }

    /// Returns the permissions from the certificate.
    pub fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Returns the hash of the certificate, for example to
    /// [revoke](crate::RevocationSubject::Certificate) it.
    pub fn hash(&self) -> CertificateHash {
        CertificateHash::of(&self.chain[0])
    }

    /// Returns the time of issue in microseconds since 1970, or 0 if the certificate has none.
    #[doc(hidden)]
    pub fn generation(&self) -> u64 {
        super::generation::of(&self.chain[0])
    }

    /// Returns the hash of the issuing authority's certificate. Join tokens contain it.
    pub fn authority_hash(&self) -> CertificateHash {
        CertificateHash::of(&self.roots[0])
    }

    /// Returns the identity of the same node with a new key and certificate.
    ///
    /// An authority that this identity trusts must have signed the certificate and the list of
    /// authorities beside it. It is therefore safe to receive `certified` from any node. Node id,
    /// cluster and role must stay the same.
    pub fn renewed(
        &self,
        key: NodeKey,
        certified: IssuedCertificate,
    ) -> Result<Self, IdentityError> {
        let next = key.with(certified, |root| self.roots.iter().any(|own| own == root))?;

        if next.peer.node_id != self.peer.node_id || next.peer.cluster != self.peer.cluster {
            return Err(IdentityError::AnotherNode {
                found: next.peer.node_id,
                expected: self.peer.node_id,
            });
        }
        if next.peer.role != self.peer.role {
            return Err(IdentityError::AnotherRole {
                found: next.peer.role,
                expected: self.peer.role,
            });
        }
        Ok(next)
    }

    /// Encodes the identity as PEM: the node's certificate, the authorities' certificates and the
    /// private key. Secret: store it with mode 0600.
    ///
    /// [`from_pem`](Self::from_pem) cannot read an [`external`](Self::external) identity, because
    /// the PEM lacks the name rules.
    pub fn to_pem(&self) -> String {
        let certificates: String =
            self.chain.iter().chain(&self.roots).map(|der| pem("CERTIFICATE", der)).collect();
        certificates + &pem("PRIVATE KEY", self.key.secret_der())
    }

    /// Decodes the output of [`to_pem`](Self::to_pem).
    pub fn from_pem(text: &str) -> Result<Self, IdentityError> {
        let mut found = certificates(text)?;
        if found.len() < 2 {
            return Err(IdentityError::Malformed {
                input: "the identity (node and authority certificates)",
            });
        }
        let certificate = found.remove(0);
        let key = PrivateKeyDer::Pkcs8(private_key(text)?);
        let peer = peer_identity(&certificate)?;
        for root in &found {
            if named_cluster(root)? != peer.cluster {
                return Err(IdentityError::Unusable(
                    "the authority belongs to another cluster".to_owned(),
                ));
            }
        }
        Self::assemble(peer, vec![certificate], found, key)
    }

    /// Returns this identity with the trusted authorities of `other`. Octopii's own authorities
    /// belong to the certificate, so they must be equal already.
    pub(super) fn with_roots_of(&self, other: &Self) -> Option<Self> {
        let is_separable = self.is_external() || self.roots == other.roots;
        is_separable.then(|| Self { roots: other.roots.clone(), ..self.clone() })
    }

    pub(crate) fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    pub(crate) fn root_store(&self) -> Result<RootCertStore, IdentityError> {
        let mut roots = RootCertStore::empty();
        for root in &self.roots {
            roots.add(root.clone()).map_err(|e| IdentityError::Unusable(e.to_string()))?;
        }
        Ok(roots)
    }

    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.chain.clone()
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }

    pub(crate) fn key_bytes(&self) -> &[u8] {
        self.key.secret_der()
    }
}

impl NodeKey {
    /// Combines the key with its certificate.
    ///
    /// Fails if the certificate is for another key. Also fails unless the authority with the hash
    /// `authority` has signed the certificate and the list of authorities beside it.
    pub fn into_identity(
        self,
        certified: IssuedCertificate,
        authority: &CertificateHash,
    ) -> Result<Identity, IdentityError> {
        self.with(certified, |root| CertificateHash::of(root) == *authority)
    }

    /// Combines the key with its certificate, like [`into_identity`](Self::into_identity).
    /// `is_trusted` decides about the authority.
    pub(crate) fn with(
        self,
        certified: IssuedCertificate,
        is_trusted: impl Fn(&CertificateDer<'_>) -> bool,
    ) -> Result<Identity, IdentityError> {
        let peer = certified.verify(is_trusted)?;
        if public_key_of(&certified.certificate)? != self.public() {
            return Err(IdentityError::Unusable(
                "the certificate was issued for a different key".to_owned(),
            ));
        }
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.0.serialize_der()));
        Identity::assemble(peer, vec![certified.certificate], certified.roots, key)
    }
}

// Keeps the private key out of logs.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("peer", &self.peer).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterAuthority;

    #[test]
    fn pem_round_trip() {
        let authority = ClusterAuthority::generate().unwrap();
        let identity = authority.issue_as(7, PeerRole::Client).unwrap();
        let identity = identity.trusting(&authority.successor().unwrap()).unwrap();
        let read = Identity::from_pem(&identity.to_pem()).unwrap();
        assert_eq!((read.peer, read.roots.clone()), (identity.peer, identity.roots.clone()));
        assert_eq!(
            (read.node_id(), read.role(), read.cluster()),
            (7, PeerRole::Client, authority.cluster())
        );
        assert_eq!(read.authority_hash(), authority.hash());
        assert!(identity.trusting(&ClusterAuthority::generate().unwrap()).is_err());
    }

    #[test]
    fn debug_output_contains_no_secrets() {
        let authority = ClusterAuthority::generate().unwrap();
        let identity = authority.issue(1).unwrap();
        let shown = format!("{authority:?} {identity:?} {:?}", NodeKey::generate().unwrap());
        assert!(shown.contains("cluster") && shown.len() < 300, "{shown}");
    }

    #[test]
    fn damaged_pem_is_a_typed_error() {
        let pem = ClusterAuthority::generate().unwrap().issue(1).unwrap().to_pem();
        for cut in [0, 10, pem.len() / 3, pem.len() / 2, pem.len() - 40] {
            assert!(Identity::from_pem(&pem[..cut]).is_err(), "cut at {cut}");
        }
    }
}
