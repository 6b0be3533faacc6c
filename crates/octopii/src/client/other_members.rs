//! Reaches the members that are not among the nodes of a client, such as the issuing node.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii_macros::compile_once;
use octopii_rpc::{Code, Status};
use octopii_transport::Connection;
use tokio::time::Instant;

use super::failover::RetryRule;
use super::{Client, no_answer};
use crate::service::{Member, NodeStatus, STATUS, decode_response, expect_member};

/// Longest wait for the other members. One that is down must not use up the time of the request.
const SEARCH: Duration = Duration::from_secs(3);

impl Client {
    /// Returns the members, according to the first node that answers.
    #[doc(hidden)]
    #[compile_once]
    pub async fn members(&self) -> Result<Vec<Member>, Status> {
        self.members_until(self.executor().deadline(self.timeout)).await
    }

    /// Connects to a member, and returns the address for calls. If the address of the member is out
    /// of reach, the node that has answered last forwards the connection.
    #[doc(hidden)]
    #[compile_once]
    pub async fn reach(&self, member: &Member) -> Result<SocketAddr, Status> {
        let connected =
            self.executor().timeout(self.timeout, Box::pin(self.connect_member(member))).await;
        Ok(connected.ok_or_else(|| no_answer(&member.addr))??.remote_addr())
    }

    /// Sends a request to the nodes of this client. If none of them issues certificates, asks the
    /// other members.
    pub(super) async fn ask_issuer(
        &self,
        method: &str,
        body: Bytes,
        rule: RetryRule,
    ) -> Result<Bytes, Status> {
        let end = self.executor().deadline(self.timeout);
        let refusal = match self.ask_until(end, method, body.clone(), rule).await {
            Err(status) if status.code == Code::Unavailable => status,
            answer => return answer,
        };
        if self.endpoint.connections().is_empty() {
            // No node has answered, so none can name the others.
            return Err(refusal);
        }
        let search_end = end.min(self.executor().deadline(SEARCH));
        let left = || search_end.saturating_duration_since(self.executor().now());
        let Ok(members) = self.members_until(search_end).await else { return Err(refusal) };
        let mut connecting: FuturesUnordered<_> =
            members.iter().map(|it| self.connect_member(it)).collect();
        while let Some(connected) =
            self.executor().timeout(left(), connecting.next()).await.flatten()
        {
            let member = match connected {
                Ok(member) => member,
                Err(status) => {
                    tracing::debug!("cannot ask a member whether it issues certificates: {status}");
                    continue;
                }
            };
            match self.call(&member, method, body.clone(), end, rule).await {
                Err(status) if matches!(status.code, Code::Unavailable | Code::Unimplemented) => {}
                answer => return answer,
            }
        }
        Err(refusal)
    }

    async fn members_until(&self, end: Instant) -> Result<Vec<Member>, Status> {
        let body = self.ask_until(end, STATUS, Bytes::new(), RetryRule::ReadOnly).await?;
        Ok(decode_response::<NodeStatus>(&body)?.members)
    }

    async fn connect_member(&self, member: &Member) -> Result<Connection, Status> {
        let via = self.in_order().pop_front().unwrap_or_else(|| member.addr.clone());
        let connected = self.endpoint.connect_either_way(&via, member.id, &member.addr).await;
        Ok(expect_member(&self.endpoint, &member.addr, connected)?)
    }
}
