//! RPC methods of an issuing node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use octopii_raft::Consensus;
use octopii_rpc::{Code, Context, Router, Status};
use octopii_transport::{
    CertificateHash, Endpoint, IdentityError, NodeId, NodeKey, PeerIdentity, Revocation, RevocationSubject,
};
use serde::{Deserialize, Serialize};

use super::record::IssuedBy;
use super::tokens::{TokenStoreError, TokenSummary};
use super::{Issuer, RenewError};
use crate::service::{register_with, require_administrator, require_operator};

pub(crate) const CREATE_TOKEN: &str = "octopii.token.create";
pub(crate) const LIST_TOKENS: &str = "octopii.token.list";
pub(crate) const REVOKE_TOKEN: &str = "octopii.token.revoke";
pub(crate) const RENEW: &str = "octopii.renew";
pub(crate) const LIST_ISSUED: &str = "octopii.issued";

/// Request for a new join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRequest {
    /// Role of the joining node: `member`, `operator` or `client`.
    pub role: String,
    /// Lifetime in seconds, at most a year.
    pub lifetime_secs: u64,
    /// Id of the joining node. `None` lets the issuing node choose one.
    pub node_id: Option<NodeId>,
    /// Addresses at which joining nodes find the issuing node, as `IP:PORT` or `HOST:PORT`. If empty, the
    /// token contains the address that the issuing node listens on.
    pub addresses: Vec<String>,
}

/// Record of an issuing node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedList {
    /// Certificates in the order of their issue.
    pub entries: Vec<IssuedSummary>,
    /// Number of older certificates that were dropped from the record to make room.
    #[serde(rename = "forgotten")]
    pub dropped: u64,
}

/// A certificate on the record of an issuing node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedSummary {
    /// Time of issue, in seconds since 1970.
    pub at: u64,
    /// Node id in the certificate.
    pub node_id: NodeId,
    /// Role in the certificate.
    pub role: String,
    /// Type of the request for the certificate.
    pub by: IssuedBy,
    /// Address that requested the certificate. `None` for the issuing node's own certificate.
    pub from: Option<String>,
    /// Hash of the certificate.
    pub certificate: String,
    /// Whether the certificate or its node is revoked.
    pub revoked: bool,
}

/// Request of a node for a certificate for a new key.
#[derive(Serialize, Deserialize)]
pub(crate) struct Renewal {
    pub(crate) public_key: [u8; 32],
    /// Signature with the new key over the identity of the requesting node, 64 bytes.
    pub(crate) proof: Vec<u8>,
}

impl Renewal {
    pub(crate) fn new(key: &NodeKey, peer: &PeerIdentity) -> Result<Self, IdentityError> {
        Ok(Self { public_key: key.public(), proof: key.renewal_proof(peer)?.to_vec() })
    }
}

pub(crate) fn register(
    router: &mut Router,
    endpoint: &Endpoint,
    consensus: Option<&Consensus>,
    issuer: Option<&Arc<Issuer>>,
) {
    let Some(issuer) = issuer else {
        for method in [CREATE_TOKEN, LIST_TOKENS, REVOKE_TOKEN, RENEW, LIST_ISSUED] {
            router.register_raw(method, |_: Context, _| async { Err(not_issuing()) });
        }
        return;
    };
    let state = (Arc::clone(issuer), endpoint.clone());
    let creator = (Arc::clone(issuer), endpoint.clone(), consensus.cloned());
    register_with(router, CREATE_TOKEN, &creator, async |(issuer, endpoint, consensus), context, request| {
        require_operator(&context)?;
        let used = used_ids(&endpoint, consensus.as_ref());
        let is_used = move |id| used.contains(&id);
        let creating = move || issuer.create(&request, is_used, SystemTime::now());
        Ok(endpoint.executor().blocking(creating).await.map_err(store_status)?.expose())
    });
    register_with(router, LIST_TOKENS, &state, async |(issuer, endpoint), context, (): ()| {
        require_administrator(&context)?;
        Ok(endpoint.executor().blocking(move || issuer.list(SystemTime::now())).await)
    });
    register_with(router, REVOKE_TOKEN, &state, async |(issuer, endpoint), context, id: String| {
        require_operator(&context)?;
        endpoint.executor().blocking(move || issuer.store.lock().revoke(&id)).await.map_err(store_status)
    });
    register_with(router, RENEW, &state, async |(issuer, endpoint), context, request: Renewal| {
        let (peer, remote) = (context.peer, context.remote_addr);
        // An attacker with a node's key can exchange it for another one. The record must show the result.
        let renewing = move || issuer.renew(&peer, &request, Some(remote), SystemTime::now());
        let certified = endpoint.executor().blocking(renewing).await.map_err(|e| renew_status(&e))?;
        let certificate = certified.hash();
        tracing::info!(node_id = peer.node_id, role = %peer.role, %remote, %certificate, "renewed a certificate");
        Ok(certified.to_bytes())
    });
    register_with(router, LIST_ISSUED, &state, async |(issuer, endpoint), context, node_id| {
        require_administrator(&context)?;
        let revoked: BTreeSet<RevocationSubject> =
            endpoint.durable_revocations().iter().map(Revocation::subject).collect();
        let is_revoked = move |id, certificate: &CertificateHash| {
            revoked.contains(&RevocationSubject::Node(id))
                || revoked.contains(&RevocationSubject::Certificate(*certificate))
        };
        // The call blocks while another certificate is recorded.
        Ok(endpoint.executor().blocking(move || issuer.issued(node_id, is_revoked)).await)
    });
    router
        .describe_response::<String>(CREATE_TOKEN)
        .describe_response::<IssuedList>(LIST_ISSUED)
        .describe_response::<Vec<TokenSummary>>(LIST_TOKENS)
        .describe_response::<bool>(REVOKE_TOKEN);
}

/// Returns the ids of all members and of all revoked nodes.
fn used_ids(endpoint: &Endpoint, consensus: Option<&Consensus>) -> BTreeSet<NodeId> {
    let revoked = endpoint.revocations();
    let revoked = revoked.iter().filter_map(|revocation| match revocation.subject() {
        RevocationSubject::Node(id) => Some(id),
        RevocationSubject::Certificate(_) => None,
    });
    let members = consensus.map(|consensus| consensus.status().members).unwrap_or_default();
    revoked.chain(members.iter().map(|member| member.id)).collect()
}

// `Unavailable` makes the client ask the next node, because this node has done nothing.
fn not_issuing() -> Status {
    Status::new(
        Code::Unavailable,
        "this node issues no certificates: ask the node with the key of the authority (--authority)",
    )
}

pub(crate) fn renew_status(e: &RenewError) -> Status {
    let code = match e {
        RenewError::Identity(IdentityError::NotProven) => Code::PermissionDenied,
        RenewError::TooOften(_) => Code::ResourceExhausted,
        RenewError::Identity(_) | RenewError::NotRecorded(_) => Code::Internal,
    };
    Status::new(code, e.to_string())
}

fn store_status(e: TokenStoreError) -> Status {
    let code = match &e {
        TokenStoreError::Full | TokenStoreError::NoId => Code::ResourceExhausted,
        TokenStoreError::IdTaken(_) | TokenStoreError::NoAddress | TokenStoreError::AuthorityChanging => {
            Code::FailedPrecondition
        }
        TokenStoreError::Io(_) => Code::Internal,
        _ => Code::InvalidArgument,
    };
    Status::new(code, e.to_string())
}
