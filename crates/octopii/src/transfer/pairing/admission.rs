//! Admission of the holder of a ticket.

use std::sync::OnceLock;

use octopii_transport::{
    Admission, Applicant, ClusterAuthority, IdentityError, IssuedCertificate, JoinRefusal, NodeId,
    NodeKey, PeerRole, TokenVerifier,
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Temporary authority of a pairing. Issues certificates to the issuer and to the holder of its
/// ticket, and exists only in memory.
#[derive(Debug)]
pub(super) struct TicketAuthority {
    pub(super) authority: ClusterAuthority,
    /// Empty until the ticket exists.
    pub(super) ticket: OnceLock<TokenVerifier>,
    pub(super) expires: Option<Instant>,
    /// Whether several machines can use the ticket.
    pub(super) reusable: bool,
    /// Public key of the latest holder.
    holder: Mutex<Option<[u8; 32]>>,
}

/// Side of a pairing. One machine can be both sides, with the same key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PairingSide {
    Issuer = 0,
    Holder = 1,
}

/// Derives a node id from a public key. It stays the same for each ticket, so that interrupted
/// transfers resume with a new ticket. It fits into 53 bits, for readers of JSON.
pub(super) fn node_id(public_key: &[u8; 32], side: PairingSide) -> NodeId {
    let id = NodeId::from_le_bytes(*public_key.first_chunk().expect("8 of 32 bytes"));
    (id >> 11) & !1 | side as NodeId
}

impl TicketAuthority {
    pub(super) fn new(expires: Option<Instant>, reusable: bool) -> Result<Self, IdentityError> {
        let ticket = OnceLock::new();
        let holder = Mutex::default();
        Ok(Self { authority: ClusterAuthority::generate()?, ticket, expires, reusable, holder })
    }

    /// Issues the certificate of the issuer.
    pub(super) fn own_identity(
        &self,
        key: NodeKey,
    ) -> Result<octopii_transport::Identity, IdentityError> {
        let public_key = key.public();
        let id = node_id(&public_key, PairingSide::Issuer);
        let certified = self.authority.certify(id, PeerRole::Member, &public_key)?;
        key.into_identity(certified, &self.authority.hash())
    }
}

impl Admission for TicketAuthority {
    /// Admits the first key that asks, until the ticket expires. The same key can ask again at any
    /// time: its process may have been killed. A reusable ticket admits every key until it expires,
    /// and none afterwards, because a returning key could start new transfers for ever.
    fn admit(&self, applicant: &Applicant) -> Result<IssuedCertificate, JoinRefusal> {
        if self.ticket.get() != Some(&applicant.token) {
            return Err(JoinRefusal::Unknown);
        }
        let mut holder = self.holder.lock();
        let is_resuming = !self.reusable && *holder == Some(applicant.public_key);
        if !is_resuming {
            if holder.is_some() && !self.reusable {
                return Err(JoinRefusal::Used);
            }
            if self.expires.is_some_and(|expires| Instant::now() >= expires) {
                return Err(JoinRefusal::Expired);
            }
        }
        let id = node_id(&applicant.public_key, PairingSide::Holder);
        let certified = self.authority.certify(id, PeerRole::Client, &applicant.public_key);
        let certified = certified.map_err(|_| JoinRefusal::Failed)?;
        *holder = Some(applicant.public_key);
        Ok(certified)
    }
}
