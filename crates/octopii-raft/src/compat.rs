//! Names of the release at commit 5af57d0, so that its programs still compile. They are hidden from
//! the documentation.

#[doc(hidden)]
pub use crate::{
    ConsensusError as MembershipError, ConsensusError as ProposeError,
    ConsensusError as QueryError, UnreachableMember as Missing,
};
use crate::{KvReply, KvResponse, KvStore};

#[doc(hidden)]
impl KvStore {
    pub fn new() -> Self {
        Self
    }
}

#[doc(hidden)]
impl KvResponse {
    /// Returns the input of [`decode`](Self::decode): a reply without a revision.
    pub fn encode(&self) -> bytes::Bytes {
        KvReply { revision: 0, response: self.clone() }.encode()
    }
}

// The released types have these traits, which the locks of parking_lot lack.
impl std::panic::UnwindSafe for crate::Proposer {}
impl std::panic::RefUnwindSafe for crate::Proposer {}
impl std::panic::UnwindSafe for crate::OpenProposal {}
impl std::panic::RefUnwindSafe for crate::OpenProposal {}
