//! The requests of a client for the state of a member, and for changes of the membership.

use std::time::Duration;

use octopii_macros::compile_once;
use octopii_rpc::{Bincode, Code, Codec, Status};
use octopii_transport::Address;

use super::Client;
use super::failover::RetryRule;
use crate::service::{MEMBER, MembershipChange, NodeStatus, STATUS};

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
        let end = self.executor().deadline(self.timeout);
        // Without a quorum anywhere, the answer to the change says what is wrong.
        self.prefer_quorum().await;
        let body = self.ask_until(end, MEMBER, body, RetryRule::OnlyIfNotExecuted).await?;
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
