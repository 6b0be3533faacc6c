//! Distribution of revocations. New ones go to all peers at once, and each new peer receives the
//! whole list.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use octopii_macros::compile_once;
use tokio::time::{sleep, timeout};

use super::Endpoint;
use super::shared::EndpointShared;
use crate::identity::revocation::{
    RevocationList, TrustedAuthorities, VerifiedRevocation, split_revocations,
};
use crate::identity::{generation, public_key_of};
use crate::work_class::WorkClass;
use crate::{
    ClusterAuthority, Connection, Identity, IdentityError, NodeId, PeerRole, RecvStream,
    Revocation, RevocationSubject, RevokeError, SendStream, StreamError,
};

/// First byte of the streams that carry revocations. The transport handles these streams itself, so
/// it is not a [`StreamKind`](crate::StreamKind).
pub(super) const REVOCATION_STREAM: u8 = 0xff;

const MAX_FRAME: usize = RevocationList::MAX_ENTRIES * Revocation::LEN;

/// Time for which a connection stays open after a rotation or a removal. The proof of the new key
/// can be on its way, and so can the reply to the removal.
const GRACE: Duration = Duration::from_secs(2);

impl Endpoint {
    /// Puts a revocation in force. The endpoint closes the connections that it covers, refuses new
    /// ones, and sends it to all peers. The peers do the same.
    ///
    /// On success, the revocation is in force and stored with
    /// [`EndpointOptions::revocation_store`], even if a peer sent it before. After an error, call
    /// this again. Dropping the future does not cancel the revocation.
    ///
    /// [`EndpointOptions::revocation_store`]: crate::EndpointOptions::revocation_store
    pub async fn revoke(&self, revocation: &Revocation) -> Result<(), RevokeError> {
        self.put_in_force(vec![revocation.clone()]).await
    }

    /// Signs the revocations of nodes again with `authority`, unless it has already signed them.
    /// `now` is in seconds since 1970.
    ///
    /// A revocation ends when nodes stop trusting its authority, but the id of a revoked node must
    /// never be valid again. This method therefore belongs to every change of authorities. It skips
    /// revocations of single certificates, which end together with the authority that issued the
    /// certificates.
    ///
    /// On success, the new revocations are in force and stored. Does nothing if this endpoint does
    /// not trust `authority`.
    #[doc(hidden)]
    #[compile_once]
    pub async fn sign_again(
        &self,
        authority: &ClusterAuthority,
        now: u64,
    ) -> Result<(), RevokeError> {
        let own = public_key_of(&authority.roots()[0]).map_err(RevokeError::Signing)?;
        let connections = &self.shared.connections;
        if !connections.authorities().trust(&own) {
            return Ok(());
        }
        let again = connections
            .not_signed_by(&own)
            .into_iter()
            .map(|subject| authority.revoke(subject, now));
        let again = again.collect::<Result<Vec<_>, _>>().map_err(RevokeError::Signing)?;
        if again.is_empty() { Ok(()) } else { self.put_in_force(again).await }
    }

    /// Returns all revocations in force, one for each node or certificate.
    pub fn revocations(&self) -> Vec<Revocation> {
        self.shared.connections.revoked()
    }

    /// Returns the revocations in force that survive a restart, because
    /// [`EndpointOptions::revocation_store`] has stored them.
    ///
    /// [`EndpointOptions::revocation_store`]: crate::EndpointOptions::revocation_store
    #[doc(hidden)]
    pub fn durable_revocations(&self) -> Vec<Revocation> {
        let mut revocations = self.revocations();
        let stored = self.shared.stored_subjects.lock();
        revocations.retain(|revocation| stored.contains(&revocation.subject()));
        revocations
    }

    /// Returns the time of issue for the next certificate of `node`, in microseconds since 1970. It
    /// is later than those of the certificates in use, which another clock may have issued.
    #[doc(hidden)]
    pub fn next_generation(&self, node: NodeId) -> u64 {
        let connections = self.shared.connections.live();
        let of_node = connections.iter().filter(|connection| connection.peer().node_id == node);
        let shown = of_node.map(|connection| connection.state().latest.lock().generation());
        let own = (node == self.node_id()).then(|| self.identity().generation());
        shown
            .chain(own)
            .map(|latest| latest.saturating_add(1))
            .fold(generation::current(), u64::max)
    }

    /// Takes all rights from these members, and gives them back to all others. Their connections
    /// close after a moment, which ends the streams that they have opened before.
    #[doc(hidden)]
    pub fn set_removed_members(&self, removed: BTreeSet<NodeId>) {
        for connection in self.shared.connections.set_removed(removed) {
            let shared = Arc::clone(&self.shared);
            self.shared.executor.spawn(async move {
                if timeout(GRACE, connection.closed()).await.is_err() {
                    shared.close_connection(&connection, "removed from the cluster");
                }
            });
        }
    }

    /// Returns whether the latest certificate that `peer` has shown is revoked.
    #[doc(hidden)]
    pub fn has_refused(&self, peer: NodeId) -> bool {
        self.shared.connections.has_refused(peer)
    }

    /// Fails if peers with this endpoint's revocations would refuse `identity`.
    #[doc(hidden)]
    pub fn check_not_revoked(&self, identity: &Identity) -> Result<(), IdentityError> {
        if self.shared.connections.is_revoked(identity) {
            let reason = "it is revoked, or dated before the last rotation of its key: issue a \
                          new one with a correct clock and this version of Octopii, and with \
                          another id if the node itself is revoked";
            return Err(IdentityError::Unacceptable(reason.to_owned()));
        }
        Ok(())
    }

    /// Returns whether a trusted authority has signed `revocation`.
    #[doc(hidden)]
    pub fn trusts_signer(&self, revocation: &Revocation) -> bool {
        self.shared.connections.authorities().verify(vec![revocation.clone()], 0).1 == 0
    }

    /// Like [`revoke`](Self::revoke), for several revocations.
    #[doc(hidden)]
    #[compile_once]
    pub async fn put_in_force(&self, revocations: Vec<Revocation>) -> Result<(), RevokeError> {
        let shared = Arc::clone(&self.shared);
        let revoking = async move {
            let (signed, unsigned) = shared.connections.authorities().verify(revocations, 0);
            if unsigned > 0 {
                return Err(RevokeError::NotSigned);
            }
            apply(&shared, signed, None).await
        };
        // Runs as a task, so that it completes even if the caller drops the future. A revocation
        // that is in force but not stored would end with a restart.
        match self.shared.executor.spawn(revoking).await {
            Ok(outcome) => outcome,
            Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            Err(_) => Err(RevokeError::EndpointClosed),
        }
    }
}

/// Sends all revocations to one peer, if there are any.
///
/// Does not retry: the peer also receives them from other nodes, and on its next connection.
pub(super) async fn send_revocations(shared: Arc<EndpointShared>, connection: Connection) {
    if !shared.connections.has_revocations() {
        return;
    }
    let (bytes, _) = shared.connections.revocations();
    let sending = async {
        let (send, recv) =
            connection.quic().open_bi().await.map_err(|e| crate::connection::stream::lost(&e))?;
        let mut send = SendStream::new(send);
        let mut recv = RecvStream::new(recv);
        // Revocations must not wait behind a large transfer.
        send.set_priority(PRIORITY);
        send.write_all(&[REVOCATION_STREAM]).await?;
        for part in split_revocations(&bytes) {
            send.write_frame(&part).await?;
        }
        send.finish()?;
        // The peer finishes the stream after it has received the list.
        recv.read_frame(0).await
    };
    if let Ok(Err(e)) = timeout(shared.options.limits.handshake_timeout, sending).await {
        tracing::debug!(peer = connection.peer().node_id, "cannot send revocations: {e}");
    }
}

const PRIORITY: i32 = 3;

/// Processes the revocations that a peer sends. Only those with the signature of a trusted
/// authority take effect.
pub(super) async fn receive_revocations(
    shared: Arc<EndpointShared>,
    mut send: SendStream,
    mut recv: RecvStream,
    from: Connection,
) {
    if from.peer().role == PeerRole::Client {
        return;
    }
    let reading = async {
        let of_operators = recv.read_frame(MAX_FRAME).await?.unwrap_or_default();
        let of_rotations = recv.read_frame(MAX_FRAME).await?.unwrap_or_default();
        Ok::<_, StreamError>([of_operators, of_rotations].concat())
    };
    let Ok(Ok(bytes)) = timeout(shared.options.limits.handshake_timeout, reading).await else {
        return;
    };
    let unknown = match shared.connections.unknown(&bytes) {
        Ok(unknown) => unknown,
        Err(e) => {
            return tracing::warn!(
                peer = from.peer().node_id,
                "received an invalid list of revocations: {e}"
            );
        }
    };
    let (signed, unsigned) =
        shared.connections.authorities().verify(unknown, TrustedAuthorities::MAX_UNSIGNED);
    if unsigned > 0 {
        // During a change of authorities, the peer may trust others than this node does. Otherwise,
        // the revocations are forged.
        tracing::debug!(
            peer = from.peer().node_id,
            unsigned,
            "ignored revocations without a valid signature"
        );
    }
    // An error means that the peer has stopped reading.
    let _ = send.finish();
    // After an error, the revocations are still in force. `store` has logged the error.
    let _ = apply(&shared, signed, Some(&from)).await;
}

/// Puts verified revocations in force. Closes the connections of revoked peers, sends the
/// revocations to all peers except `from`, and stores them.
///
/// On success, all `entries` are in force and durable, including those that were known before.
async fn apply(
    shared: &Arc<EndpointShared>,
    entries: Vec<VerifiedRevocation>,
    from: Option<&Connection>,
) -> Result<(), RevokeError> {
    let (added, others) = shared.connections.revoke(entries);
    if !added.is_nothing() {
        let closing = Arc::downgrade(shared);
        shared.executor.spawn(async move {
            sleep(GRACE).await;
            if let Some(shared) = closing.upgrade() {
                shared.connections.close_superseded();
            }
        });
        for connection in others {
            if from.is_none_or(|from| from.quic().stable_id() != connection.quic().stable_id()) {
                shared.executor.spawn(send_revocations(Arc::clone(shared), connection));
            }
        }
    }
    let stored = store(shared).await;
    // The log comes last, because the subscriber of the application can block or panic.
    for subject in &added.new {
        // Without stored revocations, the endpoint receives all of them again at each start.
        if shared.options.revocation_store.is_some() {
            let subject = match subject {
                RevocationSubject::Node(id) => format!("node {id}"),
                RevocationSubject::Certificate(hash) => format!("the certificate {hash}"),
                // The issuing node has logged the rotation.
                RevocationSubject::EarlierCertificates(..) => continue,
            };
            shared.monitor.record(
                crate::EventKind::Revoked,
                format!("{subject} was revoked by the cluster's authority"),
            );
        } else {
            tracing::debug!(?subject, "revoked by the cluster's authority");
        }
    }
    if added.refused > 0 {
        tracing::error!("ignored {} revocations: {}", added.refused, RevokeError::Full);
        return Err(RevokeError::Full);
    }
    if added.untrusted > 0 {
        return Err(RevokeError::NotSigned);
    }
    stored
}

/// Stores the current list of revocations, unless it is already stored. On success, the list is
/// durable. After an error, the next call tries again.
pub(super) async fn store(shared: &EndpointShared) -> Result<(), RevokeError> {
    let Some(store) = shared.options.revocation_store.clone() else { return Ok(()) };
    // Only one call at a time stores a list, so an older list never replaces a newer one. A call
    // for revocations that are already in the list waits here until they are durable.
    let mut stored_generation = shared.stored_generation.lock().await;
    let (bytes, generation) = shared.connections.revocations();
    if *stored_generation == Some(generation) {
        return Ok(());
    }
    let subjects = subjects(&bytes);
    shared
        .executor
        .for_class(WorkClass::Control)
        .blocking(move || store.store(&bytes))
        .await
        .map_err(|e| {
            tracing::error!("cannot store the revocations, so a restart would lose them: {e}");
            RevokeError::NotStored(e.to_string())
        })?;
    *stored_generation = Some(generation);
    *shared.stored_subjects.lock() = subjects;
    Ok(())
}

/// Returns the subjects in an encoded list that this endpoint has checked before.
pub(super) fn subjects(list: &[u8]) -> BTreeSet<RevocationSubject> {
    list.chunks(Revocation::LEN)
        .flat_map(Revocation::from_bytes)
        .map(|entry| entry.subject())
        .collect()
}
