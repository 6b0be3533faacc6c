//! Revocations. The authority signs them, nodes distribute them, and every handshake checks them.

mod list;

use std::fmt;
use std::io;

use crate::PeerRole;
use crate::{CertificateHash, ClusterAuthority, ClusterId, IdentityError, NodeId};

pub(crate) use list::{
    AddedRevocations, RevocationList, SignerKey, TrustedAuthorities, VerifiedRevocation,
};

/// Error of [`Endpoint::revoke`](crate::Endpoint::revoke) and
/// [`Endpoint::sign_again`](crate::Endpoint::sign_again).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RevokeError {
    /// No trusted authority has signed the revocation.
    #[error("no trusted authority has signed the revocation: sign it with the cluster's authority")]
    NotSigned,
    /// The authority cannot sign.
    #[error("the revocation cannot be signed: {0}")]
    Signing(IdentityError),
    /// The list of revocations is full.
    #[error(
        "the list of revocations is full: replace the authority (`octopii cluster \
         replace-authority`). Every node and client then needs a new certificate. The old \
         certificates stop working, so the list no longer needs their entries"
    )]
    Full,
    /// The revocation is in force, but could not be stored. A restart would lose it.
    #[error(
        "the revocation is in force, but could not be stored, so a restart would lose it: {0}. \
         Fix this error, then repeat the revocation"
    )]
    NotStored(String),
    /// The endpoint's runtime has shut down.
    #[error("this endpoint has been closed")]
    EndpointClosed,
}

/// Subject of a revocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RevocationSubject {
    /// All certificates of a node, including future ones. The node id can never be used again.
    ///
    /// The revocation is valid only as long as the authority that signed it. After a change of
    /// authorities, the new authority must sign it again: see
    /// [`Endpoint::sign_again`](crate::Endpoint::sign_again). The issuing node does this when it
    /// starts, and before it drops the old authority.
    Node(NodeId),
    /// One certificate.
    ///
    /// This is not enough after a theft of the key: the thief may have renewed the certificate.
    /// Revoke the node instead.
    Certificate(CertificateHash),
    /// The certificates with an id and a role that were issued before the time of the revocation,
    /// which is in microseconds here. Each rotation of a key ends with one, and replaces the
    /// previous one.
    EarlierCertificates(NodeId, PeerRole),
}

impl RevocationSubject {
    /// Returns whether a rotation has caused the revocation. These have a limit of their own.
    pub(crate) fn is_of_rotation(&self) -> bool {
        matches!(self, Self::EarlierCertificates(..))
    }
}

/// Signed statement of the authority that a node or a certificate is no longer valid.
///
/// Not secret. Valid as long as nodes trust the authority.
#[derive(Clone, PartialEq, Eq)]
pub struct Revocation {
    subject: RevocationSubject,
    signed_at: u64,
    signature: [u8; 64],
}

/// Stores the revocations of an endpoint, so that they survive a restart.
pub trait RevocationStore: Send + Sync + fmt::Debug + 'static {
    /// Replaces the stored revocations with `revocations`, durably.
    ///
    /// The endpoint calls this outside the async threads, one call at a time. After an error, it
    /// calls again with the next revocation, even if that one is already in force.
    fn store(&self, revocations: &[u8]) -> io::Result<()>;
}

impl Revocation {
    /// Length of an encoded revocation in bytes: kind (1), node id or hash (32), time (8),
    /// signature (64).
    pub const LEN: usize = 1 + 32 + 8 + 64;

    /// Returns the revoked node or certificate.
    pub fn subject(&self) -> RevocationSubject {
        self.subject
    }

    /// Returns the time of the signature, in seconds since 1970.
    pub fn signed_at(&self) -> u64 {
        self.signed_at
    }

    /// Encodes the revocation.
    pub fn to_bytes(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..33].copy_from_slice(&subject_bytes(&self.subject));
        bytes[33..41].copy_from_slice(&self.signed_at.to_le_bytes());
        bytes[41..].copy_from_slice(&self.signature);
        bytes
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes). Does not verify the signature;
    /// [`Endpoint::revoke`](crate::Endpoint::revoke) does.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, IdentityError> {
        const DAMAGED: IdentityError = IdentityError::Malformed { input: "a revocation" };
        let bytes: &[u8; Self::LEN] = bytes.try_into().map_err(|_| DAMAGED)?;
        let (kind, rest) = bytes.split_first().ok_or(DAMAGED)?;
        let (value, rest) = rest.split_first_chunk::<32>().ok_or(DAMAGED)?;
        let (signed_at, signature) = rest.split_first_chunk().ok_or(DAMAGED)?;
        let (id, padding) = value.split_first_chunk().ok_or(DAMAGED)?;
        let id = u64::from_le_bytes(*id);
        let is_padded = padding[1..].iter().all(|b| *b == 0);
        let role = PeerRole::ALL.into_iter().find(|role| role.byte() == padding[0]);
        let subject = match (kind, role) {
            (1, _) if is_padded && padding[0] == 0 => RevocationSubject::Node(id),
            (2, _) => RevocationSubject::Certificate(CertificateHash(*value)),
            (3, Some(role)) if is_padded => RevocationSubject::EarlierCertificates(id, role),
            _ => return Err(DAMAGED),
        };
        let signature = signature.try_into().map_err(|_| DAMAGED)?;
        Ok(Self { subject, signed_at: u64::from_le_bytes(*signed_at), signature })
    }
}

impl ClusterAuthority {
    /// Signs a revocation of a node or a certificate. `signed_at` is the current time in seconds
    /// since 1970.
    ///
    /// To put it in force, pass it to [`Endpoint::revoke`](crate::Endpoint::revoke) of any node.
    /// That node distributes it to the others.
    pub fn revoke(
        &self,
        subject: RevocationSubject,
        signed_at: u64,
    ) -> Result<Revocation, IdentityError> {
        let signature = self.sign(&statement(self.cluster(), &subject, signed_at))?;
        Ok(Revocation { subject, signed_at, signature })
    }
}

fn statement(cluster: ClusterId, subject: &RevocationSubject, signed_at: u64) -> Vec<u8> {
    [
        b"octopii revoke 1".as_slice(),
        &cluster.to_bytes(),
        &subject_bytes(subject),
        &signed_at.to_le_bytes(),
    ]
    .concat()
}

/// Divides a list of revocations into those of operators and those of rotations. Each part has its
/// own frame and its own file, because 0.1.6 cannot read the second one.
pub fn split_revocations(list: &[u8]) -> [Vec<u8>; 2] {
    let is_of_rotation =
        |entry: &&[u8]| Revocation::from_bytes(entry).is_ok_and(|it| it.subject.is_of_rotation());
    let (of_rotations, of_operators): (Vec<_>, Vec<_>) =
        list.chunks(Revocation::LEN).partition(is_of_rotation);
    [of_operators.concat(), of_rotations.concat()]
}

fn subject_bytes(subject: &RevocationSubject) -> [u8; 33] {
    let mut bytes = [0; 33];
    match subject {
        RevocationSubject::Node(id) => {
            bytes[0] = 1;
            bytes[1..9].copy_from_slice(&id.to_le_bytes());
        }
        RevocationSubject::Certificate(hash) => {
            bytes[0] = 2;
            bytes[1..].copy_from_slice(&hash.0);
        }
        RevocationSubject::EarlierCertificates(id, role) => {
            bytes[0] = 3;
            bytes[9] = role.byte();
            bytes[1..9].copy_from_slice(&id.to_le_bytes());
        }
    }
    bytes
}

impl fmt::Debug for Revocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Revocation")
            .field("subject", &self.subject)
            .field("signed_at", &self.signed_at)
            .finish_non_exhaustive()
    }
}
