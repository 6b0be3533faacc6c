//! Tests of the simulator, and of Octopii in the simulator.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod black_holes;
mod crash;
mod distance;
mod failover;
mod first_start;
mod holes;
mod links;
mod member;
mod network;
mod receipts;
mod replay;
mod scenarios;
mod simulated;
mod trace;
mod trees;
mod vfs_conformance;
mod voters;
mod wal;
mod world;
