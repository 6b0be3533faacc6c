//! Ends the connections whose certificates are no longer valid, and spares those of peers that have
//! renewed in time.
//!
//! A node with a new identity proves it on each of its open connections. Their streams therefore
//! outlive the old certificate, also where the node cannot dial the peer. The side that has dialled
//! a connection then dials again, so new streams have the new certificate and its rights.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::credentials::Credentials;
use super::shared::EndpointShared;
use super::{Endpoint, revocations};
use crate::identity::peer_certificate::{ChannelBinding, HandshakeSide, proof};
use crate::identity::revocation::TrustedAuthorities;
use crate::{Connection, Identity, IdentityError, RecvStream, SendStream, StreamError};

/// First byte of a stream with one frame: the proof of a new identity.
pub(super) const RENEWAL_STREAM: u8 = 0xfc;

/// Maximum size of a proof in bytes.
const MAX_PROOF: usize = 64 << 10;

/// Time for which a new identity ends no connection. The reply to the call that has installed it
/// can be on its way, and so can the proof of a peer.
const GRACE: Duration = Duration::from_millis(500);

impl Endpoint {
    /// Replaces certificate, key and trusted authorities. New connections use the new identity.
    ///
    /// Open streams continue, also beyond the end of the previous certificate if the rights are the
    /// same. New streams move to new connections. Connections of peers whose authority the new
    /// identity does not trust end within 2 s.
    ///
    /// Fails if the new identity belongs to another node or cluster. Revocations end if the new
    /// identity trusts none of the authorities that signed them.
    pub fn set_identity(&self, identity: &Identity) -> Result<(), IdentityError> {
        let shared = &self.shared;
        if (identity.node_id(), identity.cluster()) != (shared.node_id, shared.cluster) {
            return Err(IdentityError::AnotherNode {
                found: identity.node_id(),
                expected: shared.node_id,
            });
        }
        let (credentials, server) =
            Credentials::new(identity, &shared.options, shared.mtu, &shared.port.signals)?;
        // The lock covers both steps, so concurrent calls cannot mix two identities.
        let mut current = shared.credentials.lock();
        *shared.identity_changed.lock() = Some(shared.executor.now());
        *current = Arc::new(credentials);
        shared.quic.set_server_config(Some(server));
        let ended = shared.connections.trust(TrustedAuthorities::of(identity));
        if ended > 0 {
            tracing::warn!(
                "{ended} revocations no longer apply: the authority that signed them is no longer \
                 trusted"
            );
            let shared = Arc::clone(shared);
            // `store` logs its errors. If it fails, a restart ignores the revocations that have
            // ended.
            shared.executor.clone().spawn(async move { revocations::store(&shared).await });
        }
        drop(current);
        shared.connections.live().iter().for_each(|connection| announce(shared, connection));
        Ok(())
    }

    /// Returns the identity that new connections use.
    pub fn identity(&self) -> Identity {
        Identity::clone(&self.shared.credentials().identity)
    }
}

/// Closes the connection if a handshake would refuse the certificate of its peer now. Runs once a
/// second.
pub(super) async fn review(shared: &Arc<EndpointShared>, connection: &Connection) {
    // The handshake can have overlapped a change of the identity.
    announce(shared, connection);
    let credentials = shared.credentials();
    let latest = &connection.state().latest;
    let is_in_grace = shared.identity_changed.lock().is_some_and(|at| at.elapsed() < GRACE);
    if is_in_grace || !latest.lock().is_due(&credentials.identity) {
        return;
    }
    // A proof can arrive before its certificate begins by this clock, or before this node trusts
    // its authority.
    let refused = connection.state().refused_proof.lock().take();
    if refused.is_some_and(|proof| accept(shared, connection, proof)) {
        shared.executor.spawn(dial_again(Arc::clone(shared), connection.clone()));
    }
    let verified = latest.lock().verify(&credentials.identity);
    if let Err(rejection) = verified {
        tracing::info!(peer = connection.peer().node_id, "closed a connection: {rejection}");
        shared.close_connection(connection, &rejection.to_string());
    }
    // Thousands of chains must not delay a heartbeat.
    tokio::task::yield_now().await;
}

/// Shows the current identity to the peer, unless it knows the certificate.
fn announce(shared: &Arc<EndpointShared>, connection: &Connection) {
    let current = Arc::clone(&shared.credentials().identity);
    let shown = std::mem::replace(&mut *connection.state().shown.lock(), Arc::clone(&current));
    if Arc::ptr_eq(&shown, &current) || shown.chain() == current.chain() {
        return;
    }
    let executor = shared.executor.clone();
    let shared = Arc::clone(shared);
    let connection = connection.clone();
    executor.spawn(async move {
        let sent =
            timeout(shared.options.limits.handshake_timeout, send(&current, &connection)).await;
        // A peer that misses the proof still gets the new connection.
        tracing::debug!(
            peer = connection.peer().node_id,
            ?sent,
            "sent the proof of a new certificate"
        );
        if sent.is_err() {
            // The connection had no room for the proof, so the next review sends it again.
            *connection.state().shown.lock() = shown;
        }
        dial_again(shared, connection).await;
    });
}

async fn send(identity: &Identity, connection: &Connection) -> Result<(), StreamError> {
    let side =
        if connection.state().dialled { HandshakeSide::Dialling } else { HandshakeSide::Accepting };
    let Some(binding) = binding(connection) else { return Ok(()) };
    let proof = match proof(identity, side, &binding) {
        Ok(proof) => proof,
        Err(e) => {
            tracing::warn!(
                "cannot switch an open connection to this node's new certificate, so that \
                 connection will close when the previous certificate expires: {e}"
            );
            return Ok(());
        }
    };
    let (mut send, mut recv) = connection.open_own(RENEWAL_STREAM).await?;
    send.write_frame(&proof).await?;
    send.finish()?;
    recv.read_frame(0).await.map(drop)
}

/// Processes the proof of a peer. After an invalid one, the connection keeps its previous
/// certificate.
pub(super) async fn receive(
    shared: Arc<EndpointShared>,
    mut send: SendStream,
    mut recv: RecvStream,
    from: Connection,
) {
    let reading = timeout(shared.options.limits.handshake_timeout, recv.read_frame(MAX_PROOF));
    let Ok(Ok(Some(proof))) = reading.await else { return };
    let is_renewed = accept(&shared, &from, proof);
    tracing::debug!(
        peer = from.peer().node_id,
        is_renewed,
        "received the proof of a new certificate"
    );
    // An error means that the peer has stopped reading.
    let _ = send.finish();
    drop((send, recv));
    if is_renewed {
        dial_again(shared, from).await;
    }
}

/// Makes the certificate in `proof` the latest one of the connection, and returns whether it is
/// valid for that.
fn accept(shared: &EndpointShared, connection: &Connection, proof: Bytes) -> bool {
    let Some(binding) = binding(connection) else { return false };
    let own = Arc::clone(&shared.credentials().identity);
    let successor = connection.state().latest.lock().successor(&proof, &binding, &own);
    let is_renewed = successor.is_some_and(|next| shared.connections.renew(connection, next));
    *connection.state().refused_proof.lock() = (!is_renewed).then_some(proof);
    is_renewed
}

/// Replaces a connection that this node has dialled. The pool closes the old one after its last
/// stream. Boxed, because the new connection can receive a proof too.
fn dial_again(shared: Arc<EndpointShared>, connection: Connection) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let _turn = connection.state().redialling.lock().await;
        if !connection.state().dialled || !shared.is_in_use(&connection) {
            return;
        }
        if let Err(e) = shared.pool.redial(&shared, connection.remote_addr()).await {
            tracing::debug!(
                "cannot reconnect after a certificate renewal, so the old connection stays in \
                 use: {e}"
            );
        }
    })
}

fn binding(connection: &Connection) -> Option<ChannelBinding> {
    let mut binding = ChannelBinding::default();
    connection.quic().export_keying_material(&mut binding, b"octopii renewal", b"").ok()?;
    Some(binding)
}
