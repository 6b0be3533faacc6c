//! The requests of a client for the state of a member, and for changes of the membership.

use std::time::Duration;

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_rpc::{Bincode, Code, Codec, Status};
use octopii_transport::{Address, NodeId};
use tokio::time::Instant;

use super::Client;
use super::failover::RetryRule;
use crate::service::{FORCE_REMOVAL, MEMBER, MembershipChange, NodeStatus, STATUS};

/// Longest search for a member with a quorum, before a request that goes to one node only.
const QUORUM_SEARCH: Duration = Duration::from_secs(10);

impl Client {
    /// Returns the state of one member and its view of the cluster.
    pub async fn status_of(&self, node: impl Into<Address>) -> Result<NodeStatus, Status> {
        self.ask_status(&node.into()).await
    }

    #[compile_once]
    async fn ask_status(&self, node: &Address) -> Result<NodeStatus, Status> {
        let body = self.ask_one(node, STATUS, Bincode::encode(&())?.into()).await?;
        Bincode::decode(&body).map_err(|e| Status::new(Code::DataLoss, e.to_string()))
    }

    /// Changes the membership. Requires the role `operator` or `member`.
    #[compile_once]
    pub async fn change_membership(&self, change: &MembershipChange) -> Result<(), Status> {
        let body = Bincode::encode(change)?.into();
        self.ask_for_change(self.executor().deadline(self.timeout), MEMBER, body).await
    }

    /// Removes the member `id`, and gives its vote to a `successor`, even if only diverged voters
    /// remain.
    #[doc(hidden)]
    #[compile_once]
    pub async fn force_removal(&self, id: NodeId, successor: Option<NodeId>) -> Result<(), Status> {
        let body = Bincode::encode(&(id, successor))?.into();
        let end = self.executor().deadline(self.timeout);
        match self.ask_for_change(end, FORCE_REMOVAL, body).await {
            // A node of an earlier release can only ask for the ordinary change.
            Err(status) if status.code == Code::Unimplemented => {}
            answer => return answer,
        }
        let change = match successor {
            Some(new) => MembershipChange::Replace { old: id, new },
            None => MembershipChange::Remove { id },
        };
        self.ask_for_change(end, MEMBER, Bincode::encode(&change)?.into()).await
    }

    async fn ask_for_change(&self, end: Instant, method: &str, body: Bytes) -> Result<(), Status> {
        // Without a quorum anywhere, the answer to the change says what is wrong.
        self.prefer_quorum().await;
        let body = self.ask_until(end, method, body, RetryRule::OnlyIfNotExecuted).await?;
        Bincode::decode(&body).map_err(|e| Status::new(Code::DataLoss, e.to_string()))
    }

    /// Looks for a member that reaches a quorum, also behind a balancer. The next request goes
    /// there. Returns whether there is one.
    #[doc(hidden)]
    #[compile_once]
    pub async fn prefer_quorum(&self) -> bool {
        let search = (self.timeout / 3).min(QUORUM_SEARCH);
        self.find_quorum(self.executor().deadline(search)).await.is_ok()
    }
}
