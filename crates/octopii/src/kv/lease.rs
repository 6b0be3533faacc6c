//! Keys that the store removes when their holder is gone.

use std::time::Duration;

use octopii_raft::KvCommand;
use octopii_rpc::{Code, Status};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Kv;

impl Kv {
    /// Creates a lease with a time to live from 100 ms to 24 h, and renews it in the background.
    ///
    /// Choose several seconds: no renewal is possible during an election.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Status> {
        let asked = self.executor().now();
        let id = self.propose(&KvCommand::GrantLease(ttl)).await?.revision;
        let (extend, end) = watch::channel(safe_end(asked, ttl));
        let renewing = self.executor().spawn(keep_alive(self.clone(), id, ttl, asked, extend));
        Ok(Lease { kv: self.clone(), id, end, renewing })
    }
}

/// A lease. When it ends, the store removes all its keys at one revision.
///
/// Dropping this value stops the renewals, so the lease ends after its time to live.
#[derive(Debug)]
pub struct Lease {
    kv: Kv,
    id: u64,
    /// Closed when the renewals have ended.
    end: watch::Receiver<Instant>,
    renewing: JoinHandle<()>,
}

impl Lease {
    /// Returns the id, for [`Transaction::put_leased`](super::Transaction::put_leased).
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Sets `key` until this lease ends, and returns the revision of the change.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> Result<u64, Status> {
        Ok(self.kv.transaction().put_leased(key, value, self.id).commit().await?.revision)
    }

    /// Waits until the lease has ended or is about to end, because no renewal has succeeded in time. Cancel-safe.
    pub async fn lost(&self) {
        // This returns when the channel is closed.
        let _ = self.end.clone().wait_for(|_| false).await;
    }

    /// Returns the time until [`lost`](Self::lost) returns, unless a further renewal succeeds.
    pub fn remaining(&self) -> Duration {
        match self.end.has_changed() {
            Ok(_) => self.end.borrow().saturating_duration_since(self.kv.executor().now()),
            Err(_) => Duration::ZERO,
        }
    }

    /// Ends the lease now.
    pub async fn revoke(self) -> Result<(), Status> {
        self.kv.propose(&KvCommand::RevokeLease(self.id)).await.map(drop)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

/// Returns the time at which the holder gives up a lease. It counts from the start of the request, and keeps a
/// margin, so that the holder can stop its work before the leader ends the lease.
fn safe_end(asked: Instant, ttl: Duration) -> Instant {
    asked + ttl - ttl / 10
}

/// Renews a lease until that fails.
async fn keep_alive(kv: Kv, id: u64, ttl: Duration, mut renewed: Instant, end: watch::Sender<Instant>) {
    loop {
        sleep_until(renewed + ttl / 3).await;
        let renewing = async {
            loop {
                let asked = Instant::now();
                match kv.propose(&KvCommand::RenewLease(id)).await {
                    Ok(_) => return Some(asked),
                    Err(status) if status.code == Code::FailedPrecondition => return None,
                    Err(_) => sleep(ttl / 20).await,
                }
            }
        };
        match timeout_at(safe_end(renewed, ttl), renewing).await {
            Ok(Some(asked)) => renewed = asked,
            Ok(None) | Err(_) => return,
        }
        end.send_replace(safe_end(renewed, ttl));
    }
}
