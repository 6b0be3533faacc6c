//! Retries of idempotent calls.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use octopii_transport::Address;
use octopii_transport::internal::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::RetryPolicy;
use super::attempt::CallAttempt;
use crate::call::span;
use crate::{Advice, Code, Status};

/// Longest search for another server of a host name, and the number of such searches for one call.
const SEARCH: Duration = Duration::from_secs(1);
const MAX_MOVES: usize = 8;

/// Token bucket that all calls of a client share.
#[derive(Debug)]
pub(super) struct RetryBudget {
    state: Mutex<RetryTokens>,
    capacity: f64,
    deposit: f64,
    refill_per_second: f64,
}

#[derive(Debug)]
struct RetryTokens {
    tokens: f64,
    at: Instant,
}

impl RetryBudget {
    pub(super) fn new(policy: &RetryPolicy, now: Instant) -> Self {
        let capacity = f64::from(policy.budget);
        Self {
            state: Mutex::new(RetryTokens { tokens: capacity, at: now }),
            capacity,
            deposit: policy.deposit.max(0.0),
            refill_per_second: policy.refill_per_second.max(0.0),
        }
    }

    /// Adds the deposit of a successful call.
    fn deposit(&self) {
        let mut state = self.state.lock();
        state.tokens = (state.tokens + self.deposit).min(self.capacity);
    }

    /// Takes a token for a retry. Returns `false` if there is none.
    pub(super) fn take(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let since = now.saturating_duration_since(state.at).as_secs_f64();
        state.at = now;
        state.tokens = (state.tokens + since * self.refill_per_second).min(self.capacity);
        if state.tokens < 1.0 {
            return false;
        }
        state.tokens -= 1.0;
        true
    }
}

impl CallAttempt<'_> {
    /// Repeats `send` until it succeeds, or the retry policy ends the call. It gets the address,
    /// and whether the call has just begun. Also returns the address that has answered.
    pub(super) async fn with_retries<T, F: Future<Output = Result<T, Status>>>(
        self,
        named: &Address,
        send: impl Fn(Address, bool) -> F,
    ) -> Result<(T, Address), Status> {
        let Self { client, method, prepared, .. } = self;
        let mut addr = named.clone();
        let mut left_behind = Vec::new();
        let mut attempt = 0;
        span::record_server(&prepared.span, named);
        loop {
            let status = match send(addr.clone(), attempt == 0).await {
                Ok(response) => {
                    self.record_success();
                    return Ok((response, addr));
                }
                Err(status) => prepared.failed(status),
            };
            attempt += 1;
            let may_move = status.advice == Advice::Elsewhere && status.is_declined();
            if may_move && named.host().is_some() && left_behind.len() < MAX_MOVES {
                left_behind
                    .push(client.endpoint.cached_connection(&addr).map(|left| left.remote_addr()));
                if let Some(other) = self.other_address(named, &left_behind).boxed().await {
                    addr = other.into();
                    continue;
                }
            }
            let Some(wait) = self.wait_before_retry(&status, attempt) else { return Err(status) };
            tracing::debug!(%addr, method, attempt, "call failed, next attempt in {wait:?}: {status}");
            client.endpoint.executor().sleep(wait).await;
            addr = named.clone();
        }
    }

    /// Returns another address of a host name that accepts a connection.
    async fn other_address(
        &self,
        host: &Address,
        left_behind: &[Option<SocketAddr>],
    ) -> Option<SocketAddr> {
        let endpoint = &self.client.endpoint;
        let searching = async {
            let others = endpoint
                .resolve(host)
                .await
                .ok()?
                .into_iter()
                .filter(|addr| !left_behind.contains(&Some(*addr)));
            let mut dials = FuturesUnordered::from_iter(
                others.map(|addr| endpoint.connect(addr).map_ok(move |_| addr)),
            );
            loop {
                if let Ok(addr) = dials.next().await? {
                    return Some(addr);
                }
            }
        };
        endpoint.executor().timeout(SEARCH, searching).await.flatten()
    }

    pub(super) fn record_success(&self) {
        if self.prepared.options.idempotent {
            self.client.retry_budget().deposit();
        }
    }

    /// Returns the wait before the next attempt, or `None` if there must be no retry.
    fn wait_before_retry(&self, status: &Status, attempts: u32) -> Option<Duration> {
        let Self { client, prepared, .. } = self;
        let policy = client.retry_policy();
        if !prepared.options.idempotent || attempts >= policy.max_attempts || !may_help(status) {
            return None;
        }
        let wait = wait(policy, status, attempts);
        let now = client.endpoint.executor().now();
        // If the wait would exceed the deadline, the call fails at once.
        (wait < prepared.end.saturating_duration_since(now) && client.retry_budget().take(now))
            .then_some(wait)
    }
}

fn may_help(status: &Status) -> bool {
    let code = matches!(status.code, Code::Unavailable | Code::ResourceExhausted | Code::Unknown);
    code && !matches!(status.advice, Advice::Never | Advice::Elsewhere)
}

pub(super) fn wait(policy: &RetryPolicy, status: &Status, attempts: u32) -> Duration {
    let jittered = Backoff::new(policy.initial_backoff, policy.max_backoff).jittered(attempts);
    match status.advice {
        // Other callers may have received the same time, so the jitter applies here too.
        Advice::After(time) => time.saturating_add(jittered),
        _ => jittered,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successful_calls_pay_for_retries() {
        let now = Instant::now();
        let policy = RetryPolicy {
            budget: 3,
            deposit: 0.5,
            refill_per_second: 0.0,
            ..RetryPolicy::default()
        };
        let budget = RetryBudget::new(&policy, now);
        let granted_of_ten = || (0..10).map(|_| u32::from(budget.take(now))).sum::<u32>();
        assert_eq!(granted_of_ten(), 3);
        budget.deposit();
        assert!(!budget.take(now), "a retry needs a whole token");
        budget.deposit();
        assert!(budget.take(now) && !budget.take(now));
        (0..100).for_each(|_| budget.deposit());
        assert_eq!(granted_of_ten(), 3, "the capacity is 3");
    }

    #[test]
    fn tokens_refill_with_time() {
        let now = Instant::now();
        let policy = RetryPolicy { budget: 1, refill_per_second: 2.0, ..RetryPolicy::default() };
        let budget = RetryBudget::new(&policy, now);
        assert!(budget.take(now) && !budget.take(now));
        assert!(!budget.take(now + Duration::from_millis(400)));
        assert!(budget.take(now + Duration::from_millis(600)));
    }

    #[test]
    fn the_backoff_doubles_and_respects_the_advice() {
        let policy = RetryPolicy::default();
        let plain = Status::new(Code::Unavailable, "");
        for (attempts, most) in [(1, 25), (2, 50), (3, 100), (10, 1000), (40, 1000)] {
            let wait = wait(&policy, &plain, attempts).as_millis();
            assert!(wait <= most && wait >= most / 2 - 1, "{attempts}: {wait} ms");
        }
        let later = plain.with_advice(Advice::After(Duration::from_secs(2)));
        assert!(wait(&policy, &later, 1) >= Duration::from_secs(2));
    }

    #[test]
    fn only_failures_that_can_pass_are_retried() {
        for code in [Code::Unavailable, Code::ResourceExhausted, Code::Unknown] {
            assert!(may_help(&Status::new(code, "")));
            assert!(!may_help(&Status::new(code, "").with_advice(Advice::Never)));
            assert!(!may_help(&Status::new(code, "").with_advice(Advice::Elsewhere)));
        }
        for code in [Code::DeadlineExceeded, Code::Internal, Code::NotFound, Code::Cancelled] {
            assert!(!may_help(&Status::new(code, "")), "{code}");
        }
    }
}
