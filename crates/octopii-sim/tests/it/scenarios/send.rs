//! Random jobs over ssh, with the real engine and the real remote side on each host.
//!
//! A seed draws the job, its direction, its sources, the hosts, their links and their faults. Only the login and
//! the machine are simulated. The files are real, and lie in a temporary directory.
//!
//! The rules:
//!
//! 1. A new login takes over from the earlier one at once, which writes nothing afterwards. Another
//!    command is never disturbed.
//! 2. A directory that the same command has locked is waited for.
//! 3. What an earlier attempt has left makes no job fail.
//! 4. The timeout limits the silence of a host, but no question. A silent host is named.
//! 5. A slow host delays no fast one. A release switches only when every host has it.
//! 6. The summary counts every host, and agrees with what the receivers have.
//! 7. Success means that everything has arrived. After a failed entry, all others have.
//! 8. An existing entry keeps its type, its owner and its protection.
//! 9. A copy grants nobody more than its source, at any moment.
//! 10. `send`, `get` and `send --from` give the same trees and outcomes.

mod case;
mod disk;
mod existing;
mod files;
mod fleet;
mod frozen_hosts;
mod jobs;
mod login;
mod machine;
mod plans;
mod record;
mod routes;
mod rules;
mod source_host;

use octopii_testkit::seeds::sweep;
use octopii_testkit::{Trace, simulate_here, world};
use tokio::task::LocalSet;

use self::case::Case;
use self::fleet::Fleet;
use super::setup;
use crate::replay;

pub(super) fn run(seed: u64) -> Trace {
    simulate_here(seed, move || {
        Box::pin(async move {
            let _log = setup::log();
            // By the simulated calendar, every partial file would have expired.
            world::use_real_calendar();
            let case = Case::draw(seed);
            tracing::info!("{case:#?}");

            let dir = tempfile::tempdir().unwrap();
            let fleet = Fleet::new(case, dir.path());
            LocalSet::new().run_until(Box::pin(jobs::run(&fleet))).await;
        })
    });
    // The times of real files differ from run to run, so the scenario has no trace.
    Trace::new(0)
}

#[test]
fn send_keeps_its_rules() {
    replay::soak("send", sweep(20, 1000), &[26, 62, 65, 156, 233, 818, 852, 955]);
}
