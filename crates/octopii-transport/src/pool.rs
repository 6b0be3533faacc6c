//! Pool of connections, with one live connection per peer address. Concurrent callers share one
//! dial, and failed dials have a jittered backoff. The pool remembers which peers are unreachable,
//! so that callers with a choice do not wait for them again.
//!
//! Two nodes share one connection, except over TCP. A node dials from its listening port, so the
//! peer can use the same connection for its own calls. If both dial at once, they keep the
//! connection that the lower node id dialled. After a restart, the peer's new connection replaces
//! its old one.

pub(crate) mod names;
pub(crate) mod resolver;

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::internal::Backoff;
use crate::{ConnectError, Connection, Executor, NodeId};

/// Opens and serves the connections of a [`ConnectionPool`].
pub(crate) trait Dialer: Send + Sync + 'static {
    /// Opens a verified connection to `addr`.
    fn dial(
        self: &Arc<Self>,
        addr: SocketAddr,
    ) -> impl Future<Output = Result<Connection, ConnectError>> + Send;

    /// Serves the streams of a connection until it is closed. The pool calls this after it has
    /// added the connection.
    fn serve(self: Arc<Self>, connection: Connection) -> impl Future<Output = ()> + Send;
}

/// Wait after a failed dial or look-up.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Time for which a peer counts as unreachable, if nobody dials it again.
const UNREACHABLE_FOR: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(crate) struct ConnectionPool {
    executor: Executor,
    /// Id of this node.
    node_id: NodeId,
    /// Timeout of a dial. Also the longest backoff for which a caller waits.
    connect_timeout: Duration,
    links: Mutex<BTreeMap<SocketAddr, PoolEntry>>,
    // Wakes callers that wait for the end of a backoff.
    adopted: Notify,
}

type DialOutcome = Option<Result<Connection, ConnectError>>;

#[derive(Debug)]
enum PoolEntry {
    Live(Connection),
    /// A dial is in progress. All callers wait for its outcome.
    Dialling {
        outcome: watch::Receiver<DialOutcome>,
        // Owned by the dialling task. If the task is gone, there will be no outcome.
        done: Weak<watch::Sender<DialOutcome>>,
        task: AbortHandle,
        failures: u32,
    },
    /// The last dial failed, or the connection timed out. The next dial may start at `retry_at`.
    Failed {
        error: ConnectError,
        failures: u32,
        retry_at: Instant,
    },
}

/// Number of entries at which the pool removes those of failed dials. Dials to wrong addresses can
/// therefore not fill the memory.
const MAX_REMEMBERED: usize = 4096;

/// Maximum number of concurrent dials. Peers can name addresses to dial, so there must be a limit.
/// At the limit, a new dial replaces one without waiting callers.
const MAX_DIALLING: usize = 1024;

impl ConnectionPool {
    pub(crate) fn new(executor: Executor, node_id: NodeId, connect_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            executor,
            node_id,
            connect_timeout,
            links: Mutex::default(),
            adopted: Notify::new(),
        })
    }

    /// Adds a connection that the peer dialled. The peer uses its listening address, so the
    /// connection also serves calls to it. Callers that wait for a dial or a backoff get the
    /// connection at once.
    pub(crate) fn adopt(&self, addr: SocketAddr, connection: &Connection) {
        if connection.is_closed() {
            return;
        }
        let mut links = self.links.lock();
        match links.get(&addr) {
            Some(PoolEntry::Live(older)) if !older.is_closed() => {
                let link = self.select(older, connection);
                links.insert(addr, link);
            }
            _ => {
                if let Some(PoolEntry::Dialling { done, .. }) =
                    links.insert(addr, PoolEntry::Live(connection.clone()))
                    && let Some(done) = done.upgrade()
                {
                    done.send_replace(Some(Ok(connection.clone())));
                }
            }
        }
        self.adopted.notify_waiters();
    }

    /// Removes a closed connection. If it has timed out, its peer counts as unreachable.
    pub(crate) fn remove(&self, gone: &Connection) {
        let has_timed_out = has_timed_out(gone);
        let gone = gone.quic().stable_id();
        let is_gone = |_: &SocketAddr, link: &mut PoolEntry| match link {
            PoolEntry::Live(connection) => connection.quic().stable_id() == gone,
            _ => false,
        };
        let mut links = self.links.lock();
        let removed = Vec::from_iter(links.extract_if(.., is_gone));
        if has_timed_out {
            make_room(&mut links);
            for (addr, _) in removed {
                let error = ConnectError::Unreachable(addr);
                links.insert(
                    addr,
                    PoolEntry::Failed { error, failures: 1, retry_at: Instant::now() },
                );
            }
        }
    }

    /// Returns whether `addr` has not answered since it last failed to.
    pub(crate) fn is_unreachable(&self, addr: SocketAddr) -> bool {
        match self.links.lock().get(&addr) {
            Some(PoolEntry::Live(connection)) => connection.is_silent(),
            Some(PoolEntry::Dialling { failures, .. }) => *failures > 0,
            Some(PoolEntry::Failed { retry_at, .. }) => retry_at.elapsed() < UNREACHABLE_FOR,
            None => false,
        }
    }

    /// Lets `addr` count as unreachable until it answers, without waiting for a timeout.
    pub(crate) fn mark_unreachable(&self, addr: SocketAddr) {
        match self.links.lock().get_mut(&addr) {
            Some(PoolEntry::Live(connection)) => connection.mark_silent(),
            Some(PoolEntry::Dialling { failures, .. }) => *failures = (*failures).max(1),
            Some(PoolEntry::Failed { .. }) | None => {}
        }
    }

    /// Starts a dial of `addr`, unless it has a connection, a dial or a backoff.
    pub(crate) fn probe<D: Dialer>(self: &Arc<Self>, dialer: &Arc<D>, addr: SocketAddr) {
        self.link(dialer, addr);
    }

    /// Returns the live connection to `addr`, if any.
    pub(crate) fn live(&self, addr: SocketAddr) -> Option<Connection> {
        match self.links.lock().get(&addr) {
            Some(PoolEntry::Live(connection)) if !connection.is_closed() => {
                Some(connection.clone())
            }
            _ => None,
        }
    }

    /// Returns the connection to `addr`, which may already be lost. A check would need the lock of
    /// the connection, which packet processing also uses.
    pub(crate) fn get_unchecked(&self, addr: SocketAddr) -> Option<Connection> {
        match self.links.lock().get(&addr) {
            Some(PoolEntry::Live(connection)) => Some(connection.clone()),
            _ => None,
        }
    }

    /// Returns the live connection to `addr`, or dials one. Cancel-safe: the dial continues for
    /// other callers.
    pub(crate) async fn connect<D: Dialer>(
        self: &Arc<Self>,
        dialer: &Arc<D>,
        addr: SocketAddr,
    ) -> Result<Connection, ConnectError> {
        loop {
            let mut adopted = pin!(self.adopted.notified());
            adopted.as_mut().enable();
            let mut outcome = match self.link(dialer, addr) {
                DialStep::Live(connection) => return Ok(connection),
                DialStep::Wait(outcome) => outcome,
                DialStep::Refuse => {
                    return Err(ConnectError::TooManyDials { addr, limit: MAX_DIALLING });
                }
                DialStep::Sleep(until, error) => {
                    // After a short backoff, a new dial is more useful to the caller than the old
                    // error.
                    if until.duration_since(Instant::now()) > self.connect_timeout {
                        return Err(error);
                    }
                    tokio::select! {
                        () = tokio::time::sleep_until(until) => {}
                        () = adopted => {}
                    }
                    continue;
                }
            };
            return match outcome.wait_for(Option::is_some).await {
                Ok(result) => result.clone().expect("waited for some"),
                // The runtime dropped the dialling task.
                Err(_) => Err(ConnectError::EndpointClosed),
            };
        }
    }

    /// Dials `addr` regardless of its connection and its backoff. On success, adds the new
    /// connection like one that the peer dialled. Dropping the future ends the dial.
    pub(crate) async fn redial<D: Dialer>(
        &self,
        dialer: &Arc<D>,
        addr: SocketAddr,
    ) -> Result<Connection, ConnectError> {
        let connection = dialer.dial(addr).await?;
        self.adopt(addr, &connection);
        self.executor.spawn(Arc::clone(dialer).serve(connection.clone()));
        Ok(connection)
    }

    fn link<D: Dialer>(self: &Arc<Self>, dialer: &Arc<D>, addr: SocketAddr) -> DialStep {
        let mut links = self.links.lock();
        let failures = match links.get(&addr) {
            Some(PoolEntry::Live(connection)) if !connection.is_closed() => {
                return DialStep::Live(connection.clone());
            }
            Some(PoolEntry::Dialling { outcome, .. }) => return DialStep::Wait(outcome.clone()),
            Some(PoolEntry::Failed { error, retry_at, .. }) if *retry_at > Instant::now() => {
                return DialStep::Sleep(*retry_at, error.clone());
            }
            Some(PoolEntry::Failed { failures, .. }) => *failures,
            Some(PoolEntry::Live(closed)) => has_timed_out(closed).into(),
            None => 0,
        };
        make_room(&mut links);
        let dialling =
            links.values().filter(|link| matches!(link, PoolEntry::Dialling { .. })).count();
        if dialling >= MAX_DIALLING && !abort_unused_dial(&mut links) {
            return DialStep::Refuse;
        }
        let (done, outcome) = watch::channel(None);
        let done = Arc::new(done);
        let weak = Arc::downgrade(&done);
        let pool = Arc::clone(self);
        let dialer = Arc::clone(dialer);
        // The task needs the lock to finish, so it cannot end before its link is inserted.
        let task = self.executor.spawn(async move {
            let result = dialer.dial(addr).await;
            pool.dialled(addr, &result);
            if let Ok(connection) = &result {
                pool.executor.spawn(dialer.serve(connection.clone()));
            }
            // Keeps the outcome if the peer's own connection came first.
            done.send_if_modified(|outcome| {
                let first = outcome.is_none();
                outcome.get_or_insert(result);
                first
            });
        });
        let task = task.abort_handle();
        links.insert(
            addr,
            PoolEntry::Dialling { outcome: outcome.clone(), done: weak, task, failures },
        );
        DialStep::Wait(outcome)
    }

    fn dialled(&self, addr: SocketAddr, result: &Result<Connection, ConnectError>) {
        let mut links = self.links.lock();
        if let (Some(PoolEntry::Live(older)), Ok(connection)) = (links.get(&addr), result)
            && !older.is_closed()
        {
            let link = self.select(older, connection);
            links.insert(addr, link);
            return;
        }
        let failures = match links.get(&addr) {
            Some(PoolEntry::Dialling { failures, .. }) => failures.saturating_add(1),
            // The peer has dialled in the meantime.
            Some(PoolEntry::Live(connection)) if result.is_err() && !connection.is_closed() => {
                return;
            }
            _ => 1,
        };
        let link = match result {
            Ok(connection) => PoolEntry::Live(connection.clone()),
            Err(error) => {
                let wait = BACKOFF.jittered(failures);
                PoolEntry::Failed {
                    error: error.clone(),
                    failures,
                    retry_at: Instant::now() + wait,
                }
            }
        };
        links.insert(addr, link);
    }

    /// Selects one of two live connections to the same address. The other one closes when it is no
    /// longer in use.
    ///
    /// If two nodes dial each other at the same time, both must select the same connection. They
    /// select the one that the node with the lower id dialled.
    ///
    /// This rule applies only if both connections lead to the same run of the peer. After a restart
    /// of the peer, the newer connection wins. Nothing answers on the older one, which would
    /// otherwise stay in use until its idle timeout.
    fn select(&self, older: &Connection, newer: &Connection) -> PoolEntry {
        let same_life = older.peer() == newer.peer()
            && older.instance().is_some()
            && older.instance() == newer.instance();
        // The peer may only be probing UDP. This node returns to it after a probe of its own.
        if same_life && older.is_tcp() && !newer.state().dialled {
            return PoolEntry::Live(older.clone());
        }
        // Two peers have the same port number by chance. The one over TCP can dial from another.
        if older.is_tcp() && !older.state().dialled && older.id() != newer.id() {
            older.close("another peer has this address");
        }
        let crossed =
            older.state().dialled != newer.state().dialled && self.node_id != newer.peer().node_id;
        let crossed = crossed && older.is_tcp() == newer.is_tcp();
        let ours_wins = self.node_id < newer.peer().node_id;
        let (winner, loser) = if same_life && crossed && older.state().dialled == ours_wins {
            (older, newer)
        } else {
            (newer, older)
        };
        if winner.quic().stable_id() != loser.quic().stable_id() {
            loser.doubt_for_ever();
            let closing = loser
                .clone()
                .close_when_unused(SUPERSEDED_AFTER, b"superseded by another connection");
            self.executor.spawn(closing);
        }
        PoolEntry::Live(winner.clone())
    }
}

fn has_timed_out(connection: &Connection) -> bool {
    connection.quic().close_reason() == Some(quinn::ConnectionError::TimedOut)
}

/// Forgets all failures, if there are too many entries.
fn make_room(links: &mut BTreeMap<SocketAddr, PoolEntry>) {
    if links.len() >= MAX_REMEMBERED {
        links.retain(|_, link| {
            matches!(link, PoolEntry::Live(c) if !c.is_closed())
                || matches!(link, PoolEntry::Dialling { .. })
        });
    }
}

/// Aborts one dial without waiting callers. Returns whether there was one.
fn abort_unused_dial(links: &mut BTreeMap<SocketAddr, PoolEntry>) -> bool {
    let unwanted = links.iter().find_map(|(&addr, link)| match link {
        // The link itself holds one receiver.
        PoolEntry::Dialling { done, task, .. } => match done.upgrade() {
            Some(done) if done.receiver_count() > 1 => None,
            _ => Some((addr, task.clone())),
        },
        _ => None,
    });
    let Some((addr, task)) = unwanted else { return false };
    task.abort();
    links.remove(&addr);
    true
}

/// Time without open streams after which a replaced connection is closed. The peer may have opened
/// a stream just before it selected the other connection.
const SUPERSEDED_AFTER: Duration = Duration::from_secs(3);

enum DialStep {
    Live(Connection),
    Wait(watch::Receiver<DialOutcome>),
    /// The number of dials is at its limit, and all of them have waiting callers.
    Refuse,
    Sleep(Instant, ConnectError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_begins_at_50_ms_and_doubles_up_to_2_s() {
        let waits: Vec<_> = (1..9).map(|failures| BACKOFF.pause(failures).as_millis()).collect();
        assert_eq!(waits, [50, 100, 200, 400, 800, 1600, 2000, 2000]);
        assert_eq!(BACKOFF.pause(u32::MAX), Duration::from_secs(2));
    }
}
