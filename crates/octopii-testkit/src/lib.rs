//! Simulated network, clock and randomness for the tests of all crates.
//!
//! The code under test is the production code. This crate replaces only its interfaces to the
//! operating system, and derives their behaviour from one seed. A test has one of three forms:
//!
//! - With [`macro@simulated`] in place of `tokio::test`, one function drives several nodes on
//!   virtual time. They reach each other through [`loopback`]. This suits most tests of protocols.
//! - A [`Scenario`] has several [machines](Machine), each with a runtime and a [`SimDisk`] of its
//!   own. It can cut their power at any moment, and records all events in a [`Trace`].
//! - A test of real threads, sockets or processes runs on the real clock.
//!
//! To wait for a condition on either clock, use [`eventually`].

mod gate;
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
mod libc_overrides;
pub mod loopback;
mod polling;
mod rival;
mod scenario;
pub mod seeds;
mod simulate;
mod trace;
pub mod world;

pub use gate::Gate;
pub use octopii_testkit_macros::simulated;
pub use octopii_vfs::sim::{Operation, Power, Rng, SimDisk};
pub use polling::{DEADLINE, Observation, eventually, eventually_blocking};
pub use scenario::{Machine, Options, Outcome, PacketFaults, Scenario, TimedOut, Uplink};
pub use simulate::{expect_panics, simulate, simulate_here};
pub use trace::{Event, Trace};
