//! Reads and follows the holder of a lock, without joining its queue.

use octopii_macros::compile_once;
use octopii_raft::KvEntry;
use octopii_rpc::Status;

use super::Kv;
use super::lock_queue::{is_outage, key_of};
use crate::client::deny_if_revoked;

/// The holder of a lock. It may have lost the lock by the time that you read this.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockHolder {
    /// The value from [`Kv::lock_with_value`], or nothing.
    pub value: Vec<u8>,
    /// The holder's [fencing token](super::Lock::token).
    pub token: u64,
}

impl LockHolder {
    fn of(entry: KvEntry) -> Self {
        Self { value: entry.value, token: entry.modified }
    }
}

impl Kv {
    /// Returns the holder of the lock `name`, or `None` if the lock is free.
    pub async fn lock_holder(&self, name: &str) -> Result<Option<LockHolder>, Status> {
        Ok(self.entry(key_of(name)).await?.1.map(LockHolder::of))
    }

    /// Waits until the holder of the lock `name` differs from `known`, and returns the new holder.
    /// It can skip a holder that has already left.
    ///
    /// Waits through every outage, until the client is closed or the node is shut down.
    /// Cancel-safe.
    ///
    /// ```no_run
    /// # async fn example(kv: octopii::Kv) -> Result<(), octopii::Status> {
    /// let mut leader = None;
    /// loop {
    ///     leader = kv.next_lock_holder("leader", leader.as_ref()).await?;
    ///     println!("{leader:?}");
    /// }
    /// # }
    /// ```
    #[compile_once]
    pub async fn next_lock_holder(
        &self,
        name: &str,
        known: Option<&LockHolder>,
    ) -> Result<Option<LockHolder>, Status> {
        let key = key_of(name);
        loop {
            let change = match self.entry(&key).await.map_err(deny_if_revoked) {
                Ok((revision, entry)) => {
                    let holder = entry.map(LockHolder::of);
                    if holder.as_ref() != known {
                        return Ok(holder);
                    }
                    self.wait_for_change(key.as_bytes(), 0..=revision).await?
                }
                Err(status) if is_outage(&status) && !self.is_closed() => None,
                Err(status) => return Err(status),
            };
            if change.is_none() {
                self.pause(None).await?;
            }
        }
    }
}
