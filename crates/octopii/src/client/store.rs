//! The requests of a client for the key-value store.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::try_join_all;
use octopii_raft::{KeyRange, KvReply};
use octopii_rpc::Status;
use tokio::time::Instant;

use super::Client;
use super::commands::CommandKind;
use super::failover::RetryRule;
use super::member_connections::deny_if_revoked;
use crate::service::CHECK_STORE;
use crate::service::renewals::RENEW;
use crate::service::streams::WATCH;

/// Maximum number of leases in one request. It then has less than 4 KiB, and needs none of the
/// node's memory for requests, which the application can use up.
const RENEWALS_PER_REQUEST: usize = 400;

impl Client {
    pub(crate) async fn propose_to_store(&self, command: Bytes) -> Result<Bytes, Status> {
        self.propose_as(CommandKind::Store, self.executor().deadline(self.timeout), command).await
    }

    pub(crate) async fn query_store(&self, query: Bytes) -> Result<Bytes, Status> {
        let end = self.executor().deadline(self.timeout);
        self.check_store(end).await?;
        self.query_until(end, query).await
    }

    /// Fails if the cluster has another state machine than the key-value store.
    pub(super) async fn check_store(&self, end: Instant) -> Result<(), Status> {
        if !self.has_store.load(Ordering::Relaxed) {
            Box::pin(self.ask_until(end, CHECK_STORE, Bytes::new(), RetryRule::ReadOnly)).await?;
            self.has_store.store(true, Ordering::Relaxed);
        }
        Ok(())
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
