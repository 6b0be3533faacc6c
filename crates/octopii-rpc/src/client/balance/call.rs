//! One call at several servers: which failures let it move on, and when it gives up.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use super::monitor;
use super::pool::ServerPool;
use super::pooled_server::{CallClass, LoadGuard, OpeningStreamGuard, PooledServer, ServerHealth};
use super::servers::ServerSet;
use crate::call::span;
use crate::client::attempt::CallAttempt;
use crate::client::retry;
use crate::status::{Advice, Code, Status};

/// Longest wait for a server that is down, if no other one understands a call. Its prober finds a
/// restart within this time.
const RESTART: Duration = Duration::from_secs(2);

/// The server for one attempt.
pub(in crate::client) struct ChosenServer {
    pub(in crate::client) addr: SocketAddr,
    /// Whether the call has just begun.
    pub(in crate::client) is_first: bool,
    /// A stream drops its choice when the server has taken it.
    _opening: Option<OpeningStreamGuard>,
}

impl ServerSet {
    /// Runs `send` for one server after the other, within the deadline of the call.
    pub(in crate::client) async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        attempt: CallAttempt<'_>,
        is_stream: bool,
        send: impl Fn(ChosenServer) -> F,
    ) -> Result<(T, LoadGuard), Status> {
        let CallAttempt { client, method, prepared, .. } = attempt;
        let pool = &self.pool(client)?;
        let class = CallClass::new(method, is_stream);
        let mut call = BalancedCall {
            attempt,
            pool,
            class,
            transient: None,
            is_waiting: false,
            tried: Vec::new(),
            runs: 0,
            rounds: 0,
        };
        let outcome =
            prepared.within(client.endpoint.executor(), method, pin!(call.run(send))).await;
        outcome.map_err(|status| match call.is_waiting {
            true => Status {
                message: format!("{} ({})", status.message, pool.describe_outage(&self.origin)),
                ..status
            },
            false => status,
        })
    }
}

struct BalancedCall<'a> {
    attempt: CallAttempt<'a>,
    pool: &'a Arc<ServerPool>,
    class: CallClass,
    /// A failure of this round that can pass. It outweighs the lasting one of another server, such
    /// as an unknown method.
    transient: Option<Status>,
    /// Whether the call waits for any server to come up.
    is_waiting: bool,
    /// The servers that have failed in this round.
    tried: Vec<SocketAddr>,
    /// Number of attempts that may have reached a handler.
    runs: u32,
    /// Number of rounds in which all servers have failed.
    rounds: u32,
}

impl BalancedCall<'_> {
    async fn run<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        send: impl Fn(ChosenServer) -> F,
    ) -> Result<(T, LoadGuard), Status> {
        let prepared = self.attempt.prepared;
        prepared.leaves_full_server.store(true, Ordering::Relaxed);
        let first = self.pool.pick(prepared.start(), self.class, &[]);
        let mut is_first = first.is_some();
        let mut guard = match first {
            Some(guard) => guard,
            None => Box::pin(self.wait_for_server()).await?,
        };
        loop {
            // A caller's own timer for the same deadline ends a little earlier.
            guard.overdue_at = prepared.end - (prepared.end - prepared.start()) / 10;
            span::record_server(&prepared.span, &guard.addr().into());
            let can_fail_over = self.has_run_left() && self.pool.has_spare(guard.addr());
            prepared.can_fail_over.store(can_fail_over, Ordering::Relaxed);
            let sending = pin!(send(ChosenServer {
                addr: guard.addr(),
                is_first,
                _opening: guard.take_opening(),
            }));
            let outcome = self.unless_down(&guard.server, sending).await;
            guard.answer(outcome.as_ref().err());
            let status = match outcome {
                Ok(response) => {
                    self.attempt.record_success();
                    return Ok((response, guard));
                }
                Err(status) => prepared.failed(status),
            };
            if !self.may_repeat(&guard.server, &status) {
                return Err(name_server(status, guard.addr()));
            }
            tracing::debug!(
                server = %guard.addr(), method = self.attempt.method,
                "the call failed at this server, and can be retried: {status}"
            );
            if status.is_declined() && status.advice == Advice::Elsewhere {
                // A layer can say the same about a single call, so only a probe shows whether the
                // server drains.
                guard.server.suspected.notify_one();
            }
            // A server that has asked for a failover can take the call back without a long pause.
            if is_transient(&status) && !self.transient.as_ref().is_some_and(asks_for_failover) {
                self.transient = Some(status.clone());
            }
            self.tried.push(guard.addr());
            drop(guard);
            guard = match Box::pin(self.pick_next()).await {
                Some(guard) => guard,
                None => Box::pin(self.next_round(status)).await?,
            };
            is_first = false;
        }
    }

    /// Returns a server that has not failed in this round. Waits for the probes of suspects.
    async fn pick_next(&self) -> Option<LoadGuard> {
        loop {
            let changed = self.pool.changed.notified();
            let awaits_probe = self.class.is_repeated && self.pool.has_suspect(&self.tried);
            let guard = self.pool.pick(self.attempt.executor().now(), self.class, &self.tried);
            if guard.is_some() || !awaits_probe {
                return guard;
            }
            changed.await;
        }
    }

    async fn wait_for_server(&mut self) -> Result<LoadGuard, Status> {
        let CallAttempt { client, prepared, .. } = self.attempt;
        self.is_waiting = true;
        let guard = monitor::wait_for_server(self.pool, client, self.class, &self.tried).await;
        self.is_waiting = false;
        guard.map_err(|status| prepared.failed(status))
    }

    /// Waits for an attempt, but not for a server that cannot answer it.
    async fn unless_down<T>(
        &self,
        server: &PooledServer,
        mut sending: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Result<T, Status> {
        loop {
            let mut changed = pin!(server.changed.notified());
            let mut others_changed = pin!(self.pool.changed.notified());
            let step = poll_fn(|cx| {
                if let Poll::Ready(outcome) = sending.as_mut().poll(cx) {
                    return Poll::Ready(Some(outcome));
                }
                let health = server.health();
                if let Some(status) = self.reason_to_leave(server, health) {
                    return Poll::Ready(Some(Err(status)));
                }
                if health == ServerHealth::Silent && others_changed.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(None);
                }
                changed.as_mut().poll(cx).map(|()| None)
            });
            if let Some(outcome) = step.await {
                return outcome;
            }
        }
    }

    fn reason_to_leave(&self, server: &PooledServer, health: ServerHealth) -> Option<Status> {
        let prepared = self.attempt.prepared;
        match health {
            ServerHealth::Up => None,
            _ if prepared.progress.is_surely_unsent() => Some(
                Status::new(
                    Code::Unavailable,
                    format!("the server at {} does not accept calls", server.addr),
                )
                .declined(),
            ),
            ServerHealth::Dead => Some(server.lost_call()),
            ServerHealth::Silent if self.has_run_left() && self.pool.has_confirmed() => {
                Some(server.lost_call())
            }
            _ => None,
        }
    }

    /// Returns whether the call may run again, after the current attempt has perhaps run.
    fn has_run_left(&self) -> bool {
        self.attempt.is_idempotent() && self.runs + 1 < self.attempt.max_attempts()
    }

    fn may_repeat(&mut self, server: &PooledServer, status: &Status) -> bool {
        if status.is_declined() {
            return true;
        }
        if !self.has_run_left() || !is_transient(status) {
            return false;
        }
        self.runs += 1;
        self.class.is_repeated = true;
        // The budget protects servers from an overload. The calls of a lost server only move their
        // load, and so do those of a server that takes up the offer of a failover.
        let client = self.attempt.client;
        let connection = client.endpoint.cached_connection(&server.addr.into());
        let is_lost = server.health() != ServerHealth::Up
            || connection.is_none_or(|connection| connection.is_closed());
        let is_failover = asks_for_failover(status)
            && self.attempt.prepared.can_fail_over.load(Ordering::Relaxed);
        is_lost || is_failover || client.retry_budget().take(client.endpoint.executor().now())
    }

    /// Begins again after every server that is up has failed, the last one with `status`.
    async fn next_round(&mut self, status: Status) -> Result<LoadGuard, Status> {
        let CallAttempt { client, prepared, .. } = self.attempt;
        let executor = client.endpoint.executor();
        let policy = client.retry_policy();
        let status = self.transient.take().unwrap_or(status);
        if status.is_declined()
            && matches!(status.code, Code::InvalidArgument | Code::Unimplemented)
        {
            return self.wait_for_newer(status).await;
        }
        self.tried.clear();
        let may_queue = status.advice == Advice::WhenFree && !self.class.is_stream;
        if may_queue && prepared.leaves_full_server.swap(false, Ordering::Relaxed) {
            return self.wait_for_server().await;
        }
        self.rounds += 1;
        let pause = retry::wait(policy, &status, self.rounds);
        let is_overload = status.code == Code::ResourceExhausted && !prepared.options.idempotent;
        let has_round_left = self.rounds < policy.max_attempts || !self.pool.has(ServerHealth::Up);
        if !is_transient(&status)
            || is_overload
            || !has_round_left
            || pause >= prepared.left(executor)
        {
            return Err(status);
        }
        executor.sleep(pause).await;
        self.wait_for_server().await
    }

    /// During an upgrade, the only server that knows a method or a field can be the one that
    /// restarts.
    async fn wait_for_newer(&mut self, misfit: Status) -> Result<LoadGuard, Status> {
        let executor = self.attempt.executor();
        let Some(absent) = self.pool.any_other(executor.now(), &self.tried) else {
            return Err(misfit);
        };
        let patience = RESTART.min(self.attempt.prepared.left(executor) / 2);
        tokio::select! { biased;
            guard = self.wait_for_server() => return guard,
            () = executor.sleep(patience) => {}
        }
        self.is_waiting = false;
        Err(Status {
            message: format!(
                "{} (the server at {absent} is down, and was not asked)",
                misfit.message
            ),
            ..misfit
        })
    }
}

fn asks_for_failover(status: &Status) -> bool {
    status.advice == Advice::Elsewhere && !status.is_declined()
}

fn is_transient(status: &Status) -> bool {
    (status.code.is_retryable() || status.code == Code::Unknown) && status.advice != Advice::Never
}

/// After an unknown outcome, the caller must know where to look whether the call has run.
fn name_server(status: Status, server: SocketAddr) -> Status {
    if status.code != Code::Unknown || status.message.contains(&server.to_string()) {
        return status;
    }
    Status { message: format!("{} (the server is {server})", status.message), ..status }
}
