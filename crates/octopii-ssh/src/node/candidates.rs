//! The address at which a host listens, and those of its name. Behind a translating router, only
//! the name leads there.

use std::net::{SocketAddr, ToSocketAddrs};

use octopii_files::internal::FileNode;
use octopii_transport::NodeId;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Maximum number of addresses of a name that are tried.
const MAX_ADDRESSES: usize = 8;

/// The addresses at which a host may be reachable.
pub(crate) struct CandidateAddrs {
    pub(crate) listens: SocketAddr,
    /// Its sender ends with the look-up.
    resolved: watch::Receiver<Vec<SocketAddr>>,
}

impl CandidateAddrs {
    /// Begins to look the `name` of the host up.
    pub(crate) fn look_up(name: String, listens: SocketAddr) -> Self {
        if name.parse() == Ok(listens.ip()) {
            return Self::only(listens);
        }

        let (found, resolved) = watch::channel(Vec::new());
        // A look-up cannot be cancelled, and the end of the command must not wait for it.
        let resolving = std::thread::Builder::new().spawn(move || {
            let addresses = (name, listens.port()).to_socket_addrs().into_iter().flatten();
            let others = addresses.take(MAX_ADDRESSES).filter(|addr| *addr != listens);
            found.send_replace(others.collect());
        });
        if let Err(e) = resolving {
            tracing::debug!(target: "octopii::ssh::host", "cannot look up the host: {e}");
        }
        Self { listens, resolved }
    }

    /// Returns only this address.
    pub(crate) fn only(listens: SocketAddr) -> Self {
        Self { listens, resolved: watch::channel(Vec::new()).1 }
    }

    /// Returns the addresses that are known so far.
    pub(crate) fn known(&self) -> Vec<SocketAddr> {
        [&[self.listens], &self.resolved.borrow()[..]].concat()
    }

    /// Waits for the look-up, and returns its further addresses.
    pub(crate) async fn others(&self) -> Vec<SocketAddr> {
        let mut resolved = self.resolved.clone();
        while resolved.changed().await.is_ok() {}
        resolved.borrow().clone()
    }

    /// Returns the first address at which the node `expected` accepts a connection. That connection
    /// stays open.
    pub(crate) async fn dial(&self, node: &FileNode, expected: NodeId) -> Option<SocketAddr> {
        let try_address = |addr| {
            let node = node.clone();
            async move {
                let connection = node.endpoint().reconnect(addr).await.ok()?;
                (connection.peer().node_id == expected).then_some(addr)
            }
        };
        let mut dials = JoinSet::new();
        dials.spawn(try_address(self.listens));

        let mut is_resolved = false;
        loop {
            tokio::select! {
                others = self.others(), if !is_resolved => {
                    is_resolved = true;
                    for addr in others {
                        dials.spawn(try_address(addr));
                    }
                }
                Some(ended) = dials.join_next() => if let Ok(Some(addr)) = ended {
                    return Some(addr);
                },
                else => return None,
            }
        }
    }
}
