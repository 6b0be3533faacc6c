//! The requests with which a lease takes a lock or waits for it.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_raft::internal::{LockCommand, LockLease, LockReply, LockState};
use octopii_raft::{KeyRange, KvChange, KvCommand};
use octopii_rpc::{Code, Status};
use tokio::sync::watch;
use tokio::time::Instant;

use super::lease::Lease;
use super::lease_time::LeaseTime;
use super::watch::WatchError;
use super::{Kv, KvBackend, other_machine};
use crate::client::deny_if_revoked;

/// Pause after a request that has failed.
const PAUSE: Duration = Duration::from_millis(200);

/// The name of a lock, and the value that it gets from this holder.
#[derive(Clone)]
pub(super) struct LockRequest {
    pub(super) name: String,
    value: Vec<u8>,
}

impl LockRequest {
    pub(super) fn new(name: &str, value: &[u8]) -> Self {
        Self { name: name.to_owned(), value: value.to_vec() }
    }

    fn into_command(self, lease: LockLease, waits: bool) -> LockCommand {
        LockCommand::Acquire { name: self.name, lease, waits, value: self.value }
    }
}

/// A new lease that holds a lock or waits for it.
pub(super) struct LockCandidate {
    pub(super) lease: Lease,
    pub(super) reply: LockReply,
    pub(super) revocation: UnlockGuard,
}

impl Kv {
    /// Asks for the lock with a new lease. Returns `None` if the lock is taken, unless the lease
    /// `waits`.
    pub(super) async fn enter(
        &self,
        request: &LockRequest,
        ttl: Duration,
        waits: bool,
    ) -> Result<Option<LockCandidate>, Status> {
        let kv = self.clone();
        let request = request.clone();
        let closing = self.delay_close();
        // The task outlives a caller that gives up, so that it can revoke the lease.
        let entering = self
            .executor()
            .spawn(async move { (kv.enter_now(request, ttl, waits).await, closing) });
        entering
            .await
            .map_or_else(|_| Err(unavailable("the runtime has shut down")), |(entered, _)| entered)
    }

    async fn enter_now(
        &self,
        request: LockRequest,
        ttl: Duration,
        waits: bool,
    ) -> Result<Option<LockCandidate>, Status> {
        let asked = LeaseTime::starting(Instant::now());
        let reply = self.ask_queue(&request.into_command(LockLease::New(ttl), waits)).await?;
        if reply.state == LockState::Taken {
            return Ok(None);
        }

        let lease = Lease::keep(self, reply.lease, ttl.min(LockLease::FIRST_TTL), asked);
        let revocation = UnlockGuard::revoking(self, reply.lease);
        Ok(Some(LockCandidate { lease, reply, revocation }))
    }

    /// Asks for the lock with an existing lease.
    #[compile_once]
    pub(super) async fn acquire(
        &self,
        request: &LockRequest,
        lease: u64,
        waits: bool,
    ) -> Result<LockReply, Status> {
        self.ask_queue(&request.clone().into_command(LockLease::Existing(lease), waits)).await
    }

    #[compile_once]
    pub(super) async fn ask_queue(&self, command: &LockCommand) -> Result<LockReply, Status> {
        let reply = self.propose_encoded(command.encode()).await?;
        LockReply::decode(&reply).map_err(|_| other_machine())
    }

    /// Waits as long as the lease of `reply` is in the queue, but only until `end`. Returns its
    /// last state.
    #[compile_once]
    pub(super) async fn wait_in_queue(
        &self,
        request: &LockRequest,
        mut reply: LockReply,
        end: Option<Instant>,
    ) -> Result<LockState, Status> {
        while let LockState::Waiting { key } = &reply.state
            && !self.time_until(end).is_zero()
            && let Some(change) = self
                .executor()
                .timeout(self.time_until(end), self.wait_for_change(key, 0..=reply.revision))
                .await
        {
            if let Some(change) = change?.filter(is_grant) {
                return Ok(LockState::Held { token: change.revision });
            }
            // If this node was frozen beyond the end, another node may have refused the lease
            // meanwhile.
            if !self.time_until(end).is_zero() {
                reply = self.acquire(request, reply.lease, true).await?;
            }
        }
        Ok(reply.state)
    }

    /// Waits through outages until `key` is removed, or set outside of the revisions `known`.
    /// Returns the change, unless the watch has missed it.
    pub(super) async fn wait_for_change(
        &self,
        key: &[u8],
        known: RangeInclusive<u64>,
    ) -> Result<Option<KvChange>, Status> {
        let mut revision = *known.end();
        loop {
            let next = async {
                self.watch(KeyRange::key(key)).from(revision + 1).await.ok()?.next().await
            };
            let failure: Option<WatchError> = match next.await {
                Some(Ok(change)) => return Ok(Some(change)),
                failed => failed.and_then(Result::err),
            };
            tracing::debug!(
                "the watch on a lock's key has stopped, so the key is read directly: {failure:?}"
            );
            match self.entry(key).await.map_err(deny_if_revoked) {
                Ok((now, Some(entry))) if known.contains(&entry.modified) => revision = now,
                Ok(_) => return Ok(None),
                Err(status) if !is_outage(&status) || self.is_closed() => return Err(status),
                Err(_) => {}
            }
            self.pause(None).await?;
        }
    }

    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let answer = self.executor().timeout(limit, request).await;
        answer.unwrap_or_else(|| Err(unavailable("the cluster did not answer in time")))
    }

    /// Waits before another attempt, but only until `end`.
    pub(super) async fn pause(&self, end: Option<Instant>) -> Result<(), Status> {
        let pause = PAUSE.min(self.time_until(end));
        let slept = self.executor().run(async move { tokio::time::sleep(pause).await }).await;
        slept.ok_or_else(|| unavailable("the runtime has shut down"))
    }

    pub(super) fn time_until(&self, end: Option<Instant>) -> Duration {
        end.map_or(Duration::MAX, |end| end.saturating_duration_since(self.executor().now()))
    }

    pub(super) fn delay_close(&self) -> watch::Receiver<()> {
        match &self.store {
            KvBackend::Node(node) => node.parts.releasing.subscribe(),
            KvBackend::Remote(client) => client.delay_close(),
        }
    }
}

fn is_grant(change: &KvChange) -> bool {
    let values = change.events.iter().map(|event| event.value.as_deref());
    values.eq([Some(LockState::GRANTED), None])
}

/// The command with which a lease leaves a queue or a lock. Dropping this value proposes it in the
/// background.
#[derive(Debug)]
pub(super) struct UnlockGuard {
    kv: Kv,
    command: Option<Bytes>,
    /// Tells the shutdown of a node that an interrupted handler may have something to release.
    releasable: Option<watch::Receiver<()>>,
}

impl UnlockGuard {
    pub(super) fn new(kv: &Kv, command: Bytes) -> Self {
        let releasable = if let KvBackend::Node(node) = &kv.store {
            Some(node.parts.releasable.subscribe())
        } else {
            None
        };
        Self { kv: kv.clone(), command: Some(command), releasable }
    }

    pub(super) fn revoking(kv: &Kv, lease: u64) -> Self {
        Self::new(kv, KvCommand::RevokeLease(lease).encode())
    }

    pub(super) fn cancel(mut self) {
        self.command = None;
    }
}

impl Drop for UnlockGuard {
    fn drop(&mut self) {
        let Some(command) = self.command.take() else { return };
        let kv = self.kv.clone();
        let closing = (self.kv.delay_close(), self.releasable.take());
        self.kv.executor().spawn(async move {
            if let Err(status) = kv.propose_encoded(command).await {
                tracing::debug!(
                    "cannot release the lock or leave its queue, so other waiters may be blocked \
                     until the lease expires: {status}"
                );
            }
            drop(closing);
        });
    }
}

pub(super) fn key_of(name: &str) -> String {
    format!("locks/{name}")
}

pub(super) fn is_outage(status: &Status) -> bool {
    matches!(status.code, Code::Unavailable | Code::ResourceExhausted)
        || status.code.is_outcome_unknown()
}

pub(super) fn unavailable(message: &str) -> Status {
    Status::new(Code::Unavailable, message).nested()
}
