//! The task that keeps the servers of a pool in step with its list, for as long as the pool gets
//! calls.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use octopii_transport::Address;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::pool::{DNS_PATIENCE, MAX_SERVERS, ServerPool};
use super::pooled_server::{CallClass, LoadGuard, PooledServer, ServerHealth};
use super::prober::HealthProber;
use crate::client::Client;
use crate::status::Status;

const LOOK_UP_INTERVAL: Duration = Duration::from_secs(2);
/// Time without calls after which the task ends.
const REST_AFTER: Duration = Duration::from_secs(10);
/// Longest wait of the first calls for the other servers, once one is up.
const STRAGGLERS: Duration = Duration::from_millis(50);

/// Waits until a server that is not among the `tried` ones can take a call. Fails if none ever can.
pub(super) async fn wait_for_server(
    pool: &Arc<ServerPool>,
    client: &Client,
    class: CallClass,
    tried: &[SocketAddr],
) -> Result<LoadGuard, Status> {
    loop {
        let changed = pool.changed.notified();
        if let Some(guard) = pool.pick(client.endpoint.executor().now(), class, tried) {
            return Ok(guard);
        }
        if let Some(status) = pool.lasting_error() {
            return Err(status);
        }
        wake(pool, client);
        changed.await;
    }
}

/// Starts the task, unless it runs.
fn wake(pool: &Arc<ServerPool>, client: &Client) {
    let mut state = pool.state.lock();
    if state.monitor.is_none() {
        let monitor = ServerListMonitor {
            client: client.clone(),
            pool: Arc::clone(pool),
            found: BTreeMap::new(),
            servers: BTreeMap::new(),
            probers: JoinSet::new(),
        };
        state.monitor = Some(client.endpoint.executor().spawn(monitor.run()).abort_handle());
    }
}

struct ServerListMonitor {
    client: Client,
    pool: Arc<ServerPool>,
    /// The addresses of each name. They stay while its look-up fails.
    found: BTreeMap<Address, Vec<SocketAddr>>,
    /// The listed servers, and former ones that still have calls.
    servers: BTreeMap<SocketAddr, (Arc<PooledServer>, AbortHandle)>,
    probers: JoinSet<()>,
}

impl ServerListMonitor {
    async fn run(mut self) {
        let pool = Arc::clone(&self.pool);
        self.probers
            .spawn_on(get_ready(Arc::clone(&pool)), self.client.endpoint.executor().handle());
        let mut list = pool.list.clone();
        let mut turns = 0;
        let mut used_at = Instant::now();
        loop {
            let addresses = list.borrow_and_update().clone();
            let changed = async {
                if list.changed().await.is_err() {
                    // The list stays as it is.
                    pending::<()>().await;
                }
            };
            tokio::select! {
                biased;
                () = self.follow(&addresses) => {}
                () = changed => {}
            }
            let mut state = pool.state.lock();
            if state.turns != turns || self.servers.values().any(|(server, _)| !server.is_unused())
            {
                turns = state.turns;
                used_at = Instant::now();
            } else if used_at.elapsed() >= REST_AFTER {
                state.servers.clear();
                state.unresolved = None;
                state.is_ready = false;
                state.monitor = None;
                // A call that still waits starts the next task.
                return pool.changed.notify_waiters();
            }
        }
    }

    /// Updates the servers, and waits until the next look-up is due. A slow name does not delay the
    /// others.
    async fn follow(&mut self, addresses: &[Address]) {
        self.found.retain(|name, _| addresses.contains(name));
        self.update_servers(addresses);

        let pool = &Arc::clone(&self.pool);
        let endpoint = &self.client.endpoint.clone();
        let names = addresses.iter().filter(|address| address.host().is_some()).take(MAX_SERVERS);
        let mut look_ups = FuturesUnordered::new();
        for name in names {
            look_ups.push(async move { (name, pool.look_up(endpoint, name).await) });
        }

        let mut unresolved = None;
        let mut patience = pin!(sleep(DNS_PATIENCE).fuse());
        loop {
            tokio::select! {
                biased;
                answer = look_ups.next() => match answer {
                    Some((name, Ok(found))) if self.found.get(name) == Some(&found) => {}
                    Some((name, Ok(found))) => {
                        self.found.insert(name.clone(), found);
                        self.update_servers(addresses);
                    }
                    Some((_, Err(status))) => unresolved = Some(status),
                    None => break,
                },
                () = &mut patience => self.recall(addresses),
            }
        }
        self.recall(addresses);
        self.pool.state.lock().unresolved = unresolved;
        self.pool.changed.notify_waiters();
        sleep(LOOK_UP_INTERVAL).await;
    }

    /// Gives the names without an answer the addresses that they have had last.
    fn recall(&mut self, addresses: &[Address]) {
        let mut state = self.pool.state.lock();
        state.names.retain(|name, _| addresses.contains(name));
        let is_complete = state.names == self.found;
        self.found.clone_from(&state.names);
        drop(state);
        if !is_complete {
            self.update_servers(addresses);
        }
    }

    fn update_servers(&mut self, addresses: &[Address]) {
        let named = self.found.values().flatten().copied();
        let listed = BTreeSet::from_iter(
            addresses.iter().filter_map(Address::ip).chain(named).take(MAX_SERVERS),
        );
        let servers = listed.iter().map(|addr| self.server(*addr)).collect();
        self.pool.set_servers(servers);
        // A killed server leaves the list at once, and its calls still need the verdict of its
        // prober.
        for (_, (_, prober)) in self
            .servers
            .extract_if(.., |addr, (server, _)| !listed.contains(addr) && server.is_unused())
        {
            prober.abort();
        }
        while self.probers.try_join_next().is_some() {}
    }

    fn server(&mut self, addr: SocketAddr) -> Arc<PooledServer> {
        let (server, _) = self.servers.entry(addr).or_insert_with(|| {
            let server = Arc::new(PooledServer::new(addr));
            let prober = HealthProber {
                client: self.client.clone(),
                pool: Arc::clone(&self.pool),
                server: Arc::clone(&server),
            };
            (
                server,
                self.probers
                    .spawn_on(Box::pin(prober.run()), self.client.endpoint.executor().handle()),
            )
        });
        Arc::clone(server)
    }
}

/// Lets the first calls begin.
async fn get_ready(pool: Arc<ServerPool>) {
    while let changed = pool.changed.notified()
        && !pool.has(ServerHealth::Up)
    {
        changed.await;
    }
    let probing = async {
        while let changed = pool.changed.notified()
            && pool.has(ServerHealth::Unknown)
        {
            changed.await;
        }
    };
    // A later server joins when it answers.
    let _ = timeout(STRAGGLERS, probing).await;
    pool.state.lock().is_ready = true;
    pool.changed.notify_waiters();
}
