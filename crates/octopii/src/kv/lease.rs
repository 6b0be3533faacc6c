//! Keys that the store removes when their holder is gone.

use std::time::Duration;

use octopii_macros::compile_once;
use octopii_raft::KvCommand;
use octopii_rpc::{Code, Status};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::lease_time::LeaseTime;
use super::{Kv, KvBackend};
use crate::service::nested_query_status;
use crate::service::renewals::LeaseRenewalBatcher;

impl Kv {
    /// Creates a lease with a time to live from 100 ms to 24 h, and renews it in the background.
    ///
    /// Choose several seconds: no renewal is possible during an election. If the future is dropped,
    /// a lease that it has created expires after `ttl`.
    #[compile_once]
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Status> {
        let asked = LeaseTime::starting(self.executor().now());
        Ok(Lease::keep(self, self.grant_lease(ttl).await?, ttl, asked))
    }

    /// Creates a lease with a time to live from 100 ms to 24 h, and returns its id. The caller must
    /// [renew](Self::renew_lease) it. If the future is dropped, a lease that it has created expires
    /// after `ttl`.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<u64, Status> {
        Ok(self.propose(&KvCommand::GrantLease(ttl)).await?.revision)
    }

    /// Renews the lease with this id. It then lasts for its time to live, counted from the start of
    /// this call. Fails with [`Code::FailedPrecondition`] if the lease has expired or was revoked.
    /// If the future is dropped, the lease may be renewed.
    ///
    /// Concurrent renewals of a client or node share one request. They write nothing to disk.
    #[compile_once]
    pub async fn renew_lease(&self, id: u64) -> Result<(), Status> {
        let kv = self.clone();
        let send = move |leases| async move { kv.renew_in_memory(leases).await };
        if !self.may_renew_in_memory(id).await?
            || !self.renewals().renew(self.executor(), id, send).await?
        {
            self.propose(&KvCommand::RenewLease(id)).await?;
        }
        Ok(())
    }

    /// Revokes the lease with this id now, and removes its keys. Also succeeds if the lease has
    /// already expired or was revoked.
    pub async fn revoke_lease(&self, id: u64) -> Result<(), Status> {
        self.propose(&KvCommand::RevokeLease(id)).await.map(drop)
    }

    async fn renew_in_memory(&self, leases: Vec<u64>) -> Result<Vec<bool>, Status> {
        match &self.store {
            KvBackend::Node(node) => {
                let consensus = node.consensus().map_err(nested_query_status)?;
                consensus.renew_leases(leases).await.map_err(nested_query_status)
            }
            KvBackend::Remote(client) => client.renew_leases(leases).await,
        }
    }

    fn renewals(&self) -> &LeaseRenewalBatcher {
        match &self.store {
            KvBackend::Node(node) => &node.parts.renewals,
            KvBackend::Remote(client) => &client.renewals,
        }
    }
}

/// A lease. When it expires or is revoked, the key-value store removes all its keys at one
/// revision.
///
/// Dropping this value stops the renewals, so the lease expires after its time to live.
#[derive(Debug)]
pub struct Lease {
    pub(super) kv: Kv,
    id: u64,
    pub(super) ttl: Duration,
    /// Closed when the renewals have ended.
    end: watch::Receiver<LeaseTime>,
    renewing: JoinHandle<()>,
}

impl Lease {
    /// Returns the id, for [`Transaction::put_leased`](super::Transaction::put_leased).
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Sets `key` until this lease expires or is revoked, and returns the revision of the change.
    /// As cancel-safe as [`Kv::put`].
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
    ) -> Result<u64, Status> {
        Ok(self.kv.transaction().put_leased(key, value, self.id).commit().await?.revision)
    }

    /// Waits until the lease is gone, or is about to expire because no renewal has succeeded in
    /// time. Also returns when the node is shut down or the client is closed, which stops the
    /// renewals. The time in which the machine is suspended counts. Cancel-safe.
    pub async fn lost(&self) {
        // This returns when the channel is closed.
        let _ = self.end.clone().wait_for(|_| false).await;
    }

    /// Returns the time until [`lost`](Self::lost) returns, unless a further renewal succeeds.
    pub fn remaining(&self) -> Duration {
        match self.end.has_changed() {
            Ok(_) => {
                self.end.borrow().instant().saturating_duration_since(self.kv.executor().now())
            }
            Err(_) => Duration::ZERO,
        }
    }

    /// Starts to renew a lease. The request that has granted it began at `asked`.
    pub(super) fn keep(kv: &Kv, id: u64, ttl: Duration, asked: LeaseTime) -> Self {
        let (extend, end) = watch::channel(safe_end(asked, ttl));
        let own = kv.clone();
        let renewing = kv.executor().spawn(async move {
            tokio::select! {
                biased;
                () = own.closed() => {}
                () = keep_alive(&own, id, ttl, asked, extend) => {}
            }
        });
        Self { kv: kv.clone(), id, ttl, end, renewing }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

/// Returns the time at which the holder gives up a lease. It counts from the start of the request,
/// and keeps a margin, so that the holder can stop its work before the leader ends the lease.
fn safe_end(asked: LeaseTime, ttl: Duration) -> LeaseTime {
    asked + (ttl - ttl / 10)
}

/// Renews a lease until that fails.
async fn keep_alive(
    kv: &Kv,
    id: u64,
    ttl: Duration,
    mut renewed: LeaseTime,
    end: watch::Sender<LeaseTime>,
) {
    loop {
        let start = renewed.instant();
        let due = kv.renewals().align(start + ttl / 3, ttl / 6);
        (renewed + (due - start)).reached().await;
        let renewing = async {
            loop {
                let asked = LeaseTime::starting(Instant::now());
                match kv.renew_lease(id).await {
                    Ok(()) => return Some(asked),
                    Err(status) if status.code == Code::FailedPrecondition => return None,
                    Err(_) => sleep(ttl / 20).await,
                }
            }
        };
        renewed = tokio::select! {
            biased;
            asked = renewing => match asked { Some(asked) => asked, None => return },
            () = safe_end(renewed, ttl).reached() => return,
        };
        end.send_replace(safe_end(renewed, ttl));
    }
}
