//! Reads of this node's own state, without the leader.

use bytes::Bytes;
use octopii_macros::compile_once;
use openraft::async_runtime::watch::WatchReceiver;

use super::Consensus;
use crate::error::ConsensusError;

impl Consensus {
    /// Returns the revision after the last entry that this node has applied.
    #[doc(hidden)]
    pub fn local_revision(&self) -> u64 {
        self.inner.machine.revision()
    }

    /// Answers a query from this node's state, and returns the revision of that state too.
    #[doc(hidden)]
    #[compile_once]
    pub async fn query_stale(
        &self,
        min_revision: u64,
        query: Bytes,
    ) -> Result<(u64, Bytes), ConsensusError> {
        self.prepare_stale_read(min_revision).await?;
        let answering = self.inner.machine.query_stale(query);
        let mut found = answering.await.map_err(ConsensusError::stopped)?;
        Ok((found.revision, found.answers.remove(0)?))
    }

    /// Waits for `min_revision` within the timeout of a request. Fails if this node must not answer
    /// from its state.
    #[doc(hidden)]
    pub async fn prepare_stale_read(&self, min_revision: u64) -> Result<(), ConsensusError> {
        // A loop of reads that never wait must not starve the other tasks of its thread.
        tokio::task::consume_budget().await;
        let has_stopped = self.inner.raft.metrics().borrow_watched().running_state.is_err();
        if has_stopped || self.inner.removal.is_removed() || self.local_revision() < min_revision {
            self.catch_up(min_revision).await?;
        }
        self.inner.machine.check_trusted()
    }

    /// Waits until the revision of this node is at least `revision`, and returns it. Fails once
    /// this node has [ended](Self::ended). Cancel-safe.
    #[doc(hidden)]
    #[compile_once]
    pub async fn reached(&self, revision: u64) -> Result<u64, ConsensusError> {
        let mut applied = self.inner.machine.applied();
        tokio::select! {
            biased;
            error = self.ended() => Err(error),
            Ok(applied) = applied.wait_for(|it| it.revision >= revision) => Ok(applied.revision),
        }
    }

    #[compile_once]
    async fn catch_up(&self, revision: u64) -> Result<u64, ConsensusError> {
        self.inner.machine.check_trusted()?;
        let limit = self.inner.config.request_timeout;
        let behind = || {
            Err(ConsensusError::Unreadable(format!(
                "node {} has revision {}, and has not reached revision {revision} within \
                 {limit:?}: read from another member, or accept an older revision",
                self.inner.node_id,
                self.local_revision()
            )))
        };
        let reaching = self.inner.executor.timeout(limit, self.reached(revision));
        self.unless_cut_off(async { reaching.await.unwrap_or_else(behind) }).await
    }
}
