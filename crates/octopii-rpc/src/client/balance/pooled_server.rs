//! What a client knows about one of its servers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::ejection::Ejection;
use super::load::{ErrorRate, LatencyEstimate, ServerLoad};
use crate::status::{Code, Status};

/// A slow server gets a trial this long after the end of its latest call, or after this number of
/// calls to the others.
const TRIAL_TIME: Duration = Duration::from_secs(1);
const TRIAL_CALLS: u64 = 512;
/// After this number of failures in a row, a server is no better than one that has hung.
const FAILING: u8 = 3;
/// Number of unusually long calls that callers cancel one after the other, without any answer in
/// between, before the server counts as hanging.
const ABANDONED: u8 = 3;
/// Number of methods beyond which their latencies are forgotten.
const MAX_METHODS: usize = 1024;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ServerHealth {
    /// The first probe has not ended.
    #[default]
    Unknown,
    Up,
    /// The server takes no new calls. Those in flight end by themselves.
    Refusing,
    /// A probe has had no answer. The server may only be paused.
    Silent,
    /// The port is closed, and nothing has arrived since. Calls in flight would wait in vain.
    Dead,
}

pub(super) struct PooledServer {
    pub(super) addr: SocketAddr,
    pub(super) record: Mutex<ServerRecord>,
    /// Wakes the calls in flight when the health has changed.
    pub(super) changed: Notify,
    /// Wakes the prober when an idle server gets a call.
    pub(super) called: Notify,
    /// Asks for a probe.
    pub(super) suspected: Notify,
}

#[derive(Default)]
pub(super) struct ServerRecord {
    pub(super) health: ServerHealth,
    /// Why the server is not up.
    pub(super) cause: Option<Status>,
    /// Whether the server counts as up, but has not answered a probe since another one was lost.
    pub(super) is_suspect: bool,
    /// Unary calls in flight, and streams that are not open yet.
    pub(super) calls: u32,
    /// Streams count apart, because an idle subscription is no load for other calls.
    pub(super) streams: u32,
    pub(super) answers: u64,
    /// By the hash of a method.
    methods: BTreeMap<u64, MethodHistory>,
}

impl ServerRecord {
    pub(super) fn set_health(&mut self, health: ServerHealth) {
        // The calls that its end has failed say nothing about a restarted server.
        if health == ServerHealth::Up
            && matches!(self.health, ServerHealth::Refusing | ServerHealth::Dead)
        {
            self.methods.clear();
        }
        if health == ServerHealth::Up && self.health == ServerHealth::Silent {
            self.methods.values_mut().for_each(MethodHistory::forget_hangs);
        }
        self.is_suspect = false;
        self.health = health;
    }
}

struct MethodHistory {
    /// The turn of the latest call, with the time at which a call has last begun or ended.
    latest: BalancerTurn,
    /// A stream takes as long as it has something to say, so only its failure counts here.
    latency: LatencyEstimate,
    errors: ErrorRate,
    /// The latency of the successful calls alone. Timeouts must not make a timeout look usual.
    answers: LatencyEstimate,
    failures_in_a_row: u8,
    /// Number of unusually long calls that were cancelled in turn since the latest answer.
    abandoned: u8,
    /// End of the latest of those calls.
    abandoned_at: Option<Instant>,
    ejection: Option<Ejection>,
}

impl MethodHistory {
    fn record_success(&mut self) {
        self.errors.record(false);
        self.record_answer();
    }

    fn record_answer(&mut self) {
        self.failures_in_a_row = 0;
        self.forget_hangs();
    }

    fn forget_hangs(&mut self) {
        self.abandoned = 0;
        self.ejection = None;
    }

    /// Records that a caller has left long before its deadline. That is the caller's choice, unless
    /// no call gets an answer from this server: many callers have a time limit of their own.
    fn record_cancellation(&mut self, begun: Instant) {
        let now = Instant::now();
        if !self.answers.is_exceeded_by((now - begun).as_secs_f32()) {
            return;
        }
        // One event can cancel many calls at once.
        if self.abandoned_at.is_none_or(|previous| begun >= previous) {
            self.abandoned = self.abandoned.saturating_add(1);
            self.abandoned_at = Some(now);
        }
        if self.abandoned >= ABANDONED {
            self.record_no_answer(begun);
        }
    }

    /// Records the end of a call that has waited in vain since `begun`.
    fn record_no_answer(&mut self, begun: Instant) {
        let now = Instant::now();
        self.latest.at = now;
        if let Some(ejection) = &mut self.ejection {
            ejection.extend(begun, now);
        } else if self.answers.is_exceeded_by((now - begun).as_secs_f32()) {
            self.ejection = Some(Ejection::new(begun, now));
        }
    }

    fn record_failure(&mut self, status: &Status, begun: Instant) {
        self.errors.record(true);
        // A refusal says nothing about the method, and another server gets the call.
        if status.is_declined() {
            return;
        }

        match status.code {
            // Another server would answer the same. Their time is not that of the work.
            Code::NotFound | Code::AlreadyExists | Code::InvalidArgument => self.record_answer(),
            // These often depend on the request too, but also come from a server that is behind.
            Code::Aborted | Code::FailedPrecondition => {
                self.record_answer();
                self.latency.record_failure();
            }
            Code::DeadlineExceeded | Code::Unknown | Code::Unavailable => {
                self.record_fault();
                self.record_no_answer(begun);
            }
            _ => {
                self.record_fault();
                self.forget_hangs();
            }
        }
    }

    fn record_fault(&mut self) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        self.latency.record_failure();
    }
}

/// What a call needs from a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CallClass {
    /// The hash of its method.
    method: u64,
    pub(super) is_stream: bool,
    /// Whether the call can have run already. Its attempts are limited, so it avoids suspects.
    pub(super) is_repeated: bool,
}

impl CallClass {
    pub(super) fn new(method: &str, is_stream: bool) -> Self {
        // FNV-1a. A collision only mixes two histories.
        let method = method.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        Self { method, is_stream, is_repeated: false }
    }
}

/// The moment at which a pool picks a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BalancerTurn {
    pub(super) number: u64,
    pub(super) at: Instant,
}

impl PooledServer {
    pub(super) fn new(addr: SocketAddr) -> Self {
        Self {
            addr,
            record: Mutex::default(),
            changed: Notify::new(),
            called: Notify::new(),
            suspected: Notify::new(),
        }
    }

    pub(super) fn health(&self) -> ServerHealth {
        self.record.lock().health
    }

    pub(super) fn is_unused(&self) -> bool {
        let record = self.record.lock();
        record.calls == 0 && record.streams == 0
    }

    /// Asks for a probe if the server counts as up. Until that ends, repeated calls avoid it.
    pub(super) fn suspect(&self) {
        let mut record = self.record.lock();
        if record.health == ServerHealth::Up {
            record.is_suspect = true;
            self.suspected.notify_one();
        }
    }

    /// Returns `None` unless the server can take a call of this class.
    pub(super) fn load(&self, turn: BalancerTurn, class: CallClass) -> Option<ServerLoad> {
        let record = self.record.lock();
        if record.health != ServerHealth::Up || (class.is_repeated && record.is_suspect) {
            return None;
        }

        let in_flight = if class.is_stream { record.streams } else { record.calls };
        let Some(&MethodHistory {
            latest,
            latency,
            errors,
            ejection,
            failures_in_a_row,
            abandoned,
            ..
        }) = record.methods.get(&class.method)
        else {
            return Some(ServerLoad { in_flight, ..ServerLoad::default() });
        };
        let is_recent =
            turn.number - latest.number < TRIAL_CALLS && turn.at - latest.at < TRIAL_TIME;
        let latency = (is_recent && latency.is_known()).then_some(latency);
        let is_ejected = ejection.is_some_and(|ejection| ejection.lasts(latest.at, turn.at));
        Some(ServerLoad {
            in_flight,
            errors,
            is_ejected,
            is_failing: failures_in_a_row >= FAILING || abandoned > 0,
            latest_turn: latest.number,
            latency,
        })
    }

    pub(super) fn begin_call(self: &Arc<Self>, turn: BalancerTurn, class: CallClass) -> LoadGuard {
        let mut record = self.record.lock();
        record.calls += 1;
        record.streams += u32::from(class.is_stream);
        if record.calls == 1 {
            self.called.notify_one();
        }

        if record.methods.len() > MAX_METHODS {
            record.methods.clear();
        }
        let new = MethodHistory {
            latest: turn,
            latency: LatencyEstimate::default(),
            errors: ErrorRate::default(),
            answers: LatencyEstimate::default(),
            failures_in_a_row: 0,
            abandoned: 0,
            abandoned_at: None,
            ejection: None,
        };
        record.methods.entry(class.method).or_insert(new).latest = turn;
        LoadGuard {
            server: Arc::clone(self),
            since: turn.at,
            overdue_at: turn.at,
            had_working_server: true,
            is_counted: true,
            class,
        }
    }

    pub(super) fn lost_call(&self) -> Status {
        Status::new(
            Code::Unknown,
            format!("the server at {} has stopped answering during the call", self.addr),
        )
    }
}

/// The place of a call in the load of its server.
pub(in crate::client) struct LoadGuard {
    pub(super) server: Arc<PooledServer>,
    since: Instant,
    /// From this time on, a call that ends without an answer has missed its deadline.
    pub(super) overdue_at: Instant,
    /// Whether any server was answering the method when the call began. If the callers cancel their
    /// calls at all servers, that says nothing about this one.
    pub(super) had_working_server: bool,
    /// Whether the guard still counts among the [`calls`](ServerRecord::calls).
    is_counted: bool,
    class: CallClass,
}

/// The place of a stream among the [`calls`](ServerRecord::calls), until its server has taken it.
pub(in crate::client) struct OpeningStreamGuard(Arc<PooledServer>);

impl Drop for OpeningStreamGuard {
    fn drop(&mut self) {
        let mut record = self.0.record.lock();
        record.calls -= 1;
        record.answers += 1;
    }
}

impl LoadGuard {
    pub(in crate::client) fn addr(&self) -> SocketAddr {
        self.server.addr
    }

    /// Returns `None` for a unary call.
    pub(super) fn take_opening(&mut self) -> Option<OpeningStreamGuard> {
        if !self.class.is_stream {
            return None;
        }
        std::mem::take(&mut self.is_counted).then(|| OpeningStreamGuard(Arc::clone(&self.server)))
    }

    /// Records the outcome of an attempt. A stream that is open can still fail before its first
    /// response, so its success is not known yet.
    pub(super) fn answer(&mut self, failure: Option<&Status>) {
        if !std::mem::take(&mut self.is_counted) {
            if failure.is_some() {
                self.judge_stream(failure);
            }
            return;
        }

        let mut record = self.server.record.lock();
        record.calls -= 1;
        record.answers += 1;
        // Among many calls, a sample is enough, and the clock is not free.
        let is_timed = record.calls <= 8 || record.answers.is_multiple_of(7);
        let Some(history) = record.methods.get_mut(&self.class.method) else { return };
        if let Some(status) = failure {
            return history.record_failure(status, self.since);
        }
        history.record_success();
        if is_timed {
            history.latest.at = Instant::now();
            let seconds = (history.latest.at - self.since).as_secs_f32();
            history.latency.record(seconds);
            history.answers.record(seconds);
        }
    }

    /// Records the first response of a stream, or the failure in its place.
    pub(in crate::client) fn judge_stream(&self, failure: Option<&Status>) {
        let mut record = self.server.record.lock();
        let Some(history) = record.methods.get_mut(&self.class.method) else { return };
        if let Some(status) = failure {
            return history.record_failure(status, self.since);
        }
        history.record_success();
        history.latency.record(0.0);
        history.answers.record(self.since.elapsed().as_secs_f32());
    }

    /// Records that the caller has left a stream before it knew of its acceptance.
    pub(in crate::client) fn abandon_stream(&self) {
        if let Some(history) = self.server.record.lock().methods.get_mut(&self.class.method) {
            history.errors.record(true);
        }
    }

    /// Waits until the server of a call is dead. A call to a single address has no guard, and waits
    /// for ever.
    pub(in crate::client) async fn lost(guard: Option<&Self>) -> Status {
        let Some(Self { server, .. }) = guard else { return std::future::pending().await };
        while let changed = server.changed.notified()
            && server.health() != ServerHealth::Dead
        {
            changed.await;
        }
        server.lost_call()
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        if self.is_counted {
            let mut record = self.server.record.lock();
            record.calls -= 1;
            if !self.class.is_stream
                && let Some(history) = record.methods.get_mut(&self.class.method)
            {
                if Instant::now() >= self.overdue_at {
                    history.record_no_answer(self.since);
                } else if self.had_working_server {
                    history.record_cancellation(self.since);
                }
                history.latency.record_at_least(self.since.elapsed().as_secs_f32());
                // A server that hangs would otherwise have the fewest errors.
                history.errors.record(true);
            }
        }
        if self.class.is_stream {
            self.server.record.lock().streams -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[octopii_testkit::simulated]
    async fn only_an_answer_of_the_handler_ends_an_ejection() {
        let status = |code| Status::new(code, "");
        // The failure, and whether the server is then ejected and failing.
        let cases = [
            (status(Code::ResourceExhausted).declined(), (true, false)),
            (status(Code::Unavailable).declined(), (true, false)),
            (status(Code::NotFound), (false, false)),
            (status(Code::Aborted), (false, false)),
            (status(Code::Internal), (false, true)),
            (status(Code::Unavailable), (true, true)),
        ];
        let class = CallClass::new("method", false);
        let turn = || BalancerTurn { number: 1, at: Instant::now() };
        for (failure, expected) in cases {
            let server = Arc::new(PooledServer::new(([127, 0, 0, 1], 1).into()));
            server.record.lock().set_health(ServerHealth::Up);
            for _ in 1..FAILING {
                let mut hanging = server.begin_call(turn(), class);
                tokio::time::sleep(Duration::from_secs(1)).await;
                hanging.answer(Some(&status(Code::DeadlineExceeded)));
            }

            server.begin_call(turn(), class).answer(Some(&failure));
            let load = server.load(turn(), class).unwrap();
            assert_eq!((load.is_ejected, load.is_failing), expected, "{failure:?}");
        }
    }
}
