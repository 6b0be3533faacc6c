//! The requests of a client for certificates: tokens, revocations and rotations.

use std::collections::BTreeMap;

use octopii_macros::compile_once;
use octopii_raft::internal::HttpToken;
use octopii_rpc::{Code, Status};
use octopii_transport::{Address, ConnectError, IdentityError, JoinToken, NodeId, Rights};

use super::failover::RetryRule;
use super::{Client, no_answer};
use crate::certificates::http_tokens::{self, HttpTokenRequest};
use crate::certificates::issuing::{
    CREATE_LIMITED_TOKEN, CREATE_TOKEN, ISSUED_RIGHTS, IssuedList, LIST_ISSUED, LIST_TOKENS,
    REVOKE_TOKEN, TOKEN_RIGHTS, TokenRequest, TokenSummary,
};
use crate::certificates::revocation::{LIST_REVOKED, REVOKE, RevokeRequest, RevokedSummary};
use crate::certificates::rotation::ROTATE;
use crate::service::{NodeStatus, STATUS};

impl Client {
    /// Creates a join token on the first node that issues certificates. Requires the role
    /// `operator`.
    #[compile_once]
    pub async fn create_token(&self, request: &TokenRequest) -> Result<JoinToken, Status> {
        self.create_token_with(request, &Rights::default()).await
    }

    /// Like [`create_token`](Self::create_token), for a certificate with these permissions. Only
    /// the role `client` can be restricted.
    #[compile_once]
    pub async fn create_token_with(
        &self,
        request: &TokenRequest,
        rights: &Rights,
    ) -> Result<JoinToken, Status> {
        let rule = RetryRule::OnlyIfNotExecuted;
        let text: String = match rights.is_limited() {
            true => {
                self.ask_typed(CREATE_LIMITED_TOKEN, &(request, rights.to_string()), rule).await?
            }
            false => self.ask_typed(CREATE_TOKEN, request, rule).await?,
        };
        text.parse()
            .map_err(|e: octopii_transport::TokenError| Status::new(Code::DataLoss, e.to_string()))
    }

    /// Returns the join tokens of the first node that issues certificates.
    #[compile_once]
    pub async fn tokens(&self) -> Result<Vec<TokenSummary>, Status> {
        self.ask_typed(LIST_TOKENS, &(), RetryRule::ReadOnly).await
    }

    /// Revokes a join token by its short name. Returns whether the token existed. Requires the role
    /// `operator`.
    #[compile_once]
    pub async fn revoke_token(&self, id: &str) -> Result<bool, Status> {
        self.ask_typed(REVOKE_TOKEN, &id, RetryRule::Idempotent).await
    }

    /// Creates a token for the HTTP gateway, and returns it with its secret. The cluster receives
    /// only the hash of the secret. Requires the role `operator`.
    #[compile_once]
    pub async fn create_http_token(
        &self,
        request: &HttpTokenRequest,
    ) -> Result<(String, HttpToken), Status> {
        let (secret, token) = request.generate()?;
        let () = self.ask_typed(http_tokens::CREATE, &token, RetryRule::Idempotent).await?;
        Ok((secret, token))
    }

    /// Returns the tokens of the HTTP gateway, including expired ones. Requires the role
    /// `operator`.
    #[compile_once]
    pub async fn http_tokens(&self) -> Result<Vec<HttpToken>, Status> {
        self.ask_typed(http_tokens::LIST, &(), RetryRule::ReadOnly).await
    }

    /// Revokes the HTTP token with this id. Returns whether it existed. Requires the role
    /// `operator`.
    #[compile_once]
    pub async fn revoke_http_token(&self, id: u64) -> Result<bool, Status> {
        self.ask_typed(http_tokens::REVOKE, &id, RetryRule::OnlyIfNotExecuted).await
    }

    /// Revokes a node or a certificate. On return, the revocation is durable and in force on the
    /// node that answered. It reaches all other nodes within moments.
    ///
    /// Requires the role `operator`. A member can only forward a revocation that the authority has
    /// signed.
    ///
    /// [`Code::Unavailable`] means that this call has revoked nothing. [`Code::Unknown`] and
    /// [`Code::DeadlineExceeded`] mean that the revocation may have been made. It is safe to repeat
    /// the call.
    #[compile_once]
    pub async fn revoke(&self, request: &RevokeRequest) -> Result<(), Status> {
        self.ask_typed(REVOKE, request, RetryRule::Idempotent).await
    }

    /// Gives a signed revocation to a receiver or a share of any role. Refuses a node of a cluster,
    /// where a revocation can end the quorum.
    #[doc(hidden)]
    #[compile_once]
    pub async fn revoke_at(&self, peer: &Address, request: &RevokeRequest) -> Result<(), Status> {
        let status: NodeStatus = self.rpc.call(peer.clone(), STATUS, &(), self.timeout).await?;
        if !status.members.is_empty() {
            let message = "the node at this address belongs to a cluster, so nothing was revoked there: \
                 pass only receivers to --node, or leave out --at-receivers";
            return Err(Status::new(Code::FailedPrecondition, message));
        }
        self.rpc.call(peer.clone(), REVOKE, request, self.timeout).await
    }

    /// Returns the revocations that are in force and durable on the first node that answers.
    #[compile_once]
    pub async fn revoked(&self) -> Result<Vec<RevokedSummary>, Status> {
        self.ask_typed(LIST_REVOKED, &(), RetryRule::ReadOnly).await
    }

    /// Returns the certificates that the first issuing node has issued: those of `node`, or all of
    /// them.
    #[compile_once]
    pub async fn issued(&self, node: Option<NodeId>) -> Result<IssuedList, Status> {
        self.ask_typed(LIST_ISSUED, &node, RetryRule::ReadOnly).await
    }

    /// Returns the permissions of each restricted certificate that was [issued](Self::issued),
    /// keyed by the hash of the certificate.
    #[compile_once]
    pub async fn issued_rights(&self) -> Result<BTreeMap<String, Rights>, Status> {
        self.ask_rights(ISSUED_RIGHTS).await
    }

    /// Returns the permissions of each restricted [token](Self::tokens), keyed by the short name of
    /// the token.
    #[compile_once]
    pub async fn token_rights(&self) -> Result<BTreeMap<String, Rights>, Status> {
        self.ask_rights(TOKEN_RIGHTS).await
    }

    async fn ask_rights(&self, method: &str) -> Result<BTreeMap<String, Rights>, Status> {
        let texts: BTreeMap<String, String> =
            self.ask_typed(method, &(), RetryRule::ReadOnly).await?;
        let parsed: Result<_, IdentityError> =
            texts.into_iter().map(|(hash, text)| Ok((hash, text.parse()?))).collect();
        parsed.map_err(|e| Status::new(Code::DataLoss, e.to_string()))
    }

    /// Replaces the key and certificate of one node. The node requests the certificate from
    /// `issuer`. `None` works only for a node that issues certificates itself.
    ///
    /// Returns the hash of the new certificate, as reported by the node. The node need not be a
    /// member.
    pub async fn rotate_identity_of(
        &self,
        node: impl Into<Address>,
        issuer: Option<Address>,
    ) -> Result<String, Status> {
        self.ask_to_rotate(node.into(), issuer).await
    }

    #[compile_once]
    async fn ask_to_rotate(
        &self,
        node: Address,
        issuer: Option<Address>,
    ) -> Result<String, Status> {
        let end = self.executor().deadline(self.timeout);
        let connected = self.executor().timeout(self.timeout, self.endpoint.connect(&node)).await;
        let unreachable = |e: ConnectError| Status::new(Code::Unavailable, e.to_string()).nested();
        self.wait_for_start(&connected.ok_or_else(|| no_answer(&node))?.map_err(unreachable)?, end)
            .await?;
        self.rpc
            .call(node, ROTATE, &issuer, end.saturating_duration_since(self.executor().now()))
            .await
    }
}
