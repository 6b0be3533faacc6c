//! RPC methods of an issuing node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use octopii_raft::Consensus;
use octopii_rpc::{Code, Context, Status};
use octopii_transport::{
    Endpoint, IdentityError, NodeId, NodeKey, PeerIdentity, Revocation, RevocationSubject, Right,
    Rights,
};
use serde::{Deserialize, Serialize};

use super::record::IssuedBy;
use super::tokens::TokenStoreError;
use super::{CertificateIssuer, RenewError};
use crate::certificates::control_executor;
use crate::service::builtins::BuiltinRouter;
use crate::service::require_operator;

pub(crate) const CREATE_TOKEN: &str = "octopii.token.create";
/// Like [`CREATE_TOKEN`], with the text of the rights.
pub(crate) const CREATE_LIMITED_TOKEN: &str = "octopii.token.create_limited";
pub(crate) const LIST_TOKENS: &str = "octopii.token.list";
pub(crate) const TOKEN_RIGHTS: &str = "octopii.token.rights";
pub(crate) const REVOKE_TOKEN: &str = "octopii.token.revoke";
pub(crate) const RENEW: &str = "octopii.renew";
/// Revokes the caller's certificates that were issued before this time, in microseconds since 1970.
pub(crate) const RETIRE: &str = "octopii.retire_certificates";
pub(crate) const LIST_ISSUED: &str = "octopii.issued";
pub(crate) const ISSUED_RIGHTS: &str = "octopii.issued_rights";

/// The methods for which a client looks for the issuing node.
pub(crate) const ADMINISTRATION: [&str; 7] = [
    CREATE_TOKEN,
    CREATE_LIMITED_TOKEN,
    LIST_TOKENS,
    TOKEN_RIGHTS,
    REVOKE_TOKEN,
    LIST_ISSUED,
    ISSUED_RIGHTS,
];

/// Request for a new join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRequest {
    /// Role of the joining node: `member`, `operator` or `client`.
    pub role: String,
    /// Lifetime in seconds, at most a year.
    pub lifetime_secs: u64,
    /// Id of the joining node. `None` lets the issuing node choose one.
    pub node_id: Option<NodeId>,
    /// Addresses at which joining nodes find the issuing node, as `IP:PORT` or `HOST:PORT`. If
    /// empty, the token contains the current address of the issuing node.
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
    router: &mut BuiltinRouter,
    endpoint: &Endpoint,
    consensus: Option<&Consensus>,
    issuer: Option<&Arc<CertificateIssuer>>,
    is_advertised: bool,
) {
    let Some(issuer) = issuer else {
        for method in ADMINISTRATION.into_iter().chain([RENEW, RETIRE]) {
            router
                .require(method, Right::Connect)
                .register_raw(method, |_: Context, _| async { Err(not_issuing()) });
        }
        return;
    };
    let state = (Arc::clone(issuer), endpoint.clone());
    let creator = TokenCreator {
        issuer: Arc::clone(issuer),
        endpoint: endpoint.clone(),
        consensus: consensus.cloned(),
        is_advertised,
    };
    router.add(CREATE_TOKEN, Right::Unlimited, &creator, |creator, context, request| {
        create_token(creator, context, request, String::new())
    });
    router.add(
        CREATE_LIMITED_TOKEN,
        Right::Unlimited,
        &creator,
        |creator, context, (request, rights)| create_token(creator, context, request, rights),
    );
    router.add_for_administrators(LIST_TOKENS, &state, |(issuer, endpoint), (): ()| async move {
        Ok(control_executor(&endpoint).blocking(move || issuer.list(SystemTime::now())).await)
    });
    router.add_for_administrators(TOKEN_RIGHTS, &state, |(issuer, endpoint), (): ()| async move {
        Ok(control_executor(&endpoint).blocking(move || issuer.store.lock().rights()).await)
    });
    router.add(
        REVOKE_TOKEN,
        Right::Unlimited,
        &state,
        async |(issuer, endpoint), context, id: String| {
            require_operator(&context)?;
            let revoked = revoked_subjects(&endpoint);
            let is_revoked = move |node| revoked.contains(&RevocationSubject::Node(node));
            let revoking = move || issuer.store.lock().revoke(&id, is_revoked);
            control_executor(&endpoint).blocking(revoking).await.map_err(store_status)
        },
    );
    router.add(RENEW, Right::Connect, &state, async |(issuer, endpoint), context, request: Renewal| {
        let Context { peer, rights, remote_addr: remote, .. } = context;
        // An attacker with a node's key can exchange it for another one. The record must show the
        // result.
        let generation = endpoint.next_generation(peer.node_id);
        let renewing = move || issuer.renew(&peer, &rights, &request, Some(remote), generation);
        let renewed = control_executor(&endpoint).blocking(renewing).await;
        let certified = renewed.map_err(|e| renew_status(&e))?;
        let certificate = certified.hash();
        tracing::info!(node_id = peer.node_id, role = %peer.role, %remote, %certificate, "renewed a certificate");
        Ok(certified.to_bytes())
    });
    router.add(RETIRE, Right::Connect, &state, async |(issuer, endpoint), context, generation| {
        issuer.retire(&endpoint, &context.peer, generation).await
    });
    router.add_for_administrators(LIST_ISSUED, &state, |(issuer, endpoint), node_id| async move {
        let revocations = endpoint.durable_revocations();
        // The call blocks while another certificate is recorded.
        Ok(control_executor(&endpoint).blocking(move || issuer.issued(node_id, &revocations)).await)
    });
    router.add_for_administrators(ISSUED_RIGHTS, &state, |(issuer, endpoint), (): ()| async move {
        Ok(control_executor(&endpoint).blocking(move || issuer.issued_rights()).await)
    });
}

fn revoked_subjects(endpoint: &Endpoint) -> BTreeSet<RevocationSubject> {
    endpoint.revocations().iter().map(Revocation::subject).collect()
}

/// The parts of the issuing node that a new join token needs.
#[derive(Clone)]
struct TokenCreator {
    issuer: Arc<CertificateIssuer>,
    endpoint: Endpoint,
    consensus: Option<Consensus>,
    /// Whether the node was started with the address at which others reach it.
    is_advertised: bool,
}

async fn create_token(
    TokenCreator { issuer, endpoint, consensus, is_advertised }: TokenCreator,
    context: Context,
    mut request: TokenRequest,
    rights: String,
) -> Result<String, Status> {
    require_operator(&context)?;
    // The settings have the address of the first start, and the node may have moved since.
    if request.addresses.is_empty() && !is_advertised {
        request.addresses.extend(consensus.as_ref().and_then(member_address));
    }
    let used = used_ids(&endpoint, consensus.as_ref());
    let is_used = move |id| used.contains(&id);
    let creating =
        move || issuer.create(&request, rights.parse::<Rights>()?, is_used, SystemTime::now());
    Ok(control_executor(&endpoint).blocking(creating).await.map_err(store_status)?.expose())
}

/// Returns the address at which the members dial this node, unless it is a wildcard.
fn member_address(consensus: &Consensus) -> Option<String> {
    let status = consensus.status();
    let own = status.members.iter().find(|member| member.id == status.node_id)?;
    let is_wildcard = own.addr.ip().is_some_and(|addr| addr.ip().is_unspecified());
    (!is_wildcard).then(|| own.addr.to_string())
}

/// Returns the ids of all members, and of all nodes that are removed or revoked.
fn used_ids(endpoint: &Endpoint, consensus: Option<&Consensus>) -> BTreeSet<NodeId> {
    let mut used = BTreeSet::new();
    for subject in revoked_subjects(endpoint) {
        if let RevocationSubject::Node(id) = subject {
            used.insert(id);
        }
    }
    if let Some(consensus) = consensus {
        used.extend(consensus.status().members.iter().map(|member| member.id));
        used.extend(consensus.removed_members());
    }
    used
}

// `Unavailable` makes the client ask the next node, because this node has done nothing.
fn not_issuing() -> Status {
    Status::new(
        Code::Unavailable,
        "this node issues no certificates: ask the node that has the authority's key (the node \
         started with --authority)",
    )
}

pub(crate) fn renew_status(e: &RenewError) -> Status {
    let code = match e {
        RenewError::Identity(IdentityError::NotProven | IdentityError::Rights(_)) => {
            Code::PermissionDenied
        }
        RenewError::TooOften(_) => Code::ResourceExhausted,
        RenewError::Identity(_) | RenewError::NotRecorded(_) => Code::Internal,
    };
    Status::new(code, e.to_string())
}

fn store_status(e: TokenStoreError) -> Status {
    let code = match &e {
        TokenStoreError::Full | TokenStoreError::NoId => Code::ResourceExhausted,
        TokenStoreError::IdTaken(_)
        | TokenStoreError::Used(_)
        | TokenStoreError::NoAddress
        | TokenStoreError::AuthorityChanging => Code::FailedPrecondition,
        TokenStoreError::Io(_) => Code::Internal,
        _ => Code::InvalidArgument,
    };
    Status::new(code, e.to_string())
}
