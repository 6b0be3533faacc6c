//! Removal of any number of keys.
//!
//! The client divides a large deletion. Each step is an ordinary transaction.

use octopii_macros::compile_once;
use octopii_raft::{KeyRange, KvResponse, Operation};
use octopii_rpc::{Code, Status};

use super::transaction::{Committed, empty_prefix};
use super::{Kv, other_machine};

/// Result of [`Kv::delete_range`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// Revision of the last step.
    pub revision: u64,
    /// Number of removed keys.
    pub deleted: u64,
    /// Number of transactions. With one, all keys were removed at the same revision.
    pub steps: u64,
}

impl Kv {
    /// Removes all keys with a prefix, or in a [`KeyRange`], no matter how many there are.
    ///
    /// The removal is atomic if the keys fit into one [transaction](super::Transaction). Otherwise,
    /// the call logs a warning and removes them in steps, in the order of the keys. Readers then
    /// see the intermediate states, and a key that is written meanwhile can stay.
    ///
    /// After an error or a cancellation, some keys can be gone. Call it again to remove the others.
    ///
    /// Refuses the empty prefix, which often comes from a variable that is not set.
    pub async fn delete_range(&self, keys: impl Into<KeyRange>) -> Result<Deleted, Status> {
        let keys = keys.into();
        if keys == KeyRange::prefix("") {
            return Err(empty_prefix());
        }
        self.delete_keys(keys).await
    }

    /// Removes every key of the store, like [`delete_range`](Self::delete_range).
    pub async fn delete_all(&self) -> Result<Deleted, Status> {
        self.delete_keys(KeyRange::prefix("")).await
    }

    async fn delete_at_once(&self, keys: KeyRange) -> Result<Committed, Status> {
        self.transaction().run(Operation::Delete(keys)).commit().await
    }

    #[compile_once]
    async fn delete_keys(&self, keys: KeyRange) -> Result<Deleted, Status> {
        match self.delete_at_once(keys.clone()).await {
            Ok(done) => {
                return Ok(Deleted { revision: done.revision, deleted: done.deleted, steps: 1 });
            }
            // The cluster rejects too many keys. For any other cause, it rejects the first step
            // too.
            Err(status) if status.code == Code::FailedPrecondition => {}
            Err(status) => return Err(status),
        }
        let mut done = Deleted { revision: 0, deleted: 0, steps: 0 };
        match self.delete_in_steps(keys, &mut done).await {
            Ok(()) => Ok(done),
            Err(status) if done.steps == 0 => Err(status),
            Err(status) => Err(interrupted(&status, done.deleted)),
        }
    }

    async fn delete_in_steps(&self, mut rest: KeyRange, done: &mut Deleted) -> Result<(), Status> {
        loop {
            let step_end = self.page_end(&rest).await?;
            if done.steps == 0 && step_end.is_some() {
                tracing::warn!("too many keys for one transaction: removing them in steps");
            }
            let step =
                KeyRange { start: rest.start, end: step_end.clone().or_else(|| rest.end.clone()) };
            let committed = self.delete_at_once(step).await?;
            done.revision = committed.revision;
            done.deleted += committed.deleted;
            done.steps += 1;
            let Some(next) = step_end else { return Ok(()) };
            rest.start = next;
        }
    }

    /// Returns the end of the first page of `keys`, or `None` if there is no further page.
    ///
    /// A page is at most a quarter of the limit of a transaction, which leaves room for keys that
    /// are added meanwhile. It also counts the values.
    async fn page_end(&self, keys: &KeyRange) -> Result<Option<Vec<u8>>, Status> {
        match self.query_encoded(keys.page_end_query()).await?.response {
            KvResponse::Value(end) => Ok(end),
            _ => Err(other_machine()),
        }
    }
}

/// Returns the error of a later step. Its code must not claim that nothing has changed.
fn interrupted(status: &Status, deleted: u64) -> Status {
    let code = if status.code.is_outcome_unknown() { status.code } else { Code::Unknown };
    let message = format!(
        "at least {deleted} keys are removed, but other keys may remain, so repeat the deletion: \
         {}",
        status.message
    );
    Status::new(code, message).nested()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_of_a_later_step_admits_the_earlier_ones() {
        let status = interrupted(&Status::new(Code::Unavailable, "no leader"), 7);
        assert!(
            status.code.is_outcome_unknown() && status.message.contains("7 keys are removed"),
            "{status}"
        );
    }
}
