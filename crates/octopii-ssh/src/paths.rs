//! Paths as the user has typed them.
//!
//! The machine that has a path checks it. That can be a host, so the remote side and the command
//! share these checks.

pub(super) mod address;
pub(crate) mod advice;
mod checked_vfs;
pub(crate) mod foreign_links;
pub(crate) mod mistakes;
pub(crate) mod shell;

use crate::peer_name::PeerName;

// The parser itself depends on nothing else, so that it can be fuzzed alone.
impl address::HostPath {
    /// Returns the name of this host and path in the output.
    pub fn peer_name(&self) -> PeerName {
        PeerName::host(self.to_string())
    }
}
