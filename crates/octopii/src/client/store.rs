//! The requests of a client for the key-value store that are neither commands nor queries.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::try_join_all;
use octopii_raft::{KeyRange, KvReply};
use octopii_rpc::Status;
use tokio::time::Instant;

use super::Client;
use super::failover::RetryRule;
use super::member_connections::deny_if_revoked;
use crate::service::CHECK_STORE;
use crate::service::renewals::RENEW;
use crate::service::streams::WATCH;

/// Maximum number of leases in one request. It then has less than 4 KiB, and needs none of the
/// node's memory for requests, which the application can use up.
const RENEWALS_PER_REQUEST: usize = 400;

impl Client {
    /// Begins a request for the key-value store, and returns its deadline. Fails if the cluster has
    /// another state machine.
    pub(crate) async fn check_store(&self) -> Result<Instant, Status> {
        let end = self.executor().deadline(self.timeout);
        if !self.has_store.load(Ordering::Relaxed) {
            Box::pin(self.ask_until(end, CHECK_STORE, Bytes::new(), RetryRule::ReadOnly)).await?;
            self.has_store.store(true, Ordering::Relaxed);
        }
        Ok(end)
    }

    /// Returns whether the leader has renewed each lease in memory.
    pub(crate) async fn renew_leases(&self, leases: Vec<u64>) -> Result<Vec<bool>, Status> {
        let requests = leases.chunks(RENEWALS_PER_REQUEST).map(|part| self.ask_to_renew(part));
        Ok(try_join_all(requests).await?.concat())
    }

    async fn ask_to_renew(&self, leases: &[u64]) -> Result<Vec<bool>, Status> {
        self.ask_typed(RENEW, &leases, RetryRule::ReadOnly).await
    }

    pub(crate) async fn watch_keys(&self, keys: &KeyRange, from: u64) -> Result<KvReply, Status> {
        self.ask_typed(WATCH, &(keys, from), RetryRule::ReadOnly).await.map_err(deny_if_revoked)
    }
}
