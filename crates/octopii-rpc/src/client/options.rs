//! Options of clients and of single calls.

use std::time::Duration;

use crate::{Encoding, Metadata, ResponseMetadata, TraceContext};

/// Limits and policies of a [`Client`](crate::Client).
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// Maximum length of a response, and of each message in a stream of responses, in bytes.
    /// Default: 16 MiB.
    pub max_response: usize,
    /// Policy for retries of idempotent calls.
    pub retry: RetryPolicy,
    /// Whether unary calls with requests of at most 4 KiB share one stream to each peer, a lane.
    /// On a fast local network, larger ones share a second lane, which uses TCP. Default: `true`.
    ///
    /// With many concurrent calls, a lane allows several times as many calls per second. A lost
    /// packet delays all calls on it, however. While
    /// [`Connection::is_lossy`](octopii_transport::Connection::is_lossy) returns `true`, each call
    /// therefore uses its own stream.
    pub lanes: bool,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self { max_response: 16 << 20, retry: RetryPolicy::default(), lanes: true }
    }
}

/// Policy for automatic retries of idempotent calls.
///
/// The client retries after [`Code::Unavailable`](crate::Code), `ResourceExhausted` and `Unknown`
/// (a lost connection). It does not retry beyond the deadline of the call, or against the advice of
/// the status.
///
/// All calls of a client share a budget of tokens, so that retries cannot make an overload worse.
/// Each successful call adds a part of a token, and each retry takes a whole one. gRPC's retry
/// throttling (proposal A6) and Finagle's retry budgets use the same method.
#[derive(Debug, Clone)]
pub struct RetryPolicy {
    /// Maximum number of attempts for one call, including the first one. 1 disables retries.
    /// Default: 4.
    pub max_attempts: u32,
    /// Wait before the second attempt. It doubles with each attempt. A random part of up to half is
    /// subtracted. A wait that the status advises is added. Default: 25 ms.
    pub initial_backoff: Duration,
    /// Maximum of this wait, without the advised one. Default: 1 s.
    pub max_backoff: Duration,
    /// Capacity of the budget in tokens. A new client starts with a full budget. Default: 50.
    pub budget: u32,
    /// Part of a token that each successful idempotent call adds. With 0.1, retries add a tenth to
    /// the load. Default: 0.1.
    pub deposit: f64,
    /// Tokens that are added each second, so that a client with few calls can retry too.
    /// Default: 1.
    pub refill_per_second: f64,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            max_attempts: 4,
            initial_backoff: Duration::from_millis(25),
            max_backoff: Duration::from_secs(1),
            budget: 50,
            deposit: 0.1,
            refill_per_second: 1.0,
        }
    }
}

/// Options of a single call. A [`Duration`] converts to options with this deadline.
#[derive(Debug, Clone)]
pub struct CallOptions {
    /// Maximum duration of the call. A call made by a handler also ends at the deadline of the call
    /// that the handler answers.
    pub deadline: Duration,
    /// Metadata for the handler.
    pub metadata: Metadata,
    /// Trace of the call. With `None`, the default, a call made by a handler continues the trace of
    /// the call that the handler answers.
    pub trace: Option<TraceContext>,
    /// Whether the peer can execute the request twice without harm. The client retries only such
    /// calls. Default: `false`.
    pub idempotent: bool,
    /// Encoding of the bodies. Default: [`Encoding::Native`].
    pub encoding: Encoding,
    /// Receives the metadata of the response. Default: `None`, which drops the metadata.
    pub response_metadata: Option<ResponseMetadata>,
}

impl CallOptions {
    /// Creates options with this deadline and the default values.
    pub fn new(deadline: Duration) -> Self {
        Self {
            deadline,
            metadata: Metadata::new(),
            trace: None,
            idempotent: false,
            encoding: Encoding::Native,
            response_metadata: None,
        }
    }

    /// Declares that the peer can execute the request twice without harm.
    #[must_use]
    pub fn idempotent(mut self) -> Self {
        self.idempotent = true;
        self
    }

    /// Sets the metadata for the handler.
    #[must_use]
    pub fn metadata(mut self, metadata: Metadata) -> Self {
        self.metadata = metadata;
        self
    }

    /// Stores the metadata of the response in `metadata`.
    #[must_use]
    pub fn response_metadata(mut self, metadata: &ResponseMetadata) -> Self {
        self.response_metadata = Some(metadata.clone());
        self
    }

    /// Sets the trace of the call.
    #[must_use]
    pub fn trace(mut self, trace: TraceContext) -> Self {
        self.trace = Some(trace);
        self
    }

    /// Sets the encoding of the bodies.
    #[must_use]
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.encoding = encoding;
        self
    }
}

impl From<Duration> for CallOptions {
    fn from(deadline: Duration) -> Self {
        Self::new(deadline)
    }
}
