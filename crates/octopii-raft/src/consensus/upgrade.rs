//! Methods for the cluster version, and for the commands of a
//! [`TypedMachine`](crate::internal::TypedMachine).

use std::sync::Arc;

use bytes::Bytes;
use octopii_macros::compile_once;
use tokio::time::{Instant, timeout_at};

use super::{Consensus, ConsensusInner, SHUTTING_DOWN};
use crate::consensus::request::leader_client::{LeaderAnswer, LeaderRequest};
use crate::error::ConsensusError;
use crate::network::message::Upgraded;
use crate::protocol::proposal::{Command, ProposalId};
use crate::protocol::version;

impl Consensus {
    /// Asks the leader to raise the cluster version now, and waits until this node has applied the
    /// result. The leader also tries that by itself, twice per second.
    ///
    /// Succeeds if the cluster then uses the newest formats and types of this program. Otherwise,
    /// returns [`ConsensusError::Refused`] with a member that lacks them or does not answer.
    #[compile_once]
    pub async fn upgrade(&self) -> Result<(), ConsensusError> {
        let inner = Arc::clone(&self.inner);
        let upgraded = self.run(async move {
            let called = Instant::now();
            let mut last = inner.last_upgrade.lock().await;
            match &*last {
                Some((begun, result)) if *begun > called => result.clone(),
                _ => last.insert((Instant::now(), inner.upgrade().await)).1.clone(),
            }
        });
        upgraded.await.unwrap_or_else(|| Err(ConsensusError::stopped(SHUTTING_DOWN)))
    }

    /// Proposes a command that the [`TypedMachine`](crate::internal::TypedMachine) has encoded for
    /// the agreed types.
    #[doc(hidden)]
    #[compile_once]
    pub async fn propose_typed(&self, command: Bytes) -> Result<Bytes, ConsensusError> {
        self.submit(
            Command { is_typed: true, ..Command::new(ProposalId::default(), command) },
            true,
        )
        .await
    }
}

impl ConsensusInner {
    async fn upgrade(&self) -> Result<(), ConsensusError> {
        let machine = &self.machine;
        let waited = self.config.request_timeout;
        let newest = machine.typed.as_ref().map_or(&[][..], |typed| typed.newest());
        let version = machine.version();
        if version.number < version::LATEST || version.types != newest {
            let deadline = Instant::now() + waited;
            let LeaderAnswer::Upgraded(Upgraded { since, obstacle }) =
                self.leader.ask(&LeaderRequest::Upgrade(newest.to_vec()), deadline).await?
            else {
                return Err(ConsensusError::stopped(
                    "unexpected answer to a request to upgrade the cluster's data formats",
                ));
            };
            let mut applied = machine.applied();
            let applying = async {
                drop(applied.wait_for(|applied| applied.index.unwrap_or(0) >= since).await);
            };
            timeout_at(deadline, applying).await.map_err(|_| ConsensusError::NoQuorum {
                waited,
                last: "this node is behind: it has not yet applied the upgrade of the cluster's \
                    data formats"
                    .to_owned(),
            })?;
            if let Some(obstacle) = obstacle {
                return Err(ConsensusError::Refused(obstacle));
            }
        }
        // The next program can then start without the earlier types.
        let version = machine.version();
        if version.follows_other_types {
            machine
                .snapshot_with(version.since)
                .await
                .map_err(|e| ConsensusError::Unreadable(e.to_string()))?;
        }
        Ok(())
    }
}
