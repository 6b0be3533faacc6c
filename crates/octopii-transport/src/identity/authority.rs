//! The certificate authority of a cluster.

use std::fmt;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SignatureAlgorithm, SigningKey,
};
use rustls::pki_types::CertificateDer;

use super::generation;
use super::key::{MAX_ROOTS, PublicKey, endorsed, new_key, renewal, signing, verify};
use super::names::{LIMITED, RIGHTS, cluster_name, named_cluster, node_name};
use super::pem::{certificates, pem, private_key, public_key_of};
use super::{
    CertificateHash, ClusterId, Identity, IdentityError, IssuedCertificate, NodeId, NodeKey,
    PeerIdentity, PeerRole, Rights, peer_identity,
};

/// Private certificate authority of a cluster (Ed25519). Secret: its holder can admit nodes to the
/// cluster.
pub struct ClusterAuthority {
    cluster: ClusterId,
    key: KeyPair,
    certificate: CertificateDer<'static>,
    /// Other authorities of this cluster that nodes must trust too: earlier ones, or an announced
    /// successor.
    other_roots: Vec<CertificateDer<'static>>,
    ignores_clocks: bool,
}

impl ClusterAuthority {
    /// Creates a new cluster with a new authority.
    pub fn generate() -> Result<Self, IdentityError> {
        Self::fresh(ClusterId(rand::random()), Vec::new())
    }

    /// Creates a new authority for the same cluster.
    ///
    /// Nodes with its certificates also trust up to three earlier authorities, so they can change
    /// over one by one. Before the first node changes over, every node must trust the new
    /// authority: see [`with_successor`](Self::with_successor) and [`Identity::trusting`].
    pub fn successor(&self) -> Result<Self, IdentityError> {
        let mut other_roots = vec![self.certificate.clone()];
        other_roots.extend(self.other_roots.iter().take(MAX_ROOTS - 2).cloned());
        Self::fresh(self.cluster, other_roots)
    }

    /// Adds `successor` to the authorities that come with each certificate.
    ///
    /// This is the first step of a change of authorities. Nodes can use certificates of the
    /// successor once every node trusts it.
    ///
    /// Fails if `successor` belongs to another cluster, or if nodes would have to trust more than
    /// four authorities.
    pub fn with_successor(mut self, successor: &Self) -> Result<Self, IdentityError> {
        if successor.cluster != self.cluster || self.other_roots.len() + 1 >= MAX_ROOTS {
            return Err(IdentityError::NotAnAuthority);
        }
        self.other_roots.push(successor.certificate.clone());
        Ok(self)
    }

    /// Removes all other authorities from those that come with each certificate. This is the last
    /// step of a change of authorities.
    pub fn without_predecessors(mut self) -> Self {
        self.other_roots.clear();
        self
    }

    /// Makes the certificates that this value issues valid from 1970 to 9999, so that no clock can
    /// refuse them.
    ///
    /// This is for keys that are sent over a trusted channel, such as ssh, and exist only as long
    /// as their process. [`to_pem`](Self::to_pem) does not store the setting, and a
    /// [`successor`](Self::successor) does not inherit it.
    #[doc(hidden)]
    pub fn ignoring_clocks(self) -> Self {
        Self { ignores_clocks: true, ..self }
    }

    fn fresh(
        cluster: ClusterId,
        other_roots: Vec<CertificateDer<'static>>,
    ) -> Result<Self, IdentityError> {
        let key = new_key()?;
        let certificate =
            authority_params(cluster).self_signed(&key).map_err(signing)?.der().clone();
        Ok(Self { cluster, key, certificate, other_roots, ignores_clocks: false })
    }

    /// Returns the cluster of this authority.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the hash of the authority's certificate. Join tokens contain it.
    pub fn hash(&self) -> CertificateHash {
        CertificateHash::of(&self.certificate)
    }

    /// Generates a key and issues a certificate with the role `member` for it.
    pub fn issue(&self, node_id: NodeId) -> Result<Identity, IdentityError> {
        self.issue_as(node_id, PeerRole::Member)
    }

    /// Generates a key and issues a certificate for it.
    pub fn issue_as(&self, node_id: NodeId, role: PeerRole) -> Result<Identity, IdentityError> {
        self.issue_with(node_id, role, &Rights::default())
    }

    /// Like [`issue_as`](Self::issue_as), with permissions. Only the role `client` can be
    /// restricted.
    pub fn issue_with(
        &self,
        node_id: NodeId,
        role: PeerRole,
        rights: &Rights,
    ) -> Result<Identity, IdentityError> {
        let key = NodeKey::generate()?;
        let certified =
            self.certify_at(node_id, role, rights, &key.public(), generation::current())?;
        key.into_identity(certified, &self.hash())
    }

    /// Issues a certificate for a public key. The private key stays on the node.
    ///
    /// The same arguments give the same certificate. It therefore has no time of issue, and is not
    /// valid for an id whose key has been rotated: use [`issue`](Self::issue) for such an id.
    pub fn certify(
        &self,
        node_id: NodeId,
        role: PeerRole,
        public_key: &[u8; 32],
    ) -> Result<IssuedCertificate, IdentityError> {
        self.certify_with(node_id, role, &Rights::default(), public_key)
    }

    /// Like [`certify`](Self::certify), with permissions as for [`issue_with`](Self::issue_with).
    pub fn certify_with(
        &self,
        node_id: NodeId,
        role: PeerRole,
        rights: &Rights,
        public_key: &[u8; 32],
    ) -> Result<IssuedCertificate, IdentityError> {
        self.certify_at(node_id, role, rights, public_key, 0)
    }

    /// Like [`certify_with`](Self::certify_with), with the time of issue in microseconds since
    /// 1970.
    #[doc(hidden)]
    pub fn certify_at(
        &self,
        node_id: NodeId,
        role: PeerRole,
        rights: &Rights,
        public_key: &[u8; 32],
        issued: u64,
    ) -> Result<IssuedCertificate, IdentityError> {
        let issuer = Issuer::new(authority_params(self.cluster), &self.key);
        let role_name = if rights.is_limited() { LIMITED } else { role.name() };
        let name = node_name(node_id, role_name, self.cluster);

        let mut params =
            CertificateParams::new([cluster_name(self.cluster), name.clone()]).map_err(signing)?;
        params.distinguished_name.push(DnType::CommonName, format!("node-{node_id}"));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.serial_number = Some(generation::serial(issued, public_key));
        set_validity(&mut params);
        if self.ignores_clocks {
            params.not_before = rcgen::date_time_ymd(1970, 1, 1);
            params.not_after = rcgen::date_time_ymd(9999, 12, 31);
        }
        if rights.is_limited() {
            limit(&mut params, role, rights)?;
        }

        let certificate =
            params.signed_by(&PublicKey(*public_key), &issuer).map_err(signing)?.der().clone();
        let roots = self.roots();
        let endorsement = self.sign(&endorsed(&certificate, &roots))?;
        Ok(IssuedCertificate { endorsement, certificate, roots })
    }

    /// Issues a certificate for a new key of an existing node. Node id and role stay the same.
    ///
    /// `peer` must come from the verified certificate of the connection that requests the renewal.
    /// `proof` is the result of [`NodeKey::renewal_proof`] for the new key. Without a valid proof,
    /// the call fails with
    /// [`IdentityError::NotProven`]: a node cannot get a certificate for the key of another node.
    ///
    /// **The new certificate is unrestricted.** If any certificate of the cluster is restricted,
    /// use [`renew_with`](Self::renew_with).
    pub fn renew(
        &self,
        peer: &PeerIdentity,
        public_key: &[u8; 32],
        proof: &[u8],
    ) -> Result<IssuedCertificate, IdentityError> {
        self.renew_with(peer, &Rights::default(), public_key, proof)
    }

    /// Like [`renew`](Self::renew), but keeps the `rights` of the requesting connection, and
    /// therefore also the expiry date.
    pub fn renew_with(
        &self,
        peer: &PeerIdentity,
        rights: &Rights,
        public_key: &[u8; 32],
        proof: &[u8],
    ) -> Result<IssuedCertificate, IdentityError> {
        self.renew_at(peer, rights, public_key, proof, generation::current())
    }

    /// Like [`renew_with`](Self::renew_with), with the time of issue in microseconds since 1970.
    #[doc(hidden)]
    pub fn renew_at(
        &self,
        peer: &PeerIdentity,
        rights: &Rights,
        public_key: &[u8; 32],
        proof: &[u8],
        issued: u64,
    ) -> Result<IssuedCertificate, IdentityError> {
        if peer.cluster != self.cluster || !verify(public_key, &renewal(peer, public_key), proof) {
            return Err(IdentityError::NotProven);
        }
        self.certify_at(peer.node_id, peer.role, rights, public_key, issued)
    }

    /// Encodes the authority as PEM: its certificate, its private key, and the certificates of the
    /// other authorities to trust. Secret: store it with mode 0600.
    pub fn to_pem(&self) -> String {
        let other_roots: String =
            self.other_roots.iter().map(|root| pem("CERTIFICATE", root)).collect();
        pem("CERTIFICATE", &self.certificate) + &self.key.serialize_pem() + &other_roots
    }

    /// Decodes the output of [`to_pem`](Self::to_pem).
    pub fn from_pem(text: &str) -> Result<Self, IdentityError> {
        let mut found = certificates(text)?;
        if found.is_empty() {
            return Err(IdentityError::Malformed { input: "the authority's certificate" });
        }
        let certificate = found.remove(0);
        // This is the PEM of a node. It contains the authority's certificate too, but nodes reject
        // signatures made with its key.
        if peer_identity(&certificate).is_ok() || found.len() >= MAX_ROOTS {
            return Err(IdentityError::NotAnAuthority);
        }
        let key = KeyPair::try_from(&private_key(text)?)
            .map_err(|e| IdentityError::Unusable(e.to_string()))?;
        if public_key_of(&certificate)?.as_slice() != key.der_bytes() {
            return Err(IdentityError::NotAnAuthority);
        }
        let cluster = named_cluster(&certificate)?;
        for root in &found {
            if named_cluster(root)? != cluster {
                return Err(IdentityError::NotAnAuthority);
            }
        }
        Ok(Self { cluster, key, certificate, other_roots: found, ignores_clocks: false })
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Result<[u8; 64], IdentityError> {
        let signature = self.key.sign(message).map_err(signing)?;
        signature
            .first_chunk()
            .copied()
            .ok_or_else(|| IdentityError::Signing("no Ed25519 key".to_owned()))
    }

    pub(crate) fn roots(&self) -> Vec<CertificateDer<'static>> {
        let mut roots = vec![self.certificate.clone()];
        roots.extend(self.other_roots.iter().cloned());
        roots
    }
}

impl Identity {
    /// Returns a copy of this identity that also trusts `authority`, and the other authorities that
    /// `authority` includes.
    ///
    /// This is the first step of a change of authorities. Nodes can use certificates of the new
    /// authority once every node trusts it.
    ///
    /// Fails if `authority` belongs to another cluster, or if the identity would trust more than
    /// four authorities.
    pub fn trusting(&self, authority: &ClusterAuthority) -> Result<Self, IdentityError> {
        if authority.cluster() != self.cluster() {
            return Err(IdentityError::Unusable(
                "the authority belongs to another cluster".to_owned(),
            ));
        }
        let mut roots = self.roots().to_vec();
        roots.extend(authority.roots().into_iter().filter(|root| !self.roots().contains(root)));
        Self::assemble(self.peer(), self.chain(), roots, self.key())
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

fn authority_params(cluster: ClusterId) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.subject_alt_names = rcgen::string::Ia5String::try_from(cluster_name(cluster))
        .map(rcgen::SanType::DnsName)
        .into_iter()
        .collect();
    params.distinguished_name.push(DnType::CommonName, format!("Octopii cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params);
    params
}

/// Writes limited rights into a certificate.
fn limit(
    params: &mut CertificateParams,
    role: PeerRole,
    rights: &Rights,
) -> Result<(), IdentityError> {
    rights.check_issuable(role)?;
    let uri = format!("{RIGHTS}{rights}").try_into().map_err(signing)?;
    params.subject_alt_names.push(rcgen::SanType::URI(uri));

    let usual_end = params.not_after.unix_timestamp().unsigned_abs();
    if let Some(end) = rights.expires()
        && end < usual_end
    {
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(end);
    }
    Ok(())
}

// Certificates without limits practically never expire, so that an overlooked date cannot stop a
// cluster. Revocations exclude nodes.
fn set_validity(params: &mut CertificateParams) {
    params.not_before = rcgen::date_time_ymd(2025, 1, 1);
    params.not_after = rcgen::date_time_ymd(2099, 1, 1);
}

// Keeps the private key out of logs.
impl fmt::Debug for ClusterAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterAuthority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_round_trip_keeps_the_other_authorities() {
        let first = ClusterAuthority::generate().unwrap();
        let again = ClusterAuthority::from_pem(&first.to_pem()).unwrap();
        assert_eq!((again.cluster(), again.hash()), (first.cluster(), first.hash()));
        let mut latest = again;
        for _ in 0..6 {
            latest = latest.successor().unwrap();
            assert_eq!(latest.cluster(), first.cluster());
            assert!(latest.roots().len() <= MAX_ROOTS);
            let read = ClusterAuthority::from_pem(&latest.to_pem()).unwrap();
            assert_eq!(read.roots(), latest.roots());
        }
        assert_eq!(latest.without_predecessors().roots().len(), 1);
        let next = first.successor().unwrap();
        assert!(next.roots().contains(&first.certificate));
        assert!(ClusterAuthority::generate().unwrap().with_successor(&next).is_err());
        let announcing = first.with_successor(&next).unwrap();
        assert_eq!(announcing.roots(), [announcing.certificate.clone(), next.certificate.clone()]);
    }

    #[test]
    fn only_an_authority_that_ignores_clocks_issues_certificates_for_every_date() {
        let is_valid = |authority: &ClusterAuthority, year: u64| {
            let identity = authority.issue(1).unwrap();
            let time = Duration::from_secs((year - 1970) * 31_556_952);
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &(&identity.chain()[0]).try_into().unwrap(),
                &identity.root_store().unwrap(),
                &[],
                rustls::pki_types::UnixTime::since_unix_epoch(time),
                crate::identity::tls::provider().signature_verification_algorithms.all,
            )
            .is_ok()
        };
        let years =
            |authority| [1970, 2024, 2030, 2100, 9000].map(|year| is_valid(authority, year));
        let timeless = ClusterAuthority::generate().unwrap().ignoring_clocks();
        let stored = ClusterAuthority::from_pem(&timeless.to_pem()).unwrap();
        let others = [ClusterAuthority::generate().unwrap(), timeless.successor().unwrap(), stored];
        assert_eq!(years(&timeless), [true; 5]);
        for other in &others {
            assert_eq!(years(other), [false, false, true, false, false]);
        }
    }

    #[test]
    fn a_node_identity_is_not_an_authority() {
        let authority = ClusterAuthority::generate().unwrap();
        let identity = authority.issue(1).unwrap();
        let text = identity.to_pem();
        let key_at = text.find("-----BEGIN PRIVATE").unwrap();
        // The node's certificate, and the authority's certificate, each with the key of the node.
        let its_authority = pem("CERTIFICATE", &authority.certificate) + &text[key_at..];
        for text in [text, its_authority] {
            assert_eq!(
                ClusterAuthority::from_pem(&text).unwrap_err(),
                IdentityError::NotAnAuthority
            );
        }
        assert!(ClusterAuthority::from_pem("hello").is_err());
    }
}
