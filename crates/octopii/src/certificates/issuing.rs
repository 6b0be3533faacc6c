//! The issuing node: join tokens, and the certificates that nodes get for them.
//!
//! Only the issuing node holds the authority's key. It signs tokens and revocations for operators
//! only. No other member can revoke a node or raise its own role.
//!
//! The issuing node keeps its records in files, not in the log. It need not take part in consensus.

mod record;
mod service;
mod tokens;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use octopii_rpc::{Code, Status};
use octopii_transport::{
    Admission, Applicant, CertificateHash, ClusterAuthority, Endpoint, Identity, IdentityError,
    IssuedCertificate, JoinRefusal, JoinToken, NodeId, PeerIdentity, PeerRole, Revocation,
    RevocationSubject, Rights, TokenVerifier,
};
use parking_lot::Mutex;

use crate::certificates::seconds;
pub use record::IssuedBy;
pub(crate) use record::IssuedCertificatesFile;
use record::RecordedCertificate;
pub(crate) use service::{
    ADMINISTRATION, CREATE_LIMITED_TOKEN, CREATE_TOKEN, ISSUED_RIGHTS, LIST_ISSUED, LIST_TOKENS,
    RENEW, RETIRE, REVOKE_TOKEN, Renewal, TOKEN_RIGHTS, register, renew_status,
};
pub use service::{IssuedList, IssuedSummary, TokenRequest};
pub(crate) use tokens::TokenStore;
use tokens::{NewToken, TokenStoreError};
pub use tokens::{TokenState, TokenSummary};

/// Issues certificates. The calls block on the disk: a certificate is returned only after its
/// record is durable.
#[derive(Debug)]
pub(crate) struct CertificateIssuer {
    authority: ClusterAuthority,
    /// Authority of this node's own certificate, which joining nodes see. During a change of
    /// authorities, it can differ from `authority`. A token pins one authority, so this node then
    /// creates no tokens.
    own_authority: Mutex<CertificateHash>,
    store: Mutex<TokenStore>,
    /// Record of issued certificates. Never locked together with `store`.
    issued: Mutex<IssuedCertificatesFile>,
    /// Node ids that tokens must not use, in addition to those in `store`.
    taken_ids: Vec<NodeId>,
    /// Addresses of this node for tokens without addresses of their own.
    addresses: Vec<String>,
}

/// Maximum lifetime of a token.
const MAX_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

impl CertificateIssuer {
    pub(crate) fn new(
        authority: ClusterAuthority,
        own_authority: CertificateHash,
        store: TokenStore,
        issued: IssuedCertificatesFile,
        taken_ids: Vec<NodeId>,
        addresses: Vec<String>,
    ) -> Arc<Self> {
        let own_authority = Mutex::new(own_authority);
        let store = Mutex::new(store);
        let issued = Mutex::new(issued);
        Arc::new(Self { authority, own_authority, store, issued, taken_ids, addresses })
    }

    /// Updates the authority that joining nodes see. Must be called after a change of this node's
    /// own certificate.
    pub(crate) fn set_own_authority(&self, identity: &Identity) {
        *self.own_authority.lock() = identity.authority_hash();
    }

    /// Returns whether joining nodes see the authority that issues their certificates. Otherwise
    /// every join fails, because a token pins one authority.
    fn is_consistent(&self) -> bool {
        *self.own_authority.lock() == self.authority.hash()
    }

    /// Creates a join token. `is_taken_elsewhere` returns whether an id belongs, or belonged, to a
    /// node that joined without a token of this node.
    ///
    /// No id is assigned twice, except to give a client the certificate after one that ends.
    pub(crate) fn create(
        &self,
        request: &TokenRequest,
        rights: Rights,
        is_taken_elsewhere: impl Fn(NodeId) -> bool,
        now: SystemTime,
    ) -> Result<JoinToken, TokenStoreError> {
        let lifetime = Duration::from_secs(request.lifetime_secs);
        if lifetime.is_zero() || lifetime > MAX_LIFETIME {
            return Err(TokenStoreError::Lifetime);
        }
        let addresses = if request.addresses.is_empty() {
            self.addresses.clone()
        } else {
            request.addresses.clone()
        };
        if addresses.is_empty() {
            return Err(TokenStoreError::NoAddress);
        }
        if !self.is_consistent() {
            return Err(TokenStoreError::AuthorityChanging);
        }
        rights.check_issuable(request.role()?)?;
        // After the end of the rights, the token could not give a valid certificate.
        let left = rights.expires().map_or(u64::MAX, |end| end.saturating_sub(seconds(now)));
        let token = JoinToken::generate(
            self.authority.cluster(),
            self.authority.hash(),
            request.role()?,
            now + lifetime.min(Duration::from_secs(left)),
            addresses,
        )?;
        let is_renewal = token.role() == PeerRole::Client
            && request.node_id.is_some_and(|id| self.issued.lock().is_client_with_end(id));
        let mut store = self.store.lock();
        let is_taken = |id| self.taken_ids.contains(&id) || is_taken_elsewhere(id);
        let node_id = match request.node_id {
            Some(id) if is_taken(id) || (store.is_assigned(id, now) && !is_renewal) => {
                return Err(TokenStoreError::IdTaken(id));
            }
            Some(id) => id,
            None => store.free_id(is_taken).ok_or(TokenStoreError::NoId)?,
        };
        let new = NewToken { verifier: token.verifier(), role: token.role(), rights, node_id };
        store.add(new, now, token.expires())?;
        Ok(token)
    }

    fn list(&self, now: SystemTime) -> Vec<TokenSummary> {
        self.store.lock().list(now)
    }

    /// Issues a certificate for a new key of a node. Node id, role and rights stay the same. `from`
    /// is the address of the requesting node, or `None` for this node itself. The record of the
    /// certificate is durable on return.
    pub(crate) fn renew(
        &self,
        peer: &PeerIdentity,
        rights: &Rights,
        request: &Renewal,
        from: Option<SocketAddr>,
        generation: u64,
    ) -> Result<IssuedCertificate, RenewError> {
        let Renewal { public_key, proof } = request;
        let certified = self.authority.renew_at(peer, rights, public_key, proof, generation)?;
        let at = seconds(SystemTime::now());
        let mut record = self.issued.lock();
        if record.is_rate_limited(peer.node_id, at) {
            return Err(RenewError::TooOften(peer.node_id));
        }
        let by = if from.is_some() { IssuedBy::Renewal } else { IssuedBy::Own };
        let node_id = peer.node_id;
        let role = peer.role;
        let certificate = certified.hash();
        let issued = RecordedCertificate {
            at,
            node_id,
            role,
            rights: rights.clone(),
            by,
            from,
            certificate,
        };
        record.add(issued).map_err(RenewError::NotRecorded)?;
        Ok(certified)
    }

    /// Revokes the certificates of `node` from before this `generation`. Durable on return.
    pub(crate) async fn retire(
        &self,
        endpoint: &Endpoint,
        node: &PeerIdentity,
        generation: u64,
    ) -> Result<(), Status> {
        // A thief of the key must not revoke the future certificates of its node.
        let before = generation.min(endpoint.next_generation(node.node_id));
        let revocation = self
            .authority
            .revoke(RevocationSubject::EarlierCertificates(node.node_id, node.role), before);
        let revocation = revocation.map_err(|e| Status::new(Code::Internal, e.to_string()))?;
        endpoint.revoke(&revocation).await.map_err(|e| Status::new(Code::Internal, e.to_string()))
    }

    /// Records this node's own certificate, from any source.
    pub(crate) fn record_own(&self, identity: &Identity, now: SystemTime) -> std::io::Result<()> {
        let peer = identity.peer();
        let certificate = identity.hash();
        let node_id = peer.node_id;
        let role = peer.role;
        let rights = identity.rights().clone();
        let by = IssuedBy::Own;
        let own = RecordedCertificate {
            at: seconds(now),
            node_id,
            role,
            rights,
            by,
            from: None,
            certificate,
        };
        self.issued.lock().add(own)
    }

    /// Returns the recorded certificates of one node, or of all nodes.
    fn issued(&self, node_id: Option<NodeId>, revocations: &[Revocation]) -> IssuedList {
        let revoked: BTreeMap<_, _> =
            revocations.iter().map(|it| (it.subject(), it.signed_at())).collect();
        let record = self.issued.lock();
        // The record has only seconds. Of the certificates up to a rotation, the last one stays.
        let mut rotated = BTreeMap::new();
        for (position, issued) in record.all().iter().enumerate() {
            let end =
                revoked.get(&RevocationSubject::EarlierCertificates(issued.node_id, issued.role));
            if end.is_some_and(|end| issued.at <= end.div_ceil(1_000_000)) {
                rotated.insert((issued.node_id, issued.role), position);
            }
        }

        let mut entries = Vec::new();
        for (position, issued) in record.all().iter().enumerate() {
            if node_id.is_some_and(|id| id != issued.node_id) {
                continue;
            }
            let is_revoked = revoked.contains_key(&RevocationSubject::Node(issued.node_id))
                || revoked.contains_key(&RevocationSubject::Certificate(issued.certificate))
                || rotated.get(&(issued.node_id, issued.role)).is_some_and(|kept| position < *kept);
            entries.push(IssuedSummary {
                at: issued.at,
                node_id: issued.node_id,
                role: issued.role.to_string(),
                by: issued.by,
                from: issued.from.map(|from| from.to_string()),
                certificate: issued.certificate.to_string(),
                revoked: is_revoked,
            });
        }
        IssuedList { entries, dropped: record.dropped() }
    }

    /// Returns the rights of the recorded certificates with limits, by their hash.
    fn issued_rights(&self) -> BTreeMap<String, String> {
        let record = self.issued.lock();
        let limited = record.all().iter().filter(|issued| issued.rights.is_limited());
        limited.map(|issued| (issued.certificate.to_string(), issued.rights.to_string())).collect()
    }

    pub(crate) fn authority(&self) -> &ClusterAuthority {
        &self.authority
    }

    fn redeem(
        &self,
        token: &TokenVerifier,
        public_key: &[u8; 32],
        remote: SocketAddr,
        now: SystemTime,
    ) -> Result<IssuedCertificate, JoinRefusal> {
        if !self.is_consistent() {
            tracing::error!(
                "a node failed to join, and its join token remains valid: {}",
                TokenStoreError::AuthorityChanging
            );
            return Err(JoinRefusal::Failed);
        }
        let certify = |node_id, role, rights: &Rights, generation| {
            self.authority.certify_at(node_id, role, rights, public_key, generation).map_err(|e| {
                tracing::error!("cannot issue a certificate for node {node_id}: {e}");
                JoinRefusal::Failed
            })
        };
        let (node_id, role, rights, certified) = {
            let mut store = self.store.lock();
            store.redeem(token, public_key, now, certify)?
        };
        let at = seconds(now);
        let by = IssuedBy::Token;
        let certificate = certified.hash();
        let issued =
            RecordedCertificate { at, node_id, role, rights, by, from: Some(remote), certificate };
        // After this error, the same key can repeat the request and gets the same certificate.
        self.issued.lock().add(issued).map_err(|e| {
            tracing::error!(
                "cannot record the certificate for node {node_id}, so it is not issued: {e}"
            );
            JoinRefusal::Failed
        })?;
        tracing::info!(node_id, %role, %remote, %certificate,
            "issued a certificate for a join token");
        Ok(certified)
    }
}

impl Admission for CertificateIssuer {
    fn admit(&self, applicant: &Applicant) -> Result<IssuedCertificate, JoinRefusal> {
        self.redeem(&applicant.token, &applicant.public_key, applicant.remote, SystemTime::now())
    }
}

/// Error of a certificate renewal.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RenewError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(
        "node {0} has requested too many certificates within a minute: try again later, and check \
         that the node's private key has not leaked"
    )]
    TooOften(NodeId),
    #[error("cannot record the certificate, so it is not issued: {0}")]
    NotRecorded(std::io::Error),
}

impl TokenRequest {
    fn role(&self) -> Result<PeerRole, TokenStoreError> {
        self.role.parse().map_err(|_| TokenStoreError::Role)
    }
}

#[cfg(test)]
mod tests {
    use octopii_transport::NodeKey;

    use super::*;
    use crate::data_dir::LeasedFile;

    /// The second step of a change of authorities: the node has the key of the new authority, but
    /// still a certificate of the old one.
    #[test]
    fn no_tokens_during_a_change_of_authorities() {
        let dir = tempfile::tempdir().unwrap();
        let old = ClusterAuthority::generate().unwrap();
        let new = old.successor().unwrap();
        let open = |authority: ClusterAuthority, own_authority: CertificateHash| {
            let store = TokenStore::open(LeasedFile::at(dir.path().join("tokens.toml"))).unwrap();
            let issued =
                IssuedCertificatesFile::open(LeasedFile::at(dir.path().join("issued"))).unwrap();
            CertificateIssuer::new(
                authority,
                own_authority,
                store,
                issued,
                vec![1],
                vec!["127.0.0.1:1".to_owned()],
            )
        };
        let request = TokenRequest {
            role: "member".to_owned(),
            lifetime_secs: 600,
            node_id: None,
            addresses: Vec::new(),
        };
        let (now, old_hash, new_hash) = (SystemTime::now(), old.hash(), new.hash());
        let carried = new.issue(1).unwrap();
        let earlier =
            open(old, old_hash).create(&request, Rights::default(), |_| false, now).unwrap();

        let changing = open(new, old_hash);
        let refused = changing.create(&request, Rights::default(), |_| false, now);
        assert!(matches!(refused, Err(TokenStoreError::AuthorityChanging)));
        let key = NodeKey::generate().unwrap();
        let ask = |token: TokenVerifier| {
            changing.redeem(&token, &key.public(), ([127, 0, 0, 1], 9).into(), now)
        };
        assert_eq!(ask(earlier.verifier()), Err(JoinRefusal::Failed));
        assert_eq!(changing.list(now)[0].state, TokenState::Waiting);

        changing.set_own_authority(&carried);
        let token = changing.create(&request, Rights::default(), |_| false, now).unwrap();
        assert_eq!(token.authority(), new_hash);
        let certified = ask(token.verifier()).unwrap();
        let hash = certified.hash().to_string();
        key.into_identity(certified, &token.authority()).unwrap();
        // The record contains the issued certificate, but not the refused request.
        let list = open(ClusterAuthority::generate().unwrap(), old_hash).issued(None, &[]);
        let [entry] = &list.entries[..] else { panic!("{list:?}") };
        assert_eq!((&entry.certificate, entry.by), (&hash, IssuedBy::Token));
        assert_eq!(entry.from.as_deref(), Some("127.0.0.1:9"));
    }

    /// The holder of a revoked certificate still has its key and its token. A second certificate
    /// would have another hash, which the revocation does not cover.
    #[test]
    fn used_token_gives_no_second_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let old = ClusterAuthority::generate().unwrap();
        let new = old.successor().unwrap();
        let open = |authority: ClusterAuthority| {
            let store = TokenStore::open(LeasedFile::at(dir.path().join("tokens.toml"))).unwrap();
            let issued =
                IssuedCertificatesFile::open(LeasedFile::at(dir.path().join("issued"))).unwrap();
            let own_authority = authority.hash();
            CertificateIssuer::new(
                authority,
                own_authority,
                store,
                issued,
                vec![1],
                vec!["127.0.0.1:1".to_owned()],
            )
        };
        let request = TokenRequest {
            role: "member".to_owned(),
            lifetime_secs: 600,
            node_id: None,
            addresses: Vec::new(),
        };
        let (now, from) = (SystemTime::now(), SocketAddr::from(([127, 0, 0, 1], 9)));
        let key = NodeKey::generate().unwrap().public();
        let before = open(old);
        let token = before.create(&request, Rights::default(), |_| false, now).unwrap().verifier();
        let first = before.redeem(&token, &key, from, now).unwrap().hash();
        // If the response was lost, the same key gets the same certificate.
        assert_eq!(before.redeem(&token, &key, from, now).unwrap().hash(), first);

        let after = open(new);
        let again = after.redeem(&token, &key, from, now).map(|certified| certified.hash());
        assert_eq!(again, Err(JoinRefusal::Used), "the first certificate is {first}");
        assert_eq!(after.issued(None, &[]).entries.len(), 1);
    }

    /// No node may hold a certificate that is missing from the record.
    #[test]
    fn unrecorded_certificates_are_not_issued() {
        let dir = tempfile::tempdir().unwrap();
        let authority = ClusterAuthority::generate().unwrap();
        let (hash, member) = (authority.hash(), authority.issue(7).unwrap());
        let store = TokenStore::open(LeasedFile::at(dir.path().join("tokens.toml"))).unwrap();
        let gone = dir.path().join("gone");
        let issued = IssuedCertificatesFile::open(LeasedFile::at(gone.join("issued"))).unwrap();
        let issuer = CertificateIssuer::new(
            authority,
            hash,
            store,
            issued,
            vec![1],
            vec!["127.0.0.1:1".to_owned()],
        );
        let (now, from) = (SystemTime::now(), SocketAddr::from(([127, 0, 0, 1], 9)));
        let request = TokenRequest {
            role: "client".to_owned(),
            lifetime_secs: 600,
            node_id: None,
            addresses: Vec::new(),
        };
        let token = issuer.create(&request, Rights::default(), |_| false, now).unwrap();
        let key = NodeKey::generate().unwrap();
        let join = || issuer.redeem(&token.verifier(), &key.public(), from, now);
        let new_key = NodeKey::generate().unwrap();
        let renewal = Renewal::new(&new_key, &member.peer()).unwrap();
        let renew = || issuer.renew(&member.peer(), member.rights(), &renewal, Some(from), 1);
        assert_eq!(join().unwrap_err(), JoinRefusal::Failed);
        assert!(matches!(renew().unwrap_err(), RenewError::NotRecorded(_)));
        assert!(issuer.issued(None, &[]).entries.is_empty());
        // When the record can be written again, the same key can repeat the request.
        std::fs::create_dir(&gone).unwrap();
        let (joined, renewed) = (join().unwrap().hash(), renew().unwrap().hash());
        let revocation = issuer.authority.revoke(RevocationSubject::Node(7), 0).unwrap();
        let list = issuer.issued(None, &[revocation]);
        let found: Vec<_> =
            list.entries.iter().map(|e| (e.certificate.clone(), e.by, e.revoked)).collect();
        assert_eq!(
            found,
            [
                (joined.to_string(), IssuedBy::Token, false),
                (renewed.to_string(), IssuedBy::Renewal, true)
            ]
        );
        assert_eq!(issuer.issued(Some(7), &[]).entries.len(), 1);
        for _ in 0..59 {
            let key = NodeKey::generate().unwrap();
            let request = Renewal::new(&key, &member.peer()).unwrap();
            issuer.renew(&member.peer(), member.rights(), &request, Some(from), 1).unwrap();
        }
        assert!(matches!(renew().unwrap_err(), RenewError::TooOften(7)));
    }
}
