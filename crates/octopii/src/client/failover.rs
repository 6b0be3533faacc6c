//! Sends one request to several nodes, one after another, until one of them answers.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii_rpc::internal::Cause;
use octopii_rpc::{Advice, CallOptions, Code, Status};
use octopii_transport::Connection;
use octopii_transport::internal::RUNS_OLDER_VERSION;
use tokio::time::Instant;

use super::Client;
use super::member_connections::MemberConnections;
use crate::certificates::issuing::ADMINISTRATION;
use crate::certificates::revocation::REVOKE;
use crate::service::QUORUM;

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

/// Time after which the client also asks the next node, although a node has received the request.
const ASK_NEXT: Duration = Duration::from_millis(500);

/// With this many bytes in that time, an answer is arriving. Further ones would only share its link.
const ARRIVING: u64 = 2 << 10;

/// Bytes of each datagram that do not count for that. A node without a quorum still acknowledges
/// and refuses the other requests of a busy client.
const SHORT_DATAGRAM: u64 = 400;

/// Time after which the client checks that the node with its command still reaches a quorum.
const CHECK_QUORUM: Duration = Duration::from_millis(250);

/// The causes of a request that a node has not answered in time.
pub(super) const LATE: &str = ": the node is busy, or the cluster has no quorum";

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

    /// Moves a member that reaches a quorum to the front, for a request that only one node may
    /// receive.
    pub(super) async fn find_quorum(&self, end: Instant) -> Result<(), Status> {
        self.ask_until(end, QUORUM, Bytes::new(), RetryRule::ReadOnly).await.map(drop)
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
        let mut calls = FuturesUnordered::new();
        // The node that was asked last. `None` if the next node should be asked.
        let mut current: Option<Connection> = None;
        let mut last = None;
        // Error of a node that may have made the change. Later refusals do not replace it.
        let mut unknown = None;
        // Error of a node that lacks the method. It may be the issuing one.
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
                        _ if status.code == Code::Unimplemented && connections.is_for_issuer => outdated = Some(status),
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
        Err(unknown.or(outdated).or(last).unwrap_or_else(|| connections.into_error()))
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
        let options = || {
            let left = end.saturating_duration_since(self.executor().now());
            CallOptions::new(left).metadata(self.metadata.clone())
        };
        let first = self.rpc.call_on(connection, method, body.clone(), options()).await;
        let first = first.map_err(explain_missing_method);
        let Err(status) = &first else { return first };
        let is_harmless = rule == RetryRule::ReadOnly || status.code == Code::Unavailable;
        let may_repeat = is_harmless || rule != RetryRule::OnlyIfNotExecuted;
        match self.successor(connection) {
            Some(next) if may_repeat => {
                let second = self.rpc.call_on(&next, method, body, options()).await;
                if is_harmless { second } else { second.or(first) }
            }
            _ => first,
        }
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
                sleep(self.hold).await;
                return self.wait_for_silence(asked).await;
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

    /// Waits until a node has sent next to nothing for [`ASK_NEXT`].
    async fn wait_for_silence(&self, node: &Connection) {
        loop {
            let bytes_before = node.stats().bytes_received;
            let datagrams_before = node.datagrams_received();
            self.endpoint.executor().sleep(ASK_NEXT).await;

            let bytes = node.stats().bytes_received - bytes_before;
            let datagrams = node.datagrams_received() - datagrams_before;
            if bytes < ARRIVING + datagrams * SHORT_DATAGRAM {
                return;
            }
        }
    }

    /// Returns whether a node reaches a quorum.
    async fn has_quorum(&self, node: &Connection) -> bool {
        let answer = self.rpc.call_on(node, QUORUM, Bytes::new(), ASK_NEXT).await;
        !answer.is_err_and(|status| {
            status.code == Code::Unavailable || status.code.is_outcome_unknown()
        })
    }
}

/// Returns whether a request has timed out, and its error does not name a missing quorum yet.
fn is_late_without_cause(status: &Status) -> bool {
    status.code == Code::DeadlineExceeded && status.cause != Some(Cause::NoQuorum)
}

fn explain_missing_method(mut status: Status) -> Status {
    if status.code == Code::Unimplemented {
        status.message += &format!("; perhaps the node has no consensus, or {RUNS_OLDER_VERSION}");
    }
    status
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use octopii_rpc::{Context, Router, Server, ServerOptions, StreamKind};
    use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor};

    use super::*;
    use crate::service::streams::{LIST, Part};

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
        let (timeout, config) = (Duration::from_secs(30), crate::Config::default());
        let client = Client::on_endpoint(own.clone(), vec![addr.into()], timeout, &config);
        assert_eq!(Box::pin(client.long_read(LIST, &())).await.unwrap().0, 7);
        assert!(own.connect(addr).await.unwrap().is_tcp());
    }
}
