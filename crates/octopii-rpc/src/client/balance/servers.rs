//! The addresses that a call can go to.

use std::borrow::Cow;
use std::fmt::{self, Display};
use std::sync::OnceLock;
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use octopii_transport::Address;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::pool::ServerPool;
use crate::client::{Client, ClientShared};
use crate::status::{Code, Status};

/// The servers of one service, for client-side load balancing: each call goes to the best server.
/// Typed clients and calls accept it in place of an address.
///
/// Create it once. Its clones share what the calls have learned about the servers.
///
/// - **Choosing a server.** A call goes to the server with the fewest calls of this client. A
///   server that takes more than twice as long as another gets far fewer calls, and so does a
///   server on which handlers keep failing. A server that refuses streams, or answers with any
///   other error, clearly more often than another gets at most its even share.
/// - **Outages.** Calls avoid a server that drains, has a closed port, or has not answered for half
///   a second. It gets calls again when it answers a probe. If calls are lost with it, all other
///   servers get a probe too, and those calls move only to one that has answered. While no server
///   is available, a call waits, and fails with [`Code::Unavailable`] at its deadline.
/// - **Hanging methods.** If a call reaches its deadline after an unusually long wait, further
///   calls of that method avoid its server for four times that wait. The pause doubles with each
///   failed trial, up to 64 waits or a minute, and a success ends it. It does not apply while all
///   other servers fail. A call that you cancel earlier has that effect only if it is the third
///   such call in a row, and the other servers answer.
/// - **Retries.** Any call moves to another server if it was not sent, or was refused before its
///   handler ran. A layer keeps a call from moving with a code that is not retryable, with details,
///   or with [`Advice::After`](crate::Advice::After). An
///   [idempotent](crate::CallOptions::idempotent) call also moves after an unknown outcome, and
///   after a retryable error of a handler, as far as the [`RetryPolicy`](crate::RetryPolicy)
///   allows. Other calls to a server that dies fail with [`Code::Unknown`].
/// - **Streams** open when a server has accepted them, and then stay there. If a layer waits before
///   it refuses, its refusal is the first response. An idempotent stream of responses moves like
///   any idempotent call, until its first response has arrived. A stream of requests never moves
///   once it is open.
///
/// A client connects to at most 1,024 of the servers. It stops probing them when it has made no
/// call for 10 s.
///
/// An address converts into a `Servers` without any of this: the calls to a host name stick to one
/// of its servers, until that server drains.
#[derive(Debug, Clone)]
pub struct Servers(pub(in crate::client) CallTarget);

#[derive(Debug, Clone)]
pub(in crate::client) enum CallTarget {
    One(Address),
    Several(Arc<ServerSet>),
}

/// A store in which servers register themselves. `Kv` of the crate `octopii` is the only one.
pub trait ServerRegistry {
    /// Returns the servers whose addresses are the values under `prefix`.
    fn servers(&self, prefix: &[u8]) -> BoxFuture<'static, Result<Servers, Status>>;
}

impl<R: ServerRegistry> ServerRegistry for &R {
    fn servers(&self, prefix: &[u8]) -> BoxFuture<'static, Result<Servers, Status>> {
        R::servers(self, prefix)
    }
}

impl Servers {
    /// Takes a fixed list of addresses, such as `["a:4700", "b:4700"]`. Each address of a host name
    /// is a server, up to 64. Names are looked up again every 2 s, and keep their last addresses
    /// while that fails.
    ///
    /// If the list is empty or contains a string that is not an address, each call fails with
    /// [`Code::InvalidArgument`].
    pub fn new(addresses: impl IntoIterator<Item = impl TryInto<Address, Error: Display>>) -> Self {
        let parsed: Result<Vec<_>, _> = addresses.into_iter().map(TryInto::try_into).collect();
        let list = match parsed {
            Ok(list) if list.is_empty() => {
                Err("the list of servers is empty: specify at least one server".to_owned())
            }
            Ok(list) => Ok(watch::channel(list).1),
            Err(error) => Err(error.to_string()),
        };
        ServerSet::servers(list, "the list".to_owned())
    }

    /// Follows the keys with a prefix in the key-value store, which is `node.kv()` or
    /// `client.kv()`. Each value is the address of a server, as `octopii kv hold` writes it. Other
    /// values are logged and skipped.
    ///
    /// Fails if the first list cannot be read. While the store is down later, the last list stays.
    /// Like a watch, the result keeps its node or client running. Cancel-safe.
    pub fn from_prefix<R: ServerRegistry, P: AsRef<[u8]>>(
        store: R,
        prefix: P,
    ) -> impl Future<Output = Result<Self, Status>> + Send + use<R, P> {
        store.servers(prefix.as_ref())
    }
}

/// Returns the servers of a list that can change. Errors call the list `origin`.
pub fn changing_servers(list: watch::Receiver<Vec<Address>>, origin: String) -> Servers {
    ServerSet::servers(Ok(list), origin)
}

impl<A: Into<Address>> From<A> for Servers {
    fn from(addr: A) -> Self {
        Self(CallTarget::One(addr.into()))
    }
}

impl From<&Self> for Servers {
    fn from(servers: &Self) -> Self {
        servers.clone()
    }
}

type OwnedPool = (Weak<ClientShared>, Arc<ServerPool>);

pub(in crate::client) struct ServerSet {
    /// The addresses, or the mistake in them.
    list: Result<watch::Receiver<Vec<Address>>, String>,
    pub(super) origin: String,
    /// A pool for each client, because clients differ in their connections and rights. Usually
    /// there is one, which needs no lock.
    first_pool: OnceLock<OwnedPool>,
    pools: Mutex<Vec<OwnedPool>>,
}

impl ServerSet {
    fn servers(list: Result<watch::Receiver<Vec<Address>>, String>, origin: String) -> Servers {
        Servers(CallTarget::Several(Arc::new(Self {
            list,
            origin,
            first_pool: OnceLock::new(),
            pools: Mutex::default(),
        })))
    }

    pub(super) fn pool(&self, client: &Client) -> Result<Cow<'_, Arc<ServerPool>>, Status> {
        let list =
            self.list.as_ref().map_err(|mistake| Status::new(Code::InvalidArgument, mistake))?;
        let new = || (Arc::downgrade(&client.shared), Arc::new(ServerPool::new(list.clone())));
        let is_own = |(owner, _): &OwnedPool| owner.as_ptr() == Arc::as_ptr(&client.shared);
        let first = self.first_pool.get_or_init(new);
        if is_own(first) {
            return Ok(Cow::Borrowed(&first.1));
        }
        let mut pools = self.pools.lock();
        pools.retain(|(owner, _)| owner.strong_count() > 0);
        let position = pools.iter().position(is_own).unwrap_or(pools.len());
        if position == pools.len() {
            pools.push(new());
        }
        Ok(Cow::Owned(Arc::clone(&pools[position].1)))
    }
}

impl Drop for ServerSet {
    fn drop(&mut self) {
        self.pools
            .get_mut()
            .iter()
            .chain(self.first_pool.get())
            .for_each(|(_, pool)| pool.stop_monitor());
    }
}

impl fmt::Debug for ServerSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.list {
            Ok(list) => {
                f.debug_list().entries(list.borrow().iter().map(Address::to_string)).finish()
            }
            Err(mistake) => f.write_str(mistake),
        }
    }
}
