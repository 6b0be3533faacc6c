//! Simulated network, disk and clock for Octopii.
//!
//! The code under test is the production code: QUIC, write-ahead log and consensus. The simulator
//! replaces only its interfaces to the operating system, and derives all their behaviour from one
//! seed.
//!
//! - [`Scenario`] holds the machines and the network between them, and advances the time. It
//!   crashes and boots machines, and cuts and repairs links.
//! - [`Machine`] gives the software of one machine its disk, sockets and seeds.
//! - [`SimDisk`] is a disk that can lose power. Unsynced data is then kept, lost or torn, depending
//!   on the seed.
//! - [`Trace`] records the events at the replaced interfaces and computes a digest, which shows
//!   whether two runs were identical.
//! - [`world`] holds the clock and the random numbers of the current thread. `libc_overrides.rs`
//!   redirects the operating system's clock and random numbers to it.
//!
//! A seed reproduces a trace only if nothing outside the simulation influences it. Some counters
//! are shared by the whole process, such as tokio's task ids and the seeds of its `select!`. Run a
//! simulation in its own process to compare or replay it.

mod machine;
mod rival;
mod scenario;
mod socket;
mod trace;
mod uplink;
pub(crate) mod world;

pub(crate) use machine::Machine;
pub(crate) use octopii_vfs::sim::{Operation, Power, Rng, SimDisk};
pub(crate) use scenario::{Options, Outcome, Scenario};
pub(crate) use socket::PacketFaults;
pub(crate) use trace::Trace;
pub(crate) use uplink::Uplink;
