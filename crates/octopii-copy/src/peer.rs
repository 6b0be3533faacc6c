//! The other ends of a job.

pub(crate) mod groups;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii_files::internal::{FileNode, HEAD_START};
use octopii_ssh::internal::{PeerName, RemoteHost, SILENCE, Session};
use octopii_transfer::TransferPlan;
use octopii_transport::{Address, ConnectError, Health, PeerStats};
use tokio::time::{Instant, timeout_at};

use crate::report::Reached;

/// Time in which the remote side of a lost login gives up, and exits.
const ORPHAN_LIFETIME: Duration = SILENCE.saturating_add(Duration::from_secs(5));

/// Where a job sends to.
#[derive(Clone, Copy)]
pub enum Peers<'a> {
    /// The hosts of a session.
    Hosts(&'a Session),
    /// Running nodes, after their names in the output.
    Nodes(&'a [(PeerName, Address)]),
}

/// One other end.
#[derive(Clone)]
pub enum Peer {
    /// A host that ssh reaches. It runs this version, and its user is the user of the command.
    Host(RemoteHost),
    /// A running node, after its name in the output.
    Node(PeerName, Address),
}

/// Several peers, of which one is enough.
pub(crate) struct Candidates {
    /// Has at least one peer.
    pub(crate) reached: Vec<Reached>,
    /// The host names that have not answered yet.
    pub(crate) silent: Vec<Address>,
}

impl<'a> Peers<'a> {
    pub(crate) fn session(self) -> Option<&'a Session> {
        match self {
            Self::Hosts(session) => Some(session),
            Self::Nodes(_) => None,
        }
    }

    /// Returns the peer at this position.
    pub fn get(self, position: usize) -> Peer {
        match self {
            Self::Hosts(session) => Peer::Host(session.hosts()[position].clone()),
            Self::Nodes(nodes) => Peer::Node(nodes[position].0.clone(), nodes[position].1.clone()),
        }
    }

    pub(crate) fn to_vec(self) -> Vec<Peer> {
        let count = match self {
            Self::Hosts(session) => session.hosts().len(),
            Self::Nodes(nodes) => nodes.len(),
        };
        (0..count).map(|position| self.get(position)).collect()
    }
}

impl Peer {
    /// Returns the name in the output.
    pub fn name(&self) -> PeerName {
        match self {
            Self::Host(host) => host.name(),
            Self::Node(name, _) => name.clone(),
        }
    }

    pub(crate) fn is_host(&self) -> bool {
        matches!(self, Self::Host(_))
    }

    pub(crate) fn is_same_host(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Host(a), Self::Host(b)) if a.target() == b.target())
    }

    pub(crate) fn is_reached(&self) -> bool {
        !matches!(self, Self::Host(host) if host.addr().is_none())
    }

    /// Notes that the job is done with the peer, so that a waiting host can have its place.
    pub(crate) fn release(&self) {
        if let Self::Host(host) = self {
            host.release();
        }
    }

    /// Returns the number of remote sides that the job has reached. A node has none.
    pub(crate) fn logins(&self) -> u64 {
        match self {
            Self::Host(host) => host.logins(),
            Self::Node(..) => 0,
        }
    }

    /// Returns how long a transfer with these `options` waits for the process of a lost login.
    pub(crate) fn orphan_wait(&self, options: &TransferPlan) -> Duration {
        if !self.is_host() || options.retries() == 0 {
            return Duration::ZERO;
        }
        options.timeout().map_or(ORPHAN_LIFETIME, |limit| limit.min(ORPHAN_LIFETIME))
    }

    /// Logs in to a lost host again, within its retries. A fetch would do so only after it has
    /// reached the host.
    pub(crate) async fn restore(&self) {
        while let Self::Host(host) = self
            && host.loss().is_some()
            && host.final_loss().is_none()
        {
            host.restore().await;
        }
    }

    /// Returns false if the peer at `addr` is silent or lost, and still is at the `deadline`. A node
    /// is dialled by its next transfer, so only a host is waited for.
    pub(crate) async fn answers_by(
        &self,
        node: &FileNode,
        addr: SocketAddr,
        deadline: Instant,
    ) -> bool {
        let Self::Host(host) = self else {
            let is_heard = |it: &PeerStats| it.remote == addr && it.health != Health::Silent;
            return Instant::now() < deadline || node.connections().iter().any(is_heard);
        };
        let returning = async {
            host.until_heard_or_lost().await;
            self.restore().await;
        };
        timeout_at(deadline, returning).await.is_ok()
    }

    /// Returns the address. That of a host name can change between two items.
    pub(crate) async fn resolve(&self, node: &FileNode) -> Result<SocketAddr, ConnectError> {
        match self {
            Self::Host(host) => match host.addr() {
                Some(addr) => lost_host(host, addr).map_or(Ok(addr), Err),
                None => Err(ConnectError::EndpointClosed),
            },
            Self::Node(_, address) => node.resolve(address).await,
        }
    }

    /// Resolves the `peers`. As soon as one has an address, the others have only their head start.
    /// Fails if none has an address.
    pub(crate) async fn resolve_some(
        peers: &[&Self],
        node: &FileNode,
    ) -> Result<Candidates, ConnectError> {
        let end = Instant::now() + HEAD_START;
        let resolve = async |at: usize| (at, peers[at].resolve(node).await);
        let mut resolving = FuturesUnordered::from_iter((0..peers.len()).map(resolve));
        let mut results = BTreeMap::new();
        while !results.values().any(Result::is_ok) {
            let Some((at, result)) = resolving.next().await else {
                return Err(results.into_values().find_map(Result::err).expect("there is a peer"));
            };
            results.insert(at, result);
        }
        while let Ok(Some((at, result))) = timeout_at(end, resolving.next()).await {
            results.insert(at, result);
        }

        let mut candidates = Candidates { reached: Vec::new(), silent: Vec::new() };
        for (at, peer) in peers.iter().enumerate() {
            match (results.get(&at), peer) {
                (Some(Ok(addr)), _) => candidates.reached.push((peer.name(), *addr)),
                (None, Self::Node(_, address)) => candidates.silent.push(address.clone()),
                _ => {}
            }
        }
        Ok(candidates)
    }
}

/// Returns the error for a host at `addr` that an earlier transfer has given up. Further items
/// would only repeat its retries.
pub(crate) fn lost_host(host: &RemoteHost, addr: SocketAddr) -> Option<ConnectError> {
    let reason = host.final_loss()?.to_string();
    Some(ConnectError::InvalidAddress { addr, reason })
}

/// Returns the beginning of the error for hosts whose first login has failed.
pub(crate) fn describe_absent(absent: usize, all: usize) -> String {
    format!("{absent} of {all} hosts failed before the transfer")
}
