//! The end of a lease or a lock. An outage must not hold up a program that shuts down.

use std::time::Duration;

use octopii_macros::compile_once;
use octopii_rpc::internal::Cause;
use octopii_rpc::{Code, Status};
use tokio::time::Instant;

use super::lease::Lease;
use super::lock_queue::{is_outage, unavailable};
use super::{Kv, KvBackend};

/// Longest wait for an answer. It outlasts an election.
const PATIENCE: Duration = Duration::from_secs(3);

/// Wait for a revocation after the cluster has already left a question open.
const LAST_ATTEMPT: Duration = Duration::from_secs(1);

impl Lease {
    /// Revokes the lease now, and waits at most 3 s for the cluster. After an error or a dropped
    /// future, the lease expires after its time to live at the latest.
    pub async fn revoke(self) -> Result<(), Status> {
        self.revoke_within(PATIENCE).await
    }

    /// Revokes the lease, and returns whether `key` was unchanged since `revision` until then.
    #[doc(hidden)]
    #[compile_once]
    pub async fn revoke_holding(self, key: &[u8], revision: u64) -> Result<bool, Status> {
        let has_lasted = self.kv.within(PATIENCE, self.kv.is_unchanged(key, revision)).await;
        let limit = if has_lasted.is_ok() { PATIENCE } else { LAST_ATTEMPT };
        let revoked = self.revoke_within(limit).await;

        // An error of the revocation must not hide a loss.
        if !has_lasted? {
            return Ok(false);
        }
        revoked.map(|()| true)
    }

    /// The attempts go on after `limit`. A new leader restarts the time to live, so a lock would
    /// otherwise stay taken for that long after an outage.
    async fn revoke_within(self, limit: Duration) -> Result<(), Status> {
        let kv = self.kv.clone();
        // A node makes one attempt, because the task would keep it running after its drop.
        let time = if matches!(kv.store, KvBackend::Node(_)) { Duration::ZERO } else { self.ttl };
        let end = kv.executor().now().checked_add(time);
        let revoking = kv.executor().spawn(kv.clone().revoke_until(self.id(), end));
        // This stops the renewals.
        drop(self);

        let answer = async {
            revoking.await.unwrap_or_else(|_| Err(unavailable("the runtime has shut down")))
        };
        kv.executor().timeout(limit, answer).await.unwrap_or_else(|| {
            let message = "the cluster did not confirm the end of the lease in time: the lease \
                 expires by itself";
            Err(Status::new(Code::DeadlineExceeded, message).nested())
        })
    }
}

impl Kv {
    fn revoke_until(
        self,
        lease: u64,
        end: Option<Instant>,
    ) -> impl Future<Output = Result<(), Status>> {
        let closing = self.delay_close();
        async move {
            let _closing = closing;
            loop {
                let outcome = self.revoke_lease(lease).await;
                if !outcome.as_ref().is_err_and(is_outage) || self.is_closed() {
                    return outcome;
                }
                if self.pause(end).await.is_err() || self.time_until(end).is_zero() {
                    return outcome;
                }
            }
        }
    }

    async fn is_unchanged(&self, key: &[u8], revision: u64) -> Result<bool, Status> {
        match self.entry(key).await {
            // The cluster was formed anew.
            Err(status) if status.code == Code::FailedPrecondition => Ok(false),
            Err(status) if status.cause == Some(Cause::Unreadable) => {
                let deletion = self.transaction().when_revision(key, revision).delete(key);
                Ok(deletion.commit().await?.succeeded)
            }
            found => Ok(found?.1.is_some_and(|entry| entry.modified == revision)),
        }
    }
}
