//! The store for the holder of an HTTP token.

use std::sync::Arc;

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_raft::ConsensusError;
use octopii_raft::internal::{HttpToken, Idempotency};
use octopii_rpc::Status;
use octopii_transfer::Digest;

use super::{Kv, KvBackend};
use crate::OctopiiNode;
use crate::certificates::http_tokens::{HttpTokenRequest, is_secret};
use crate::certificates::now;
use crate::service::nested_query_status;

#[derive(Debug)]
pub(super) struct HttpTokenHolder {
    token: u64,
    idempotency_key: Option<Vec<u8>>,
}

impl OctopiiNode {
    /// Creates a token for the HTTP gateway, and returns it with its secret. The cluster stores
    /// only the hash of the secret. If the future is dropped, the token may exist, but nobody has
    /// its secret.
    pub async fn create_http_token(
        &self,
        request: &HttpTokenRequest,
    ) -> Result<(String, HttpToken), Status> {
        let (secret, token) = request.generate()?;
        self.consensus()?.create_http_token(token.clone(), now()).await?;
        Ok((secret, token))
    }

    /// Revokes the HTTP token with this id. Returns whether it existed. If the future is dropped,
    /// call this again.
    pub async fn revoke_http_token(&self, id: u64) -> Result<bool, Status> {
        Ok(self.consensus()?.revoke_http_token(id).await?)
    }

    /// Returns the HTTP token with this secret. It may have expired. Cancel-safe.
    ///
    /// The node answers from its own state, so a known token also works without a quorum. Before it
    /// returns `None`, it catches up with the cluster, because the token can be new.
    #[doc(hidden)]
    #[compile_once]
    pub async fn find_http_token(&self, secret: &str) -> Result<Option<HttpToken>, Status> {
        let Ok(consensus) = self.consensus() else { return Ok(None) };
        if !is_secret(secret) {
            return Ok(None);
        }
        let hash = Digest::of(secret.as_bytes()).0;
        let finding = async {
            if let Some(token) = consensus.find_http_token(hash).await? {
                return Ok(Some(token));
            }
            consensus.current_revision().await?;
            consensus.find_http_token(hash).await
        };
        match finding.await {
            // Another state machine has no tokens.
            Err(ConsensusError::Rejected(_)) => Ok(None),
            found => found.map_err(nested_query_status),
        }
    }

    /// Returns a handle that writes to the key-value store on behalf of the holder of a token: with
    /// transactions, and with leases and locks by id. The store refuses a change with a
    /// `TokenRefusal` if the token is revoked, or does not own a lease.
    /// **The caller must check the expiry, the prefixes and whether the token can write.**
    ///
    /// With an `idempotency_key`, use the handle for one change. For at least five minutes, the
    /// same change with the same token and key returns the first result, at any node.
    #[doc(hidden)]
    pub fn kv_for_token(&self, token: &HttpToken, idempotency_key: Option<Vec<u8>>) -> Kv {
        Kv {
            store: KvBackend::Node(self.clone()),
            holder: Some(Arc::new(HttpTokenHolder { token: token.id(), idempotency_key })),
        }
    }

    /// Returns the revision that this node has applied, for the HTTP gateway. `None` if the node
    /// has diverged. Sends no requests.
    #[doc(hidden)]
    pub fn applied_revision(&self) -> Option<u64> {
        let consensus = self.consensus().ok()?;
        consensus.check_trusted().is_ok().then(|| consensus.local_revision())
    }

    /// Returns the current revision of the store, even if this node has diverged.
    #[doc(hidden)]
    #[compile_once]
    pub async fn cluster_revision(&self) -> Result<u64, Status> {
        match self.consensus() {
            Ok(consensus) if consensus.check_trusted().is_err() => {
                consensus.leader_revision().await.map_err(nested_query_status)
            }
            _ => self.kv().revision().await,
        }
    }
}

impl HttpTokenHolder {
    pub(super) async fn propose(
        &self,
        node: &OctopiiNode,
        command: Bytes,
    ) -> Result<Bytes, Status> {
        let idempotency = self.idempotency_key.as_ref().map(|key| Idempotency::new(key, &command));
        Ok(node.consensus()?.propose_for_token(self.token, idempotency, command).await??)
    }
}

impl Kv {
    /// Returns whether this handle can renew a lease without the log. Otherwise, the store must
    /// check the owner.
    pub(super) async fn may_renew_in_memory(&self, lease: u64) -> Result<bool, Status> {
        let (KvBackend::Node(node), Some(holder)) = (&self.store, &self.holder) else {
            return Ok(true);
        };
        let owner = node.consensus().map_err(nested_query_status)?.lease_owner(lease).await;
        Ok(owner.map_err(nested_query_status)? == Some(holder.token))
    }
}
