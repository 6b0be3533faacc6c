//! Locks with fencing tokens.

use std::time::Duration;

use octopii_raft::KeyRange;
use octopii_rpc::{Code, Status};

use super::Kv;
use super::lease::Lease;
use super::transaction::Transaction;
use super::watch::WatchError;

impl Kv {
    /// Waits for the lock `name`. If its holder is gone, a lock is free after 10 s.
    ///
    /// ```no_run
    /// # async fn example(kv: octopii::Kv) -> Result<(), Box<dyn std::error::Error>> {
    /// let lock = kv.lock("nightly").await?;
    /// let written = kv.transaction().when_holding(&lock).put("report", "done").commit().await?;
    /// assert!(written.succeeded, "another process has the lock by now");
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lock(&self, name: &str) -> Result<Lock, Status> {
        self.lock_with(name, self.lease(Duration::from_secs(10)).await?).await
    }

    /// Waits for the lock `name`, and holds it as long as `lease` lasts. The lock is the key `locks/NAME`.
    ///
    /// Waiting processes get the lock in no particular order. Dropping the future is safe, but can keep the lock
    /// taken until the lease ends.
    pub async fn lock_with(&self, name: &str, lease: Lease) -> Result<Lock, Status> {
        let key = format!("locks/{name}");
        let token = tokio::select! {
            biased;
            () = lease.lost() => {
                return Err(Status::new(Code::Unavailable, "the lease has ended during the wait for the lock: try again").nested());
            }
            token = self.acquire(&key, lease.id()) => token?,
        };
        Ok(Lock { key, token, lease })
    }

    async fn acquire(&self, key: &str, lease: u64) -> Result<u64, Status> {
        loop {
            let attempt = self.transaction().when_absent(key).put_leased(key, "", lease).commit().await?;
            if attempt.succeeded {
                return Ok(attempt.revision);
            }
            let mut changes = self.watch(KeyRange::key(key)).from(attempt.revision + 1).await?;
            loop {
                match changes.next().await {
                    Some(Err(WatchError::Interrupted(_))) => {}
                    Some(Err(WatchError::Refused(status))) => return Err(status),
                    _ => break,
                }
            }
        }
    }
}

/// A lock that this process holds. Dropping it frees the lock only when its lease ends.
///
/// A paused process can lose a lock without noticing. Protect each write with [`Transaction::when_holding`], or
/// with the [`token`](Self::token).
#[derive(Debug)]
pub struct Lock {
    key: String,
    token: u64,
    lease: Lease,
}

impl Lock {
    /// Returns the fencing token. Each later holder has a higher one, so another system can refuse all requests
    /// with a lower token than it has seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Waits until the lease of the lock may have ended. Cancel-safe.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Frees the lock, and ends its lease.
    pub async fn release(self) -> Result<(), Status> {
        self.lease.revoke().await
    }
}

impl Transaction<'_> {
    /// Requires that this process still holds `lock`.
    pub fn when_holding(self, lock: &Lock) -> Self {
        self.when_revision(&lock.key, lock.token)
    }
}
