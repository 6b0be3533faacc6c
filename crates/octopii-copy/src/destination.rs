//! The receivers of a job.

pub(crate) mod groups;

use std::net::SocketAddr;
use std::time::Duration;

use octopii_files::internal::FileNode;
use octopii_ssh::internal::{PeerName, RemoteHost, SILENCE, Session};
use octopii_transfer::TransferPlan;
use octopii_transport::{Address, ConnectError};

/// Time in which the remote side of a lost login gives up, and exits.
const ORPHAN_LIFETIME: Duration = SILENCE.saturating_add(Duration::from_secs(5));

/// Where a job sends to.
#[derive(Clone, Copy)]
pub enum Destinations<'a> {
    /// The hosts of a session.
    Hosts(&'a Session),
    /// Running nodes, after their names in the output.
    Peers(&'a [(PeerName, Address)]),
}

/// An ssh host, or a running node.
pub(crate) enum Destination {
    Host(RemoteHost),
    Peer(PeerName, Address),
}

impl<'a> Destinations<'a> {
    pub(crate) fn session(self) -> Option<&'a Session> {
        match self {
            Self::Hosts(session) => Some(session),
            Self::Peers(_) => None,
        }
    }

    pub(crate) fn to_vec(self) -> Vec<Destination> {
        match self {
            Self::Hosts(session) => {
                session.hosts().iter().cloned().map(Destination::Host).collect()
            }
            Self::Peers(peers) => {
                let peer = |(label, address)| Destination::Peer(label, address);
                peers.iter().cloned().map(peer).collect()
            }
        }
    }
}

impl Destination {
    pub(crate) fn label(&self) -> PeerName {
        match self {
            Self::Host(host) => host.name(),
            Self::Peer(label, _) => label.clone(),
        }
    }

    pub(crate) fn is_reached(&self) -> bool {
        !matches!(self, Self::Host(host) if host.addr().is_none())
    }

    /// Returns the number of remote sides that the job has reached. A node has none.
    pub(crate) fn logins(&self) -> u64 {
        match self {
            Self::Host(host) => host.logins(),
            Self::Peer(..) => 0,
        }
    }

    /// Returns how long a transfer with these `options` waits for the process of a lost login.
    pub(crate) fn orphan_wait(&self, options: &TransferPlan) -> Duration {
        if matches!(self, Self::Peer(..)) || options.retries() == 0 {
            return Duration::ZERO;
        }
        options.timeout().map_or(ORPHAN_LIFETIME, |limit| limit.min(ORPHAN_LIFETIME))
    }

    /// Returns the address. That of a host name can change between two items.
    pub(crate) async fn resolve(&self, node: &FileNode) -> Result<SocketAddr, ConnectError> {
        match self {
            Self::Host(host) => match host.addr() {
                Some(addr) => lost_host(host, addr).map_or(Ok(addr), Err),
                None => Err(ConnectError::EndpointClosed),
            },
            Self::Peer(_, address) => node.resolve(address).await,
        }
    }
}

/// Returns the error for a host at `addr` that an earlier transfer has given up. Further items
/// would only repeat its retries.
pub fn lost_host(host: &RemoteHost, addr: SocketAddr) -> Option<ConnectError> {
    let reason = host.final_loss()?.to_string();
    Some(ConnectError::InvalidAddress { addr, reason })
}

/// Returns the beginning of the error for hosts whose first login has failed.
pub(crate) fn describe_absent(absent: usize, all: usize) -> String {
    format!("{absent} of {all} hosts failed before the transfer")
}
