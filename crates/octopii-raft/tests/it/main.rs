//! Integration tests with clusters: endpoints with mutual TLS, logs and stores. `cluster.rs`
//! describes which parts are simulated.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod catching_up;
mod checked_changes;
mod cluster;
mod conformance;
mod deposed_leader;
mod earlier_cluster;
mod forged;
mod killed;
mod kv;
mod lifecycle;
mod membership;
mod names;
#[path = "../../../octopii/src/testing/ports.rs"]
mod ports;
mod replication;
mod reused_ids;
mod slow_links;
mod snapshots;
mod space;
mod store;
mod survey;
mod versions;
