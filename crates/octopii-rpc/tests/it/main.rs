//! Tests of calls and messages between endpoints. Most run on virtual time. In the others, the
//! same functions bind real sockets on loopback.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and run on their own runtime"
)]

mod additions;
mod bad_network;
mod balance;
mod calls;
mod codecs;
mod definitions;
mod execution;
mod hostile;
mod inherited;
mod lanes;
mod large_lanes;
mod messages;
mod middleware;
mod refused_streams;
mod reserves;
mod response_metadata;
mod retry;
mod samples;
mod services;
mod sharing;
mod shutdown;
mod slow_links;
mod streams;
mod turns;
mod types;
mod values;
mod versions;

use std::time::Duration;

use octopii_rpc::{Router, Server, ServerOptions, Shape};
use octopii_testkit::{DEADLINE, eventually, loopback, world};
use octopii_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, Executor, Limits, RecvStream, SendStream,
    StreamKind,
};
use tokio::runtime::Handle;

/// Much longer than any step takes on virtual time. Tests on the real clock use [`DEADLINE`].
const SOON: Duration = Duration::from_secs(20);

/// Returns two endpoints of one cluster: node 1 and node 2.
fn pair() -> (Endpoint, Endpoint) {
    pair_with(Limits::default(), Limits::default())
}

/// Like [`pair`], with limits for each endpoint.
fn pair_with(first: Limits, second: Limits) -> (Endpoint, Endpoint) {
    let [a, b] = endpoints([first, second]);
    (a, b)
}

/// Returns endpoints of one cluster, with node ids from 1 on.
fn endpoints<const N: usize>(limits: [Limits; N]) -> [Endpoint; N] {
    let authority = ClusterAuthority::generate().unwrap();
    let mut node = 0;
    limits.map(|limits| {
        node += 1;
        endpoint(&authority, node, EndpointOptions { limits, ..EndpointOptions::default() })
    })
}

/// Binds an endpoint on the network of the test, which is simulated or real.
fn endpoint(authority: &ClusterAuthority, node: u64, mut options: EndpointOptions) -> Endpoint {
    let identity = authority.issue(node).unwrap();
    if world::is_entered() {
        return loopback::endpoint(&identity, options);
    }

    // No test on the real clock waits for these timeouts, and a busy machine must not reach them.
    options.connect_timeout = DEADLINE;
    options.idle_timeout = DEADLINE;
    options.limits.handshake_timeout = DEADLINE;
    options.limits.stream_header_timeout = DEADLINE;
    Endpoint::bind(&Executor::new(Handle::current()), &identity, options).unwrap()
}

/// Sets the latency and the share of lost datagrams, for each direction between two simulated
/// endpoints.
fn set_path(a: &Endpoint, b: &Endpoint, latency: Duration, loss: f64) {
    let link = loopback::Link { latency, loss, ..loopback::Link::default() };
    loopback::set_link(a.local_addr(), link);
    loopback::set_link(b.local_addr(), link);
}

fn serve(endpoint: &Endpoint, options: ServerOptions, build: impl FnOnce(&mut Router)) -> Server {
    let mut router = Router::new();
    build(&mut router);
    Server::spawn(endpoint, StreamKind::Rpc, router, options).unwrap()
}

/// Limits [`eventually`] to five seconds of virtual time. During its whole minute, deadlines would
/// end a call even without the rule under test.
async fn soon(what: &str, condition: impl Fn() -> bool) {
    let waiting = eventually(what, async || condition());
    tokio::time::timeout(Duration::from_secs(5), waiting).await.expect(what);
}

/// Encodes a request without its length.
fn request(shape: Shape, method: &str, deadline_ms: u32, body: &[u8]) -> Vec<u8> {
    let shape = u8::from(shape.streams_responses()) + 2 * u8::from(shape.streams_requests());
    let mut request = vec![1, shape, 0, method.len() as u8];
    request.extend_from_slice(method.as_bytes());
    request.extend_from_slice(&deadline_ms.to_le_bytes());
    request.extend_from_slice(&[0, 0]);
    request.extend_from_slice(body);
    request
}

/// Starts a call without a client, so that nothing enforces the deadline or reads the response.
async fn begin_call(
    from: &Endpoint,
    to: &Endpoint,
    shape: Shape,
    method: &str,
    deadline_ms: u32,
) -> (SendStream, RecvStream) {
    let (mut send, recv) =
        from.connect(to.local_addr()).await.unwrap().open(StreamKind::Rpc).await.unwrap();
    send.write_frame(&request(shape, method, deadline_ms, b"")).await.unwrap();
    if !shape.streams_requests() {
        send.finish().unwrap();
    }
    (send, recv)
}
