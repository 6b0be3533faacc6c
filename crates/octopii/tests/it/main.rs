//! Integration tests of complete nodes on loopback, or on a simulated network.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and read what nodes wrote"
)]

mod authority_change;
mod belonging;
mod blobs;
mod bulk;
mod cancellation;
mod client_failover;
mod cluster;
mod complete_copies;
mod conformance;
mod cut_off_member;
mod data_dir;
mod dead_peers;
mod divergence;
mod embedding;
mod evolution;
mod executors;
mod fetch;
mod fixture;
mod fixture_0_1_0;
mod fixture_5af57d0;
mod isolation;
mod joining;
mod kv;
mod kv_watches;
mod leader_jobs;
mod limits;
mod locks;
mod logs;
mod manual;
mod metrics;
mod module_cycles;
mod nested_errors;
mod pairing;
mod peers;
mod pull;
mod pull_by_hand;
mod random_operations;
mod releases;
mod renewals;
mod replicated;
mod replicated_values;
mod reserves;
mod rotation;
mod runbooks;
mod safe_defaults;
mod services;
mod settings;
mod shared_connection;
mod shared_log;
mod sharing;
mod shutdown;
mod signatures;
mod snapshot_copies;
mod snippets;
mod stale_reads;
mod state_machines;
mod system_limits;
mod transfer;
mod watch;

use std::path::Path;
use std::time::Duration;

use octopii::network::BindError;
use octopii::vfs::{RealVfs, create_file_durable};
use octopii::wal::OpenError;
use octopii::{Config, DataDirError, IdentitySource, NodeBuilder, StartError};
use octopii_testkit::eventually_blocking;

/// Writes a key with the file mode that `octopii cluster` uses: only the owner can read it.
fn write_secret(path: &Path, pem: &str) {
    create_file_durable(&RealVfs, path, pem.as_bytes()).unwrap();
}

/// Returns an address that no other test takes, also while its node is not running.
fn free_address() -> std::net::SocketAddr {
    octopii::testing::configs(1)[0].bind
}

/// Repeats a start while tasks of a dropped node still hold its port or its locks.
fn until_unlocked<T>(mut start: impl FnMut() -> Result<T, StartError>) -> Result<T, StartError> {
    eventually_blocking("the port and the locks are free", || match start() {
        Err(
            error @ (StartError::DataDir(DataDirError::Locked { .. })
            | StartError::Wal(OpenError::Locked { .. })
            | StartError::Bind(BindError::AddressInUse(_))),
        ) => Err(error),
        outcome => Ok(outcome),
    })
}

/// Much longer than any step takes, even on a busy machine.
const SOON: Duration = Duration::from_secs(30);

/// Awaits `future`, and fails the test if it hangs.
async fn soon<F: IntoFuture>(what: &str, future: F) -> F::Output {
    tokio::time::timeout(SOON, future)
        .await
        .unwrap_or_else(|_| panic!("no end after {SOON:?}: {what}"))
}

/// Returns a builder for a node without consensus.
fn plain_node(home: &Path, name: &str) -> NodeBuilder {
    fixture::builder(Config { consensus: false, ..config(home, name) })
}

/// Returns a configuration with the authority in the directory of the test, not in that of the
/// user.
fn config(home: &Path, name: &str) -> Config {
    fixture::patient(Config {
        identity: IdentitySource::LocalAuthority(home.join("authority")),
        ..Config::new(home.join(name))
    })
}
