//! What `octopii kv lock` and `kv hold` keep while their command runs.

use std::time::Duration;

use octopii::kv::{KeyRange, Lease, Lock};
use octopii::{Code, Kv, Status};
use tokio::time::sleep;

use super::watch;
use crate::exit::{Failure, FailureKind};

/// A key with a lease. The claim is lost when the lease ends or the key changes.
pub(super) enum KeyClaim {
    Lock(Lock),
    Key { lease: Lease, key: Vec<u8>, revision: u64 },
}

impl KeyClaim {
    pub(super) async fn lock(
        kv: &Kv,
        name: &str,
        value: &[u8],
        ttl: Duration,
        wait: Option<Duration>,
    ) -> Result<Self, Failure> {
        let lock = match wait {
            Some(wait) => kv.try_lock_with_value(name, value, ttl, wait).await?,
            None => Some(kv.lock_with_value(name, value, ttl).await?),
        };
        let taken = format!(
            "another process has the lock, or has set the key locks/{name}: try later, or raise --wait"
        );
        lock.map(Self::Lock).ok_or_else(|| Failure::new(FailureKind::ConditionFailed, taken))
    }

    pub(super) async fn key(
        kv: &Kv,
        key: Vec<u8>,
        value: Vec<u8>,
        ttl: Duration,
    ) -> Result<Self, Failure> {
        let lease = kv.lease(ttl).await?;
        Ok(Self::Key { revision: lease.put(&key, value).await?, key, lease })
    }

    /// Returns the time for which the claim lasts without a further renewal.
    pub(super) fn remaining(&self) -> Duration {
        match self {
            Self::Lock(lock) => lock.remaining(),
            Self::Key { lease, .. } => lease.remaining(),
        }
    }

    pub(super) async fn lost(&self, kv: &Kv) {
        match self {
            Self::Lock(lock) => lock.lost().await,
            Self::Key { lease, key, revision } => tokio::select! {
                () = lease.lost() => {}
                () = replaced(kv, key, *revision) => {}
            },
        }
    }

    /// Ends the claim, and returns whether it has lasted. The news of a loss can arrive after the
    /// end of the command.
    pub(super) async fn release(self) -> Result<bool, Status> {
        match self {
            Self::Lock(lock) => lock.release_checked().await,
            Self::Key { lease, key, revision } => lease.revoke_holding(&key, revision).await,
        }
    }
}

/// Waits until the key that was set at `revision` is removed or overwritten.
async fn replaced(kv: &Kv, key: &[u8], revision: u64) {
    let mut seen = revision;
    loop {
        // If the watch is refused or interrupted, this loop polls.
        if let Ok(mut changes) = kv.watch(KeyRange::key(key)).from(seen + 1).await {
            changes.next().await;
        }
        // An error is an outage. A long one ends the lease.
        let Some(now) = unchanged_at(kv, key, revision).await.unwrap_or(Some(seen)) else { return };
        seen = now;
        sleep(watch::PAUSE).await;
    }
}

/// Returns the revision of the store, unless the key has changed since it was set at `revision`.
async fn unchanged_at(kv: &Kv, key: &[u8], revision: u64) -> Result<Option<u64>, Status> {
    match kv.entry(key).await {
        // The cluster was formed anew, and does not have the key.
        Err(status) if status.code == Code::FailedPrecondition => Ok(None),
        found => {
            found.map(|(now, entry)| entry.filter(|entry| entry.modified == revision).map(|_| now))
        }
    }
}
