//! Revocation of certificates: RPC methods and storage.

use std::io;
use std::sync::Arc;

use octopii_rpc::{Code, Status};
use octopii_transport::internal::split_revocations;
use octopii_transport::{
    Endpoint, Revocation, RevocationStore, RevocationSubject, RevokeError, Right,
};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::certificates::issuing::CertificateIssuer;
use crate::certificates::now;
use crate::data_dir::LeasedFile;
use crate::error::DataDirError;
use crate::service::builtins::BuiltinRouter;
use crate::service::require_operator;

pub(crate) const REVOKE: &str = "octopii.revoke";
pub(crate) const LIST_REVOKED: &str = "octopii.revoked";
/// Returns the revocations with their signatures, for a backup.
pub(crate) const SIGNED: &str = "octopii.signed_revocations";

/// Request for a revocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevokeRequest {
    /// Revokes all certificates of a node, permanently. The issuing node signs the revocation.
    /// Requires the role `operator`.
    Node(u64),
    /// Revokes the certificate with this hash. The issuing node signs the revocation. Requires the
    /// role `operator`.
    Certificate(String),
    /// Applies a revocation that the authority has signed ([`Revocation::to_bytes`]). Every node
    /// accepts it, also from members.
    Signed(Vec<u8>),
}

/// A revocation that is in force and durable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedSummary {
    /// Node id, if all certificates of the node are revoked.
    pub node_id: Option<u64>,
    /// Hash of the certificate, if only this certificate is revoked.
    pub certificate: Option<String>,
    /// Time of the signature, in seconds since 1970.
    pub at: u64,
}

/// Maximum size of a file with revocations, in bytes. A full list of revocations is shorter.
pub(crate) const MAX_FILE: u64 = 2 << 20;

/// The files `revocations` and `rotations`. Each entry has [`Revocation::LEN`] bytes and its own
/// signature.
#[derive(Debug)]
pub(crate) struct RevocationFiles(pub(crate) [LeasedFile; 2]);

impl RevocationFiles {
    pub(crate) fn read(&self) -> Result<Vec<u8>, DataDirError> {
        let mut list = Vec::new();
        for file in &self.0 {
            list.extend(file.read(MAX_FILE)?.unwrap_or_default());
        }
        Ok(list)
    }
}

impl RevocationStore for RevocationFiles {
    fn store(&self, revocations: &[u8]) -> io::Result<()> {
        let mut parts = self.0.iter().zip(split_revocations(revocations));
        parts.try_for_each(|(file, part)| file.write(&part))
    }
}

pub(crate) fn register(
    router: &mut BuiltinRouter,
    endpoint: &Endpoint,
    issuer: Option<&Arc<CertificateIssuer>>,
) {
    let state = (endpoint.clone(), issuer.cloned());
    router.add(
        REVOKE,
        Right::Unlimited,
        &state,
        async |(endpoint, issuer), context, request: RevokeRequest| {
            // If the authority has signed the revocation, any node may pass it on.
            let is_signed = matches!(request, RevokeRequest::Signed(_));
            if !is_signed || !context.peer.role.may_administer() {
                require_operator(&context)?;
            }
            let revocation = signed(request, issuer.as_deref())?;
            endpoint.revoke(&revocation).await.map_err(revoke_status)
        },
    );
    router.add_for_administrators(LIST_REVOKED, endpoint, |endpoint, (): ()| async move {
        let revocations = endpoint.durable_revocations();
        Ok(revocations.iter().filter_map(RevokedSummary::of).collect::<Vec<_>>())
    });
    router.add_for_administrators(SIGNED, endpoint, |endpoint, (): ()| async move {
        Ok(ByteBuf::from(encode(&endpoint)))
    });
}

/// Returns the revocations that are in force at `endpoint`, in one list.
pub(crate) fn encode(endpoint: &Endpoint) -> Vec<u8> {
    endpoint.revocations().iter().flat_map(Revocation::to_bytes).collect()
}

fn signed(
    request: RevokeRequest,
    issuer: Option<&CertificateIssuer>,
) -> Result<Revocation, Status> {
    let invalid =
        |e: octopii_transport::IdentityError| Status::new(Code::InvalidArgument, e.to_string());
    let what = match request {
        RevokeRequest::Signed(bytes) => return Revocation::from_bytes(&bytes).map_err(invalid),
        RevokeRequest::Node(id) => RevocationSubject::Node(id),
        RevokeRequest::Certificate(hash) => {
            RevocationSubject::Certificate(hash.parse().map_err(invalid)?)
        }
    };
    // `Unavailable` makes the client ask the next node, because this node has done nothing.
    let issuer = issuer.ok_or_else(|| {
        Status::new(
            Code::Unavailable,
            "this node cannot sign revocations: ask the node that has the authority's key, or \
             pass the authority's file with --authority",
        )
    })?;
    issuer.authority().revoke(what, now()).map_err(|e| Status::new(Code::Internal, e.to_string()))
}

fn revoke_status(e: RevokeError) -> Status {
    let code = match &e {
        RevokeError::NotSigned => Code::PermissionDenied,
        RevokeError::Full => Code::FailedPrecondition,
        RevokeError::EndpointClosed => Code::Unknown,
        _ => Code::Internal,
    };
    Status::new(code, e.to_string())
}

impl RevokedSummary {
    /// Returns `None` for the end of a rotation, which nobody has asked for.
    fn of(revocation: &Revocation) -> Option<Self> {
        let (node_id, certificate) = match revocation.subject() {
            RevocationSubject::Node(id) => (Some(id), None),
            RevocationSubject::Certificate(hash) => (None, Some(hash.to_string())),
            RevocationSubject::EarlierCertificates(..) => return None,
        };
        Some(Self { node_id, certificate, at: revocation.signed_at() })
    }
}
