//! Dials the nodes of a client in turn, and explains why none of them has accepted a connection.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use octopii_macros::compile_once;
use octopii_rpc::internal::{caller_revoked, is_caller_revoked};
use octopii_rpc::{Advice, Code, Status};
use octopii_transport::{Address, ConnectError, Connection};
use tokio::time::Instant;

use super::{Client, no_answer};
use crate::service::{DialError, naming_all};

/// Time after which the client also dials the next node. RFC 8305 ("Happy Eyeballs") allows 100 ms
/// to 2 s.
const DIAL_NEXT: Duration = Duration::from_millis(100);

/// Longest search for another node behind the only address of a client, and the pause after one
/// without a result.
const SEARCH: Duration = Duration::from_secs(1);

/// Searches for one request. Two of five nodes can be without a quorum.
const MAX_SEARCHES: usize = 2;

/// Message of a request for which most nodes have called the client revoked, and none has accepted
/// it.
const REVOKED: &str = "the certificate of this client is revoked: ask an operator for a new certificate, and \
     restart the client with it";

/// Makes the error of a revoked client final, for a caller that would otherwise wait for the end of
/// an outage.
///
/// Single requests keep `Unavailable`, because scripts can rely on its exit code.
pub fn deny_if_revoked(status: Status) -> Status {
    if is_caller_revoked(&status) {
        Status::new(Code::PermissionDenied, REVOKED).nested()
    } else {
        status
    }
}

/// Connections to the members among a client's nodes, in the order in which the members answer.
pub(crate) struct MemberConnections<'a> {
    client: &'a Client,
    /// The nodes so far. The addresses of a host name replace it.
    nodes: VecDeque<Address>,
    waiting: VecDeque<Address>,
    dialing: FuturesUnordered<BoxFuture<'a, (Address, Result<DialOutcome, DialError>)>>,
    /// The only address of the client and its connection, until the search for another node there
    /// begins.
    behind: Option<(Address, Connection)>,
    /// Number of further searches.
    searches_left: usize,
    /// The address that was dialled last, unless it is a host name.
    latest: Option<SocketAddr>,
    pub(crate) end: Instant,
    pub(super) is_for_issuer: bool,
    /// Error of a node that the client could not reach.
    failed: Option<Status>,
    /// Latest message about a rejected certificate. The later timeout of a node must not hide it.
    rejection: Option<String>,
    /// Number of nodes that no later dial can reach either.
    hopeless: usize,
    /// The nodes that belong to another cluster, with their errors.
    foreign: Vec<(Address, Status)>,
    /// The nodes that call this client revoked.
    revoking: Vec<Address>,
}

enum DialOutcome {
    Member(Connection),
    Name(Vec<SocketAddr>),
    /// The address leads to no other node.
    Nothing,
}

impl<'a> MemberConnections<'a> {
    pub(crate) fn new(client: &'a Client, end: Instant) -> Self {
        let nodes = client.in_order();
        let dialing = FuturesUnordered::new();
        Self {
            client,
            waiting: nodes.clone(),
            nodes,
            dialing,
            behind: None,
            searches_left: if client.endpoint.allows_temporary_ports() { MAX_SEARCHES } else { 0 },
            latest: None,
            end,
            is_for_issuer: false,
            failed: None,
            rejection: None,
            hopeless: 0,
            foreign: Vec::new(),
            revoking: Vec::new(),
        }
    }

    /// Returns the reason why there was no connection.
    pub(crate) fn into_error(mut self) -> Status {
        let no_node = || Status::new(Code::InvalidArgument, "the client has no node addresses");
        // Any peer can claim that, so a stray one must not end the watches during an outage.
        if self.revoking.last().is_some_and(|last| self.is_majority(self.revoking.len(), last)) {
            return caller_revoked(REVOKED).with_advice(Advice::Never);
        }
        let foreign = self.foreign.len();
        let Some((last, status)) = self.foreign.pop() else {
            let advice =
                if self.hopeless < self.nodes.len() { Advice::Default } else { Advice::Never };
            let Some(mut failed) = self.failed else { return no_node() };
            if let Some(rejection) = self.rejection
                && rejection != failed.message
            {
                failed.message = format!("{rejection}; also, {}", failed.message);
            }
            // If no dial can succeed, the cause lies with this client, such as its certificate.
            if advice != Advice::Never {
                failed.message = naming_all(self.nodes.make_contiguous(), failed.message);
            }
            return failed.with_advice(advice);
        };
        // A minority can have lost its data while the others are down. Watches and holders must
        // survive that.
        match self.is_majority(foreign, &last) {
            true => status,
            false => Status::new(Code::Unavailable, status.message).nested(),
        }
    }

    /// Returns whether `count` nodes, such as `example`, are more than half of all.
    fn is_majority(&self, count: usize, example: &Address) -> bool {
        // A name can have an address of each family for the same node, which may listen on only one
        // of them.
        let family = |node: &Address| node.ip().map(|addr| addr.is_ipv4());
        let counts =
            |node: &&Address| self.client.nodes.contains(node) || family(node) == family(example);
        2 * count > self.nodes.iter().filter(counts).count()
    }

    /// Makes `node` the next one.
    pub(super) fn repeat(&mut self, node: Address) {
        self.waiting.push_front(node);
    }

    /// Lets another node at the address of `asked` be the last one, if the client has no other
    /// address. The issuing node has a search of its own.
    pub(super) fn look_behind(&mut self, node: &Address, asked: &Connection) {
        if self.client.nodes.len() == 1 && self.searches_left > 0 && !self.is_for_issuer {
            self.searches_left -= 1;
            self.behind = Some((node.clone(), asked.clone()));
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.waiting.is_empty() && self.dialing.is_empty() && self.behind.is_none()
    }

    /// Returns the next connection, or `None` if there is no other node. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<(Address, Connection)> {
        let endpoint = &self.client.endpoint;
        let executor = self.client.endpoint.executor();
        if self.dialing.is_empty() || self.waiting.is_empty() {
            self.dial();
        }
        while !self.dialing.is_empty() {
            let left = self.end.saturating_duration_since(executor.now());
            let latest = if self.waiting.is_empty() { None } else { self.latest };
            let patience = match latest {
                Some(addr) if endpoint.is_unreachable(&addr.into()) => Duration::ZERO,
                _ if self.waiting.is_empty() => left,
                _ => left.min(DIAL_NEXT),
            };
            let dialled = async {
                tokio::select! {
                    biased;
                    dialled = self.dialing.next() => dialled,
                    // The dial continues, because the node may be starting.
                    Some(()) = OptionFuture::from(latest.map(|addr| endpoint.port_closed(addr))) => None,
                }
            };
            match executor.timeout(patience, Box::pin(dialled)).await.flatten() {
                Some((node, Ok(DialOutcome::Member(connection)))) => {
                    return Some((node, connection));
                }
                Some((_, Ok(DialOutcome::Nothing))) => {}
                Some((name, Ok(DialOutcome::Name(addresses)))) => {
                    self.nodes.retain(|node| *node != name);
                    for node in addresses.into_iter().rev().map(Address::from) {
                        if !self.nodes.contains(&node) {
                            self.nodes.push_back(node.clone());
                            self.waiting.push_front(node);
                        }
                    }
                    self.dial();
                }
                Some((node, Err(DialError { status, claims_revocation, is_untrusted }))) => {
                    self.hopeless += usize::from(status.advice == Advice::Never);
                    if is_untrusted {
                        self.rejection = Some(status.message.clone());
                    }
                    if claims_revocation {
                        self.revoking.push(node.clone());
                    }
                    match status.code {
                        Code::FailedPrecondition => self.foreign.push((node, status)),
                        _ => self.failed = Some(status),
                    }
                    self.dial();
                }
                None => {
                    if !self.dial() {
                        // The deadline has passed.
                        self.dialing.clear();
                    }
                }
            }
        }
        None
    }

    /// Dials the next node. Returns whether there was one.
    fn dial(&mut self) -> bool {
        let Some(node) = self.waiting.pop_front() else { return self.dial_behind() };
        self.failed.get_or_insert_with(|| no_answer(&node));
        self.latest = node.ip();
        let Self { client, end, is_for_issuer, .. } = *self;
        let unknown =
            |e: ConnectError| Status::new(Code::Unavailable, e.to_string()).nested().into();
        self.dialing.push(Box::pin(async move {
            let dialled = match node.host() {
                Some(_) => {
                    client.endpoint.resolve(&node).await.map(DialOutcome::Name).map_err(unknown)
                }
                None => client.connect(&node, end, is_for_issuer).await.map(DialOutcome::Member),
            };
            (node, dialled)
        }));
        true
    }

    /// Begins the search of [`look_behind`](Self::look_behind). Returns whether there was one.
    fn dial_behind(&mut self) -> bool {
        let Some((node, asked)) = self.behind.take() else { return false };
        let Self { client, end, .. } = *self;
        self.dialing.push(Box::pin(async move {
            let dialled = match client.find_other(&asked).await {
                true => client.connect(&node, end, false).await.map(DialOutcome::Member),
                false => Ok(DialOutcome::Nothing),
            };
            (node, dialled)
        }));
        true
    }
}

impl Client {
    /// Returns why the nodes refuse the certificate of this client, if none accepts it. Only for a
    /// message, because any peer can claim that. Takes up to 3 s.
    #[doc(hidden)]
    #[compile_once]
    pub async fn refusal(&self) -> Option<String> {
        // After failed dials, the next one waits up to 2 s.
        let mut connections =
            MemberConnections::new(self, self.executor().deadline(Duration::from_secs(3)));
        if connections.next().await.is_some() {
            return None;
        }
        if !connections.revoking.is_empty() {
            return Some(REVOKED.to_owned());
        }
        let is_final = |status: &Status| {
            status.code == Code::PermissionDenied || status.advice == Advice::Never
        };
        connections.failed.filter(is_final).map(|status| status.message)
    }

    /// Returns whether the address of `asked` now leads to another node, as that of a balancer can.
    async fn find_other(&self, asked: &Connection) -> bool {
        let client = self.clone();
        let asked = asked.clone();
        // Other requests can wait for this search, so it must not end or pause with its own
        // request.
        self.executor().spawn(async move { client.search(&asked).await }).await.unwrap_or(false)
    }

    /// All slow requests share one search, because each dial takes a socket and a handshake.
    async fn search(&self, asked: &Connection) -> bool {
        let mut next_search = self.next_search.lock().await;
        let current = self.endpoint.cached_connection(&asked.remote_addr().into());
        if current.is_some_and(|current| current.instance() != asked.instance()) {
            return true;
        }
        if next_search.is_some_and(|at| self.executor().now() < at) {
            return false;
        }
        let is_found =
            self.executor().timeout(SEARCH, self.endpoint.find_other(asked)).await == Some(true);
        *next_search = (!is_found).then(|| self.executor().deadline(SEARCH));
        is_found
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use octopii_rpc::{Context, Router, Server, ServerOptions, StreamKind};
    use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor};

    use super::*;
    use crate::service::streams::{LIST, Part};

    #[tokio::test]
    async fn slow_requests_share_one_search() {
        let authority = ClusterAuthority::generate().unwrap();
        let executor = Executor::new(tokio::runtime::Handle::current());
        let bind = |id| {
            Endpoint::bind(&executor, &authority.issue(id).unwrap(), EndpointOptions::default())
                .unwrap()
        };
        let node = bind(1);
        let own = bind(2);
        own.allow_temporary_ports();
        let asked = own.connect(node.local_addr()).await.unwrap();
        let client = Client::on_endpoint(
            own,
            vec![node.local_addr().into()],
            SEARCH,
            &crate::Config::default(),
        );
        let mut ports = std::collections::BTreeSet::new();
        let mut searching =
            futures_util::future::join_all((0..50).map(|_| client.find_other(&asked)));
        while futures_util::FutureExt::now_or_never(&mut searching).is_none() {
            ports.extend(node.connections().iter().map(|peer| peer.remote));
            tokio::task::yield_now().await;
        }
        assert!(ports.len() < 20, "{ports:?}");
    }

    #[tokio::test]
    async fn avoided_node_waits_for_a_slow_one() {
        let authority = ClusterAuthority::generate().unwrap();
        let executor = Executor::new(tokio::runtime::Handle::current());
        let timeout = Duration::from_secs(120);
        let bind = |id| {
            let options = EndpointOptions { connect_timeout: timeout, ..Default::default() };
            Endpoint::bind(&executor, &authority.issue(id).unwrap(), options).unwrap()
        };
        let nodes = [bind(1), bind(2)];
        let _servers = nodes.each_ref().map(|node| {
            let id = node.node_id();
            let mut router = Router::new();
            router.register_server_stream(LIST, move |_: Context, (): ()| async move {
                Ok(stream::iter([Ok(Part::Revision(id))]))
            });
            Server::spawn(node, StreamKind::Rpc, router, ServerOptions::default()).unwrap()
        });
        let own = bind(3);
        let [avoided, slow] = nodes.each_ref().map(Endpoint::local_addr);
        let addresses = vec![avoided.into(), slow.into()];
        let client =
            Client::on_endpoint(own.clone(), addresses, timeout, &crate::Config::default());
        client.leave(&avoided.into(), Status::new(Code::Unavailable, "damaged"));

        own.block(slow);
        let unblocking = async {
            tokio::time::sleep(4 * DIAL_NEXT).await;
            own.unblock_all();
        };
        let (read, ()) = tokio::join!(Box::pin(client.open_long_read(LIST, &())), unblocking);
        assert_eq!(read.unwrap().0, 2);
    }
}
