//! Sends one request to several nodes, one after another, until one of them answers.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use octopii_macros::compile_once;
use octopii_rpc::Advice;
use octopii_rpc::internal::{caller_revoked, is_caller_revoked};
use octopii_rpc::{Code, Status};
use octopii_transport::{Address, ConnectError, Connection};
use tokio::time::Instant;

use super::{Client, no_answer};
use crate::certificates::issuing::ADMINISTRATION;
use crate::certificates::revocation::REVOKE;
use crate::released_text::names_quorum;
use crate::service::DialError;
use crate::service::commands::{AGREED_TYPES, PROPOSE_TYPED};
use crate::service::{ECHO, QUORUM, naming_all};

/// Condition for sending a request to the next node when a node has not answered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryRule {
    /// The request changes nothing, so a missing answer is equivalent to a refusal.
    ReadOnly,
    /// A second execution does no harm. The error says whether the change may have been made.
    Idempotent,
    /// The change has a number, by which the cluster recognizes copies.
    Numbered,
    OnlyIfNotExecuted,
}

/// Time after which the client also dials the next node. RFC 8305 ("Happy Eyeballs") allows 100 ms
/// to 2 s.
const DIAL_NEXT: Duration = Duration::from_millis(100);

/// Time after which the client also asks the next node, although a node has received the request.
const ASK_NEXT: Duration = Duration::from_millis(500);

/// Time after which the client checks that the node with its command still reaches a quorum.
const CHECK_QUORUM: Duration = Duration::from_millis(250);

/// Longest search for another node behind the only address of a client, and the pause after one
/// without a result.
const SEARCH: Duration = Duration::from_secs(1);

/// Searches for one request. Two of five nodes can be without a quorum.
const MAX_SEARCHES: usize = 2;

/// Message of a request for which most nodes have called the client revoked, and none has accepted
/// it.
const REVOKED: &str = "the certificate of this client is revoked: ask an operator for a new certificate, and \
     restart the client with it";

/// The causes of a request that a node has not answered in time.
pub(super) const LATE: &str = ": the node is busy, or the cluster has no quorum";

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

/// Returns whether only the issuing node can serve `method`.
pub(super) fn is_for_issuer(method: &str) -> bool {
    ADMINISTRATION.contains(&method) || method == REVOKE
}

impl Client {
    pub(super) async fn ask(
        &self,
        method: &str,
        body: Bytes,
        rule: RetryRule,
    ) -> Result<Bytes, Status> {
        self.ask_until(self.executor().deadline(self.timeout), method, body, rule).await
    }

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

    /// Moves a member that reaches a quorum to the front, for a request that only one node may
    /// receive.
    pub(super) async fn find_quorum(&self, end: Instant) -> Result<(), Status> {
        match self.ask_until(end, QUORUM, Bytes::new(), RetryRule::ReadOnly).await {
            // A node of an earlier release lacks this method.
            Err(status) if status.code == Code::Unimplemented => {
                self.ask_until(end, ECHO, Bytes::new(), RetryRule::ReadOnly).await.map(drop)
            }
            answered => answered.map(drop),
        }
    }

    pub(crate) async fn ask_until(
        &self,
        end: Instant,
        method: &str,
        body: Bytes,
        rule: RetryRule,
    ) -> Result<Bytes, Status> {
        let mut connections = MemberConnections::new(self, end);
        connections.is_for_issuer = is_for_issuer(method);
        let is_for_some_nodes =
            connections.is_for_issuer || [PROPOSE_TYPED, AGREED_TYPES].contains(&method);
        let mut calls = FuturesUnordered::new();
        // The node that was asked last. `None` if the next node should be asked.
        let mut current: Option<Connection> = None;
        let mut last = None;
        // Error of a node that may have made the change. Later refusals do not replace it.
        let mut unknown = None;
        // Error of a node of an earlier release. It may be the issuing one.
        let mut outdated = None;
        loop {
            tokio::select! {
                biased;
                Some((node, answer)) = calls.next(), if !calls.is_empty() => {
                    let status: Status = match answer {
                        Ok(answer) => {
                            self.prefer(node);
                            return Ok(answer);
                        }
                        Err(status) => status,
                    };
                    match rule {
                        _ if status.code == Code::Unavailable => last = Some(status),
                        _ if status.code == Code::Unimplemented && is_for_some_nodes => outdated = Some(status),
                        // The answer is too large, and would be so at any node.
                        _ if status.code == Code::Internal && status.advice == Advice::Never => return Err(status),
                        RetryRule::ReadOnly if status.code.is_outcome_unknown() => {
                            let is_late = status.code == Code::DeadlineExceeded;
                            let cause = if is_late { LATE } else { "" };
                            last = Some(Status::new(Code::Unavailable, status.message + cause).nested());
                        }
                        RetryRule::Numbered if is_late_without_cause(&status) => {
                            let message = status.message + LATE;
                            unknown.get_or_insert(Status { message, ..status });
                        }
                        RetryRule::Idempotent | RetryRule::Numbered if status.code.is_outcome_unknown() => {
                            unknown.get_or_insert(status);
                        }
                        // This node has not made the change, but a node that has not answered may
                        // have. Nodes can differ in their limits and their release.
                        RetryRule::Idempotent | RetryRule::Numbered if !calls.is_empty() => last = Some(status),
                        _ => return Err(unknown.unwrap_or(status)),
                    }
                    current = None;
                }
                connected = connections.next(), if current.is_none() && !connections.is_over() => {
                    if let Some((node, connection)) = connected {
                        current = Some(connection.clone());
                        connections.look_behind(&node, &connection);
                        let body = body.clone();
                        calls.push(async move { (node, self.call(&connection, method, body, end, rule).await) });
                    }
                }
                () = self.wait_for_failover(current.as_ref(), rule), if !connections.is_over() => current = None,
                else => break,
            }
        }
        // Any upgraded member takes a typed command, so its passing failure says more than an old
        // member's refusal.
        let known = if connections.is_for_issuer { outdated.or(last) } else { last.or(outdated) };
        Err(unknown.or(known).unwrap_or_else(|| connections.into_error()))
    }

    /// Calls one node. If TCP has replaced the connection meanwhile, repeats the call there as far
    /// as `rule` allows.
    pub(super) async fn call(
        &self,
        connection: &Connection,
        method: &str,
        body: Bytes,
        end: Instant,
        rule: RetryRule,
    ) -> Result<Bytes, Status> {
        let left = || end.saturating_duration_since(self.executor().now());
        let first = self.rpc.call_on(connection, method, body.clone(), left()).await;
        let Err(status) = &first else { return first };
        let is_harmless = rule == RetryRule::ReadOnly || status.code == Code::Unavailable;
        let may_repeat = is_harmless || rule != RetryRule::OnlyIfNotExecuted;
        match self.successor(connection) {
            Some(next) if may_repeat => {
                let second = self.rpc.call_on(&next, method, body, left()).await;
                if is_harmless { second } else { second.or(first) }
            }
            _ => first,
        }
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

    /// Returns the connection over TCP that has taken the place of a dead one over UDP.
    pub(super) fn successor(&self, lost: &Connection) -> Option<Connection> {
        let next = self.endpoint.cached_connection(&lost.remote_addr().into())?;
        (lost.is_closed() && !lost.is_tcp() && next.is_tcp() && next.instance() == lost.instance())
            .then_some(next)
    }

    /// Waits until the client should ask the next node. The current node may still answer.
    async fn wait_for_failover(&self, asked: Option<&Connection>, rule: RetryRule) {
        let asked = match asked {
            Some(asked) if rule != RetryRule::OnlyIfNotExecuted => asked,
            _ => return std::future::pending().await,
        };
        let sleep = |time| self.endpoint.executor().sleep(time);
        let timer = async || {
            if rule != RetryRule::Numbered {
                return sleep(ASK_NEXT + self.hold).await;
            }
            // Each copy of a command adds an entry to the log, so the client waits as long as the
            // node can commit it.
            sleep(CHECK_QUORUM).await;
            while self.has_quorum(asked).await {
                sleep(CHECK_QUORUM).await;
            }
        };
        tokio::select! {
            biased;
            () = timer() => {}
            // A wrong doubt costs only a copy of the request.
            () = asked.doubted() => {}
        }
    }

    /// Returns whether a node reaches a quorum. For a node of an earlier release, returns whether
    /// it responds.
    async fn has_quorum(&self, node: &Connection) -> bool {
        let mut answer = self.rpc.call_on(node, QUORUM, Bytes::new(), ASK_NEXT).await;
        if answer.as_ref().is_err_and(|status| status.code == Code::Unimplemented) {
            answer = self.rpc.call_on(node, ECHO, Bytes::new(), ASK_NEXT).await;
        }
        !answer.is_err_and(|status| {
            status.code == Code::Unavailable || status.code.is_outcome_unknown()
        })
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
    is_for_issuer: bool,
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
    fn look_behind(&mut self, node: &Address, asked: &Connection) {
        if self.client.nodes.len() == 1 && self.searches_left > 0 && !self.is_for_issuer {
            self.searches_left -= 1;
            self.behind = Some((node.clone(), asked.clone()));
        }
    }

    fn is_over(&self) -> bool {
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
            let patience = if self.waiting.is_empty() { left } else { left.min(DIAL_NEXT) };
            let latest = if self.waiting.is_empty() { None } else { self.latest };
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

/// Returns whether a request has timed out, and its error does not name a missing quorum yet.
fn is_late_without_cause(status: &Status) -> bool {
    status.code == Code::DeadlineExceeded && !names_quorum(&status.message)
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
            &crate::Settings::default(),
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
            Client::on_endpoint(own.clone(), addresses, timeout, &crate::Settings::default());
        client.leave(&avoided.into(), Status::new(Code::Unavailable, "damaged"));

        own.block(slow);
        let unblocking = async {
            tokio::time::sleep(4 * DIAL_NEXT).await;
            own.unblock_all();
        };
        let (read, ()) = tokio::join!(Box::pin(client.open_long_read(LIST, &())), unblocking);
        assert_eq!(read.unwrap().0, 2);
    }

    #[tokio::test]
    async fn list_opens_again_when_tcp_replaces_its_connection() {
        let authority = ClusterAuthority::generate().unwrap();
        let executor = Executor::new(tokio::runtime::Handle::current());
        let bind = |id| {
            Endpoint::bind(&executor, &authority.issue(id).unwrap(), EndpointOptions::default())
        };
        let node =
            (0..100).map(|_| bind(1).unwrap()).find(|node| node.listen_on_tcp().is_ok()).unwrap();
        let (own, addr, mut router) = (bind(2).unwrap(), node.local_addr(), Router::new());
        let blocked = own.clone();
        // This response arrives, but the next request does not.
        router.register_raw(QUORUM, move |_: Context, _: Bytes| {
            blocked.block(addr);
            async { Ok(Bytes::new()) }
        });
        router.register_server_stream(LIST, async |_: Context, (): ()| {
            Ok(stream::iter([Ok(Part::Revision(7))]))
        });
        let _server =
            Server::spawn(&node, StreamKind::Rpc, router, ServerOptions::default()).unwrap();
        let (timeout, settings) = (Duration::from_secs(30), crate::Settings::default());
        let client = Client::on_endpoint(own.clone(), vec![addr.into()], timeout, &settings);
        assert_eq!(Box::pin(client.long_read(LIST, &())).await.unwrap().0, 7);
        assert!(own.connect(addr).await.unwrap().is_tcp());
    }
}
