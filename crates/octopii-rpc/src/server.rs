//! Server that runs the handlers of a router.

mod admission;
mod call;
mod handler;
mod lane;
pub(crate) mod local;

use std::sync::{Arc, Weak};
use std::time::Duration;

use octopii_macros::compile_once;
use octopii_transport::internal::ARRIVAL_PERIOD;
use octopii_transport::{Acceptor, AcceptorTaken, Endpoint, Executor, StreamKind};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use crate::Router;
use crate::server::admission::AdmissionControl;
pub use crate::server::admission::ServerStats;

/// Limits of a [`Server`].
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// Maximum number of concurrent calls, for all peers together. Default: 6,656.
    ///
    /// From three quarters of this limit on, only peers with less than an equal share can start
    /// more. The server refuses calls beyond the limit, and their callers wait
    /// ([`Advice::WhenFree`](crate::Advice::WhenFree)).
    ///
    /// Calls with streams get five eighths of this limit, and five eighths of the limit for one
    /// peer. Beyond that, they fail at once. The rest stays free for unary calls.
    ///
    /// In a node, commands and queries have the same limits for themselves. So have fetches,
    /// releases, lease renewals and administration, but at least the defaults.
    pub concurrent_calls: usize,
    /// Maximum number of concurrent calls of one peer, over all its connections. Default: 1,664.
    pub concurrent_calls_per_peer: usize,
    /// Maximum length of a request, and of each message in a stream of requests, in bytes. Chunks
    /// can be larger. Default: 16 MiB.
    pub max_request: usize,
    /// Maximum memory for requests over 4 KiB, for all peers together, in bytes. It counts a
    /// request from its announced length until the handler no longer needs it. Default: 416 MiB.
    pub request_memory: usize,
    /// Maximum memory for requests over 4 KiB of one peer, in bytes. A single request can exceed
    /// it. Default: 104 MiB.
    ///
    /// Streams of requests leave three eighths of both limits to other requests.
    pub request_memory_per_peer: usize,
    /// Timeout for a request, and for each message of a stream after its start. The caller must
    /// also read the response within this time or until the deadline of the call, whichever is
    /// later. With the default, the responses of small requests can wait for `stream_idle` instead.
    ///
    /// The default of 10 s starts again as long as 1 % of the request's length, and at least 1 KiB,
    /// arrives within it. For up to an hour, the other requests over 8 KiB on the connection count
    /// too, if 0.1 % of their total length arrives. With the default, a message of a stream also
    /// waits for free memory until the deadline of its call. Any other value limits the total time.
    pub request_timeout: Duration,
    /// Timeout for a caller that does not read a waiting response, or sends no request although the
    /// call cannot continue without one. Default: 5 min.
    pub stream_idle: Duration,
    /// Maximum duration of a unary call, even if the caller requests a later deadline. Default: 10
    /// min.
    pub max_deadline: Duration,
    /// Maximum duration of a call with a stream. Default: 24 h.
    pub max_stream_deadline: Duration,
    /// Time for calls in progress when the node shuts down. The server itself does not use this
    /// value: the node passes it to [`Server::drain`]. Default: 2 s.
    pub drain_timeout: Duration,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            // The five eighths for streams hold 4,096 and 1,024 calls, and 256 and 64 MiB. Programs
            // rely on these.
            concurrent_calls: 6656,
            concurrent_calls_per_peer: 1664,
            max_request: 16 << 20,
            request_memory: 416 << 20,
            request_memory_per_peer: 104 << 20,
            request_timeout: ARRIVAL_PERIOD,
            stream_idle: Duration::from_secs(300),
            max_deadline: Duration::from_secs(600),
            max_stream_deadline: Duration::from_secs(24 * 3600),
            drain_timeout: Duration::from_secs(2),
        }
    }
}

/// A running server. It keeps its endpoint open.
///
/// Dropping the server stops new calls. Calls in progress continue until they end, or until the
/// endpoint closes.
#[derive(Debug)]
pub struct Server {
    kind: StreamKind,
    accepting: AbortHandle,
    admission: Arc<AdmissionControl>,
    /// Weak, because a handler can own this server.
    shared: Weak<ServerShared>,
    // The tasks of the server hold no handle. Otherwise, a slow call would keep the endpoint open
    // after its owner has dropped it.
    endpoint: Endpoint,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.accepting.abort();
        // Stops new calls on open lanes too.
        self.stop();
    }
}

struct ServerShared {
    kind: StreamKind,
    executor: Executor,
    router: Router,
    options: ServerOptions,
    admission: Arc<AdmissionControl>,
    large_lanes: Semaphore,
}

/// Maximum number of large lanes. Each takes two bulk connections, so half of those remain for
/// transfers.
const MAX_LARGE_LANES: usize = 16;

impl Server {
    /// Starts to answer calls on streams of `kind`, with the [check of
    /// types](Router::with_reflection).
    pub fn spawn(
        endpoint: &Endpoint,
        kind: StreamKind,
        mut router: Router,
        options: ServerOptions,
    ) -> Result<Self, AcceptorTaken> {
        if !router.is_reflected {
            router.with_reflection();
        }
        let acceptor = endpoint.acceptor(kind)?;
        let admission = Arc::new(AdmissionControl::new(&options, Arc::clone(endpoint.monitor())));
        let executor = endpoint.executor().clone();
        let shared = Arc::new(ServerShared {
            kind,
            executor,
            router,
            options,
            admission: Arc::clone(&admission),
            large_lanes: Semaphore::new(MAX_LARGE_LANES),
        });
        let accepting =
            endpoint.executor().spawn(accept(acceptor, Arc::clone(&shared))).abort_handle();
        Ok(Self {
            kind,
            accepting,
            admission,
            shared: Arc::downgrade(&shared),
            endpoint: endpoint.clone(),
        })
    }

    /// Returns the number of calls in progress.
    pub fn active_calls(&self) -> usize {
        self.admission.active_calls()
    }

    /// Returns the number and the latency of the calls so far.
    pub fn stats(&self) -> ServerStats {
        self.admission.stats()
    }

    /// Returns whether the server refuses new calls, after [`drain`](Self::drain).
    pub fn is_draining(&self) -> bool {
        self.admission.is_stopped()
    }

    /// Stops new calls, and waits at most `limit` for those in progress. Returns the number of
    /// calls that are still in progress. They continue until the endpoint closes.
    ///
    /// New calls fail with [`Code::Unavailable`](crate::Code) and
    /// [`Advice::Elsewhere`](crate::Advice). Cancel-safe, but dropping the future does not permit
    /// new calls again.
    #[compile_once]
    pub async fn drain(&self, limit: Duration) -> usize {
        self.stop();
        let answered = async {
            if self.kind == StreamKind::Rpc {
                self.endpoint.calls_arrived().await;
            }
            self.admission.idle().await;
        };
        // After a timeout, the result counts running calls, but not those that have yet to arrive.
        let _ = self.endpoint.executor().timeout(limit, answered).await;
        self.admission.active_calls()
    }

    fn stop(&self) {
        self.admission.stop();
        if self.kind == StreamKind::Rpc {
            self.endpoint.end_calls();
        }
    }
}

async fn accept(mut acceptor: Acceptor, shared: Arc<ServerShared>) {
    while let Some(incoming) = acceptor.accept().await {
        shared.executor.spawn(call::serve(Arc::clone(&shared), incoming));
    }
}
