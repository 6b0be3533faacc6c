//! The certificate of a node, and the revocations that it knows.

use octopii_macros::compile_once;
use octopii_transport::{Address, CertificateHash, Identity, Revocation, RevokeError};

use crate::certificates::rotation::RotateError;
use crate::node::OctopiiNode;

impl OctopiiNode {
    /// Replaces the key and certificate of this node, and returns the hash of the new certificate.
    /// An issuing node issues the certificate itself. Any other node requests it from `issuer`.
    ///
    /// The node stores the new identity durably, then uses it for new connections. Existing
    /// connections continue. The issuing node then revokes all earlier certificates of this id.
    ///
    /// If the future is dropped, the change either completes or does not happen.
    #[compile_once]
    pub async fn rotate_identity(
        &self,
        issuer: Option<Address>,
    ) -> Result<CertificateHash, RotateError> {
        self.parts.rotation.rotate(issuer).await
    }

    /// Returns the identity that new connections use.
    pub fn identity(&self) -> Identity {
        self.parts.endpoint.identity()
    }

    /// Applies a revocation that the authority has signed. On return, it is durable and in force on
    /// this node. From here it spreads to all nodes.
    ///
    /// Does not change the membership of consensus; see [`remove_member`](Self::remove_member).
    /// Dropping the future does not cancel the revocation.
    #[compile_once]
    pub async fn revoke(&self, revocation: &Revocation) -> Result<(), RevokeError> {
        self.parts.endpoint.revoke(revocation).await
    }

    /// Returns all revocations in force on this node.
    pub fn revocations(&self) -> Vec<Revocation> {
        self.parts.endpoint.revocations()
    }

    /// Reads this node's identity from its file again, and uses it for new connections. Returns
    /// whether it has changed. If the future is dropped, the node may use the old or the new
    /// identity: call this again.
    ///
    /// A node automatically reloads a renewed certificate from a configured file. Call this for
    /// other changes, such as new authorities. An identity from a pipe cannot be reloaded, because
    /// a pipe can be read only once.
    #[compile_once]
    pub async fn reload_identity(&self) -> Result<bool, RotateError> {
        self.parts.rotation.reload().await
    }
}
