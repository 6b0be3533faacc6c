//! The open verified connections of an endpoint, and the revocations that exclude peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use crate::identity::peer_certificate::PeerCertificate;
use crate::identity::revocation::{
    AddedRevocations, Revocation, RevocationList, RevocationSubject, SignerKey, TrustedAuthorities,
    VerifiedRevocation,
};
use crate::{Connection, Identity, IdentityError, Limits, NodeId, PeerRole};

/// Number of connections of one node id that get the whole [`Limits::connection_window`]. Two nodes
/// have several for a moment if they dial at the same time, or after a restart.
const FULL_WINDOWS: usize = 4;

/// Factor for [`Limits::connections_per_peer`] if a certificate names a release. A whole fleet can
/// follow with one.
const FLEET: usize = 16;

/// Open connections and revocations. Both share one lock, so a peer cannot enter while its
/// revocation is being added.
#[derive(Debug)]
pub(crate) struct ConnectionTable {
    inner: Mutex<ConnectionTableState>,
    per_peer: usize,
    window: u32,
}

#[derive(Debug)]
struct ConnectionTableState {
    live: BTreeMap<usize, Connection>,
    revoked: RevocationList,
    /// Peers whose latest certificate was a revoked one. Each needs a revocation, and these are
    /// limited.
    refused: BTreeSet<NodeId>,
    /// Nodes that have been removed from their cluster.
    removed: BTreeSet<NodeId>,
}

impl ConnectionTableState {
    fn is_revoked(&self, certificate: &PeerCertificate) -> bool {
        self.revoked.refuses(&certificate.peer(), &certificate.hash(), certificate.generation())
    }

    /// Takes all rights from a removed member, or gives them back. Returns whether it has just lost
    /// them.
    fn update_rights(&self, connection: &Connection) -> bool {
        let peer = connection.peer();
        let is_removed = peer.role == PeerRole::Member && self.removed.contains(&peer.node_id);
        let was_removed = connection.state().is_removed.swap(is_removed, Ordering::Relaxed);
        is_removed && !was_removed
    }
}

/// Reason to refuse a verified peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerRejection {
    Revoked,
    TooMany,
}

/// Error code for connections of revoked peers.
pub(crate) const REVOKED: u32 = 3;

impl ConnectionTable {
    pub(crate) fn new(revoked: RevocationList, limits: &Limits) -> Self {
        let per_peer = limits.connections_per_peer;
        let window = limits.connection_window;
        let inner = ConnectionTableState {
            live: BTreeMap::new(),
            revoked,
            refused: BTreeSet::new(),
            removed: BTreeSet::new(),
        };
        Self { inner: Mutex::new(inner), per_peer, window }
    }

    /// Adds the connection of a verified peer, until [`leave`](Self::leave). Fails if the peer is
    /// revoked or has too many connections.
    pub(crate) fn enter(&self, connection: &Connection) -> Result<(), PeerRejection> {
        let mut inner = self.inner.lock();
        if inner.is_revoked(&connection.state().latest.lock()) {
            inner.refused.insert(connection.peer().node_id);
            return Err(PeerRejection::Revoked);
        }
        inner.refused.remove(&connection.peer().node_id);
        inner.update_rights(connection);

        let same = |other: &&Connection| other.peer().node_id == connection.peer().node_id;
        let others = inner.live.values().filter(same).count();
        let fleet = if connection.rights().names_releases() { FLEET } else { 1 };
        if others >= self.per_peer.saturating_mul(fleet) {
            return Err(PeerRejection::TooMany);
        }

        // A connection over the other path is about to end.
        let on_same_path =
            inner.live.values().filter(same).filter(|it| it.is_tcp() == connection.is_tcp());
        if on_same_path.count() < FULL_WINDOWS {
            connection.set_receive_window(self.window);
        }
        inner.live.insert(connection.quic().stable_id(), connection.clone());
        Ok(())
    }

    /// Lets a connection continue with another certificate of its peer. Returns `false` if that one
    /// is revoked.
    pub(crate) fn renew(&self, connection: &Connection, next: PeerCertificate) -> bool {
        let inner = self.inner.lock();
        if inner.is_revoked(&next) {
            return false;
        }
        *connection.state().latest.lock() = next;
        true
    }

    /// Replaces the removed members. Returns the connections that have lost their rights.
    pub(crate) fn set_removed(&self, removed: BTreeSet<NodeId>) -> Vec<Connection> {
        let mut inner = self.inner.lock();
        inner.removed = removed;
        inner.live.values().filter(|connection| inner.update_rights(connection)).cloned().collect()
    }

    /// Closes the connections whose latest certificate a rotation has ended.
    pub(crate) fn close_superseded(&self) {
        let inner = self.inner.lock();
        for connection in inner.live.values() {
            if inner.is_revoked(&connection.state().latest.lock()) {
                connection.quic().close(REVOKED.into(), b"revoked by the cluster's authority");
            }
        }
    }

    pub(crate) fn leave(&self, connection: &Connection) {
        self.inner.lock().live.remove(&connection.quic().stable_id());
    }

    /// Returns all open connections.
    pub(crate) fn live(&self) -> Vec<Connection> {
        self.inner.lock().live.values().cloned().collect()
    }

    /// Returns the encoded revocations and their generation.
    pub(crate) fn revocations(&self) -> (Vec<u8>, u64) {
        let inner = self.inner.lock();
        (inner.revoked.to_bytes(), inner.revoked.generation())
    }

    pub(crate) fn revoked(&self) -> Vec<Revocation> {
        self.inner.lock().revoked.entries()
    }

    pub(crate) fn is_revoked(&self, identity: &Identity) -> bool {
        self.inner.lock().revoked.refuses(&identity.peer(), &identity.hash(), identity.generation())
    }

    pub(crate) fn has_refused(&self, peer: NodeId) -> bool {
        self.inner.lock().refused.contains(&peer)
    }

    pub(crate) fn has_revocations(&self) -> bool {
        !self.inner.lock().revoked.is_empty()
    }

    pub(crate) fn unknown(&self, bytes: &[u8]) -> Result<Vec<Revocation>, IdentityError> {
        self.inner.lock().revoked.unknown(bytes)
    }

    pub(crate) fn not_signed_by(&self, signer: &SignerKey) -> Vec<RevocationSubject> {
        self.inner.lock().revoked.not_signed_by(signer)
    }

    pub(crate) fn authorities(&self) -> TrustedAuthorities {
        self.inner.lock().revoked.authorities().clone()
    }

    /// Replaces the trusted authorities. Returns the number of subjects that are no longer revoked.
    pub(crate) fn trust(&self, authorities: TrustedAuthorities) -> usize {
        self.inner.lock().revoked.trust(authorities)
    }

    /// Puts revocations in force and closes the connections that they cover. Returns the changes,
    /// and the remaining connections for their distribution.
    pub(crate) fn revoke(
        &self,
        entries: Vec<VerifiedRevocation>,
    ) -> (AddedRevocations, Vec<Connection>) {
        let mut inner = self.inner.lock();
        let ConnectionTableState { live, revoked, .. } = &mut *inner;
        let added = revoked.add(entries);
        live.retain(|_, connection| {
            let shown = [*connection.certificate(), connection.state().latest.lock().hash()];
            let covered =
                shown.iter().any(|certificate| revoked.covers(connection.peer(), certificate));
            if covered {
                connection.quic().close(REVOKED.into(), b"revoked by the cluster's authority");
            }
            !covered
        });
        (added, live.values().cloned().collect())
    }
}
