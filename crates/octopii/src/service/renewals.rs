//! The RPC method that renews leases, and the batches for it.

use std::sync::OnceLock;
use std::time::Duration;

use octopii_raft::Consensus;
use octopii_raft::internal::StoreCaller;
use octopii_rpc::{Code, Status};
use octopii_transport::{Executor, Right};
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::builtins::BuiltinRouter;
use super::query_status;

/// Renews leases without a log entry: their ids → whether each one is renewed.
pub(crate) const RENEW: &str = "octopii.renew_leases";

/// Time for which a renewal waits for others.
const GATHER: Duration = Duration::from_millis(2);

pub(super) fn register(router: &mut BuiltinRouter, consensus: &Consensus) {
    router.add(RENEW, Right::Write, consensus, async |consensus, context, leases: Vec<u64>| {
        StoreCaller::new(consensus, &context).renew_leases(leases).await.map_err(query_status)
    });
}

type PendingLeaseRenewal = (u64, oneshot::Sender<Result<bool, Status>>);

/// Collects the renewals of one client or node into batches. A batch does not wait for the previous
/// one.
#[derive(Debug, Default)]
pub(crate) struct LeaseRenewalBatcher {
    /// Closed when the batch is sent.
    batch: Mutex<Option<mpsc::Sender<PendingLeaseRenewal>>>,
    first_due: OnceLock<Instant>,
}

impl LeaseRenewalBatcher {
    /// Rounds `due` down to a multiple of `step`, so that leases with the same time to live share
    /// their batches.
    pub(crate) fn align(&self, due: Instant, step: Duration) -> Instant {
        let since_first = due.saturating_duration_since(*self.first_due.get_or_init(|| due));
        due - Duration::from_nanos((since_first.as_nanos() % step.as_nanos().max(1)) as u64)
    }

    /// Adds a lease to a batch, and returns its result. If the lease begins a batch, `send` sends
    /// it.
    pub(crate) async fn renew<F>(
        &self,
        executor: &Executor,
        lease: u64,
        send: impl FnOnce(Vec<u64>) -> F + Send + 'static,
    ) -> Result<bool, Status>
    where
        F: Future<Output = Result<Vec<bool>, Status>> + Send + 'static,
    {
        let (reply, result) = oneshot::channel();
        {
            let mut batch = self.batch.lock();
            let left_over = match &*batch {
                Some(batch) => batch.try_send((lease, reply)).err().map(TrySendError::into_inner),
                None => Some((lease, reply)),
            };
            if let Some(first) = left_over {
                let (more, others) = mpsc::channel(Consensus::MAX_RENEWALS - 1);
                executor.spawn(gather(first, others, send));
                *batch = Some(more);
            }
        }
        result.await.unwrap_or_else(|_| {
            Err(Status::new(Code::Unavailable, "the runtime has shut down").nested())
        })
    }
}

async fn gather<F>(
    first: PendingLeaseRenewal,
    mut others: mpsc::Receiver<PendingLeaseRenewal>,
    send: impl FnOnce(Vec<u64>) -> F,
) where
    F: Future<Output = Result<Vec<bool>, Status>>,
{
    tokio::time::sleep(GATHER).await;
    others.close();
    let mut batch = vec![first];
    while others.recv_many(&mut batch, usize::MAX).await > 0 {}
    let renewed = send(batch.iter().map(|(lease, _)| *lease).collect()).await;
    for (at, (_, reply)) in batch.into_iter().enumerate() {
        let result = renewed.as_ref().map(|renewed| renewed.get(at) == Some(&true));
        // An error means that the renewal was cancelled.
        let _ = reply.send(result.map_err(Status::clone));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn renewals_share_batches_and_get_their_own_results() {
        let (executor, renewals) =
            (Executor::new(tokio::runtime::Handle::current()), LeaseRenewalBatcher::default());
        let sizes = Arc::new(Mutex::new(Vec::new()));
        let renew = |lease| {
            let sizes = Arc::clone(&sizes);
            renewals.renew(&executor, lease, move |leases| async move {
                sizes.lock().push(leases.len());
                Ok(leases.iter().map(|lease| lease % 3 == 0).collect())
            })
        };
        for (lease, result) in join_all((0..5000).map(renew)).await.into_iter().enumerate() {
            assert_eq!(result.unwrap(), lease % 3 == 0);
        }
        assert!(renew(3).await.unwrap());
        sizes.lock().sort_unstable();
        assert_eq!(*sizes.lock(), [1, 904, 4096]);

        let (first, second) = (Instant::now(), Duration::from_secs(1));
        let due = [0, 999, 1000, 2500]
            .map(|ms| renewals.align(first + Duration::from_millis(ms), second));
        assert_eq!(due, [0, 0, 1, 2].map(|steps| first + steps * second));
    }
}
