//! Scenarios that run in the simulator.

mod chaos;
mod cluster;
mod echo;
mod late_copy;
mod leases;
mod transfers;
mod watches;

use octopii_sim::Trace;

/// Runs the scenario called `name` and returns its trace.
pub(crate) fn run(name: &str, seed: u64) -> Trace {
    match name {
        "chaos" => chaos::run(seed),
        "cluster" => cluster::run(seed),
        "echo" => echo::run(seed),
        "leases" => leases::run(seed),
        "transfers" => transfers::run(seed),
        "watches" => watches::run(seed),
        _ => panic!("there is no scenario {name}"),
    }
}
