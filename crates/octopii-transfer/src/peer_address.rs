//! The address of a receiver, which can be a host name.
//!
//! Each transfer resolves its own name, so a dead machine or a silent name server delays no other
//! receiver.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use octopii_transport::{Address, Endpoint};
use parking_lot::Mutex;

use crate::TransferError;

/// One receiver of a transfer. Clones share the IP address that its name has led to.
#[derive(Debug, Clone)]
pub struct PeerAddress {
    given: Address,
    resolved: Arc<OnceLock<SocketAddr>>,
    /// Set if the transfer has given this receiver up while it waited for its turn.
    failure: Arc<OnceLock<TransferError>>,
    /// For each IP address of the transfer, the receiver that has led there first.
    owners: Arc<Mutex<BTreeMap<SocketAddr, Address>>>,
}

impl PeerAddress {
    /// Returns the receivers of one transfer.
    pub fn all(addresses: Vec<Address>) -> Vec<Self> {
        let owners = addresses.iter().filter_map(|given| Some((given.ip()?, given.clone())));
        let owners = Arc::new(Mutex::new(owners.collect()));
        let peer = |given| Self::new(given, Arc::clone(&owners));
        addresses.into_iter().map(peer).collect()
    }

    fn new(given: Address, owners: Arc<Mutex<BTreeMap<SocketAddr, Address>>>) -> Self {
        Self { given, resolved: Arc::default(), failure: Arc::default(), owners }
    }

    /// Returns the address as the caller has given it.
    pub fn given(&self) -> &Address {
        &self.given
    }

    /// Returns the receiver whose result applies to this one. That is another one if both lead to
    /// the same IP address.
    pub fn owner(&self) -> Address {
        let owner = self.resolved.get().and_then(|addr| self.owners.lock().get(addr).cloned());
        owner.unwrap_or_else(|| self.given.clone())
    }

    /// Lets the transfer skip this receiver with this `error`, unless it may serve again by then.
    pub(crate) fn give_up(&self, error: &TransferError) {
        self.failure.get_or_init(|| error.clone());
    }

    pub(crate) fn failure(&self) -> Option<TransferError> {
        self.failure.get().cloned()
    }

    /// Returns the IP address, unless it is that of a host name that has not answered yet.
    pub(crate) fn ip(&self) -> Option<SocketAddr> {
        self.given.ip().or_else(|| self.resolved.get().copied())
    }

    /// Returns the IP address. For a host name, connects. Retries do not follow a later change of
    /// the address.
    ///
    /// Fails as cancelled if this receiver has another [`owner`](Self::owner). Two transfers to one
    /// peer would compete for its files, and count twice in a quorum.
    pub(crate) async fn resolve(&self, endpoint: &Endpoint) -> Result<SocketAddr, TransferError> {
        if let Some(addr) = self.given.ip() {
            return Ok(addr);
        }

        let addr = endpoint.connect(&self.given).await?.remote_addr();
        self.owners.lock().entry(addr).or_insert_with(|| self.given.clone());
        self.resolved.get_or_init(|| addr);
        if self.owner() == self.given { Ok(addr) } else { Err(TransferError::Cancelled) }
    }
}

impl From<SocketAddr> for PeerAddress {
    fn from(addr: SocketAddr) -> Self {
        Self::new(addr.into(), Arc::default())
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.given.fmt(f)
    }
}
