//! State of a call over all its attempts: deadline, options and progress.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use octopii_transport::internal::WorkClass;
use octopii_transport::{Executor, StreamKind};
use tracing::Span;

use super::{CallOptions, Client};
use crate::call::context::InheritedContext;
use crate::call::span;
use crate::status::Advice;
use crate::wire::RequestHead;
use crate::wire::body::ReaderId;
use crate::wire::trace::TraceContext;
use crate::{Code, Metadata, ResponseMetadata, Shape, Status};

impl Client {
    /// Determines the end and the trace of a call.
    pub(super) fn prepare(
        &self,
        method: &str,
        options: CallOptions,
        progress: CallProgress,
    ) -> PreparedCall {
        let executor = self.endpoint.executor();
        let now = executor.now();
        let mut end = Executor::after(now, options.deadline);
        let mut parent = None;
        if let Some(inherited) = InheritedContext::current() {
            end = end.min(inherited.deadline);
            parent = inherited.trace;
        }
        let mut trace = options.trace.or_else(|| parent.map(|parent| parent.child()));
        let mut span = Span::none();
        // A log must not change the random numbers of a simulation.
        if span::is_enabled() && self.kind == StreamKind::Rpc && !executor.is_simulated() {
            span = span::of_caller(
                method,
                *trace.get_or_insert_with(|| TraceContext::begin(true)),
                parent,
            );
        }
        PreparedCall {
            span,
            class: (self.shared.classifier)(method),
            ..PreparedCall::new(now, end, CallOptions { trace, ..options }, progress)
        }
    }
}

/// A call in progress.
#[derive(Debug)]
pub(super) struct PreparedCall {
    pub(super) end: tokio::time::Instant,
    /// Maximum duration, counted from the start of the call.
    pub(super) limit: Duration,
    pub(super) options: CallOptions,
    pub(super) class: WorkClass,
    /// Id of the response type at the peer of the current attempt, or 0.
    reader: AtomicU64,
    /// Whether that peer has said that its service is extensible.
    pub(super) is_extensible: AtomicBool,
    pub(super) progress: CallProgress,
    pub(super) span: Span,
    /// Whether the current attempt asks the server to confirm a stream.
    pub(super) wants_confirmation: AtomicBool,
    /// Whether the current attempt tells its server that another one can take the call.
    pub(super) can_fail_over: AtomicBool,
    /// Whether the current attempt ends at a full server, because another one can have room.
    pub(super) leaves_full_server: AtomicBool,
}

impl PreparedCall {
    pub(super) fn new(
        now: tokio::time::Instant,
        end: tokio::time::Instant,
        options: CallOptions,
        progress: CallProgress,
    ) -> Self {
        Self {
            end,
            limit: end.saturating_duration_since(now),
            options,
            class: WorkClass::Application,
            reader: 0.into(),
            is_extensible: false.into(),
            progress,
            span: Span::none(),
            wants_confirmation: false.into(),
            can_fail_over: false.into(),
            leaves_full_server: false.into(),
        }
    }

    pub(super) fn start(&self) -> tokio::time::Instant {
        self.end - self.limit
    }

    /// Converts the status of a failed attempt to that of the call.
    pub(super) fn failed(&self, status: Status) -> Status {
        self.progress.failed(status)
    }

    /// Returns whether `status` comes from a full server, and the call waits for room there.
    pub(super) fn waits_after(&self, status: &Status) -> bool {
        status.advice == Advice::WhenFree && !self.leaves_full_server.load(Ordering::Relaxed)
    }

    /// Takes over what the peer of the current attempt has said about its responses.
    pub(super) fn set_terms(&self, reader: Option<ReaderId>, is_extensible: bool) {
        self.reader.store(reader.map_or(0, ReaderId::get), Ordering::Relaxed);
        self.is_extensible.store(is_extensible, Ordering::Relaxed);
    }

    pub(super) fn reader(&self) -> Option<ReaderId> {
        ReaderId::new(self.reader.load(Ordering::Relaxed))
    }

    pub(super) fn left(&self, executor: &Executor) -> Duration {
        self.end.saturating_duration_since(executor.now())
    }

    pub(super) fn head<'a>(
        &'a self,
        method: &'a str,
        shape: Shape,
        left: Duration,
    ) -> RequestHead<&'a str, &'a Metadata> {
        RequestHead {
            method,
            shape,
            encoding: self.options.encoding,
            deadline: left,
            trace: self.options.trace,
            metadata: &self.options.metadata,
            reader: self.reader(),
            wants_confirmation: self.wants_confirmation.load(Ordering::Relaxed),
            can_fail_over: self.can_fail_over.load(Ordering::Relaxed) && !shape.streams_requests(),
        }
    }

    /// Prepares a call that must precede this one on its connection. Both have the same end.
    pub(super) fn preceding(&self) -> Self {
        // Middleware can require the metadata of the call.
        let options = CallOptions::new(self.limit).metadata(self.options.metadata.clone());
        let leaves_full_server = self.leaves_full_server.load(Ordering::Relaxed).into();
        Self {
            leaves_full_server,
            class: self.class,
            ..Self::new(
                self.start(),
                self.end,
                CallOptions { trace: self.options.trace, ..options },
                CallProgress::on_connection(),
            )
        }
    }

    /// Returns the place for the metadata of the response, without the entries of earlier attempts.
    pub(super) fn fresh_metadata(&self) -> Option<&ResponseMetadata> {
        self.options.response_metadata.as_ref().inspect(|received| received.clear())
    }

    /// Runs `call` until the deadline.
    pub(super) async fn within<T>(
        &self,
        executor: &Executor,
        method: &str,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let outcome =
            if self.limit.is_zero() { None } else { executor.timeout(self.limit, call).await };
        let late = || match self.late(method) {
            late if executor.now() < self.end => Status::new(
                late.code,
                format!(
                    "the runtime has shut down during the call of {method:?}, or was dropped \
                     before the call"
                ),
            ),
            late => late,
        };
        outcome
            .unwrap_or_else(|| Err(late()))
            .map_err(Status::nested)
            .inspect_err(|status| span::record_failure(&self.span, status))
    }

    /// Returns the status after the deadline. Its code states whether the peer can have executed
    /// the call.
    fn late(&self, method: &str) -> Status {
        let progress = &self.progress;
        // The limit is often what is left of a longer one, such as 999.999659 ms.
        let limit = round_up_to_millis(self.limit);
        if progress.was_refused() {
            let message = format!(
                "the peer was busy with other calls for {limit:?} and has not started {method:?}: allow more time, or make fewer calls at once"
            );
            return Status::new(Code::ResourceExhausted, message);
        }
        if progress.is_surely_unsent() && !limit.is_zero() {
            // A connected client first requests the types of the method.
            let missing =
                if progress.connected.load(Ordering::Relaxed) { "answer" } else { "connection" };
            let message = format!("no {missing} within {limit:?}, so {method:?} was not called");
            return Status::new(Code::Unavailable, message);
        }
        Status::new(Code::DeadlineExceeded, format!("no answer to {method:?} within {limit:?}"))
    }
}

fn round_up_to_millis(time: Duration) -> Duration {
    let millis = time.as_nanos().div_ceil(1_000_000);
    u64::try_from(millis).map_or(time, Duration::from_millis)
}

/// Progress of a call over all its attempts. Determines whether the peer can have executed a failed
/// call.
#[derive(Debug, Default)]
pub(super) struct CallProgress {
    connected: AtomicBool,
    sent: AtomicBool,
    /// Whether an earlier attempt has an unknown outcome.
    unknown: AtomicBool,
    /// Whether the peer had no capacity.
    refused: AtomicBool,
}

impl CallProgress {
    /// Progress of a call on an existing connection.
    pub(super) fn on_connection() -> Self {
        Self { connected: true.into(), sent: true.into(), ..Self::default() }
    }

    pub(super) fn connected(&self) {
        self.connected.store(true, Ordering::Relaxed);
    }

    pub(super) fn may_be_sent(&self) {
        self.sent.store(true, Ordering::Relaxed);
    }

    pub(super) fn not_sent(&self) {
        self.sent.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_surely_unsent(&self) -> bool {
        !self.sent.load(Ordering::Relaxed)
    }

    /// Returns whether the call was not executed because the peer had no capacity.
    fn was_refused(&self) -> bool {
        self.is_surely_unsent() && self.refused.load(Ordering::Relaxed)
    }

    /// Returns whether the call has waited for capacity of the peer.
    pub(super) fn has_waited(&self) -> bool {
        self.refused.load(Ordering::Relaxed)
    }

    /// Records that the request waits for capacity of the peer.
    pub(super) fn queued(&self) {
        self.refused.store(true, Ordering::Relaxed);
        if !self.unknown.load(Ordering::Relaxed) {
            self.not_sent();
        }
    }

    pub(super) fn refused(&self, status: Status) -> Status {
        self.queued();
        self.failed(status)
    }

    /// Converts the status of a failed attempt to that of the call. If the outcome of an earlier
    /// attempt is unknown, so is that of the call.
    pub(super) fn failed(&self, mut status: Status) -> Status {
        if status.code.is_outcome_unknown() {
            self.unknown.store(true, Ordering::Relaxed);
        } else if status.code.is_retryable() || status.is_declined() {
            if !self.unknown.load(Ordering::Relaxed) {
                self.not_sent();
            } else {
                status.code = Code::Unknown;
            }
        }
        status
    }
}
