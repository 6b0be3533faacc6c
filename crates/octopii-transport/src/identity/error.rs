//! Error of the operations on identities.

use super::{NodeId, PeerRole};

/// Error of creating, reading or using a key, a certificate or an authority.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The input is damaged, or lacks a required part.
    #[error("{input} is damaged or missing: restore the file, or issue a new identity")]
    Malformed {
        /// Expected input.
        input: &'static str,
    },
    /// The certificate does not identify a node of the cluster.
    #[error(
        "the certificate does not identify an Octopii node: use a certificate that the cluster's \
         authority has issued"
    )]
    InvalidNodeName,
    /// The text is not the hash of a certificate.
    #[error("a certificate hash must have 64 lowercase hexadecimal digits")]
    NotAHash,
    /// The text is not a role.
    #[error("the role must be \"member\", \"operator\" or \"client\"")]
    UnknownRole,
    /// The pattern for names is invalid.
    #[error(
        "the name pattern {pattern:?} is invalid: {reason}. Example: node-{{id}}.prod.example.com"
    )]
    Pattern {
        /// The pattern.
        pattern: String,
        /// The rule that it violates.
        reason: &'static str,
    },
    /// The identity belongs to another node or cluster.
    #[error(
        "the new identity belongs to node {found}, and this is node {expected}: the node id and \
         the cluster must both stay the same"
    )]
    AnotherNode {
        /// Node id in the new identity.
        found: NodeId,
        /// Id of this node.
        expected: NodeId,
    },
    /// The new certificate has another role.
    #[error(
        "the new certificate has the role {found}, but this node has the role {expected}: to change the role, join with a new identity"
    )]
    AnotherRole {
        /// Role in the new certificate.
        found: PeerRole,
        /// Role of this node.
        expected: PeerRole,
    },
    /// No trusted authority has signed the certificate and the list of authorities beside it.
    #[error(
        "the issued certificate, or the list of authorities sent with it, is not signed by a \
         trusted authority: check the address of the issuing node. If you have replaced the \
         authority, check that you completed every step"
    )]
    UntrustedIssuer,
    /// The request does not prove that the node holds the private key.
    #[error("the certificate request does not prove that the requesting node has the private key")]
    NotProven,
    /// The input is the authority of a cluster, not the identity of a node.
    #[error(
        "this is an authority, not an identity: use it with `octopii cluster issue` to create an \
         identity"
    )]
    NotAnIdentity,
    /// The input is not an authority of the cluster. It may be the identity of a node.
    #[error(
        "this is not the authority of the cluster: use the file that `octopii cluster init` created"
    )]
    NotAnAuthority,
    /// The permissions are invalid. Contains the reason, with a remedy.
    #[error("the permissions of the certificate {0}")]
    Rights(&'static str),
    /// The key cannot be generated, or cannot sign.
    #[error("cannot create a certificate: {0}")]
    Signing(String),
    /// Peers would refuse the certificate. Contains the reason, with a remedy.
    #[error("peers would refuse this certificate, because {0}")]
    Unacceptable(String),
    /// Key and certificate do not match, or the TLS library rejects them.
    #[error("the identity is unusable: {0}")]
    Unusable(String),
}
