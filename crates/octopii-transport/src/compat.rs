//! Names of the release at commit 5af57d0, so that its programs still compile. They are hidden from
//! the documentation.
#![allow(non_upper_case_globals, reason = "the constants stand for variants")]

use std::{fmt, io};

use crate::{
    Address, ClusterAuthority, Congestion, Connection, Endpoint, IdentityError, Revocation,
    RevocationStore,
};
#[doc(hidden)]
pub use crate::{IssuedCertificate as Certified, RevocationSubject as Revoked};

#[doc(hidden)]
pub trait KeepRevocations: Send + Sync + fmt::Debug + 'static {
    fn keep(&self, revocations: &[u8]) -> io::Result<()>;
}

#[doc(hidden)]
impl<T: KeepRevocations> RevocationStore for T {
    fn store(&self, revocations: &[u8]) -> io::Result<()> {
        self.keep(revocations)
    }
}

#[doc(hidden)]
impl ClusterAuthority {
    pub fn announcing(self, successor: &Self) -> Result<Self, IdentityError> {
        self.with_successor(successor)
    }
}

#[doc(hidden)]
impl Congestion {
    /// Programs chose BBR for paths with random loss, which CUBIC now tolerates.
    pub const Bbr: Self = Self::Cubic;
}

#[doc(hidden)]
impl Endpoint {
    pub fn connected(&self, address: &Address) -> Option<Connection> {
        self.cached_connection(address)
    }
}

#[doc(hidden)]
impl IdentityError {
    pub const NotANode: Self = Self::InvalidNodeName;
    pub const NotVouchedFor: Self = Self::UntrustedIssuer;
}

#[doc(hidden)]
impl Revocation {
    pub fn what(&self) -> Revoked {
        self.subject()
    }

    pub fn at(&self) -> u64 {
        self.signed_at()
    }
}

// The released types have these traits, which the locks of parking_lot lack.
impl std::panic::UnwindSafe for crate::Tunnels {}
impl std::panic::RefUnwindSafe for crate::Tunnels {}
impl std::panic::UnwindSafe for crate::Monitor {}
impl std::panic::RefUnwindSafe for crate::Monitor {}
impl std::panic::UnwindSafe for crate::SendStream {}
impl std::panic::RefUnwindSafe for crate::SendStream {}
impl std::panic::UnwindSafe for crate::RecvStream {}
impl std::panic::RefUnwindSafe for crate::RecvStream {}
