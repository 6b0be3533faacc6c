//! Identity of nodes: ids, roles, certificates and the cluster authority.

mod authority;
mod certificate;
mod check;
mod error;
pub(crate) mod generation;
mod key;
mod name_rules;
mod names;
pub(crate) mod peer_certificate;
pub(crate) mod pem;
pub(crate) mod renewal;
pub(crate) mod revocation;
mod rights;
pub(crate) mod tls;

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use octopii_sha256::internal::sha256;
use rustls::pki_types::CertificateDer;

pub use authority::ClusterAuthority;
pub use certificate::Identity;
pub use error::IdentityError;
pub(crate) use key::verify;
pub use key::{IssuedCertificate, NodeKey};
pub use name_rules::NameRules;
pub(crate) use names::{cluster_name, named_cluster, peer_identity};
pub(crate) use pem::public_key_of;
pub use rights::{Denied, Right, Rights};

/// Id of a node, unique within its cluster.
pub type NodeId = u64;

/// Random 128-bit id of a cluster. Its text form has 32 lowercase hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterId(u128);

/// Identity of a peer, read from its verified certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PeerIdentity {
    /// Id of the node.
    pub node_id: NodeId,
    /// Cluster of the node. Both ends of a connection belong to the same cluster.
    pub cluster: ClusterId,
    /// Role that the certificate grants.
    pub role: PeerRole,
}

/// Role that a certificate grants to its holder. The layers below the handlers enforce it; handlers
/// can be stricter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum PeerRole {
    /// A node of the cluster. The only role that takes part in consensus.
    Member,
    /// A person or program that administers the cluster. Can make every call.
    Operator,
    /// A user of the cluster's services. Can make calls and send messages and chunks, but cannot
    /// change the membership. Its certificate can have [`Rights`] that permit less.
    Client,
}

/// SHA-256 of a DER-encoded certificate. Its text form has 64 lowercase hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CertificateHash(pub(crate) [u8; 32]);

impl PeerRole {
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Member, Self::Operator, Self::Client];

    /// Returns whether the role permits changes of the membership. True for members and operators.
    pub fn may_administer(self) -> bool {
        matches!(self, Self::Member | Self::Operator)
    }

    pub(crate) fn byte(self) -> u8 {
        match self {
            Self::Member => 1,
            Self::Operator => 2,
            Self::Client => 3,
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.byte() == byte)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Operator => "operator",
            Self::Client => "client",
        }
    }
}

impl fmt::Display for PeerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for PeerRole {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        Self::ALL.into_iter().find(|role| role.name() == text).ok_or(IdentityError::UnknownRole)
    }
}

impl ClusterId {
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(u128::from_be_bytes(bytes))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ClusterId {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        from_hex(text).map(u128::from_be_bytes).map(Self).ok_or(IdentityError::InvalidNodeName)
    }
}

impl CertificateHash {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Self {
        Self(sha256(certificate))
    }
}

impl fmt::Display for CertificateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

impl fmt::Debug for CertificateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for CertificateHash {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        from_hex(text).map(Self).ok_or(IdentityError::NotAHash)
    }
}

/// Accepts only lowercase digits, so that a value has exactly one text form.
fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_roles_have_one_text_form() {
        let hash = CertificateHash(sha256(b"x"));
        assert_eq!(hash.to_string().parse::<CertificateHash>(), Ok(hash));
        assert!(hash.to_string().to_uppercase().parse::<CertificateHash>().is_err());
        assert!(hash.to_string()[2..].parse::<CertificateHash>().is_err());
        let cluster = ClusterId(7);
        assert_eq!(cluster.to_string().parse::<ClusterId>(), Ok(cluster));
        for wrong in ["", "+0000000000000000000000000000007", "0000000000000000000000000000000A"] {
            assert!(wrong.parse::<ClusterId>().is_err(), "{wrong}");
        }
        for role in PeerRole::ALL {
            assert_eq!(role.to_string().parse::<PeerRole>(), Ok(role));
            assert_eq!(PeerRole::from_byte(role.byte()), Some(role));
        }
        assert!("admin".parse::<PeerRole>().is_err());
    }
}
