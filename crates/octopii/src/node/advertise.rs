//! Brings the address of this node in the membership in line with its advertised address.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use octopii_raft::{Consensus, Role};
use octopii_rpc::{Client as RpcClient, Status};
use octopii_transport::{Address, Endpoint};

use crate::service::{MEMBER, MembershipChange, ask_any_member, change_status};

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_secs(2);

pub(super) struct AddressAdvertiser {
    pub(super) addr: Address,
    pub(super) consensus: Consensus,
    pub(super) endpoint: Endpoint,
    pub(super) rpc: RpcClient,
    /// Time limit for the answer of a member.
    pub(super) timeout: Duration,
}

impl AddressAdvertiser {
    /// Repeats the move until it is done, because the cluster may lack a quorum for a long time.
    /// Calls `delayed` after each failure.
    pub(super) async fn run(self, delayed: impl Fn()) {
        while let Err(status) = Box::pin(self.move_here()).await {
            tracing::warn!(
                "cannot register this node's new address {} with the cluster, and will try again: \
                 {}",
                self.addr,
                status.message
            );
            delayed();
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn move_here(&self) -> Result<(), Status> {
        let id = self.consensus.node_id();
        let status = self.consensus.status();
        let (own, others): (Vec<_>, Vec<_>) =
            status.members.into_iter().partition(|member| member.id == id);
        if own.iter().all(|member| member.addr == self.addr)
            || matches!(status.role, Role::Removed | Role::Stopped)
        {
            return Ok(());
        }
        // The leader may send to the old address, so that this node never finds it. On the other
        // hand, this node may be the leader, which the others cannot reach.
        let others: Vec<_> = others.into_iter().map(|member| member.addr).collect();
        let change = MembershipChange::Move { id, addr: self.addr.clone() };
        let remote =
            pin!(ask_any_member(&self.endpoint, &self.rpc, &others, MEMBER, &change, self.timeout));
        let local = pin!(async {
            self.consensus.move_member(id, self.addr.clone()).await.map_err(change_status)
        });
        match select(local, remote).await {
            Either::Left((Ok(()), _)) | Either::Right((Ok(()), _)) => {}
            Either::Left((Err(error), remote)) => remote.await.map_err(|_| error)?,
            Either::Right((Err(_), local)) => local.await?,
        }
        // This waits until the membership of this node contains the change.
        self.consensus.current_revision().await.map(drop).map_err(change_status)
    }
}
