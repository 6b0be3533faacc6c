//! Waits until the process can open a source.

use std::time::Duration;

use octopii_transport::Executor;
use octopii_transport::internal::Backoff;

use crate::turn::total_patience;
use crate::{TransferError, TransferPlan};

/// Pauses while the process has too many open files. Nothing signals that a file was closed.
const DESCRIPTOR_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Repeats `open` while the process has too many open files, for as long as a transfer waits for a
/// busy receiver. Can run on any executor.
pub(crate) async fn wait_for_descriptor<T, F: Future<Output = Result<T, TransferError>>>(
    executor: &Executor,
    plan: &TransferPlan,
    mut open: impl FnMut() -> F,
) -> Result<T, TransferError> {
    let waited = plan.started.map(|started| executor.now() - started);
    let limit = plan.timeout.unwrap_or(Duration::MAX).saturating_sub(waited.unwrap_or_default());
    let mut left = total_patience(plan).min(limit);
    let mut failures = 0;
    loop {
        match open().await {
            Err(error) if error.lacks_descriptor() && !left.is_zero() => failures += 1,
            opened => return opened,
        }
        let pause = DESCRIPTOR_BACKOFF.jittered(failures).min(left);
        executor.sleep(pause).await;
        left -= pause;
    }
}
