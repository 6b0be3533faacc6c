//! Tests of the transport with real sockets on loopback.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and run on their own runtime"
)]

mod addresses;
mod balancer;
mod budgets;
mod bulk;
mod closed_ports;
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

use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor};
use tokio::runtime::Handle;

fn endpoint(authority: &ClusterAuthority, node: u64) -> Endpoint {
    endpoint_with(authority, node, EndpointOptions::default())
}

fn endpoint_with(
    authority: &ClusterAuthority,
    node: u64,
    mut options: EndpointOptions,
) -> Endpoint {
    // With port 0, a node of another test could answer in the place of one that has ended.
    if options.bind == EndpointOptions::default().bind {
        options.bind = ports::free_addresses(1)[0];
    }
    Endpoint::bind(&Executor::new(Handle::current()), &authority.issue(node).unwrap(), options)
        .unwrap()
}
