//! Members of the group.

use octopii_transport::Address;
use serde::{Deserialize, Serialize};

/// Data of a member in the membership. The node id is its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// Address of the endpoint. A host name stays as written, and every new connection resolves it.
    pub(crate) addr: Address,
    /// Incarnation of the member's log. A node that lost its log has another one. The members
    /// refuse such a node, because it has lost its votes and its acknowledged entries.
    pub(crate) incarnation: u64,
}

#[cfg(test)]
impl Default for Member {
    fn default() -> Self {
        Self { addr: std::net::SocketAddr::from(([127, 0, 0, 1], 1)).into(), incarnation: 0 }
    }
}
