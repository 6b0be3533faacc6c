//! Connections to host names. Each new connection looks the name up again and tries its addresses
//! in order. While look-ups fail, the connection that the node has opened serves instead, or else
//! the address that the name has led to last.
//!
//! Every node may have the same names in its configuration and use them for every heartbeat. The
//! number of look-ups is therefore limited: one at a time per name, a few in total, and a backoff
//! after each failure.

mod unreachable;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::pool::resolver::{LimitedResolver, LookUpError, Resolve};
use crate::pool::{BACKOFF, ConnectionPool, Dialer};
use crate::{ConnectError, Connection, Executor, NodeId};

/// Results of look-ups, and the last known address of each host name.
#[derive(Debug)]
pub(crate) struct HostCache {
    pool: Arc<ConnectionPool>,
    executor: Executor,
    connect_timeout: Duration,
    resolver: LimitedResolver,
    known: Mutex<BTreeMap<String, HostEntry>>,
}

#[derive(Debug, Default)]
struct HostEntry {
    /// Address of the last connection. While that connection is live, no look-up is needed.
    reached: Option<KnownAddress>,
    /// Address from which the node has called. It counts only while that connection is live,
    /// because it can be the port of a NAT.
    caller: Option<KnownAddress>,
    answer: LookUpState,
    /// Consecutive failed look-ups.
    failures: u32,
    /// Whether the latest look-up has failed or was slow, so that no dial waits for the next one.
    is_unreliable: bool,
    /// Time and error of the latest of them.
    last_error: Option<(Instant, ConnectError)>,
    logged_at: Option<Instant>,
    /// Time of the latest failure to connect, unless a connection has succeeded since.
    unreachable_at: Option<Instant>,
    /// Alive while a dial in the background checks whether the host is back.
    probe: Weak<()>,
}

#[derive(Debug, Clone, Copy)]
struct KnownAddress {
    addr: SocketAddr,
    node: NodeId,
    /// The connection is lost, or the node has connected from another address since then. This
    /// address is only used while the look-up of the name fails.
    is_stale: bool,
}

#[derive(Debug, Default)]
enum LookUpState {
    #[default]
    None,
    /// Contains the start of the look-up.
    LookingUp(Instant, watch::Receiver<LookUpOutcome>),
    /// Contains the time until which the answer is reused.
    Found(Instant, Vec<SocketAddr>),
    Failed(Instant, ConnectError),
}

type LookUpOutcome = Option<Result<Vec<SocketAddr>, ConnectError>>;

/// Maximum number of names in memory. At this limit, all entries are dropped, which costs one
/// look-up each.
const MAX_NAMES: usize = 4096;

/// Maximum number of addresses of one name that are dialled.
pub(crate) const MAX_ADDRESSES: usize = 8;

/// Time without an answer after which the next address is dialled (RFC 8305 recommends 250 ms).
const NEXT_AFTER: Duration = Duration::from_millis(250);

/// Shortest time for which an answer is reused, so that frequent dials cause few look-ups.
const GOOD_FOR: Duration = Duration::from_secs(1);

/// Time by which a look-up can outlast a dial. glibc asks the second name server only after 5 s,
/// which is also the default timeout of a dial. Together, both stay below the 10 s of a command,
/// which would otherwise hide the error.
const LOOK_UP_GRACE: Duration = Duration::from_secs(2);

/// Time for a look-up before the last address of a name is dialled.
const DNS_PATIENCE: Duration = Duration::from_secs(1);

/// Interval of log messages about a name with failing look-ups.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

enum LookUpStep {
    Found(Vec<SocketAddr>),
    Wait(Instant, watch::Receiver<LookUpOutcome>),
    Sleep(Instant, ConnectError),
}

impl HostCache {
    pub(crate) fn new(
        resolver: Option<Arc<dyn Resolve>>,
        pool: Arc<ConnectionPool>,
        executor: Executor,
        connect_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool,
            resolver: LimitedResolver::new(resolver, executor.clone()),
            executor,
            connect_timeout,
            known: Mutex::default(),
        })
    }

    /// Returns a live connection to a host. If `node` is given, accepts only a connection to this
    /// node.
    pub(crate) async fn connect<D: Dialer>(
        self: &Arc<Self>,
        dialer: &Arc<D>,
        host: &str,
        node: Option<NodeId>,
    ) -> Result<Connection, ConnectError> {
        if let Some(connection) = self.live(host, node) {
            return Ok(connection);
        }
        if let Some(addr) = self.last(host).filter(|addr| self.pool.live(*addr).is_none()) {
            self.lost(host, addr);
        }
        let by_name = || async {
            let addresses = self.addresses(host).await?;
            let open = addresses.iter().filter_map(|addr| Some((*addr, self.pool.live(*addr)?)));
            let (addr, connection) =
                match open.into_iter().find(|(_, connection)| is_expected(connection, node)) {
                    Some(open) => open,
                    None => self.first_of(dialer, addresses, node).await?,
                };
            self.reached(host, addr, &connection);
            Ok(connection)
        };
        let by_memory = self.without_dns(host, node, |addr| self.pool.connect(dialer, addr));
        let connected = first_connection(by_name, by_memory).await;
        self.set_unreachable(host, connected.is_err());
        connected
    }

    /// Looks a host up and dials all its addresses, regardless of their connections. Returns the
    /// first new connection, or the last error.
    pub(crate) async fn redial<D: Dialer>(
        self: &Arc<Self>,
        dialer: &Arc<D>,
        host: &str,
    ) -> Result<Connection, ConnectError> {
        let by_memory = self.without_dns(host, None, |addr| self.pool.redial(dialer, addr));
        first_connection(|| self.redial_by_name(dialer, host), by_memory).await
    }

    /// Dials the last known address of a host, if its look-up fails or is overdue.
    async fn without_dns<F: Future<Output = Result<Connection, ConnectError>>>(
        self: &Arc<Self>,
        host: &str,
        node: Option<NodeId>,
        dial: impl FnOnce(SocketAddr) -> F,
    ) -> Option<Connection> {
        let former = self.former(host).filter(|former| node.is_none_or(|it| it == former.node))?;
        if self.resolves_in_time(host).await {
            return None;
        }
        let connection = dial(former.addr).await.ok()?;
        // Another node can have the address by now.
        is_expected(&connection, Some(former.node)).then_some(connection)
    }

    async fn resolves_in_time(self: &Arc<Self>, host: &str) -> bool {
        match self.ask(host) {
            LookUpStep::Found(_) => true,
            LookUpStep::Sleep(..) => false,
            LookUpStep::Wait(overdue, mut outcome) => {
                let answered = timeout_at(overdue, outcome.wait_for(Option::is_some)).await;
                matches!(answered, Ok(Ok(outcome)) if matches!(*outcome, Some(Ok(_))))
            }
        }
    }

    async fn redial_by_name<D: Dialer>(
        self: &Arc<Self>,
        dialer: &Arc<D>,
        host: &str,
    ) -> Result<Connection, ConnectError> {
        let mut dials = JoinSet::new();
        let mut last = ConnectError::EndpointClosed;
        for addr in self.addresses(host).await? {
            let pool = Arc::clone(&self.pool);
            let dialer = Arc::clone(dialer);
            dials.spawn_on(
                async move { (addr, pool.redial(&dialer, addr).await) },
                self.executor.handle(),
            );
        }
        while let Some(Ok((addr, dialled))) = dials.join_next().await {
            match dialled {
                Ok(connection) => {
                    self.reached(host, addr, &connection);
                    return Ok(connection);
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Returns the connection to the last known address of the host, if it is live.
    pub(crate) fn live(&self, host: &str, node: Option<NodeId>) -> Option<Connection> {
        let connection = self.pool.live(self.last(host)?)?;
        is_expected(&connection, node).then_some(connection)
    }

    /// Dials `addresses` in order. Returns the first connection and its address, or the last error.
    async fn first_of<D: Dialer>(
        &self,
        dialer: &Arc<D>,
        addresses: Vec<SocketAddr>,
        node: Option<NodeId>,
    ) -> Result<(SocketAddr, Connection), ConnectError> {
        let mut last = ConnectError::EndpointClosed;
        let mut dials = JoinSet::new();
        let mut waiting = addresses.into_iter();
        let mut next = waiting.next();
        while next.is_some() || !dials.is_empty() {
            if let Some(addr) = next.take() {
                let pool = Arc::clone(&self.pool);
                let dialer = Arc::clone(dialer);
                // The pool owns the dial, which continues for other callers if this task is
                // dropped.
                let dial = async move { (addr, pool.connect(&dialer, addr).await) };
                dials.spawn_on(dial, self.executor.handle());
            }
            match timeout(NEXT_AFTER, dials.join_next()).await {
                Ok(Some(Ok((addr, Ok(connection))))) => match node {
                    Some(expected) if connection.peer().node_id != expected => {
                        let found = connection.peer().node_id;
                        last = ConnectError::WrongNode { addr: addr.into(), expected, found };
                        next = waiting.next();
                    }
                    _ => return Ok((addr, connection)),
                },
                Ok(Some(Ok((_, Err(e))))) => {
                    // An address of the other family must not hide why the usable ones failed.
                    let is_unusable = matches!(e, ConnectError::InvalidAddress { .. });
                    if !is_unusable || matches!(last, ConnectError::EndpointClosed) {
                        last = e;
                    }
                    next = waiting.next();
                }
                Ok(Some(Err(_))) => return Err(ConnectError::EndpointClosed),
                Ok(None) | Err(_) => next = waiting.next(),
            }
        }
        Err(last)
    }

    /// Resolves `HOST:PORT` to at most eight addresses, alternating between IPv6 and IPv4.
    /// Cancel-safe: the look-up continues for other callers.
    pub(crate) async fn addresses(
        self: &Arc<Self>,
        host: &str,
    ) -> Result<Vec<SocketAddr>, ConnectError> {
        let mut addresses = self.all_addresses(host).await?;
        addresses.truncate(MAX_ADDRESSES);
        Ok(addresses)
    }

    /// Like [`addresses`](Self::addresses), with all that were read from the answer.
    pub(crate) async fn all_addresses(
        self: &Arc<Self>,
        host: &str,
    ) -> Result<Vec<SocketAddr>, ConnectError> {
        let patience = Instant::now() + NEXT_AFTER;
        loop {
            match self.ask(host) {
                LookUpStep::Found(addresses) => return Ok(addresses),
                LookUpStep::Wait(_, mut outcome) => {
                    return match outcome.wait_for(Option::is_some).await {
                        Ok(outcome) => outcome.clone().expect("waited for some"),
                        // The runtime dropped the task.
                        Err(_) => Err(ConnectError::EndpointClosed),
                    };
                }
                // After a short backoff, a new look-up is more useful than the old error. If the
                // backoff is long, the error explains the reason.
                LookUpStep::Sleep(until, error) if until > patience => return Err(error),
                LookUpStep::Sleep(until, _) => sleep_until(until).await,
            }
        }
    }

    /// Returns the connection that [`connect`](Self::connect) would reuse, even if it is closed.
    pub(crate) fn cached(&self, host: &str) -> Option<Connection> {
        let known = self.known.lock();
        let name = known.get(host)?;
        let reached = match name.reached {
            Some(reached) if !reached.is_stale => reached,
            _ if name.is_dns_down() => self.fallback(name)?,
            _ => return None,
        };
        drop(known);
        self.pool.get_unchecked(reached.addr).filter(|it| is_expected(it, Some(reached.node)))
    }

    /// Returns the error of the latest look-up if it is recent, or if the running one is slow.
    pub(crate) fn recent_error(&self, host: &str) -> Option<ConnectError> {
        let recent = self.connect_timeout + BACKOFF.pause(u32::MAX);
        let known = self.known.lock();
        let name = known.get(host)?;
        match (&name.last_error, &name.answer) {
            (Some((at, error)), _) if at.elapsed() < recent => Some(error.clone()),
            (_, LookUpState::LookingUp(begun, _)) if begun.elapsed() >= DNS_PATIENCE => {
                Some(unknown_host(host, &LookUpError::TimedOut))
            }
            _ => None,
        }
    }

    fn last(&self, host: &str) -> Option<SocketAddr> {
        let reached = self.known.lock().get(host)?.reached?;
        (!reached.is_stale).then_some(reached.addr)
    }

    /// Returns the last known address, even if it is doubtful.
    fn former(&self, host: &str) -> Option<KnownAddress> {
        self.fallback(self.known.lock().get(host)?)
    }

    fn fallback(&self, name: &HostEntry) -> Option<KnownAddress> {
        let caller = name.caller.filter(|caller| self.pool.live(caller.addr).is_some());
        caller.or(name.reached)
    }

    fn reached(&self, host: &str, addr: SocketAddr, connection: &Connection) {
        if let Some(name) = self.known.lock().get_mut(host) {
            let node = connection.peer().node_id;
            name.reached = Some(KnownAddress { addr, node, is_stale: false });
        }
    }

    /// Records that the node with the name `host` has called from `addr`.
    pub(crate) fn set_caller(&self, host: &str, node: NodeId, addr: SocketAddr) {
        let mut known = self.known.lock();
        let name = known.entry(host.to_owned()).or_default();
        name.caller = Some(KnownAddress { addr, node, is_stale: true });
    }

    /// Records that a node has connected from `to`.
    ///
    /// Names that led to another address of this node are looked up again. After a move of the
    /// node, this finds the new address before the old connection times out.
    pub(crate) fn moved(&self, node: NodeId, to: SocketAddr) {
        for name in self.known.lock().values_mut() {
            if let Some(reached) = &mut name.reached
                && reached.node == node
                && reached.addr != to
            {
                reached.is_stale = true;
                name.discard_answer();
            }
        }
    }

    /// Records that the connection to the last known address is lost. Drops the answer that led to
    /// it.
    fn lost(&self, host: &str, addr: SocketAddr) {
        if let Some(name) = self.known.lock().get_mut(host)
            && let Some(reached) = name.reached.as_mut().filter(|reached| reached.addr == addr)
        {
            reached.is_stale = true;
            name.discard_answer();
        }
    }

    fn ask(self: &Arc<Self>, host: &str) -> LookUpStep {
        let mut known = self.known.lock();
        if known.len() >= MAX_NAMES && !known.contains_key(host) {
            known.clear();
        }
        let name = known.entry(host.to_owned()).or_default();
        match &name.answer {
            LookUpState::Found(until, addresses) if *until > Instant::now() => {
                return LookUpStep::Found(addresses.clone());
            }
            LookUpState::Failed(until, error) if *until > Instant::now() => {
                return LookUpStep::Sleep(*until, error.clone());
            }
            // If the look-up task was dropped with its runtime, there will be no outcome.
            LookUpState::LookingUp(begun, outcome) if outcome.has_changed().is_ok() => {
                return LookUpStep::Wait(*begun + name.patience(), outcome.clone());
            }
            _ => {}
        }
        let (done, outcome) = watch::channel(None);
        let begun = Instant::now();
        name.answer = LookUpState::LookingUp(begun, outcome.clone());
        let names = Arc::clone(self);
        let host = host.to_owned();
        self.executor.spawn(async move { names.look_up(&host, done).await });
        LookUpStep::Wait(begun + name.patience(), outcome)
    }

    /// Looks a name up, and reports to the callers that wait.
    async fn look_up(&self, host: &str, waiting: watch::Sender<LookUpOutcome>) {
        let begun = Instant::now();
        let limit = self.connect_timeout.saturating_add(LOOK_UP_GRACE);
        let mut resolving = pin!(self.resolver.resolve(host));
        let in_time = timeout(limit, resolving.as_mut()).await;
        let is_late = in_time.is_err();

        let found = in_time.unwrap_or(Err(LookUpError::TimedOut));
        let found = found.map_err(|reason| unknown_host(host, &reason));
        self.answered(host, &found, begun.elapsed());
        waiting.send_replace(Some(found));

        // The look-up may have waited for those of other names. Its answer serves the next attempt.
        if is_late && let Ok(Ok(addresses)) = timeout(limit, resolving).await {
            self.answered(host, &Ok(addresses), limit);
        }
    }

    fn answered(&self, host: &str, found: &Result<Vec<SocketAddr>, ConnectError>, took: Duration) {
        let mut known = self.known.lock();
        let name = known.entry(host.to_owned()).or_default();
        if found.is_err()
            && matches!(name.answer, LookUpState::Found(until, _) if until > Instant::now())
        {
            // The late answer of an earlier look-up has arrived meanwhile.
            return;
        }
        name.is_unreliable = found.is_err() || took > DNS_PATIENCE;
        match found {
            Ok(addresses) => {
                if name.logged_at.take().is_some() {
                    tracing::info!(host, ?addresses, "the host name resolves again");
                }
                name.failures = 0;
                name.last_error = None;
                // Callers may have gone on without this answer, so it decides about their address.
                name.reached.take_if(|it| it.is_stale && !addresses.contains(&it.addr));
                if let Some(reached) = &mut name.reached
                    && self
                        .pool
                        .live(reached.addr)
                        .is_some_and(|it| is_expected(&it, Some(reached.node)))
                {
                    reached.is_stale = false;
                }
                // A caller that could not wait for a slow answer must find it at its next attempt.
                let until = Instant::now() + GOOD_FOR.max(2 * took);
                name.answer = LookUpState::Found(until, addresses.clone());
            }
            Err(error) => {
                let now = Instant::now();
                name.failures = name.failures.saturating_add(1);
                name.last_error = Some((now, error.clone()));
                let wait = BACKOFF.jittered(name.failures);
                name.answer = LookUpState::Failed(now + wait, error.clone());
                // The caller receives the first failure as an error. From the second one on, the
                // log also reports it, because callers that retry may drop their errors.
                if name.failures > 1 && name.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
                {
                    name.logged_at = Some(now);
                    tracing::warn!(
                        "{error}; the next connection attempt will look up the name again"
                    );
                }
            }
        }
    }
}

fn unknown_host(host: &str, reason: &LookUpError) -> ConnectError {
    let host = host.escape_debug().take(MAX_SHOWN).collect();
    ConnectError::UnknownHost { host, reason: reason.to_string() }
}

/// Returns the connection that comes first, or the error of `by_name`. Repeats `by_name` while
/// `by_memory` dials, because DNS can return with another address.
async fn first_connection<F: Future<Output = Result<Connection, ConnectError>>>(
    by_name: impl Fn() -> F,
    by_memory: impl Future<Output = Option<Connection>>,
) -> Result<Connection, ConnectError> {
    let mut by_memory = pin!(by_memory);
    loop {
        let error = match select(pin!(by_name()), by_memory.as_mut()).await {
            Either::Left((Ok(found), _)) | Either::Right((Some(found), _)) => return Ok(found),
            Either::Left((Err(error), _)) => error,
            Either::Right((None, by_name)) => return by_name.await,
        };
        if let Ok(remembered) = timeout(NEXT_AFTER, by_memory.as_mut()).await {
            return remembered.ok_or(error);
        }
    }
}

fn is_expected(connection: &Connection, node: Option<NodeId>) -> bool {
    node.is_none_or(|node| node == connection.peer().node_id)
}

impl HostEntry {
    /// Returns the time after which a look-up is overdue.
    fn patience(&self) -> Duration {
        if self.is_unreliable { Duration::ZERO } else { DNS_PATIENCE }
    }

    fn is_dns_down(&self) -> bool {
        match self.answer {
            LookUpState::LookingUp(begun, _) => begun.elapsed() >= self.patience(),
            // Afterwards, a caller has to ask again, or nobody would notice that DNS is back.
            LookUpState::Failed(until, _) => Instant::now() < until,
            LookUpState::None | LookUpState::Found(..) => false,
        }
    }

    /// Drops the answer, so that the next connection looks the name up again.
    fn discard_answer(&mut self) {
        if matches!(self.answer, LookUpState::Found(..)) {
            self.answer = LookUpState::None;
        }
    }
}

/// Maximum number of characters of a name in an error message.
const MAX_SHOWN: usize = 255;

#[cfg(test)]
mod tests {
    use super::*;

    /// The first address does not answer. The second has a family that cannot be dialled. The third
    /// belongs to another cluster, and the fourth to another node of this cluster.
    #[tokio::test]
    async fn addresses_are_tried_until_the_expected_node_answers() {
        use crate::{ClusterAuthority, Endpoint, EndpointOptions, Executor};
        let executor = Executor::new(tokio::runtime::Handle::current());
        let (ours, theirs) =
            (ClusterAuthority::generate().unwrap(), ClusterAuthority::generate().unwrap());
        let on = |authority: &ClusterAuthority, node| {
            let options = EndpointOptions {
                connect_timeout: octopii_testkit::DEADLINE,
                ..EndpointOptions::default()
            };
            Endpoint::bind(&executor, &authority.issue(node).unwrap(), options).unwrap()
        };
        let (a, b, c, stranger) = (on(&ours, 1), on(&ours, 2), on(&ours, 3), on(&theirs, 2));
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let wrong = vec![
            silent.local_addr().unwrap(),
            "[::1]:4701".parse().unwrap(),
            stranger.local_addr(),
        ];
        let all = [wrong.clone(), vec![c.local_addr(), b.local_addr()]].concat();
        let (addr, connection) =
            a.shared().names.first_of(a.shared(), all.clone(), Some(2)).await.unwrap();
        assert_eq!((addr, connection.peer().node_id), (b.local_addr(), 2));
        // A slow handshake would let the next address win.
        a.connect(c.local_addr()).await.unwrap();
        let (_, connection) =
            a.shared().names.first_of(a.shared(), all.clone(), None).await.unwrap();
        assert_eq!(connection.peer().node_id, 3);

        // From here on, the clock skips the wait for the silent address.
        tokio::time::pause();
        let error = a.shared().names.first_of(a.shared(), all, Some(9)).await.unwrap_err();
        assert!(!matches!(error, ConnectError::EndpointClosed), "{error}");
        let error = a.shared().names.first_of(a.shared(), wrong, None).await.unwrap_err();
        assert!(!matches!(error, ConnectError::EndpointClosed), "{error}");
    }
}
