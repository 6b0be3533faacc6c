//! Locks with fencing tokens.

use std::time::Duration;

use octopii_raft::KeyRange;
use octopii_rpc::{Code, Status};
use tokio::sync::watch;

use super::Kv;
use super::lease::Lease;
use super::transaction::{Committed, Transaction};
use super::watch::WatchError;

/// Pause after a request that has failed.
const PAUSE: Duration = Duration::from_millis(200);

/// Time for a request that begins shortly before the end of a wait.
const LAST_ATTEMPT: Duration = Duration::from_secs(2);

impl Kv {
    /// Waits for the lock `name`, like [`lock_with_ttl`](Self::lock_with_ttl) with a time to live of 10 s.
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
        self.lock_with_ttl(name, Duration::from_secs(10)).await
    }

    /// Waits for the lock `name`. If its holder is gone, the lock is free after `ttl`. The lock is the key
    /// `locks/NAME`.
    ///
    /// Fails if the cluster does not answer at first. After that, waits through every outage, until the client is
    /// closed or the node is shut down.
    ///
    /// Waiting processes get the lock in no particular order. Dropping the future is safe, but can keep the lock
    /// taken for `ttl`.
    pub async fn lock_with_ttl(&self, name: &str, ttl: Duration) -> Result<Lock, Status> {
        Ok(self.wait_for_lock(name, ttl, None).await?.expect("only a time limit ends the wait"))
    }

    /// Like [`lock_with_ttl`](Self::lock_with_ttl), but waits at most `wait`, also for a cluster that does not
    /// answer at first. An attempt that has begun can take longer. A `wait` of zero makes one attempt.
    ///
    /// Returns `None` if another process still has the lock, and an error if the cluster still does not answer.
    pub async fn try_lock(&self, name: &str, ttl: Duration, wait: Duration) -> Result<Option<Lock>, Status> {
        self.wait_for_lock(name, ttl, Some(wait)).await
    }

    /// Waits for the lock `name`, and holds it as long as `lease` lasts. Fails if the lease ends during the wait,
    /// for example in an outage. Otherwise like [`lock_with_ttl`](Self::lock_with_ttl).
    pub async fn lock_with(&self, name: &str, lease: Lease) -> Result<Lock, Status> {
        let key = key_of(name);
        let acquiring = async {
            loop {
                let attempt = self.claim(&key, &lease).await?;
                if attempt.succeeded {
                    return Ok(attempt.revision);
                }
                while let Err(status) = self.next_change(&key, attempt.revision).await {
                    if !is_outage(&status) {
                        return Err(status);
                    }
                }
            }
        };
        let token = tokio::select! {
            biased;
            () = lease.lost() => {
                return Err(Status::new(Code::Unavailable, "the lease has ended during the wait for the lock: try again").nested());
            }
            token = acquiring => token?,
        };
        Ok(self.hold(key, token, lease))
    }

    async fn wait_for_lock(
        &self,
        name: &str,
        ttl: Duration,
        wait: Option<Duration>,
    ) -> Result<Option<Lock>, Status> {
        let (key, executor) = (key_of(name), self.executor());
        let end = wait.map(|wait| executor.deadline(wait));
        let left = || end.map_or(Duration::MAX, |end| end.saturating_duration_since(executor.now()));
        let (mut is_patient, mut has_warned) = (wait.is_some(), false);
        loop {
            let patience =
                if wait == Some(Duration::ZERO) { Duration::MAX } else { left().max(LAST_ATTEMPT) };
            let outcome = match self.attempt(&key, ttl, patience).await {
                Ok(Attempt::Won(lock)) => return Ok(Some(lock)),
                Ok(Attempt::Taken { revision }) => {
                    (is_patient, has_warned) = (true, false);
                    executor.timeout(left(), self.next_change(&key, revision)).await.transpose().map(drop)
                }
                Ok(Attempt::Late) => {
                    is_patient = true;
                    Err(Status::new(
                        Code::Unavailable,
                        "the cluster needs longer than the time to live of the lock",
                    )
                    .nested())
                }
                Err(status) => Err(status),
            };
            if let Err(status) = &outcome {
                if !is_patient || !is_outage(status) || self.is_closed() {
                    return outcome.map(|()| None);
                }
                if !std::mem::replace(&mut has_warned, true) && !left().is_zero() {
                    tracing::warn!(
                        "the wait for {key} continues when the cluster answers: {}",
                        status.message
                    );
                }
                let pause = PAUSE.min(left());
                if executor.run(async move { tokio::time::sleep(pause).await }).await.is_none() {
                    // The runtime has shut down.
                    return outcome.map(|()| None);
                }
            }
            if left().is_zero() {
                return outcome.map(|()| None);
            }
        }
    }

    /// Tries to take the lock with a new lease. A waiting process has no lease, so an outage cannot end one.
    async fn attempt(&self, key: &str, ttl: Duration, patience: Duration) -> Result<Attempt, Status> {
        let no_answer =
            || Err(Status::new(Code::Unavailable, "the cluster has not answered in time").nested());
        let lease = self.executor().timeout(patience, self.lease(ttl)).await.unwrap_or_else(no_answer)?;
        let outcome = match self.claim(key, &lease).await {
            Ok(claim) if !claim.succeeded => Ok(Attempt::Taken { revision: claim.revision }),
            _ if lease.remaining().is_zero() => Ok(Attempt::Late),
            Ok(claim) => return Ok(Attempt::Won(self.hold(key.to_owned(), claim.revision, lease))),
            Err(status) => Err(status),
        };
        // A claim with an unknown outcome may have taken the lock. After an error, the lease ends by itself.
        self.executor().timeout(LAST_ATTEMPT, lease.revoke()).await;
        outcome
    }

    async fn claim(&self, key: &str, lease: &Lease) -> Result<Committed, Status> {
        self.transaction().when_absent(key).put_leased(key, "", lease.id()).commit().await
    }

    /// Waits for a change of `key` after `revision`. Returns false if the store no longer has these changes.
    async fn next_change(&self, key: &str, revision: u64) -> Result<bool, Status> {
        match self.watch(KeyRange::key(key)).from(revision + 1).await?.next().await {
            Some(Ok(_)) => Ok(true),
            Some(Err(WatchError::Interrupted(status) | WatchError::Refused(status))) => Err(status),
            Some(Err(WatchError::Compacted { .. })) | None => Ok(false),
        }
    }

    fn hold(&self, key: String, token: u64, lease: Lease) -> Lock {
        let (held, is_held) = watch::channel(());
        let (kv, watched) = (self.clone(), key.clone());
        self.executor().spawn(async move {
            tokio::select! {
                biased;
                () = held.closed() => {}
                () = kv.wait_until_replaced(&watched, token) => {}
            }
        });
        Lock { key, token, lease, is_held }
    }

    /// Waits until the key of a lock is removed or overwritten. Its lease does not show that.
    async fn wait_until_replaced(&self, key: &str, token: u64) {
        let mut revision = token;
        while !matches!(self.next_change(key, revision).await, Ok(true)) && !self.is_closed() {
            match self.entry(key).await {
                Ok((now, Some(entry))) if entry.modified == token => revision = now,
                Ok(_) => return,
                // If the outage lasts, the lease ends.
                Err(_) => {}
            }
            self.executor().sleep(PAUSE).await;
        }
    }
}

enum Attempt {
    Won(Lock),
    /// Another process had the lock at this revision.
    Taken {
        revision: u64,
    },
    /// The cluster has granted the lease, but it was lost before the end of the attempt.
    Late,
}

fn key_of(name: &str) -> String {
    format!("locks/{name}")
}

fn is_outage(status: &Status) -> bool {
    matches!(status.code, Code::Unavailable | Code::ResourceExhausted) || status.code.is_outcome_unknown()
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
    /// Closed when the key has changed.
    is_held: watch::Receiver<()>,
}

impl Lock {
    /// Returns the fencing token. Each later holder has a higher one, so another system can refuse all requests
    /// with a lower token than it has seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Waits until the lock may be lost: its lease is [lost](Lease::lost), or its key was removed or overwritten.
    /// Cancel-safe.
    pub async fn lost(&self) {
        let mut is_held = self.is_held.clone();
        tokio::select! {
            biased;
            () = self.lease.lost() => {}
            // Nothing is ever sent, so this returns when the channel is closed.
            _ = is_held.changed() => {}
        }
    }

    /// Returns the time for which the lock lasts without a further renewal of its lease.
    pub fn remaining(&self) -> Duration {
        self.is_held.has_changed().map_or(Duration::ZERO, |_| self.lease.remaining())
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
