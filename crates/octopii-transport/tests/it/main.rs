//! Tests of the transport. They use real sockets on loopback, or a simulated network if they wait
//! for a timer. TCP and the client of a join exist only on real sockets.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and run on their own runtime"
)]

mod addresses;
mod balancer;
mod bare_quic;
mod budgets;
mod bulk;
mod closed_ports;
mod congestion;
mod executor;
mod external;
mod hostile;
mod joining;
mod jumbo_frames;
mod limits;
mod links;
mod names;
mod pool;
#[path = "../../../octopii/src/testing/ports.rs"]
mod ports;
mod reserves;
mod revocation_store;
mod revoking;
mod streams;
mod succession;
mod tcp;
mod tunnels;
mod withdrawal;

use std::sync::Arc;

use octopii_testkit::{DEADLINE, loopback, world};
use octopii_transport::{
    ClusterAuthority, DatagramSocket, Endpoint, EndpointOptions, Executor, Identity,
};
use tokio::runtime::Handle;

fn endpoint(authority: &ClusterAuthority, node: u64) -> Endpoint {
    endpoint_with(authority, node, EndpointOptions::default())
}

fn endpoint_with(authority: &ClusterAuthority, node: u64, options: EndpointOptions) -> Endpoint {
    bind_with(&authority.issue(node).unwrap(), options)
}

fn bind(identity: &Identity) -> Endpoint {
    bind_with(identity, EndpointOptions::default())
}

/// Binds an endpoint on the network of the test, which is simulated or real.
fn bind_with(identity: &Identity, options: EndpointOptions) -> Endpoint {
    if world::is_entered() {
        loopback::endpoint(identity, options)
    } else {
        bind_real(identity, options)
    }
}

fn bind_real(identity: &Identity, mut options: EndpointOptions) -> Endpoint {
    // With port 0, a node of another test could answer in the place of one that has ended.
    if options.bind == EndpointOptions::default().bind {
        options.bind = ports::free_addresses(1)[0];
    }
    Endpoint::bind(&Executor::new(Handle::current()), identity, patient(options)).unwrap()
}

/// Extends the timeouts that the test has not chosen. A busy machine then cannot reach them, and
/// they cannot end a wait of the test.
fn patient(mut options: EndpointOptions) -> EndpointOptions {
    let defaults = EndpointOptions::default();
    for (timeout, default) in [
        (&mut options.connect_timeout, defaults.connect_timeout),
        (&mut options.idle_timeout, defaults.idle_timeout),
        (&mut options.limits.handshake_timeout, defaults.limits.handshake_timeout),
        (&mut options.limits.stream_header_timeout, defaults.limits.stream_header_timeout),
    ] {
        if *timeout == default {
            *timeout = 2 * DEADLINE;
        }
    }
    options
}

/// Binds a simulated socket that never answers.
fn silent_socket() -> Arc<dyn DatagramSocket> {
    loopback::bind(EndpointOptions::default().bind).unwrap()
}

/// Returns bytes that repeat with a prime period, so that a misplaced block shows.
fn pattern(len: usize) -> Vec<u8> {
    let period = Vec::from_iter(0..251);
    let mut bytes = period.repeat(len.div_ceil(period.len()));
    bytes.truncate(len);
    bytes
}
