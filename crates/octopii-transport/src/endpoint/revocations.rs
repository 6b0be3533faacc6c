//! Distribution of revocations. New ones go to all peers at once, and each new peer receives the
//! whole list.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::timeout;

use super::shared::Shared;
use crate::identity::revocation::{Authorities, RevocationList, Verified};
use crate::{
    Connection, PeerRole, RecvStream, Revocation, RevocationSubject, RevokeError, SendStream,
};

/// First byte of the streams that carry revocations. The transport handles these streams itself, so
/// it is not a [`StreamKind`](crate::StreamKind).
pub(super) const REVOCATION_STREAM: u8 = 0xff;

const MAX_FRAME: usize = RevocationList::MAX_ENTRIES * Revocation::LEN;

/// Sends all revocations to one peer, if there are any.
///
/// Does not retry: the peer also receives them from other nodes, and on its next connection.
pub(super) async fn send_revocations(shared: Arc<Shared>, connection: Connection) {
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
        send.write_frame(&bytes).await?;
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
    shared: Arc<Shared>,
    mut send: SendStream,
    mut recv: RecvStream,
    from: Connection,
) {
    if from.peer().role == PeerRole::Client {
        return;
    }
    let reading = timeout(shared.options.limits.handshake_timeout, recv.read_frame(MAX_FRAME));
    let Ok(Ok(Some(bytes))) = reading.await else { return };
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
        shared.connections.authorities().verify(unknown, Authorities::MAX_UNSIGNED);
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
pub(super) async fn apply(
    shared: &Arc<Shared>,
    entries: Vec<Verified>,
    from: Option<&Connection>,
) -> Result<(), RevokeError> {
    let (added, others) = shared.connections.revoke(entries);
    if !added.is_nothing() {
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
pub(super) async fn store(shared: &Shared) -> Result<(), RevokeError> {
    let Some(store) = shared.options.revocation_store.clone() else { return Ok(()) };
    // Only one call at a time stores a list, so an older list never replaces a newer one. A call
    // for revocations that are already in the list waits here until they are durable.
    let mut stored_generation = shared.stored_generation.lock().await;
    let (bytes, generation) = shared.connections.revocations();
    if *stored_generation == Some(generation) {
        return Ok(());
    }
    let subjects = subjects(&bytes);
    shared.executor.blocking(move || store.store(&bytes)).await.map_err(|e| {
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
