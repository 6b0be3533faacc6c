//! Integration tests of complete nodes on loopback.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and read what nodes wrote"
)]

mod authority_change;
mod belonging;
mod bulk;
mod cancellation;
mod client_failover;
mod cluster;
mod data_dir;
mod data_dir_fixture;
mod embedding;
mod evolution;
mod executors;
mod fetch;
mod isolation;
mod joining;
mod kv;
mod kv_watches;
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
mod released;
mod releases;
mod renewals;
mod replicated;
mod replicated_values;
mod reserves;
mod rotation;
mod second_fixture;
mod services;
mod settings;
mod shared_connection;
mod shared_log;
mod shutdown;
mod snippets;
mod state_machines;
mod transfer;
mod watch;

use std::path::Path;
use std::time::Duration;

use octopii::network::BindError;
use octopii::vfs::{RealVfs, create_file_durable};
use octopii::wal::OpenError;
use octopii::{Config, DataDirError, IdentitySource, NodeBuilder, OctopiiNode, StartError};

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
    for _ in 0..1_000 {
        match start() {
            Err(
                StartError::DataDir(DataDirError::Locked { .. })
                | StartError::Wal(OpenError::Locked { .. })
                | StartError::Bind(BindError::AddressInUse(_)),
            ) => {
                std::thread::sleep(Duration::from_millis(10));
            }
            outcome => return outcome,
        }
    }
    start()
}

/// Much longer than any step takes, even on a busy machine.
const SOON: Duration = Duration::from_secs(30);

/// Awaits `future`, and fails the test if it hangs.
async fn soon<F: IntoFuture>(what: &str, future: F) -> F::Output {
    tokio::time::timeout(SOON, future)
        .await
        .unwrap_or_else(|_| panic!("no end after {SOON:?}: {what}"))
}

/// Waits until `condition` is true.
async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    soon(what, waiting).await;
}

/// Returns a builder for a node without consensus.
fn plain_node(home: &Path, name: &str) -> NodeBuilder {
    OctopiiNode::builder(Config { consensus: false, ..config(home, name) })
}

/// Returns a configuration with the authority in the directory of the test, not in that of the
/// user.
fn config(home: &Path, name: &str) -> Config {
    Config {
        identity: IdentitySource::LocalAuthority(home.join("authority")),
        ..Config::new(home.join(name))
    }
}
