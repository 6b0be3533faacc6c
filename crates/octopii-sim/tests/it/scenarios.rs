//! Scenarios that run in the simulator.

mod chaos;
mod cluster;
mod diverged;
mod echo;
mod late_copy;
mod leases;
mod mixed_load;
mod old_copies;
mod releases;
mod send;
mod setup;
mod transfers;
mod watches;

use octopii_testkit::{PacketFaults, Rng, Trace};

/// Runs the scenario called `name` and returns its trace.
pub(crate) fn run(name: &str, seed: u64) -> Trace {
    match name {
        "chaos" => chaos::run(seed),
        "cluster" => cluster::run(seed),
        "detours" => transfers::run_with_detours(seed),
        "diverged" => diverged::run(seed),
        "signals" => transfers::run_with_signal(seed),
        "echo" => echo::run(seed),
        "first_upgrade" => cluster::run_first_upgrade(seed),
        "leases" => leases::run(seed),
        "mixed_load" => mixed_load::run(seed),
        "old_copies" => old_copies::run_with_copies(seed),
        "old_volume" => old_copies::run_with_rollback(seed),
        "releases" => releases::run(seed),
        "rollouts" => releases::rollouts::run(seed),
        "send" => send::run(seed),
        "transfers" => transfers::run(seed),
        "verdict" => chaos::run_verdict(seed),
        "watches" => watches::run(seed),
        _ => panic!("there is no scenario {name}"),
    }
}

/// Returns a network that loses and repeats datagrams. Depending on the seed, it also loses and
/// invents reports of closed ports.
fn bad_network(seed: u64) -> PacketFaults {
    let mut rng = Rng::labelled(seed, "reports");
    let [lost_reports, false_reports] =
        [[0.0, 0.5, 0.95], [0.0, 0.02, 0.5]].map(|shares| shares[rng.below(3) as usize]);
    PacketFaults { loss: 0.01, duplication: 0.01, lost_reports, false_reports, uplink: None }
}
