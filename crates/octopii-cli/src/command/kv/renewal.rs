//! Lets a command that keeps running use the renewed certificate in its file.
//!
//! SIGHUP ends these commands with their terminal, so they take any new identity without it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii::network::Executor;
use octopii::{Client, OctopiiRuntime};

use crate::exit::Failure;
use crate::identity;

/// Interval of the checks of the file.
const PERIOD: Duration = Duration::from_secs(1);

/// Uses each new identity in `file`, or in the files that the variables name, until the runtime
/// ends.
pub(super) fn follow(runtime: &OctopiiRuntime, client: &Client, file: Option<&Path>) {
    // A pipe can be read only once.
    if file.map_or_else(|| identity::is_from_variables(&client.identity()), Path::is_file) {
        runtime.spawn(poll(client.clone(), file.map(Path::to_owned)));
    }
}

async fn poll(client: Client, file: Option<PathBuf>) {
    let executor = Executor::new(tokio::runtime::Handle::current());
    let mut current = client.identity().to_pem();
    let mut failures = 0_u32;
    loop {
        tokio::time::sleep(PERIOD).await;
        let path = file.clone();
        // A file system that hangs must not delay the renewal of a lease.
        let found = executor.blocking(move || identity::read_configured(path.as_deref())).await;
        let reloaded = found.and_then(|found| {
            if found.to_pem() != current {
                client.set_identity(&found).map_err(Failure::failed)?;
                current = found.to_pem();
            }
            Ok(())
        });
        failures = if reloaded.is_ok() { 0 } else { failures.saturating_add(1) };
        // The first failure can be a file that is being replaced.
        if let (Err(e), 2) = (reloaded, failures) {
            tracing::warn!("cannot reload the identity, so the current one stays in use: {e}");
        }
    }
}
