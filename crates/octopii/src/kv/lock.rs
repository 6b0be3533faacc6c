//! Fair locks with fencing tokens.

use std::time::Duration;

use futures_util::FutureExt;
use octopii_macros::compile_once;
use octopii_raft::internal::{LockCommand, LockState};
use octopii_rpc::{Code, Status};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Kv;
use super::lease::Lease;
use super::lease_time::LeaseTime;
use super::lock_queue::{LockCandidate, LockRequest, UnlockGuard, is_outage, key_of, unavailable};
use super::transaction::Transaction;
use crate::client::deny_if_revoked;

/// Time for a request that begins shortly before the end of a wait.
const LAST_ATTEMPT: Duration = Duration::from_secs(2);

impl Kv {
    /// Waits for the lock `name`, like [`lock_with_ttl`](Self::lock_with_ttl) with a time to live
    /// of 10 s.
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

    /// Waits for the lock `name`. If its holder is gone, the lock is free after `ttl`. The lock is
    /// the key `locks/NAME`.
    ///
    /// Fails if the cluster does not answer at first. After that, waits through every outage, until
    /// the client is closed or the node is shut down. If the client's certificate is revoked or
    /// expires, the call fails with [`Code::PermissionDenied`].
    ///
    /// Waiters get the lock in the order of their requests. Dropping the future leaves the queue,
    /// and frees a lock that it has just got. Both happen in the background. A waiter that is gone
    /// or cut off loses its place after `ttl`, or after 10 s if that is shorter.
    pub async fn lock_with_ttl(&self, name: &str, ttl: Duration) -> Result<Lock, Status> {
        self.lock_with_value(name, [], ttl).await
    }

    /// Like [`lock_with_ttl`](Self::lock_with_ttl), but waits at most `wait`, even if the cluster
    /// does not answer at first. An attempt that has begun can take longer. A `wait` of zero makes
    /// one attempt.
    ///
    /// Returns `None` if another process still has the lock, and an error if the cluster still does
    /// not answer.
    pub async fn try_lock(
        &self,
        name: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lock>, Status> {
        self.try_lock_with_value(name, [], ttl, wait).await
    }

    /// Like [`lock_with_ttl`](Self::lock_with_ttl), but the lock carries `value` while you hold it.
    /// That makes it an election: others find the winner with [`lock_holder`](Self::lock_holder).
    ///
    /// Fails with [`Code::FailedPrecondition`] for a value above 4 KiB, and for any value that is
    /// not empty while the cluster version is below 7.
    pub async fn lock_with_value(
        &self,
        name: &str,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Lock, Status> {
        self.wait_for_lock(LockRequest::new(name, value.as_ref()), ttl, None)
            .await?
            .ok_or_else(|| unavailable("the runtime has shut down"))
    }

    /// Like [`try_lock`](Self::try_lock), but the lock [carries `value`](Self::lock_with_value).
    pub async fn try_lock_with_value(
        &self,
        name: &str,
        value: impl AsRef<[u8]>,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lock>, Status> {
        self.wait_for_lock(LockRequest::new(name, value.as_ref()), ttl, Some(wait)).await
    }

    /// Waits for the lock `name`, and holds it as long as `lease` lasts. Fails if the lease expires
    /// or is revoked during the wait, for example in an outage. Otherwise like
    /// [`lock_with_ttl`](Self::lock_with_ttl), with one difference: if you drop the future just
    /// after it has acquired the lock, the lock stays held as long as the lease lasts.
    pub async fn lock_with(&self, name: &str, lease: Lease) -> Result<Lock, Status> {
        let token = tokio::select! {
            biased;
            () = lease.lost() => None,
            token = self.lock_by_lease(name, lease.id(), Duration::MAX) => token?,
        };
        Ok(self.hold(name, token.ok_or_else(|| self.lease_lost())?, lease))
    }

    /// Takes the lock `name` for the lease with this id, and returns the
    /// [fencing token](Lock::token). Waits in the queue for at most `wait`, and returns `None` if
    /// another lease still has the lock. The lease has then left the queue, even if an earlier call
    /// has put it there.
    ///
    /// The caller must [renew](Self::renew_lease) the lease, also during the wait. The call fails
    /// with [`Code::FailedPrecondition`] if the lease has expired or was revoked. If the lease has
    /// the lock already, the call returns its token again, so competing processes need different
    /// leases.
    ///
    /// After an error or a dropped future, the lease may have the lock: call again, or revoke the
    /// lease.
    #[doc(hidden)]
    pub async fn lock_by_lease(
        &self,
        name: &str,
        lease: u64,
        wait: Duration,
    ) -> Result<Option<u64>, Status> {
        self.lock_by_lease_until(name, &[], lease, wait, std::future::pending()).await
    }

    /// Like [`lock_by_lease`](Self::lock_by_lease), but the lock carries `value`, and the wait also
    /// stops when `stop` completes. The lease then leaves the queue. If it has the lock by then, the
    /// call returns the token.
    #[doc(hidden)]
    pub async fn lock_by_lease_until(
        &self,
        name: &str,
        value: &[u8],
        lease: u64,
        wait: Duration,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<u64>, Status> {
        let end = self.executor().deadline(wait);
        let waits = !wait.is_zero();
        let leave = LockCommand::Leave { name: name.to_owned(), lease };
        let unlock_guard = waits.then(|| UnlockGuard::new(self, leave.encode()));
        let request = LockRequest::new(name, value);
        let reply = self.acquire(&request, lease, waits).await?;
        let first = reply.state.clone();
        let mut state = tokio::select! {
            biased;
            state = self.wait_in_queue(&request, reply, Some(end)) => state?,
            () = stop => first,
        };
        // Even if this call has not waited, an earlier one whose node has died can have left the
        // lease in the queue.
        if matches!(state, LockState::Waiting { .. } | LockState::Taken) {
            state = self.ask_queue(&leave).await?.state;
        }
        unlock_guard.into_iter().for_each(UnlockGuard::cancel);
        match state {
            LockState::Held { token } => Ok(Some(token)),
            LockState::LeaseEnded => {
                let message =
                    format!("lease {lease} has expired or was revoked: request a new lease");
                Err(Status::new(Code::FailedPrecondition, message).nested())
            }
            _ => Ok(None),
        }
    }

    /// Frees the lock `name` if the lease with this id holds it with this fencing token, and
    /// returns whether it did. The lease continues. A delayed call cannot free the lock after it
    /// was acquired again, because each acquisition has a new token.
    #[compile_once]
    pub async fn unlock(&self, name: &str, lease: u64, token: u64) -> Result<bool, Status> {
        let key = key_of(name);
        let Some(lock) = self.entry(&key).await?.1.filter(|lock| lock.modified == token) else {
            return Ok(false);
        };
        if lock.lease != Some(lease) {
            return Ok(false);
        }
        Ok(self
            .transaction()
            .when_revision(&key, lock.modified)
            .delete(&key)
            .commit()
            .await?
            .succeeded)
    }

    #[compile_once]
    async fn wait_for_lock(
        &self,
        request: LockRequest,
        ttl: Duration,
        wait: Option<Duration>,
    ) -> Result<Option<Lock>, Status> {
        let end = wait.map(|wait| self.executor().deadline(wait));
        let mut is_patient = wait.is_some();
        let mut has_warned = false;
        loop {
            let waits = wait != Some(Duration::ZERO);
            let patience =
                if waits { self.time_until(end).max(LAST_ATTEMPT) } else { Duration::MAX };
            let outcome = match self.within(patience, self.enter(&request, ttl, waits)).await {
                Ok(Some(candidate)) => {
                    is_patient = true;
                    has_warned &= candidate.lease.remaining().is_zero();
                    self.wait_for_turn(&request, ttl, candidate, end).await
                }
                Ok(None) => Ok(None),
                Err(status) => Err(status),
            };
            let outcome =
                if is_patient && waits { outcome.map_err(deny_if_revoked) } else { outcome };
            let status = match outcome {
                Err(status) if is_patient && is_outage(&status) && !self.is_closed() => status,
                outcome => return outcome,
            };
            if !std::mem::replace(&mut has_warned, true) && !self.time_until(end).is_zero() {
                let key = key_of(&request.name);
                tracing::warn!(
                    "still waiting for the lock {key} after an error: {}",
                    status.message
                );
            }
            if self.pause(end).await.is_err() || self.time_until(end).is_zero() {
                return Err(status);
            }
        }
    }

    /// Waits with one lease. Revokes it unless it gets the lock.
    async fn wait_for_turn(
        &self,
        request: &LockRequest,
        ttl: Duration,
        LockCandidate { mut lease, reply, revocation }: LockCandidate,
        end: Option<Instant>,
    ) -> Result<Option<Lock>, Status> {
        let state = tokio::select! {
            biased;
            () = lease.lost() => return Err(self.lease_lost()),
            state = self.wait_in_queue(request, reply, end) => state,
        };
        if lease.remaining().is_zero() {
            return Err(self.lease_lost());
        }
        let token = match state? {
            LockState::Held { token } => token,
            LockState::LeaseEnded => return Err(self.lease_lost()),
            _ => {
                self.within(LAST_ATTEMPT, Box::pin(lease.revoke())).await?;
                revocation.cancel();
                return Ok(None);
            }
        };
        if lease.ttl < ttl {
            let asked = LeaseTime::starting(self.executor().now());
            let id = lease.id();
            let reply = self
                .ask_queue(&LockCommand::Prolong { name: request.name.clone(), lease: id, ttl })
                .await?;
            if reply.state != (LockState::Held { token }) {
                return Err(self.lease_lost());
            }
            lease = Lease::keep(self, id, ttl, asked);
        }
        revocation.cancel();
        Ok(Some(self.hold(&request.name, token, lease)))
    }

    fn hold(&self, name: &str, token: u64, lease: Lease) -> Lock {
        let (held, is_held) = watch::channel(());
        let kv = self.clone();
        let key = key_of(name);
        self.executor().spawn(async move {
            tokio::select! {
                biased;
                () = held.closed() => {}
                // The lease does not show that the key is removed or overwritten.
                _ = kv.wait_for_change(key.as_bytes(), token..=token) => {}
            }
        });
        Lock { key: key_of(name), token, lease, is_held, revocation: None }
    }

    fn lease_lost(&self) -> Status {
        // A runtime that has ended cancels a new task at once.
        let has_ended = self.executor().run(std::future::pending::<()>()).now_or_never().is_some();
        if has_ended || self.is_closed() {
            return unavailable(
                "the node has stopped or the client was closed during the wait for the lock",
            )
            .with_advice(octopii_rpc::Advice::Never);
        }
        unavailable(
            "the lease expired during the wait for the lock: if this process was not paused, check \
             the cluster's health, or raise the lease's time to live",
        )
    }
}

/// A lock that this process holds. Dropping it frees the lock only when its lease expires or is
/// revoked, unless you call [`release_on_drop`](Self::release_on_drop).
///
/// Release it before you shut down its node or close its client. Both stop the renewals without
/// revoking the lease, so the lock would block others until its time to live has passed.
///
/// A paused process can lose a lock without noticing. Protect each write with
/// [`Transaction::when_holding`], or with the [`token`](Self::token).
#[derive(Debug)]
pub struct Lock {
    key: String,
    token: u64,
    lease: Lease,
    /// Closed when the key has changed.
    is_held: watch::Receiver<()>,
    revocation: Option<UnlockGuard>,
}

impl Lock {
    /// Returns the fencing token. Each later holder has a higher one, so another system can refuse
    /// all requests with a lower token than it has seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Waits until the lock may be lost: its lease is [lost](Lease::lost), or its key was removed
    /// or overwritten. Cancel-safe.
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

    /// Makes dropping this value [release](Self::release) the lock in the background. Use it in an
    /// RPC handler, because a handler is dropped when its caller gives up, or when the shutdown of
    /// its node interrupts it.
    ///
    /// The next holder can then start at once, so work that continues after the drop needs the
    /// [`token`](Self::token). Guard your changes of the store with [`Transaction::when_holding`].
    #[must_use = "dropping the result releases the lock"]
    pub fn release_on_drop(mut self) -> Self {
        self.revocation
            .get_or_insert_with(|| UnlockGuard::revoking(&self.lease.kv, self.lease.id()));
        self
    }

    /// Releases the lock by revoking its lease. The same command gives the lock to the first
    /// waiter.
    ///
    /// Fails with [`Code::Aborted`] if the lock has not lasted until now, because another process
    /// may have held it meanwhile. [`lost`](Self::lost) may report such a loss only after your work
    /// has finished.
    ///
    /// Waits at most 4 s for the cluster. After another error or a dropped future, the lock is free
    /// after its time to live at the latest.
    pub async fn release(self) -> Result<(), Status> {
        let key = self.key.clone();
        if self.release_checked().await? {
            return Ok(());
        }
        let message = format!(
            "the lock {key} was lost, so another process may have held it at the same time: check \
             the results of this work, and raise the lock's time to live"
        );
        Err(Status::new(Code::Aborted, message).nested())
    }

    /// Like [`release`](Self::release), but returns `false` for a lost lock.
    ///
    /// An error says nothing about the work that you have done under the lock.
    pub async fn release_checked(self) -> Result<bool, Status> {
        let outcome = self.lease.revoke_holding(self.key.as_bytes(), self.token).await;
        self.revocation.into_iter().for_each(UnlockGuard::cancel);
        outcome
    }
}

impl Transaction<'_> {
    /// Requires that this process still holds `lock`.
    pub fn when_holding(self, lock: &Lock) -> Self {
        self.when_revision(&lock.key, lock.token)
    }
}
